//! Freezes one volume's writers in step with a round. The backend calls it on the snapshot's thread, where it would
//! freeze them for any snapshot, so the rest of its work stays outside the pause.
//!
//! Starts, stops and fencing do not wait for a pause. They are detected, and exclude the volume.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::volume::services;
use flocker_base::sync::locked;
use flocker_base::{BootTime, Epoch, VolumeId};
use flocker_engine::{Exit, Instance};
use flocker_replicate::Quiesce;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::TryRecvError;

use crate::restore_point::local::SharedRound;
use crate::restore_point::round::{Barrier, Event, Exclusion};

/// The longest pause, however slow the storage is. It exceeds the wait for a silent coordinator.
pub const MAX_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Pause {
    cx: Arc<Context>,
    runtime: Handle,
    round: Arc<SharedRound>,
    volume: VolumeId,
    epoch: Epoch,
    writers: Arc<dyn Quiesce>,
    before: Mutex<Option<Before>>,
    began: Notify,
    has_expired: AtomicBool,
    length: OnceLock<Duration>,
}

/// What was noted before the writers were frozen.
#[derive(Debug)]
struct Before {
    instances: Vec<Instance>,
    exits: Receiver<Exit>,
    time: BootTime,
}

/// The epoch under which this node writes the volume, unless its lease is late or an operation is stopping it.
pub(super) fn steady_epoch(cx: &Context, volume: VolumeId) -> Option<Epoch> {
    let is_late = cx.lease(volume)?.held?.frozen;
    cx.writable_epoch(volume).filter(|_| !is_late && !cx.volumes.locks.is_paused(volume))
}

impl Pause {
    pub fn new(cx: &Arc<Context>, round: &Arc<SharedRound>, volume: VolumeId) -> Option<Self> {
        Some(Self {
            epoch: steady_epoch(cx, volume)?,
            cx: Arc::clone(cx),
            runtime: Handle::current(),
            round: Arc::clone(round),
            volume,
            writers: services::quiesce(cx, volume, &services::stop_order(cx, volume).concat()),
            before: Mutex::default(),
            began: Notify::new(),
            has_expired: AtomicBool::new(false),
            length: OnceLock::new(),
        })
    }

    /// How long the writers were frozen, if they were.
    pub(super) fn length(&self) -> Option<Duration> {
        self.length.get().copied()
    }

    /// Resumes the writers after [`MAX_PAUSE`], even if the snapshot's thread is stuck on its disk. Poll it for as long
    /// as the snapshot runs. Cancel safe.
    pub async fn enforce_limit(&self) -> ! {
        self.began.notified().await;
        tokio::time::sleep(MAX_PAUSE).await;
        self.expire();
        std::future::pending().await
    }

    fn expire(&self) {
        // The lock keeps the snapshot from ending, and the next one from freezing, until the writers have resumed.
        let mut pending = locked(&self.before);
        if let Some(before) = pending.take() {
            self.has_expired.store(true, Ordering::SeqCst);
            self.resume(&before);
        }
        drop(pending);
    }

    fn resume(&self, before: &Before) {
        self.writers.thaw();
        self.length.get_or_init(|| self.cx.now().saturating_since(before.time));
    }

    fn instances(&self) -> Vec<Instance> {
        let mut all = self.runtime.block_on(self.cx.engine.instances());
        all.retain(|instance| instance.volume == self.volume && instance.one_of.is_none());
        all
    }

    /// Whether anything may have written since the freeze.
    fn disturbance(&self, before: &mut Before) -> Option<Exclusion> {
        let cx = &self.cx;
        let instances = self.instances();
        let is_held = |now: &Instance| {
            // The guard may resume at any moment what an earlier agent or a late lease has left to it.
            let is_same = |old: &Instance| old.pid == now.pid && old.to_resume.is_none();
            now.frozen && now.to_resume.is_none() && before.instances.iter().any(is_same)
        };
        let is_quiet = instances.len() == before.instances.len()
            && instances.iter().all(is_held)
            && !self.is_starting(&instances)
            && !self.has_exit(&mut before.exits);
        if steady_epoch(cx, self.volume) != Some(self.epoch) {
            Some(Exclusion::Moving)
        } else if cx.docker_volumes.has_mounted(self.volume) {
            // Docker starts its own containers without the engine.
            Some(Exclusion::NotFrozen)
        } else {
            (!is_quiet).then_some(Exclusion::Disturbed)
        }
    }

    /// A container may run before the engine lists it.
    fn is_starting(&self, running: &[Instance]) -> bool {
        let view = self.cx.map_view();
        let mut writers: BTreeSet<_> =
            view.services_with(self.volume).map(|listed| listed.spec.id).collect();
        for (id, (volume, _)) in locked(&self.cx.services.runs.one_offs.0).iter() {
            writers.extend((*volume == Some(self.volume)).then_some(*id));
        }
        writers.retain(|id| running.iter().all(|instance| instance.service != *id));
        writers.into_iter().any(|id| !self.cx.engine.is_still(id))
    }

    fn has_exit(&self, exits: &mut Receiver<Exit>) -> bool {
        loop {
            match exits.try_recv() {
                Ok(exit) if exit.volume != self.volume => {}
                other => return other != Err(TryRecvError::Empty),
            }
        }
    }
}

impl Quiesce for Pause {
    fn freeze(&self) -> bool {
        let exits = self.cx.engine.exits();
        let instances = self.instances();
        self.round.step(Event::Prepared(self.volume));
        self.round.block(self.volume, Barrier::MayFreeze);
        *locked(&self.before) = Some(Before { instances, exits, time: self.cx.now() });
        if !self.writers.freeze() {
            self.round.step(Event::Excluded(self.volume, Exclusion::NotFrozen));
            return false;
        }
        self.began.notify_one();
        self.round.step(Event::Frozen(self.volume));
        self.round.block(self.volume, Barrier::AllFrozen);
        true
    }

    fn thaw(&self) {
        let Some(mut before) = locked(&self.before).take() else { return };
        self.round.block(self.volume, Barrier::MayThaw);
        if let Some(why) = self.disturbance(&mut before) {
            self.round.step(Event::Excluded(self.volume, why));
        }
        self.resume(&before);
    }

    fn has_expired(&self) -> bool {
        self.has_expired.load(Ordering::SeqCst)
    }

    fn is_coordinated(&self) -> bool {
        true
    }
}
