//! Which services are tasks, and where their runs have begun. Pure.
//!
//! Each instance of a task runs once for each time that somebody asks for it. The runs of a revision are numbered
//! from 0. A node marks a run in the map before its start, and only a command that stops it removes that mark. So a
//! mark with neither a container nor an exit code means an interrupted run.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::{ServiceId, StoreId};
use flocker_gossip::map::{Annotation, MapView};
use flocker_model::{Condition, Dependency, RestartPolicy, ServiceSpec};
use flocker_plan::deploy::project::unit;
use flocker_plan::model::Decode as _;

use super::{Phase, phase, progress, revision_in, takes_requests};
use crate::annotations::TASK_RUN;
use crate::nodes::is_removed;
use crate::startup::Startup;

/// The exit code of a run whose end nobody has seen. Docker gives it to the containers that a reboot has ended.
pub const INTERRUPTED: i32 = 255;

/// Whether it is a container without a restart policy, and no server.
pub fn is_task(view: &MapView, service: &ServiceSpec) -> bool {
    let policy = service.options().restart;
    let has_policy = !matches!(policy, RestartPolicy::Never | RestartPolicy::Unset);
    !(has_policy
        || service.options().is_one_off_only()
        || (!service.options().job && takes_requests(view, service))
        || (policy == RestartPolicy::Unset && is_meant_to_stay_up(view, service)))
}

/// Whether it is a task with several instances.
pub fn is_batch(view: &MapView, service: &ServiceSpec) -> bool {
    service.instances > 1 && is_task(view, service)
}

/// Whether it has `restart: on-failure`, and is no server. Its runs are marked only once they have ended for good.
pub fn is_retried(view: &MapView, service: &ServiceSpec) -> bool {
    matches!(service.options().restart, RestartPolicy::OnFailure(_))
        && !service.options().is_one_off_only()
        && (service.options().job || !takes_requests(view, service))
}

/// Whether an exit may be the last of one of its instances, however many it has.
pub fn may_end(view: &MapView, service: &ServiceSpec) -> bool {
    is_task(view, service) || is_retried(view, service)
}

/// Whether it has several instances, each of which ends by itself.
pub fn counts_runs(view: &MapView, service: &ServiceSpec) -> bool {
    service.instances > 1 && may_end(view, service)
}

/// Whether it is a task whose file says `restart: "no"`, or a job. No command repeats it as a side effect.
pub fn is_declared(view: &MapView, service: &ServiceSpec) -> bool {
    service.options().restart == RestartPolicy::Never && is_task(view, service)
}

/// Whether it is a task, whatever ports its image exposes.
pub fn runs_once(view: &MapView, service: &ServiceSpec) -> bool {
    !may_be_starting_server(service) && is_task(view, service)
}

/// A container that runs its image's own command is a server if the image exposes a port, even before it listens.
pub fn may_be_starting_server(service: &ServiceSpec) -> bool {
    service.options().restart == RestartPolicy::Unset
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

/// The run of one instance. Only a task's numbers are unique in the cluster: a retried service has its own on each node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    pub node: StoreId,
    pub number: u16,
    pub instance: ServiceId,
    pub code: Option<i32>,
}

impl Run {
    /// The change that stores it.
    pub fn mark(&self, service: ServiceId, revision: u64) -> Annotation {
        TASK_RUN.set(&(service, (self.node, (revision, self.number))), &(self.instance, self.code))
    }
}

/// The marked runs of this revision. One that has not ended on a removed node was interrupted.
pub fn runs(view: &MapView, service: &ServiceSpec) -> Vec<Run> {
    let all = TASK_RUN.under(view, &service.id).filter_map(|((node, (revision, number)), mark)| {
        let (instance, code) = mark.filter(|_| revision == revision_in(view, service))?;
        let code = code.or_else(|| is_removed(view, node).then_some(INTERRUPTED));
        Some(Run { node, number, instance, code })
    });
    all.collect()
}

/// Those runs whose instances are still wanted.
fn wanted_runs(view: &MapView, service: &ServiceSpec) -> Vec<Run> {
    let mut all = runs(view, service);
    if !is_retried(view, service) {
        all.retain(|run| run.number < service.instances);
    }
    all
}

/// How many instances have yet to end.
pub fn instances_left(view: &MapView, service: &ServiceSpec) -> u16 {
    let runs = wanted_runs(view, service);
    let ended = runs.iter().filter(|run| run.code.is_some());
    let is_numbered_by_node = is_retried(view, service);
    let key = |run: &Run| (is_numbered_by_node.then_some(run.node), run.number);
    let count = ended.map(key).collect::<BTreeSet<_>>().len();
    service.instances.saturating_sub(u16::try_from(count).unwrap_or(u16::MAX))
}

/// Once all instances have ended, the run that gives the service its exit code: the first that has failed, if any has.
pub fn deciding_run(view: &MapView, service: &ServiceSpec) -> Option<Run> {
    let runs = wanted_runs(view, service);
    let has_ended = instances_left(view, service) == 0 && runs.iter().all(|run| run.code.is_some());
    runs.into_iter().min_by_key(|run| (run.code == Some(0), run.number)).filter(|_| has_ended)
}

/// The unmarked numbers that this node is to start. They fill up the nodes' shares in turn, so that nodes with the same
/// map and the same shares never choose the same one.
pub fn due_on(
    view: &MapView,
    service: &ServiceSpec,
    node: StoreId,
    shares: &BTreeMap<StoreId, u16>,
) -> Vec<u16> {
    let runs = wanted_runs(view, service);
    let room = |(node, share): (&StoreId, &u16)| {
        usize::from(*share).saturating_sub(runs.iter().filter(|run| run.node == *node).count())
    };
    let earlier: usize = shares.range(..node).map(room).sum();
    let own = shares.get_key_value(&node).map_or(0, room);
    let taken: BTreeSet<u16> = runs.iter().map(|run| run.number).collect();
    let free = (0..service.instances).filter(|number| !taken.contains(number));
    free.skip(earlier).take(own).collect()
}

/// The shares of a retried service without the instances that have ended, given by their nodes. Those beyond their
/// node's share, as on a lost node, count against the others' shares: first where no running instance has to stop.
pub fn remaining_shares(
    shares: &BTreeMap<StoreId, u16>,
    ended: impl IntoIterator<Item = StoreId>,
    running: impl Fn(StoreId) -> u16,
) -> BTreeMap<StoreId, u16> {
    let mut left = shares.clone();
    let mut excess = 0_u16;
    for node in ended {
        match left.get_mut(&node).filter(|share| **share > 0) {
            Some(share) => *share -= 1,
            None => excess = excess.saturating_add(1),
        }
    }
    for may_stop in [false, true] {
        for (node, share) in &mut left {
            let kept = if may_stop { 0 } else { running(*node) };
            let taken = share.saturating_sub(kept).min(excess);
            *share -= taken;
            excess -= taken;
        }
    }
    left.retain(|_, share| *share > 0);
    left
}

/// The runs of a service whose exit is recorded without them, as by release 0.5 or a restore.
pub fn unmarked_runs(view: &MapView, service: &ServiceSpec) -> Vec<Run> {
    let record = progress(view, service.id);
    let Some((revision, code)) = record.exited else { return Vec::new() };
    let is_due = service.volume.is_none()
        && revision == revision_in(view, service)
        && may_end(view, service)
        && runs(view, service).is_empty();
    // All nodes must agree on the one that writes the marks.
    let present = view.nodes().filter(|node| !node.spec.removed).map(|node| node.spec.store);
    let node = present.min_by_key(|node| (Some(*node) != record.node, *node));
    let Some(node) = node.filter(|_| is_due) else { return Vec::new() };
    let run = |number| Run { node, number, instance: service.id, code: Some(code) };
    (0..service.instances).map(run).collect()
}

/// The exit code with which a copy of this service is to stay down, so that it does not repeat its work.
pub fn outcome(view: &MapView, service: &ServiceSpec) -> Option<i32> {
    let is_replaced = view.service(&service.id).is_some_and(|listed| listed.spec != *service);
    let code = match phase(view, service) {
        Phase::Exited(code) => code,
        // The definition of a job that has been replaced is judged by the last run of any.
        _ if is_replaced && service.options().job => progress(view, service.id).exited?.1,
        _ if is_declared(view, service) && !runs(view, service).is_empty() => INTERRUPTED,
        _ => return None,
    };
    (!service.options().is_one_off_only() && (code == 0 || is_task(view, service))).then_some(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_instances_leave_the_shares_without_stopping_those_that_run() {
        let nodes = [1, 2, 3].map(|byte| StoreId::from_bytes([byte; 16]));
        for (shares, ended, running, expected) in [
            ([2, 1, 1], &[0][..], [1, 1, 1], [1, 1, 1]),
            ([1, 1, 1], &[1, 2], [1, 0, 0], [1, 0, 0]),
            // The first node is lost, with one instance that had ended and one that had not.
            ([0, 2, 2], &[0], [0, 1, 1], [0, 1, 2]),
            ([0, 2, 2], &[0], [0, 2, 1], [0, 2, 1]),
            // Scaled down.
            ([0, 1, 1], &[0], [0, 1, 1], [0, 0, 1]),
            ([1, 0, 0], &[0, 1, 2], [0, 0, 0], [0, 0, 0]),
        ] {
            let by_node = |counts: [u16; 3]| -> BTreeMap<StoreId, u16> {
                nodes.into_iter().zip(counts).filter(|(_, count)| *count > 0).collect()
            };
            let running = by_node(running);
            let left = remaining_shares(
                &by_node(shares),
                ended.iter().map(|index: &usize| nodes[*index]),
                |node| running.get(&node).copied().unwrap_or(0),
            );
            assert_eq!(left, by_node(expected), "{shares:?} {ended:?}");
        }
    }
}
