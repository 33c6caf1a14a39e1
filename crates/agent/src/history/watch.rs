//! Decides when a volume's history is surveyed, and reports the result. A volume at rest causes no traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{BootTime, Epoch, Head, Incarnation, StoreId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::Availability;
use flocker_records::annotations::HISTORY_SHORTFALLS;
use flocker_records::history::{self, Deletion, Shortfall};
use flocker_replicate::{Backend, Guid};
use flocker_tasks::spawn_blocking;
use futures_util::{StreamExt as _, stream};

use super::copy::Queue;
use super::{complete_deletions, survey, write};
use crate::context::Context;
use crate::context::placement::availability;

/// The least time between two rounds.
const PAUSE: Duration = Duration::from_secs(1);
/// Bounds of the pause before a volume with work left is surveyed again.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(60);
/// The least time between two surveys because replication has skipped snapshots, which a slow link does all the time.
const AFTER_SKIP: Duration = Duration::from_secs(30);
/// A volume that is written to is surveyed this often, which finds what nothing announces.
const WHILE_WRITTEN: Duration = Duration::from_secs(3600);
/// Volumes that are surveyed at the same time.
const AT_ONCE: usize = 8;

/// What a survey depends on, as far as that is known without asking. A change makes one due.
#[derive(Debug, Default, PartialEq, Eq)]
struct Inputs {
    epoch: Option<Epoch>,
    /// Each replica, each node with a report and this node, with its incarnation if it is live.
    nodes: BTreeMap<StoreId, (Option<Incarnation>, Availability)>,
    replicas: Vec<StoreId>,
    reports: Vec<(StoreId, Vec<Shortfall>)>,
    deletions: Vec<Deletion>,
    has_copy: bool,
}

#[derive(Debug, Default)]
struct Watched {
    inputs: Inputs,
    /// The newest snapshot and the epoch in which the volume is writable. A branch appears with a change of either.
    local: (Option<Head>, Option<Epoch>),
    branches: Vec<Guid>,
    surveyed_at: BootTime,
    due: Option<BootTime>,
    retry: Duration,
}

impl Watched {
    fn due_by(&mut self, at: BootTime) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    fn changed(&mut self, now: BootTime) {
        self.retry = Duration::ZERO;
        self.due_by(now);
    }
}

pub(super) async fn run(cx: &Arc<Context>, queue: &Queue) {
    let mut changes = cx.cluster_changes().and(cx.replicator.heads());
    let mut watched = BTreeMap::<VolumeId, Watched>::new();
    loop {
        tokio::time::sleep(PAUSE).await;
        changes.mark_seen();
        if !cx.removed.is_set() {
            write(cx, &history::drop_stale_reports(&cx.map_view()));
            notice_changes(cx, &mut watched).await;
            review_due(cx, &mut watched, queue).await;
        }
        let next = watched.values().filter_map(|it| it.due).min();
        let wait = next.map_or(WHILE_WRITTEN, |next| next.saturating_since(cx.now()));
        changes.changed_within(wait).await;
    }
}

async fn notice_changes(cx: &Arc<Context>, watched: &mut BTreeMap<VolumeId, Watched>) {
    let view = cx.map_view();
    let now = cx.now();
    let heads = cx.replicator.local_heads();
    let reported = HISTORY_SHORTFALLS.keys(&view).filter(|(_, node)| *node == cx.me);
    let volumes: BTreeSet<_> = heads.keys().copied().chain(reported.map(|key| key.0)).collect();
    watched.retain(|volume, _| volumes.contains(volume));
    let mut to_read = Vec::new();
    for volume in volumes {
        let known = watched.entry(volume).or_default();
        let head = heads.get(&volume).map(|(head, _)| *head);
        let inputs = inputs(cx, &view, volume, head.is_some());
        if inputs != known.inputs {
            known.inputs = inputs;
            known.changed(now);
        }
        let local = (head, cx.volumes.promoted.epoch(volume));
        if local != known.local {
            to_read.push((volume, std::mem::replace(&mut known.local, local).0));
        }
    }
    if to_read.is_empty() {
        return;
    }
    let backend = Arc::clone(&cx.backend);
    let read = move |(volume, since)| Some((volume, read_local(&*backend, volume, since)?));
    let found = spawn_blocking(move || Vec::from_iter(to_read.into_iter().filter_map(read))).await;
    for (volume, (branches, has_skipped)) in found.unwrap_or_default() {
        let known = watched.entry(volume).or_default();
        known.due_by(known.surveyed_at + if has_skipped { AFTER_SKIP } else { WHILE_WRITTEN });
        if branches != known.branches {
            known.branches = branches;
            known.changed(now);
        }
    }
}

fn inputs(cx: &Context, view: &MapView, volume: VolumeId, has_copy: bool) -> Inputs {
    let placement = cx.placement(volume);
    let epoch = placement.as_ref().map(|placement| placement.epoch);
    let replicas = placement.map(|placement| placement.replicas).unwrap_or_default();
    let mut reports = history::shortfalls(view, volume);
    reports.retain(|(node, _)| *node != cx.me);
    let state = |node: StoreId| (node, (cx.incarnation_of(node), availability(view, node)));
    let reporters = reports.iter().map(|(node, _)| *node);
    let nodes = replicas.iter().copied().chain(reporters).chain([cx.me]).map(state).collect();
    Inputs {
        epoch,
        nodes,
        replicas,
        reports,
        deletions: history::deletions(view, volume),
        has_copy,
    }
}

/// The newest snapshot of each branch, and whether the line has a gap after `since`. Blocks.
fn read_local(
    backend: &dyn Backend,
    volume: VolumeId,
    since: Option<Head>,
) -> Option<(Vec<Guid>, bool)> {
    let branches = backend.branches(volume).ok()?;
    let tips = branches.iter().filter_map(|it| it.snapshots.last()).map(|tip| tip.guid).collect();
    let line = backend.list(volume).ok()?;
    let mut recent =
        line.array_windows::<2>().rev().take_while(|[_, next]| Some(next.head) > since);
    Some((tips, recent.any(|[before, next]| next.parent != Some(before.guid))))
}

async fn review_due(cx: &Arc<Context>, watched: &mut BTreeMap<VolumeId, Watched>, queue: &Queue) {
    let now = cx.now();
    let due = watched.iter().filter(|(_, it)| it.due.is_some_and(|due| due <= now));
    let reviews: Vec<_> = due
        .map(|(volume, _)| *volume)
        .map(|volume| async move { (volume, review(cx, volume, queue).await) })
        .collect();
    let reviewed: Vec<_> = stream::iter(reviews).buffer_unordered(AT_ONCE).collect().await;
    // A drain waits for this node's report.
    let is_drained = availability(&cx.map_view(), cx.me) == Availability::Retired;
    let longest = if is_drained { FIRST_RETRY } else { LAST_RETRY };
    for (volume, is_done) in reviewed {
        let known = watched.entry(volume).or_default();
        known.surveyed_at = cx.now();
        known.retry = (known.retry * 2).clamp(FIRST_RETRY, longest);
        known.due = (!is_done).then(|| known.surveyed_at + known.retry);
    }
}

/// Reports what others lack, and queues what this node lacks. Returns whether nothing is left to do.
async fn review(cx: &Arc<Context>, volume: VolumeId, queue: &Queue) -> bool {
    let report = |shortfalls| {
        let change = history::report(&cx.map_view(), volume, cx.me, shortfalls);
        write(cx, change.as_slice())
    };
    let Some(placement) = cx.placement(volume) else { return true };
    let reports = history::shortfalls(&cx.map_view(), volume);
    // There is nobody to copy to, and the removal of a master needs force anyway.
    let is_alone = placement.replicas == [cx.me];
    if is_alone && reports.iter().all(|(node, _)| *node == cx.me) {
        return report(Vec::new());
    }
    let Some(survey) = survey(cx, volume, cx.me).await.filter(|it| it.has_answered(cx.me)) else {
        return false;
    };
    let are_deletions_done = complete_deletions(cx, volume, &survey).await;
    let is_complete = survey.missing(cx.me).is_empty();
    if !is_complete {
        queue.push(volume);
    }
    let shortfalls = if is_alone { Vec::new() } else { survey.shortfalls(cx.me) };
    let is_shared = shortfalls.is_empty();
    let mut live = placement.replicas.iter().filter(|node| cx.is_live(**node));
    let is_certain = live.all(|node| survey.has_answered(*node)) && survey.is_ready(cx.me);
    report(shortfalls) && are_deletions_done && is_complete && is_shared && is_certain
}
