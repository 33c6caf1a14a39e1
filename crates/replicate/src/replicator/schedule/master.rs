//! What the schedule knows of one volume that this node leads, and of each of its replicas. Nothing
//! here decides what is done next.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use flocker_base::{BootTime, Epoch, Head, StoreId};

use super::early::Early;
use super::relay::Way;
use super::{Delivered, ScheduleConfig};
use crate::model::{Guid, ReplicaProgress, SnapshotInfo};

/// Snapshots of which it is remembered when they were the newest.
const RECENT: usize = 160;
/// A volume that changed so many times in a row surely did again.
const CHANGES_ALL_THE_TIME: u32 = 2;

/// Where a volume is on the way to its next snapshot, and since or until when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Rests(BootTime),
    Asked(BootTime),
    Waits(BootTime),
    Taken(BootTime),
}

/// Under whose name first copies keep what they were begun with: no replica's, so that what is recorded
/// for a replica that has not answered yet stands.
const FIRST_COPIES: StoreId = StoreId::from_bytes([0; 16]);

#[derive(Debug)]
pub(super) struct Master {
    pub(super) epoch: Epoch,
    pub(super) interval: Duration,
    pub(super) newest: Option<SnapshotInfo>,
    /// When each of the latest snapshots was last known to be all that there was, oldest first.
    recent: VecDeque<(Guid, BootTime)>,
    /// The snapshot before the newest, and the last time it was all that there was.
    pub(super) previous: Option<(Head, BootTime)>,
    pub(super) stage: Stage,
    pub(super) early: Early,
    /// Until when it needs no snapshot, and whether it rests only for that reason.
    pub(super) covered_until: BootTime,
    pub(super) is_postponed: bool,
    pub(super) failures: u32,
    pub(super) error: Option<String>,
    pub(super) since_pruned: u32,
    /// How often in a row something had changed.
    pub(super) changes: u32,
    /// Since when it is being found out whether there is more than the newest snapshot.
    pub(super) unsure_since: Option<BootTime>,
    /// The same, once that takes too long.
    pub(super) late_since: Option<BootTime>,
    /// When it is pruned however few snapshots were taken.
    pub(super) prune_at: BootTime,
    pub(super) targets: BTreeMap<StoreId, Target>,
}

#[derive(Debug, Default)]
pub(super) struct Target {
    pub(super) progress: ReplicaProgress,
    /// Whether a stream waits for a place.
    pub(super) waits: bool,
    /// What the stream that runs now brings, or what was newest when it was begun.
    pub(super) sending: Option<Guid>,
    /// What its first copy was begun with: the common base to come.
    pub(super) first: Option<Guid>,
    /// Bytes of the last delta, by which the next one is judged.
    pub(super) last_delta: u64,
    pub(super) failures: u32,
    pub(super) retry_at: Option<BootTime>,
    /// By which way it gets what is new.
    pub(super) way: Way,
    /// It has all writes up to then, whichever snapshot it holds.
    pub(super) covered_at: Option<BootTime>,
    /// Since when it is a target.
    pub(super) since: BootTime,
    /// Its base is not kept any longer.
    pub(super) let_go: bool,
    /// It is to be asked whether it still has what it acknowledged.
    pub(super) doubted: bool,
}

impl Master {
    /// The least time before a failed snapshot is tried again, also if periodic snapshots are rare or off.
    /// An epoch's first one is retried sooner, because the replicas wait for it.
    pub(super) fn retry_interval(&self) -> Duration {
        self.interval.min(Duration::from_secs(if self.newest.is_some() { 300 } else { 5 }))
    }

    pub(super) fn new(epoch: Epoch, interval: Duration, stage: Stage, prune_at: BootTime) -> Self {
        Self {
            epoch,
            interval,
            newest: None,
            recent: VecDeque::new(),
            previous: None,
            stage,
            early: Early::default(),
            covered_until: BootTime::ZERO,
            is_postponed: false,
            failures: 0,
            error: None,
            since_pruned: 0,
            changes: 0,
            unsure_since: None,
            late_since: None,
            prune_at,
            targets: BTreeMap::new(),
        }
    }

    /// At this time the newest snapshot was all that there was.
    pub(super) fn confirm(&mut self, at: BootTime) {
        let Some(newest) = guid_of(&self.newest) else { return };
        match self.recent.back_mut().filter(|(guid, _)| *guid == newest) {
            Some((_, until)) => *until = at,
            None => {
                self.recent.push_back((newest, at));
                if self.recent.len() > RECENT {
                    self.recent.pop_front();
                }
            }
        }
    }

    /// The last time the newest snapshot was all that there was.
    pub(super) fn complete_at(&self) -> Option<BootTime> {
        let (guid, at) = self.recent.back()?;
        (Some(*guid) == guid_of(&self.newest)).then_some(*at)
    }

    /// Notes until when each replica had all that there was.
    pub(super) fn judge(&mut self) {
        for target in self.targets.values_mut() {
            let held = target.progress.acked_guid;
            let known = self.recent.iter().find(|(guid, _)| Some(*guid) == held);
            let until = known.map(|(_, until)| *until).or(target.progress.whole_until);
            target.progress.whole_until = until.max(target.covered_at);
        }
    }

    /// Whether the newest snapshot is of this epoch, and the last attempt at one went well.
    pub(super) fn is_open(&self) -> bool {
        let newest = self.newest.as_ref();
        self.failures == 0 && newest.is_some_and(|newest| newest.head.epoch >= self.epoch)
    }

    /// Whether it has to be found out if anything changed before a snapshot is taken.
    pub(super) fn is_to_be_asked(&self) -> bool {
        self.is_open() && self.changes < CHANGES_ALL_THE_TIME
    }

    /// The replicas whose base is not kept any longer from now on: they lack something and have not
    /// answered for so long.
    pub(super) fn let_go(&mut self, now: BootTime, kept_for: Duration) -> Vec<StoreId> {
        let newest = guid_of(&self.newest);
        let goes = |(store, target): (&StoreId, &mut Target)| {
            let heard = target.progress.acked_at.max(target.since);
            let long = now.saturating_since(heard) > kept_for;
            let behind = target.progress.acked_guid != newest;
            (long && behind && !std::mem::replace(&mut target.let_go, true)).then_some(*store)
        };
        self.targets.iter_mut().filter_map(goes).collect()
    }

    /// What each replica needs. One that is not named is forgotten.
    pub(super) fn pinned(&self) -> BTreeMap<StoreId, Vec<Guid>> {
        // A replica that never answered yet leaves what is recorded for it standing: an empty
        // list, even if something is being sent to it now.
        let pins = |target: &Target| match target.progress.acked_guid {
            Some(acked) => {
                let sending = target.sending.filter(|sending| *sending != acked);
                std::iter::once(acked).chain(sending).collect()
            }
            None => Vec::new(),
        };
        let kept = self.targets.iter().filter(|(_, target)| !target.let_go);
        let mut all: BTreeMap<_, _> =
            kept.clone().map(|(store, target)| (*store, pins(target))).collect();
        let first: BTreeSet<Guid> = kept
            .flat_map(|(_, target)| {
                let is_new = target.progress.acked_guid.is_none();
                target.first.into_iter().chain(target.sending.filter(|_| is_new))
            })
            .collect();
        if !first.is_empty() {
            all.insert(FIRST_COPIES, first.into_iter().collect());
        }
        all
    }
}

impl Target {
    /// Whether the newest snapshot is to be offered to it.
    pub(super) fn lacks(&self, newest: Guid) -> bool {
        self.doubted || self.progress.acked_guid != Some(newest)
    }

    /// It is being sent all of this snapshot. If that is cut short it goes on where it broke, however much later.
    pub(super) fn begin(&mut self, now: BootTime, whole: Guid) {
        self.sending = self.sending.map(|_newest| whole);
        // It has nothing of what it may have acknowledged once, and it has just answered.
        (self.first, self.since, self.let_go) = (Some(whole), now, false);
    }

    pub(super) fn deliver(&mut self, now: BootTime, delivered: Delivered) {
        let Delivered { info, bytes, .. } = delivered;
        match self.progress.acked_guid {
            // It still had it, or got all of it anew: neither is a delta.
            Some(held) if held == info.guid => {}
            Some(_) => self.last_delta = bytes,
            // A first copy tells nothing of the deltas to come.
            None => self.last_delta = 0,
        }
        self.failures = 0;
        self.retry_at = None;
        self.let_go = false;
        self.doubted = false;
        self.first = None;
        self.progress = ReplicaProgress {
            acked: Some(info.head),
            acked_guid: Some(info.guid),
            acked_taken_at: Some(info.taken_at),
            acked_at: now,
            whole_until: self.progress.whole_until,
            error: None,
        };
    }
}

impl ScheduleConfig {
    /// The wait before the next attempt, up to a fifth longer or shorter by chance.
    pub(in crate::replicator) fn back_off(&self, failures: u32, jitter: u64) -> Duration {
        let doubled = self.retry_first.saturating_mul(1 << failures.saturating_sub(1).min(16));
        let wait = doubled.min(self.retry_most);
        let share = u32::try_from(jitter % 401).unwrap_or(0);
        wait * (800 + share) / 1000
    }
}

/// The wait after a stream that took so long to be thrown away by a replica. Each attempt takes the path and the disk
/// again, so they soon take no more than a tenth of the time.
pub(super) fn rest_after(in_vain: Duration, failures: u32) -> Duration {
    const LONGEST: Duration = Duration::from_secs(6 * 3600);
    in_vain.saturating_mul(failures.saturating_sub(1).min(9)).min(LONGEST)
}

/// The interval, shorter by up to a twentieth by chance: volumes that became due together drift
/// apart, and none is ever late for it.
pub(super) fn spread(interval: Duration, jitter: u64) -> Duration {
    // Neighbouring numbers have to fall far apart.
    let mixed = jitter.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    interval - interval.saturating_mul(u32::try_from(mixed % 51).unwrap_or(0)) / 1000
}

pub(super) fn guid_of(info: &Option<SnapshotInfo>) -> Option<Guid> {
    info.as_ref().map(|info| info.guid)
}
