//! Keeps a task from running again unless somebody asks. See [`flocker_records::lifecycle::tasks`].
//!
//! Every start of a service passes `begin`, and every orderly stop [`release`]. A kill, a fence and the loss of a
//! node pass neither, and so leave the mark of the run.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use flocker_base::{ServiceId, StoreId};
use flocker_engine::{Instance, Launch};
use flocker_gossip::map::{Annotation, MapView};
use flocker_gossip::model::{Availability, ServiceProgress, ServiceSpec};
use flocker_records::annotations::TASK_RUN;
use flocker_records::lifecycle::tasks::{INTERRUPTED, is_task, may_be_starting_server, started_on};
use flocker_records::lifecycle::{effective, revision};

use super::{progress, stateless};
use crate::context::error::StepError;
use crate::context::placement::availability;
use crate::context::{Context, barrier, edits};
use crate::state::events::About;

/// The pause before a start that cannot be decided yet is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// Time for another node to record an exit. It first waits for the task's writes to reach a replica.
const RECORD_WAIT: Duration = Duration::from_secs(35);

/// Whether the service may start here now. The reachable nodes then know of a task's run.
pub(crate) async fn begin(cx: &Context, service: &ServiceSpec) -> Result<bool, StepError> {
    if !is_task(&cx.map_view(), service) {
        return Ok(true);
    }
    // A command may have stopped it on another node just now.
    if earlier_run(cx, service).await.is_some() {
        Box::pin(barrier::catch_up(cx)).await;
    }
    if let Some(node) = earlier_run(cx, service).await {
        let may_record = node != cx.me && service.volume.is_none() && cx.is_live(node);
        if may_record && !may_run_elsewhere(cx, service) {
            cx.map_changes().until(RECORD_WAIT, || (!is_due(cx, service)).then_some(())).await;
        }
        let is_interrupted = is_due(cx, service) && !may_run_elsewhere(cx, service);
        if is_interrupted && record_interruption(cx, service, node).await {
            return Ok(false);
        }
    } else if Box::pin(claim(cx, service)).await? {
        return Ok(true);
    }
    tokio::time::sleep(RETRY).await;
    Ok(false)
}

/// Whether this definition is still to run, and has no recorded exit.
fn is_due(cx: &Context, service: &ServiceSpec) -> bool {
    let view = cx.map_view();
    let listed = view.service(&service.id);
    cx.is_active(service)
        && listed.is_some_and(|it| revision(&effective(&view, &it.spec)) == revision(service))
}

/// The removals of the marks that a running service has from before it was known to be a server.
pub(super) fn marks_of_server(view: &MapView, service: &ServiceSpec) -> Vec<Annotation> {
    let nodes = started_on(view, service);
    let obsolete = nodes.into_iter().filter(|_| !is_task(view, service));
    obsolete.map(|node| TASK_RUN.remove(&(service.id, node))).collect()
}

/// The node of an earlier run, apart from one that is still here and is about to be replaced.
async fn earlier_run(cx: &Context, service: &ServiceSpec) -> Option<StoreId> {
    let is_here = count_here(cx, service.id).await > 0;
    started_on(&cx.map_view(), service).into_iter().find(|node| *node != cx.me || !is_here)
}

async fn count_here(cx: &Context, service: ServiceId) -> usize {
    let owner = |instance: &Instance| instance.one_of.map_or(instance.service, |it| it.service);
    cx.engine.instances().await.iter().filter(|instance| owner(instance) == service).count()
}

/// Marks the run, and takes that back unless it is the only one. A volume's lease stands in for the majority.
async fn claim(cx: &Context, service: &ServiceSpec) -> Result<bool, StepError> {
    let view = cx.map_view();
    let outdated = TASK_RUN
        .under(&view, &service.id)
        .filter(|(node, marked)| *node != cx.me && *marked != Some(revision(service)));
    let mut changes =
        Vec::from_iter(outdated.map(|(node, _)| TASK_RUN.remove(&(service.id, node))));
    changes.push(TASK_RUN.set(&(service.id, cx.me), &revision(service)));
    edits::store(cx, changes).await.map_err(|error| StepError::Unfit(error.message))?;
    let is_known = barrier::reaches_half(cx).await || service.volume.is_some();
    let is_only =
        is_known && cx.is_active(service) && started_on(&cx.map_view(), service) == [cx.me];
    if !is_only {
        forget(cx, service.id).await;
    }
    Ok(is_only)
}

/// Takes in the outcome of the start that [`begin`] has allowed. One that has failed was no run.
pub(crate) async fn after_start(cx: &Context, service: &ServiceSpec, started: Option<&Instance>) {
    if started.is_none_or(|it| it.address.port() != 0 && may_be_starting_server(service)) {
        forget(cx, service.id).await;
    }
}

/// The other nodes on which a task without a volume has begun.
fn other_nodes(cx: &Context, service: &ServiceSpec) -> Vec<StoreId> {
    let view = cx.map_view();
    let mut others = started_on(&view, service);
    others.retain(|node| *node != cx.me && view.node(node).is_some_and(|it| !it.spec.removed));
    others.retain(|_| service.volume.is_none() && is_task(&view, service));
    others
}

/// One of those that is unreachable, so that nobody knows whether the task is running.
pub(crate) fn unreachable_node(cx: &Context, service: &ServiceSpec) -> Option<StoreId> {
    other_nodes(cx, service).into_iter().find(|node| !cx.is_live(*node))
}

/// Whether a task without a volume may still be running on another node.
pub(crate) fn may_run_elsewhere(cx: &Context, service: &ServiceSpec) -> bool {
    if let Some(node) = unreachable_node(cx, service) {
        let why = format!(
            "it has no restart policy, and may still be running on {}, which is unreachable; \
             to run it again: flocker service restart {}",
            cx.name_of(node),
            service.name
        );
        cx.events.failed(cx.clock.wall(), &cx.name, service, &why);
        return true;
    }
    let others = other_nodes(cx, service);
    !others.is_empty()
        && stateless::nodes_of(cx, service.id).iter().any(|node| others.contains(node))
}

/// Returns whether the map has the record.
async fn record_interruption(cx: &Context, service: &ServiceSpec, node: StoreId) -> bool {
    let revision = revision(service);
    let exited = ServiceProgress {
        started: Some(revision),
        exited: Some((revision, INTERRUPTED)),
        node: Some(node),
        ..ServiceProgress::new(service.id)
    };
    let is_recorded = progress::update(cx, vec![exited], Vec::new()).await;
    if is_recorded {
        let name = service.name.as_str();
        let text = format!(
            "{name} was interrupted on {}, or its exit code was lost, and it will not be restarted",
            cx.name_of(node)
        );
        cx.events.add(cx.clock.wall(), "service.exited", About::Service(name), text);
    }
    is_recorded
}

/// Precedes the orderly stop of an instance, so that a task starts again if its command wants that. A node with a fault
/// gives up its volumes without a command. So does an agent that shuts down, unless it is drained, as in an upgrade.
pub async fn release(cx: &Context, instance: ServiceId) {
    let owner = |launch: Launch| launch.one_of.map_or(instance, |one_of| one_of.service);
    let Some(service) = cx.engine.launch_of(instance).map(owner) else { return };
    let is_asked = !cx.shutting_down.load(Relaxed)
        || availability(&cx.map_view(), cx.me) >= Availability::Drained;
    // With two instances, the mark is the successor's.
    if is_asked
        && cx.health.fault().is_none()
        && is_marked_here(cx, service)
        && count_here(cx, service).await == 1
    {
        forget(cx, service).await;
    }
}

pub(crate) fn is_marked_here(cx: &Context, service: ServiceId) -> bool {
    TASK_RUN.contains(&cx.map_view(), &(service, cx.me))
}

/// Removes this node's mark.
pub(super) async fn forget(cx: &Context, service: ServiceId) {
    let removal = is_marked_here(cx, service).then(|| TASK_RUN.remove(&(service, cx.me)));
    if let Err(error) = edits::store(cx, Vec::from_iter(removal)).await {
        tracing::warn!(%service, %error, "the task will count as interrupted");
    }
}
