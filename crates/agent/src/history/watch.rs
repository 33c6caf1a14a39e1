//! Decides when a volume's history is surveyed, and reports the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{BootTime, Epoch, Head, Incarnation, StoreId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::map::tree::Hash;
use flocker_gossip::model::Availability;
use flocker_records::annotations::{HISTORY_KNOWN, HISTORY_REPORT};
use flocker_records::history::{self, Deletion, Report};
use flocker_replicate::retention::are_adjacent;
use flocker_replicate::{Backend, Guid, PoolSpace};
use flocker_tasks::spawn_blocking;
use futures_util::{StreamExt as _, stream};

use super::copy::{NO_ROOM, Queue, has_room};
use super::{complete_deletions, survey, write};
use crate::context::Context;
use crate::context::placement::availability;
use crate::state::snapshot_names;

/// The least time between two rounds.
const PAUSE: Duration = Duration::from_secs(1);
/// Bounds of the pause before a volume with work left is surveyed again.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(60);
/// The same on a node that is drained for removal, because the drain waits for its report.
const LAST_RETRY_IN_DRAIN: Duration = Duration::from_secs(4);
/// The least time between two surveys because replication has skipped snapshots, which a slow link does all the time.
const AFTER_SKIP: Duration = Duration::from_secs(30);
/// Every volume is surveyed this often, which finds what nothing announces.
const PERIOD: Duration = Duration::from_secs(3600);
/// Volumes that are surveyed at the same time.
const AT_ONCE: usize = 8;

/// What a survey depends on, as far as that is known without asking. A change makes one due.
#[derive(Debug, Default, PartialEq, Eq)]
struct Inputs {
    epoch: Option<Epoch>,
    /// Each replica, each node with a report and this node, with its incarnation if it is live.
    nodes: BTreeMap<StoreId, (Option<Incarnation>, Availability)>,
    replicas: Vec<StoreId>,
    reports: Vec<(StoreId, Report)>,
    deletions: Vec<Deletion>,
    has_copy: bool,
    is_low_on_space: bool,
}

#[derive(Debug, Default)]
struct Watched {
    inputs: Inputs,
    /// The newest snapshot and the epoch in which the volume is writable. A branch appears with a change of either.
    local: (Option<Head>, Option<Epoch>),
    branches: Vec<Guid>,
    /// The snapshots that users have named, and the root of the map in which they were looked up.
    names: Vec<(String, Guid)>,
    names_root: Option<Hash>,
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
            let change = HISTORY_KNOWN.update(&cx.map_view(), &cx.me, &true);
            write(cx, change.filter(|_| !watched.is_empty()).as_slice());
        }
        let next = watched.values().filter_map(|it| it.due).min();
        let wait = next.map_or(PERIOD, |next| next.saturating_since(cx.now()));
        changes.changed_within(wait).await;
    }
}

async fn notice_changes(cx: &Arc<Context>, watched: &mut BTreeMap<VolumeId, Watched>) {
    let view = cx.map_view();
    let root = Some(view.root());
    let now = cx.now();
    let heads = cx.replicator.local_heads();
    let reported = HISTORY_REPORT.keys(&view).filter(|(_, node)| *node == cx.me);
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
        if std::mem::replace(&mut known.names_root, root) != root {
            let names = snapshot_names::permanent(&view, volume);
            if names != known.names {
                known.names = names;
                known.changed(now);
            }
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
        if has_skipped {
            known.due_by(known.surveyed_at + AFTER_SKIP);
        }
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
    let mut reports = history::reports(view, volume);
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
        is_low_on_space: cx.health.space.pool().is_some_and(PoolSpace::is_low),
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
    Some((tips, recent.any(|[before, next]| !are_adjacent(before, next))))
}

async fn review_due(cx: &Arc<Context>, watched: &mut BTreeMap<VolumeId, Watched>, queue: &Queue) {
    let now = cx.now();
    let due = watched.iter().filter(|(_, it)| it.due.is_some_and(|due| due <= now));
    let reviews: Vec<_> = due
        .map(|(volume, _)| *volume)
        .map(|volume| async move { (volume, review(cx, volume, queue).await) })
        .collect();
    let reviewed: Vec<_> = stream::iter(reviews).buffer_unordered(AT_ONCE).collect().await;
    let is_drained = availability(&cx.map_view(), cx.me) == Availability::Retired;
    let longest = if is_drained { LAST_RETRY_IN_DRAIN } else { LAST_RETRY };
    for (volume, is_done) in reviewed {
        let known = watched.entry(volume).or_default();
        known.surveyed_at = cx.now();
        known.retry = (known.retry * 2).clamp(FIRST_RETRY, longest);
        known.due = Some(known.surveyed_at + if is_done { PERIOD } else { known.retry });
    }
}

/// Reports what others lack, and queues what this node lacks. Returns whether nothing is left to do.
async fn review(cx: &Arc<Context>, volume: VolumeId, queue: &Queue) -> bool {
    let publish = |report: &Report| {
        let change = history::report(&cx.map_view(), volume, cx.me, report);
        write(cx, change.as_slice())
    };
    let Some(placement) = cx.placement(volume) else { return true };
    let reports = history::reports(&cx.map_view(), volume);
    // There is nobody to copy to, and the removal of a master needs force anyway.
    let is_alone = placement.replicas == [cx.me];
    if is_alone && reports.iter().all(|(node, _)| *node == cx.me) {
        return publish(&Report::default());
    }
    let Some(survey) = survey(cx, volume, cx.me).await.filter(|it| it.has_answered(cx.me)) else {
        return false;
    };
    let are_deletions_done = complete_deletions(cx, volume, &survey).await;
    let is_complete = survey.missing(cx.me).is_empty();
    let has_room = has_room(cx, volume).await;
    let obstacle = if is_complete {
        queue.clear_failure(volume);
        None
    } else if has_room {
        queue.push(volume);
        queue.failure(volume)
    } else {
        // This also wakes the others, which may have become the only ones with a snapshot that was thinned here.
        Some(NO_ROOM.to_owned())
    };
    let shortfalls = if is_alone { Vec::new() } else { survey.shortfalls(cx.me) };
    let is_shared = shortfalls.is_empty();
    let mut live = placement.replicas.iter().filter(|node| cx.is_live(**node));
    // A node that is low on space may remove snapshots at any time.
    let is_certain =
        has_room && survey.is_ready(cx.me) && live.all(|node| survey.has_answered(*node));
    let is_published = publish(&Report { shortfalls, obstacle });
    is_published && are_deletions_done && is_complete && is_shared && is_certain
}
