//! What a node has in memory for restore points: the rounds that it takes part in.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use flocker_agent::rpc::Capture;
use flocker_base::sync::locked;
use flocker_base::{BootTime, Clock, VolumeId};
use flocker_replicate::Guid;
use tokio::sync::{Notify, watch};

use super::round::{Barrier, Event, Exclusion, Round};

#[derive(Default)]
pub struct PointState {
    pub(crate) rounds: Mutex<BTreeMap<Guid, Arc<SharedRound>>>,
    /// Held from choosing a key for a point until it is written.
    pub(crate) recording: Mutex<()>,
}

/// A round, shared by the threads of its snapshots and by the coordinator's requests.
#[derive(Debug)]
pub struct SharedRound {
    pub began: BootTime,
    /// Each volume, with its result once it has one.
    pub(crate) captures: watch::Sender<BTreeMap<VolumeId, Option<Capture>>>,
    core: Mutex<Round>,
    clock: Arc<dyn Clock>,
    threads: Condvar,
    tasks: Notify,
}

impl SharedRound {
    pub fn new(clock: Arc<dyn Clock>, volumes: &[VolumeId]) -> Self {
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

    pub fn step(&self, event: Event) {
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
    pub async fn until(&self, barrier: Barrier) {
        loop {
            let changed = self.tasks.notified();
            if locked(&self.core).has_passed(barrier) {
                return;
            }
            changed.await;
        }
    }
}
