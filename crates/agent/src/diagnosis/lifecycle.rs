//! What status shows of services that wait for a dependency, have exited, or are global.

use flocker_api::{ApiError, ServiceState, ServiceStatus, Status};
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::model::{Condition, Dependency, ServiceSpec};
use flocker_placement::instances::{Site, shares};
use flocker_plan::model::Decode as _;
use flocker_records::lifecycle::tasks::{INTERRUPTED, counts_runs, instances_left};
use flocker_records::lifecycle::{
    Phase, awaited, effective, fallback, is_unhealthy, named, schedule,
};
use flocker_records::{docker_stops, local_data, updates};

use crate::context::Context;
use crate::context::placement::{hosts, needs_of};
use crate::service::tasks::unreachable_node;

/// A service as it is expected to run now: not at all if it waits or has exited, on each node that can run it if it is
/// global, and without the instances that have ended if it is a batch.
pub fn as_expected(cx: &Context, service: &ServiceSpec) -> ServiceSpec {
    let nodes = || {
        let live = hosts(cx, |_| false)
            .into_iter()
            .filter(|it| it.obstacle.is_none() && !it.candidate.witness);
        shares(service, needs_of(&cx.map_view(), service), &live.map(Site::new).collect::<Vec<_>>())
            .len()
    };
    let instances = if service.options().global {
        u16::try_from(nodes()).unwrap_or(u16::MAX).max(1)
    } else if counts_runs(&cx.map_view(), service) && cx.is_active(service) {
        instances_left(&cx.map_view(), service).max(1)
    } else {
        service.instances
    };
    ServiceSpec {
        instances,
        stopped: !cx.is_active(&effective(&cx.map_view(), service)),
        ..service.clone()
    }
}

/// What a service waits for, as the end of a sentence.
pub fn waits_for(Dependency { service, condition }: &Dependency) -> String {
    let what = match condition {
        Condition::Started => "start",
        Condition::Healthy => "become healthy",
        Condition::Completed => "complete",
    };
    format!("is waiting for {service} to {what}")
}

/// Fails a wait that Docker Compose would give up: the service has failed, or one that it needs is unhealthy.
pub fn check_can_start(cx: &Context, service: &ServiceSpec) -> Result<(), ApiError> {
    let (view, name) = (cx.map_view(), &service.name);
    // The rollback of an update is reported when it happens.
    let has_failed = |other: &&ServiceSpec| {
        is_unhealthy(&view, other)
            && updates::pending(&view, other).is_none_or(|pending| !pending.update.reversible)
    };
    let (culprit, text) = match cx.phase(service) {
        Phase::Exited(INTERRUPTED) => {
            let text = format!("service {name} was interrupted or exited with code {INTERRUPTED}");
            let hint = format!("run it again: flocker service restart {name}");
            return Err(ApiError::internal(text).hint(hint));
        }
        Phase::Exited(code) if code != 0 => {
            (name.clone(), format!("service {name} exited with code {code}"))
        }
        Phase::Waiting(Dependency { service: other, condition: Condition::Healthy })
            if service.options().setup().plain && named(&view, &other).iter().any(has_failed) =>
        {
            let text = format!("service {name} is waiting for {other}, which is unhealthy");
            (other, text)
        }
        _ => return Ok(()),
    };
    Err(ApiError::internal(text).hint(format!("see why: flocker service logs {culprit}")))
}

/// Why a dependency will not be met without a person, if so.
fn obstacle(cx: &Context, dependency: &Dependency) -> Option<&'static str> {
    let view = cx.map_view();
    let services = named(&view, &dependency.service);
    if services.is_empty() {
        Some("does not exist")
    } else if services.iter().any(|it| it.stopped || cx.phase(it) == Phase::Stopped) {
        Some("is stopped")
    } else {
        services.iter().any(|it| matches!(cx.phase(it), Phase::Exited(_))).then_some("has failed")
    }
}

pub(super) fn examine(cx: &Context, status: &mut Status, found: &mut Vec<Finding>) {
    let view = cx.map_view();
    for (service, node, data) in local_data::all(&view).filter(|(_, node, _)| cx.is_live(*node)) {
        let text = format!("{data}; mount a volume there");
        let id = Kind::LocalData.of_service(&service.name).on(&cx.name_of(node));
        found.push(Finding::warning(id, text));
    }
    for shown in &mut status.services {
        let Some(spec) = view.service(&shown.id).map(|it| &it.spec).filter(|it| !it.stopped) else {
            continue;
        };
        let name = &spec.name;
        let is_down = shown.state == ServiceState::Stopped
            || (shown.state == ServiceState::Unknown && fallback(&view, spec).is_none());
        examine_docker_stops(cx, spec, shown, found);
        match cx.phase(spec) {
            Phase::Active => examine_unreachable_task(cx, spec, shown, found),
            Phase::Stopped => shown.state = ServiceState::Stopped,
            Phase::Exited(0) => {
                shown.state = ServiceState::Completed;
                found.extend(schedule_problem(cx, spec));
                found.extend(waiting_schedule(cx, spec));
            }
            Phase::Exited(code) => {
                shown.state = ServiceState::Failed;
                let (how, verb) = if code == INTERRUPTED {
                    ("was interrupted or exited", "restart")
                } else {
                    ("exited", "logs")
                };
                let text =
                    format!("service {name} {how} with code {code} and will not be restarted");
                let command = Some(format!("flocker service {verb} {name}"));
                let id = Kind::ServiceDown.of_service(name);
                found.push(Finding::critical(id, text).command(command));
            }
            Phase::Waiting(dependency) => {
                shown.state = if is_down { ServiceState::Waiting } else { shown.state };
                let which = obstacle(cx, &dependency)
                    .map(|why| format!(", which {why}"))
                    .unwrap_or_default();
                let subject = if is_down { "service" } else { "the update of service" };
                let text = format!("{subject} {name} {}{which}", waits_for(&dependency));
                let kind = if is_down { Kind::ServiceDown } else { Kind::UpdateStalled };
                let cause = is_down.then(|| Kind::ServiceDown.of_service(&dependency.service));
                let waiting = Finding::warning(kind.of_service(name), text).caused_by(cause);
                found.push(Finding { is_transient: !is_down && which.is_empty(), ..waiting });
            }
        }
    }
}

/// No node replaces a task whose own is unreachable, so status must not say that it has stopped.
fn examine_unreachable_task(
    cx: &Context,
    service: &ServiceSpec,
    shown: &mut ServiceStatus,
    found: &mut Vec<Finding>,
) {
    let is_missing = shown.state == ServiceState::Stopped;
    let Some(node) = is_missing.then(|| unreachable_node(cx, service)).flatten() else { return };
    shown.state = ServiceState::Unknown;
    let name = &service.name;
    let text = format!(
        "service {name} may still be running on {}, which is unreachable; \
         it has no restart policy, so no other node starts it",
        cx.name_of(node)
    );
    let id = Kind::ServiceDown.of_service(name);
    found.retain(|other| other.id != id);
    found.push(Finding::critical(id, text).command(format!("flocker service restart {name}")));
}

fn examine_docker_stops(
    cx: &Context,
    service: &ServiceSpec,
    shown: &mut ServiceStatus,
    found: &mut Vec<Finding>,
) {
    let (name, is_single) = (&service.name, docker_stops::is_single(service));
    let mut nodes = docker_stops::nodes(&cx.map_view(), service);
    // The replicas of a lost node are replaced.
    nodes.retain(|node| is_single || cx.is_live(*node));
    if nodes.is_empty() {
        return;
    }
    let nodes = Vec::from_iter(nodes.into_iter().map(|node| cx.name_of(node).to_string()));
    for instance in &mut shown.instances {
        if instance.state == ServiceState::Starting && nodes.contains(&instance.node.to_string()) {
            instance.state = ServiceState::Stopped;
        }
    }
    if shown.volume.is_none()
        && shown.instances.iter().all(|own| own.state == ServiceState::Stopped)
    {
        shown.state = ServiceState::Stopped;
    }
    let subject = if is_single { "service" } else { "an instance of service" };
    let text = format!("{subject} {name} was stopped through Docker on {}", nodes.join(", "));
    let id = Kind::ServiceDown.of_service(name);
    found.retain(|finding| finding.id != id);
    found.push(Finding::warning(id, text).command(format!("flocker service start {name}")));
}

/// A scheduled job whose definition waits for another job.
fn waiting_schedule(cx: &Context, service: &ServiceSpec) -> Option<Finding> {
    let view = cx.map_view();
    let dependency = awaited(&view, service)?;
    let cause = obstacle(cx, &dependency);
    let which = cause.map(|why| format!(", which {why}")).unwrap_or_default();
    let subject = if fallback(&view, service).is_some() { "the update of job" } else { "job" };
    let text = format!("{subject} {} {}{which}", service.name, waits_for(&dependency));
    let waiting = Finding::warning(Kind::UpdateStalled.of_service(&service.name), text);
    Some(Finding { is_transient: cause.is_none(), ..waiting })
}

/// A scheduled job whose last finished run has failed, or that is overdue.
fn schedule_problem(cx: &Context, service: &ServiceSpec) -> Option<Finding> {
    let (name, now) = (&service.name, cx.clock.wall());
    let view = cx.map_view();
    let job = schedule::job(&view, service, now)?;
    let can_run = awaited(&view, &effective(&view, service)).is_none();
    let warning = |text| Finding::warning(Kind::JobFailing.of_service(name), text);
    let found = match job.runs.iter().find(|run| run.has_ended()) {
        _ if can_run && job.next.is_some_and(|next| next + schedule::CATCH_UP < now) => {
            warning(format!("job {name} is behind its schedule"))
        }
        Some(run) if run.exit_code != Some(0) => {
            warning(format!("job {name} failed")).reason(&run.result())
        }
        _ => return None,
    };
    Some(found.command(format!("flocker jobs /{name}")))
}
