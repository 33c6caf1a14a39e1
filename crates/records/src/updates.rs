//! How far the update of a service has come, and which revisions it can return to. Pure.
//! The agent's `state::update_failures` holds what a node has seen and not yet recorded.

use std::time::Duration;

use flocker_base::{ServiceId, StoreId, VolumeId, WallTime};
use flocker_engine::Ended;
use flocker_gossip::map::{Annotation, MapView};
use flocker_manifest::route::rules::Rules;
use flocker_model::{
    FailureAction, Revision, RevisionSnapshot, ServiceProgress, ServiceSpec, Update, UpdatePolicy,
};
use flocker_replicate::Guid;

use crate::instance::ExitTerms;
use crate::lifecycle::tasks::{INTERRUPTED, Run};
use crate::lifecycle::{self, Phase, revision, revision_in, tasks};
use crate::{groups, saved_secrets, trials};

/// The revisions that are kept of one service, and how many of those keep their snapshot.
const MAX_REVISIONS: usize = 5;
const MAX_SNAPSHOTS: usize = 3;
/// Their size as JSON. They share one record of the map with the definition that runs while an update waits.
const MAX_HISTORY_BYTES: usize = 20 << 10;
/// An update that follows a failed one within this time counts as its retry.
const RETRY_WINDOW: Duration = Duration::from_secs(24 * 3600);
/// A start that fails this often fails the update. One failure may be the node's fault.
pub const MAX_START_FAILURES: u32 = 2;

/// An update whose new definition has not yet stayed healthy for long enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pending<'a> {
    pub update: Update,
    /// Its action is `Continue` if there is nothing to return to, and `Pause` if its data forbids the return.
    pub policy: UpdatePolicy,
    /// Why it is paused.
    pub failure: Option<&'a str>,
}

/// The newest update and, if it has ended, its failure.
fn latest(record: &ServiceProgress) -> Option<(Update, Option<Option<&str>>)> {
    let update = record.update?;
    let outcome = record.outcome.as_ref().filter(|it| it.update == update.id);
    Some((update, outcome.map(|it| it.failure.as_deref())))
}

pub fn policy(view: &MapView, service: ServiceId) -> UpdatePolicy {
    view.progress(&service).and_then(|it| it.spec.policy).unwrap_or_default()
}

pub fn pending<'a>(view: &'a MapView, service: &ServiceSpec) -> Option<Pending<'a>> {
    let (update, outcome) = latest(&view.progress(&service.id)?.spec)?;
    if outcome == Some(None)
        || update.revision != revision_in(view, service)
        || lifecycle::phase(view, service) == Phase::Exited(0)
        // The rollback of a secret leaves the definition as it is.
        || rolled_back(view, service).is_some()
    {
        return None;
    }
    let mut policy = policy(view, service.id);
    if !update.reversible {
        policy.failure_action = FailureAction::Continue;
    } else if trials::of_update(view, service, update.id).is_some_and(|it| it.pause.is_some()) {
        policy.failure_action = FailureAction::Pause;
    }
    Some(Pending { update, policy, failure: outcome.flatten() })
}

/// The exit code, if this exit is the service's last.
pub fn final_code(view: &MapView, service: &ServiceSpec, how: Ended, failures: u32) -> Option<i32> {
    let update = pending(view, service).filter(|_| !is_finished_task(view, service, how));
    let terms = ExitTerms {
        policy: lifecycle::policy(view, service),
        failures,
        has_listened: lifecycle::listens(view, service) == Some(true)
            || (how != Ended::Code(0) && lifecycle::takes_requests(view, service)),
        has_volume: service.volume.is_some(),
        update: update.map(|pending| pending.policy.failure_action),
    };
    terms.final_code(how)
}

/// Whether a task has done its work with this exit. That passes its update, however soon it comes.
pub fn is_finished_task(view: &MapView, service: &ServiceSpec, how: Ended) -> bool {
    how == Ended::Code(0) && tasks::is_task(view, service)
}

/// Whether this exit is a success, and so no failure to report.
pub fn completes(view: &MapView, service: ServiceId, how: Ended) -> bool {
    view.service(&service).is_some_and(|it| final_code(view, &it.spec, how, 0) == Some(0))
}

/// The newest update with its failure, if it was rolled back and nothing has been deployed since.
pub fn rolled_back<'a>(view: &'a MapView, service: &ServiceSpec) -> Option<(Update, &'a str)> {
    let (update, outcome) = latest(&view.progress(&service.id)?.spec)?;
    let (failure, previous) = (outcome??, history(view, service.id).last()?);
    let has_secrets = saved_secrets::of(view, service.id).all(|it| it.revision != previous.number);
    let restored = groups::restorable(view, &previous.spec, service)?;
    (has_secrets && is_same(&restored, service)).then_some((update, failure))
}

/// The marks that keep a task from starting again when the update that has stopped it is rolled back. An instance that
/// the update has left running is not affected.
pub fn marks_for_rollback(
    view: &MapView,
    (previous, failed): (&ServiceSpec, &ServiceSpec),
    node: StoreId,
) -> Vec<Annotation> {
    if !tasks::is_task(view, previous) {
        return Vec::new();
    }
    let restored = revision(previous);
    // If only a secret has changed, the runs are those of the failed version.
    let kept = if restored == revision(failed) { Vec::new() } else { tasks::runs(view, previous) };
    let unmarked =
        (0..previous.instances).filter(|number| kept.iter().all(|run| run.number != *number));
    let run = |number| Run { node, number, instance: previous.id, code: Some(INTERRUPTED) };
    unmarked.map(|number| run(number).mark(previous.id, restored)).collect()
}

/// Whether it is a task that the rollback of its update does not start again.
pub fn stays_ended(view: &MapView, service: &ServiceSpec) -> bool {
    rolled_back(view, service).is_some()
        && tasks::is_task(view, service)
        && tasks::runs(view, service).iter().any(|run| run.code == Some(INTERRUPTED))
}

/// The node and id of the stateless instance whose failure caused that rollback.
pub fn failed_instance(view: &MapView, service: &ServiceSpec) -> Option<(StoreId, ServiceId)> {
    rolled_back(view, service)?;
    view.progress(&service.id)?.spec.outcome.as_ref()?.instance
}

/// The oldest first.
pub fn history(view: &MapView, service: ServiceId) -> &[Revision] {
    view.progress(&service).and_then(|it| it.spec.history.as_deref()).unwrap_or_default()
}

/// Whether two definitions are the same, apart from scaling, stopping and restarting.
pub fn is_same(a: &ServiceSpec, b: &ServiceSpec) -> bool {
    revision(a) == revision(&ServiceSpec { restarts: a.restarts, ..b.clone() })
}

/// The record to write together with a change of a service, if that is an update. `works` says whether
/// the old definition is in working order.
pub fn begin(
    view: &MapView,
    (old, new): (&ServiceSpec, &ServiceSpec),
    works: bool,
    now: WallTime,
) -> Option<ServiceProgress> {
    if old.options().job || new.options().job {
        return None;
    }
    if is_same(old, new) {
        // A restart changes the revision, and the update goes on under the new one.
        let before = pending(view, old).filter(|it| it.update.revision != revision(new))?.update;
        let update = Some(Update { revision: revision(new), ..before });
        return Some(ServiceProgress { update, ..ServiceProgress::new(old.id) });
    }
    Some(update(view, (old, new), works, now))
}

/// A definition that has not proven itself is not one to return to.
fn is_unproven(view: &MapView, service: &ServiceSpec) -> bool {
    pending(view, service).is_some_and(|it| it.update.reversible)
}

/// The number of the revision to which an update of this service would be rolled back.
pub fn fallback_number(view: &MapView, service: &ServiceSpec) -> u32 {
    let last = history(view, service.id).last().map_or(0, |it| it.number);
    if is_unproven(view, service) { last } else { last.saturating_add(1) }
}

/// The record of an update. The two definitions are the same if only a secret changes.
pub fn update(
    view: &MapView,
    (old, new): (&ServiceSpec, &ServiceSpec),
    works: bool,
    now: WallTime,
) -> ServiceProgress {
    let (mut history, is_unproven) = (history(view, old.id).to_vec(), is_unproven(view, old));
    if !is_unproven {
        let number = fallback_number(view, old);
        let keeps_volume = old.volume.is_some() && old.volume_id() == new.volume_id();
        let snapshot = if keeps_volume { RevisionSnapshot::Due } else { RevisionSnapshot::None };
        // An early attempt may have damaged the data, so retries must not displace its snapshot.
        let is_attempt = |it: &&Revision| is_retry(it, old, now);
        if history.iter().rev().take_while(is_attempt).count() >= MAX_SNAPSHOTS {
            history.pop();
        }
        history.push(Revision { number, replaced: now, spec: old.clone(), snapshot });
        // A rollback with data stops the service, and has yet to use one of the snapshots.
        trim(&mut history, if new.stopped { MAX_REVISIONS } else { MAX_SNAPSHOTS });
    }
    let can_return = |it: &Revision| {
        let earlier = groups::restorable(view, &it.spec, new);
        earlier.is_some_and(|earlier| is_same(old, new) || !is_same(&earlier, new))
    };
    let last = view.progress(&old.id).and_then(|it| it.spec.update).map_or(0, |it| it.id);
    let update = Update {
        // The time tells it apart from a concurrent update on another node.
        id: now.as_millis().max(last.saturating_add(1)),
        revision: revision(new),
        reversible: (works || is_unproven) && history.last().is_some_and(can_return),
    };
    let empty = ServiceProgress::new(old.id);
    ServiceProgress { update: Some(update), history: Some(history), ..empty }
}

/// Whether the newest revision was recorded soon after an update of the same definition had failed.
pub fn ends_with_retry(history: &[Revision]) -> bool {
    let [.., first, retry] = history else { return false };
    is_retry(first, &retry.spec, retry.replaced)
}

fn is_retry(of: &Revision, replaced: &ServiceSpec, at: WallTime) -> bool {
    is_same(&of.spec, replaced) && at.saturating_since(of.replaced) < RETRY_WINDOW
}

fn trim(history: &mut Vec<Revision>, max_snapshots: usize) {
    let size = |all: &[Revision]| serde_json::to_vec(all).map_or(usize::MAX, |it| it.len());
    if size(history) > MAX_HISTORY_BYTES {
        // Route rules can be most of a definition, and a rollback keeps the present ones.
        for options in history.iter_mut().filter_map(|it| it.spec.engine.options_mut()) {
            options.set_label(Rules::LABEL, None);
        }
    }
    while history.len() > MAX_REVISIONS || size(history) > MAX_HISTORY_BYTES {
        history.remove(0);
    }
    let with_snapshot = history.iter_mut().rev().filter(|it| it.snapshot != RevisionSnapshot::None);
    with_snapshot.skip(max_snapshots).for_each(|it| it.snapshot = RevisionSnapshot::None);
}

/// Whether the volume has yet to be snapshotted before this definition starts.
pub fn is_snapshot_due(view: &MapView, service: &ServiceSpec) -> bool {
    history(view, service.id).last().is_some_and(|it| it.snapshot == RevisionSnapshot::Due)
        && pending(view, service).is_some()
}

/// What the snapshot of a revision is called.
pub fn snapshot_name(service: &ServiceSpec, revision: &Revision) -> String {
    format!("{}-revision-{}", service.name, revision.number)
}

/// The snapshots that the revisions of a volume's services keep, with their names.
pub fn snapshots(view: &MapView, volume: VolumeId) -> Vec<(String, Guid)> {
    let of = |service: &ServiceSpec| -> Vec<_> {
        let all = history(view, service.id).iter().filter(|it| it.spec.volume_id() == Some(volume));
        all.filter_map(|it| Some((snapshot_name(service, it), it.snapshot.id()?))).collect()
    };
    view.services_with(volume).flat_map(|it| of(&it.spec)).collect()
}

#[derive(Debug)]
pub struct Failure {
    pub revision: u64,
    pub count: u32,
    pub why: String,
}
