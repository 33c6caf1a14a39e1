//! What a node has in memory for restore points: the rounds that it takes part in, and the snapshots to keep.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Clock, VolumeId, WallTime};
use flocker_gossip::map::MapView;
use flocker_replicate::{Guid, PoolSpace};
use tokio::sync::{Notify, watch};

use super::retention::MAX_AGE;
use super::round::{Barrier, Event, Exclusion, Round};
use crate::agent::rpc::Capture;
use crate::agent::state::annotations::RESTORE_POINT;

/// How long a master keeps a round's results and snapshots for a coordinator that has yet to record them.
pub(crate) const RECORD_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Default)]
pub(crate) struct PointState {
    pub(crate) rounds: Mutex<BTreeMap<Guid, Arc<SharedRound>>>,
    pub(crate) pins: Mutex<Pins>,
    /// Held from choosing a key for a point until it is written.
    pub(crate) recording: Mutex<()>,
}

/// A round, shared by the threads of its snapshots and by the coordinator's requests.
#[derive(Debug)]
pub(crate) struct SharedRound {
    pub(crate) began: BootTime,
    /// Each volume, with its result once it has one.
    pub(crate) captures: watch::Sender<BTreeMap<VolumeId, Option<Capture>>>,
    core: Mutex<Round>,
    clock: Arc<dyn Clock>,
    threads: Condvar,
    tasks: Notify,
}

impl SharedRound {
    pub(crate) fn new(clock: Arc<dyn Clock>, volumes: &[VolumeId]) -> Self {
        let began = clock.boot();
        Self {
            began,
            captures: watch::Sender::new(volumes.iter().map(|volume| (*volume, None)).collect()),
            core: Mutex::new(Round::new(began, volumes)),
            clock,
            threads: Condvar::new(),
            tasks: Notify::new(),
        }
    }

    pub(crate) fn step(&self, event: Event) {
        let has_changed = locked(&self.core).step(self.clock.boot(), event);
        if has_changed {
            self.tasks.notify_waiters();
            self.threads.notify_all();
        }
    }

    pub(crate) fn exclusion(&self, volume: VolumeId) -> Option<Exclusion> {
        locked(&self.core).exclusion(volume)
    }

    /// Blocks until the barrier is passed or the volume is excluded. The deadline does not depend on any runtime.
    pub(crate) fn block(&self, volume: VolumeId, barrier: Barrier) {
        loop {
            self.step(Event::Tick);
            let core = locked(&self.core);
            if core.has_passed(barrier) || core.exclusion(volume).is_some() {
                return;
            }
            let left = core.deadline().saturating_since(self.clock.boot());
            drop(self.threads.wait_timeout(core, left).unwrap_or_else(PoisonError::into_inner));
        }
    }

    /// Waits until the barrier is passed. Cancel safe.
    pub(crate) async fn until(&self, barrier: Barrier) {
        loop {
            let changed = self.tasks.notified();
            if locked(&self.core).has_passed(barrier) {
                return;
            }
            changed.await;
        }
    }
}

type Snapshot = (VolumeId, Guid);

/// The snapshots that points keep from being thinned out.
#[derive(Default)]
pub(crate) struct Pins {
    /// Of the records from which `recorded` was decoded.
    digest: Option<blake3::Hash>,
    /// Each with the time of its point, unless that is named.
    recorded: Vec<(Snapshot, Option<WallTime>)>,
    unrecorded: BTreeMap<Snapshot, BootTime>,
}

impl Pins {
    /// Keeps a snapshot until its point's record arrives.
    pub(crate) fn add(&mut self, snapshot: Snapshot, now: BootTime) {
        self.unrecorded.insert(snapshot, now + RECORD_TIMEOUT);
    }

    pub(crate) fn refresh(&mut self, view: &MapView, now: BootTime) {
        self.unrecorded.retain(|_, until| now < *until);
        let digest = RESTORE_POINT.digest(view);
        if self.digest.replace(digest) == Some(digest) {
            return;
        }
        self.recorded.clear();
        for point in RESTORE_POINT.all(view).filter_map(|(_, point)| point) {
            for snapshot in
                point.volumes.iter().filter_map(|volume| Some((volume.id, volume.snapshot?)))
            {
                self.unrecorded.remove(&snapshot);
                self.recorded.push((snapshot, (!point.is_named()).then_some(point.taken)));
            }
        }
    }

    /// A point without a name keeps nothing once it is old, or while the pool is short of space.
    pub(crate) fn kept(&self, now: Option<WallTime>, pool: Option<PoolSpace>) -> Vec<Snapshot> {
        let has_room = !pool.is_some_and(is_short);
        let holds =
            |taken| has_room && now.is_none_or(|now| now.saturating_since(taken) <= MAX_AGE);
        let recorded = self.recorded.iter().filter(|(_, taken)| taken.is_none_or(holds));
        recorded.map(|(snapshot, _)| *snapshot).chain(self.unrecorded.keys().copied()).collect()
    }
}

/// Halfway from where thinning begins to the reserve, so that ordinary snapshots go first.
pub(crate) fn is_short(pool: PoolSpace) -> bool {
    pool.free_bytes < pool.reserve() + pool.reserve() / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_named_point_outlasts_its_age_and_a_full_pool() {
        let [named, automatic] = [1, 2].map(|byte| (VolumeId::from_bytes([1; 16]), [byte; 16]));
        let recorded = vec![(named, None), (automatic, Some(WallTime::default()))];
        let pins = Pins { recorded, ..Pins::default() };
        let pool = |free_bytes| Some(PoolSpace { used_bytes: 1 << 34, free_bytes });
        assert_eq!(pins.kept(None, pool(1 << 34)), [named, automatic]);
        assert_eq!(pins.kept(None, pool(0)), [named]);
        assert_eq!(pins.kept(Some(WallTime::from_millis(15 * 86_400_000)), None), [named]);
    }
}
