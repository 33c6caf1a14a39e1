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
use flocker_records::lifecycle::tasks::{
    INTERRUPTED, Run, counts_runs, deciding_run, is_retried, is_task, may_be_starting_server,
    may_end, runs, unmarked_runs,
};
use flocker_records::lifecycle::{effective, revision};

use super::{progress, stateless};
use crate::context::capabilities::{self, Capability};
use crate::context::error::StepError;
use crate::context::placement::availability;
use crate::context::{Context, barrier, edits};
use crate::state::events::About;
use crate::state::stateless::id_of;

/// The pause before a start that cannot be decided yet is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// Time for another node to record an exit. It first waits for the task's writes to reach a replica.
const RECORD_WAIT: Duration = Duration::from_secs(35);

/// Release 0.5 restarts each of several instances, and leaves a drained node only once all the others are running.
pub(crate) fn is_restarted_until_upgraded(cx: &Context, service: &ServiceSpec) -> bool {
    service.instances > 1 && capabilities::require(cx, Capability::Keeping).is_err()
}

/// The number of an instance on this node. It exceeds the count of instances after a rolling update.
fn number_of(cx: &Context, service: &ServiceSpec, instance: ServiceId) -> u16 {
    let last = if service.instances > 1 { service.instances.saturating_mul(3) } else { 0 };
    (0..=last).find(|place| id_of(cx.me, service.id, *place) == instance).unwrap_or(0)
}

/// The value of [`flocker_engine::docker::label::RUN`] for an instance without a volume.
pub(crate) fn run_label(
    cx: &Context,
    service: &ServiceSpec,
    instance: ServiceId,
) -> Option<String> {
    let applies = may_end(&cx.map_view(), service) && !is_restarted_until_upgraded(cx, service);
    applies.then(|| format!("{:016x}/{}", revision(service), number_of(cx, service, instance)))
}

/// Whether this instance may start here now. The reachable nodes then know of a task's run.
pub(crate) async fn begin(
    cx: &Context,
    service: &ServiceSpec,
    instance: ServiceId,
) -> Result<bool, StepError> {
    if !is_task(&cx.map_view(), service) || is_restarted_until_upgraded(cx, service) {
        return Ok(true);
    }
    let number = number_of(cx, service, instance);
    let own = Run { node: cx.me, number, instance, code: None };
    // A command may have stopped it on another node just now.
    if earlier_run(cx, service, own.number).await.is_some() {
        Box::pin(barrier::catch_up(cx)).await;
    }
    if let Some(run) = earlier_run(cx, service, own.number).await {
        if is_unrecorded(cx, service, run).await && record_interruption(cx, service, run).await {
            return Ok(false);
        }
    } else if Box::pin(claim(cx, service, own)).await? {
        return Ok(true);
    }
    tokio::time::sleep(RETRY).await;
    Ok(false)
}

/// Whether an earlier run is over, and it falls to this node to record that.
async fn is_unrecorded(cx: &Context, service: &ServiceSpec, run: Run) -> bool {
    // A node's report does not tell which instances of a batch it runs.
    if service.instances > 1 {
        return run.node == cx.me && run.code.is_none() && is_due(cx, service);
    }
    let may_record = run.node != cx.me && service.volume.is_none() && cx.is_live(run.node);
    if may_record && !may_run_elsewhere(cx, service) {
        cx.map_changes().until(RECORD_WAIT, || (!is_due(cx, service)).then_some(())).await;
    }
    is_due(cx, service) && !may_run_elsewhere(cx, service)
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
    let is_obsolete = !runs(view, service).is_empty() && !may_end(view, service);
    if is_obsolete { TASK_RUN.remove_under(view, &service.id) } else { Vec::new() }
}

/// An earlier run with this number, apart from one that is still here and is about to be replaced.
async fn earlier_run(cx: &Context, service: &ServiceSpec, number: u16) -> Option<Run> {
    let here = cx.engine.instances().await;
    let is_here = |run: &Run| {
        run.node == cx.me && run.code.is_none() && here.iter().any(|it| it.service == run.instance)
    };
    runs(&cx.map_view(), service).into_iter().find(|run| run.number == number && !is_here(run))
}

/// The removals of the marks of other revisions.
fn outdated_marks(view: &MapView, service: &ServiceSpec) -> Vec<Annotation> {
    let current = revision(service);
    let keys = TASK_RUN.under(view, &service.id).map(|(key, _)| key);
    let outdated = keys.filter(|(_, (marked, _))| *marked != current);
    outdated.map(|key| TASK_RUN.remove(&(service.id, key))).collect()
}

/// Marks the run, and takes that back unless no other has its number. A volume's lease stands in for the majority.
async fn claim(cx: &Context, service: &ServiceSpec, own: Run) -> Result<bool, StepError> {
    let mut changes = outdated_marks(&cx.map_view(), service);
    changes.retain(|_| is_due(cx, service));
    changes.push(own.mark(service.id, revision(service)));
    edits::store(cx, changes).await.map_err(|error| StepError::Unfit(error.message))?;
    cx.until_map(|view| runs(view, service).contains(&own)).await;
    let is_known = barrier::reaches_half(cx).await || service.volume.is_some();
    let mut rivals = runs(&cx.map_view(), service);
    rivals.retain(|run| run.number == own.number);
    let is_only = is_known && cx.is_active(service) && rivals == [own];
    if !is_only {
        forget(cx, service.id, own.instance).await;
    }
    Ok(is_only)
}

/// Takes in the outcome of the start that [`begin`] has allowed. One that has failed was no run.
pub(crate) async fn after_start(
    cx: &Context,
    service: &ServiceSpec,
    instance: ServiceId,
    started: Option<&Instance>,
) {
    // Several instances keep their marks until one of them listens: only a mark holds an exit code.
    let may_be_server = service.instances <= 1 && may_be_starting_server(service);
    if started.is_none_or(|it| it.address.port() != 0 && may_be_server) {
        forget(cx, service.id, instance).await;
    }
}

/// The other nodes on which a task without a volume has begun.
fn other_nodes(cx: &Context, service: &ServiceSpec) -> Vec<StoreId> {
    let view = cx.map_view();
    let unended = runs(&view, service).into_iter().filter(|run| run.code.is_none());
    let mut others = Vec::from_iter(unended.map(|run| run.node));
    others.retain(|node| *node != cx.me && view.node(node).is_some_and(|it| !it.spec.removed));
    others.retain(|_| service.volume.is_none() && is_task(&view, service));
    others
}

/// One of those that is unreachable, so that nobody knows whether the task is running.
pub(crate) fn unreachable_node(cx: &Context, service: &ServiceSpec) -> Option<StoreId> {
    other_nodes(cx, service).into_iter().find(|node| !cx.is_live(*node))
}

/// Whether a single task without a volume may still be running on another node.
pub(crate) fn may_run_elsewhere(cx: &Context, service: &ServiceSpec) -> bool {
    if service.instances > 1 {
        return false;
    }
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

/// The record of a service that has ended with this run.
fn ended_with(service: &ServiceSpec, run: Run) -> ServiceProgress {
    let revision = revision(service);
    ServiceProgress {
        started: Some(revision),
        exited: run.code.map(|code| (revision, code)),
        node: Some(run.node),
        ..ServiceProgress::new(service.id)
    }
}

/// The records of the batches whose instances have all ended. Any node writes them, because the last two instances may
/// end at once.
pub(super) fn ended_batches(view: &MapView) -> Vec<ServiceProgress> {
    let batches = view.services().map(|listed| &listed.spec).filter(|spec| counts_runs(view, spec));
    batches.filter_map(|spec| Some(ended_with(spec, deciding_run(view, spec)?))).collect()
}

/// The marks that recorded exits lack. With them, scaling up runs the additional instances and no others.
pub(super) fn missing_marks(cx: &Context) -> Vec<Annotation> {
    let view = cx.map_view();
    let mut marks = Vec::new();
    for spec in view.services().map(|listed| &listed.spec) {
        let mut own = unmarked_runs(&view, spec);
        own.retain(|run| run.node == cx.me);
        // A task's are removed when it next starts.
        if !own.is_empty() && is_retried(&view, spec) {
            marks.extend(outdated_marks(&view, spec));
        }
        marks.extend(own.iter().map(|run| run.mark(spec.id, revision(spec))));
    }
    marks
}

/// Records an instance's last exit, which may be that of a server. Returns whether the map has the record.
pub(super) async fn record_end(
    cx: &Context,
    service: &ServiceSpec,
    (node, instance): (StoreId, ServiceId),
    code: i32,
) -> bool {
    let ended = Run { node, number: 0, instance, code: Some(code) };
    let is_open = |run: &Run| (run.node, run.instance, run.code) == (node, instance, None);
    let mark = |run: Run| Run { number: run.number, ..ended }.mark(service.id, revision(service));
    let open = runs(&cx.map_view(), service).into_iter().filter(is_open);
    let mut marks = Vec::from_iter(open.map(mark));
    let is_first_mark = service.instances > 1 && is_retried(&cx.map_view(), service);
    if is_first_mark {
        marks = outdated_marks(&cx.map_view(), service);
        marks.retain(|_| is_due(cx, service));
        marks.push(mark(Run { number: number_of(cx, service, instance), ..ended }));
    }
    let mut record = ended_with(service, ended);
    if service.instances > 1 {
        record.exited = None;
        record.node = None;
    }
    let is_stored = progress::update(cx, vec![record], marks).await;
    // A mark that is still shown without its code would be taken for an interruption.
    let is_shown = |view: &MapView| {
        let all = runs(view, service);
        let is_own = |run: &Run| run.instance == instance;
        let is_missing = is_first_mark && !all.iter().any(is_own) && is_due(cx, service);
        !all.iter().any(is_open) && !is_missing
    };
    cx.until_map(|view| !is_stored || is_shown(view)).await;
    is_stored
}

/// Names one of a service's instances, as the subject of a sentence.
pub(super) fn subject(service: &ServiceSpec) -> String {
    let part = if service.instances > 1 { "an instance of " } else { "" };
    format!("{part}{}", service.name)
}

/// Returns whether the map has the record. A run has a code already if its batch was scaled to one instance.
async fn record_interruption(cx: &Context, service: &ServiceSpec, run: Run) -> bool {
    let code = run.code.unwrap_or(INTERRUPTED);
    let is_recorded = record_end(cx, service, (run.node, run.instance), code).await;
    if is_recorded && code == INTERRUPTED {
        let text = format!(
            "{} was interrupted on {}, or its exit code was lost, and it will not be restarted",
            subject(service),
            cx.name_of(run.node)
        );
        let about = About::Service(service.name.as_str());
        cx.events.add(cx.clock.wall(), "service.exited", about, text);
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
    if is_asked
        && cx.health.fault().is_none()
        && is_marked_here(cx, service)
        && cx.engine.instances().await.iter().any(|it| it.service == instance)
    {
        forget(cx, service, instance).await;
    }
}

pub(crate) fn is_marked_here(cx: &Context, service: ServiceId) -> bool {
    TASK_RUN.under(&cx.map_view(), &service).any(|((node, _), _)| node == cx.me)
}

/// Removes the mark of an instance on this node, unless its run has ended.
pub(super) async fn forget(cx: &Context, service: ServiceId, instance: ServiceId) {
    let removals = |view: &MapView| {
        let own = TASK_RUN
            .under(view, &service)
            .filter(|((node, _), mark)| *node == cx.me && *mark == Some((instance, None)));
        Vec::from_iter(own.map(|(key, _)| TASK_RUN.remove(&(service, key))))
    };
    let changes = removals(&cx.map_view());
    match edits::store(cx, changes).await {
        Ok(()) => cx.until_map(|view| removals(view).is_empty()).await,
        Err(error) => tracing::warn!(%service, %error, "the task will count as interrupted"),
    }
}
