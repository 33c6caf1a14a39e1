//! Which services are tasks, and where their runs have begun. Pure.
//!
//! A task runs once for each time that somebody asks for it. Its node marks the run in the map before the start, and
//! only a command that stops the task removes that mark. So a mark without a container means an interrupted run.

use flocker_base::StoreId;
use flocker_gossip::map::MapView;
use flocker_model::{Condition, Dependency, RestartPolicy, ServiceSpec};
use flocker_plan::deploy::project::unit;
use flocker_plan::model::Decode as _;

use super::{Phase, phase, policy, progress, revision_in, takes_requests};
use crate::annotations::TASK_RUN;
use crate::startup::Startup;

/// The exit code of a run whose end nobody has seen. Docker gives it to the containers that a reboot has ended.
pub const INTERRUPTED: i32 = 255;

/// Whether it is a single container without a restart policy, and no server.
pub fn is_task(view: &MapView, service: &ServiceSpec) -> bool {
    let has_policy = !matches!(policy(service), RestartPolicy::Never | RestartPolicy::Unset);
    !(has_policy
        || service.options().is_one_off_only()
        || (!service.options().job && takes_requests(view, service))
        || (policy(service) == RestartPolicy::Unset && is_meant_to_stay_up(view, service)))
}

/// Whether it is a task whose file says `restart: "no"`, or a job. No command repeats it as a side effect.
pub fn is_declared(view: &MapView, service: &ServiceSpec) -> bool {
    policy(service) == RestartPolicy::Never && is_task(view, service)
}

/// Whether it is a task, whatever ports its image exposes.
pub fn runs_once(view: &MapView, service: &ServiceSpec) -> bool {
    !may_be_starting_server(service) && is_task(view, service)
}

/// A container that runs its image's own command is a server if the image exposes a port, even before it listens.
pub fn may_be_starting_server(service: &ServiceSpec) -> bool {
    policy(service) == RestartPolicy::Unset
        && service.command.is_empty()
        && service.engine.container().is_some_and(|container| container.entrypoint.is_none())
}

/// The signs of a server that has had no client yet, or whose Unix socket or UDP port cannot be seen.
fn is_meant_to_stay_up(view: &MapView, service: &ServiceSpec) -> bool {
    let check = service.engine.container().and_then(|container| container.check.as_ref());
    let needs_it =
        |on: &Dependency| on.service == *unit(service) && on.condition != Condition::Completed;
    check.is_some_and(|check| check.test != ["NONE"])
        || Startup::of(view, service.id).has_other_ports()
        || view.services().any(|other| other.options().depends_on.iter().any(needs_it))
}

/// The nodes that have marked a run of this revision.
pub fn started_on(view: &MapView, service: &ServiceSpec) -> Vec<StoreId> {
    let marks = TASK_RUN.under(view, &service.id);
    let current = marks.filter(|(_, marked)| *marked == Some(revision_in(view, service)));
    current.map(|(node, _)| node).collect()
}

/// The exit code with which a copy of this service is to stay down, so that it does not repeat its work.
pub fn outcome(view: &MapView, service: &ServiceSpec) -> Option<i32> {
    let is_replaced = view.service(&service.id).is_some_and(|listed| listed.spec != *service);
    let code = match phase(view, service) {
        Phase::Exited(code) => code,
        // The definition of a job that has been replaced is judged by the last run of any.
        _ if is_replaced && service.options().job => progress(view, service.id).exited?.1,
        _ if is_declared(view, service) && !started_on(view, service).is_empty() => INTERRUPTED,
        _ => return None,
    };
    (!service.options().is_one_off_only() && (code == 0 || is_task(view, service))).then_some(code)
}
