//! Freezes the one-off containers that have started since a snapshot's writers were listed.

use std::sync::{Arc, Mutex, Weak};

use flocker_base::sync::locked;
use flocker_base::{ServiceId, VolumeId};
use flocker_replicate::Quiesce;

use crate::context::Context;
use crate::state::quiesce::Freezer;

#[derive(Debug)]
struct Unlisted {
    cx: Weak<Context>,
    volume: VolumeId,
    listed: Vec<ServiceId>,
    frozen: Mutex<Vec<Freezer>>,
}

pub(crate) fn unlisted(
    cx: &Arc<Context>,
    volume: VolumeId,
    listed: &[ServiceId],
) -> Arc<dyn Quiesce> {
    Arc::new(Unlisted {
        cx: Arc::downgrade(cx),
        volume,
        listed: listed.into(),
        frozen: Mutex::default(),
    })
}

impl Unlisted {
    fn freezers(&self) -> Vec<Freezer> {
        let Some(cx) = self.cx.upgrade() else { return Vec::new() };
        let mut sessions = locked(&cx.services.runs.one_offs.0).clone();
        sessions
            .retain(|id, (volume, _)| *volume == Some(self.volume) && !self.listed.contains(id));
        sessions.into_keys().map(|id| freezer(&cx, self.volume, id)).collect()
    }
}

impl Quiesce for Unlisted {
    fn freeze(&self) -> bool {
        for freezer in self.freezers() {
            if !freezer.freeze() {
                self.thaw();
                return false;
            }
            locked(&self.frozen).push(freezer);
        }
        true
    }

    fn thaw(&self) {
        locked(&self.frozen).drain(..).for_each(|freezer| freezer.thaw());
    }

    fn is_idle(&self) -> bool {
        self.freezers().is_empty()
    }
}

pub(crate) fn freezer(cx: &Context, volume: VolumeId, service: ServiceId) -> Freezer {
    let (leases, clock) = (cx.leases.clone(), Arc::clone(&cx.clock));
    let lease_stands = move || {
        let held = leases.view(volume).and_then(|view| view.held);
        // Late, it is frozen by the guard.
        held.is_some_and(|held| !held.frozen && clock.boot() < held.until)
    };
    let (locks, is_mounted) = (cx.volumes.locks.clone(), cx.docker_volumes.watch_mounts(volume));
    Freezer {
        engine: cx.engine.for_freezer(),
        snapshotting: Arc::clone(&cx.volumes.snapshotting),
        service,
        lease_stands: Box::new(lease_stands),
        is_alone: Box::new(move || locks.is_paused(volume) && !is_mounted()),
    }
}
