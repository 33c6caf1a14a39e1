//! Freezes all services of a volume for a snapshot, and keeps snapshots apart from changes to its layout.
//! The agent makes those changes itself, so freezing services does not stop them.

use std::collections::HashSet;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use flocker_base::VolumeId;
use flocker_base::sync::locked;
use flocker_gossip::map::Map;
use flocker_replicate::Quiesce;

/// Admits either a snapshot or a change of layout for each volume.
#[derive(Debug, Default)]
pub struct LayoutGate {
    taken: Mutex<HashSet<VolumeId>>,
    freed: Condvar,
}

impl LayoutGate {
    /// Runs `change` while no snapshot of the volume is being completed. Blocks.
    pub fn with<T>(&self, volume: VolumeId, change: impl FnOnce() -> T) -> T {
        self.enter(volume);
        let result = change();
        self.leave(volume);
        result
    }

    fn enter(&self, volume: VolumeId) {
        let free = self.freed.wait_while(locked(&self.taken), |taken| taken.contains(&volume));
        free.unwrap_or_else(PoisonError::into_inner).insert(volume);
    }

    fn leave(&self, volume: VolumeId) {
        locked(&self.taken).remove(&volume);
        self.freed.notify_all();
    }
}

/// All writers of one volume.
#[derive(Debug)]
pub(crate) struct Writers {
    pub(crate) gate: Arc<LayoutGate>,
    pub(crate) map: Map,
    pub(crate) volume: VolumeId,
    pub(crate) all: Vec<Arc<dyn Quiesce>>,
}

impl Quiesce for Writers {
    fn freeze(&self) -> bool {
        self.gate.enter(self.volume);
        let Some(failed) = self.all.iter().position(|writer| !writer.freeze()) else { return true };
        self.all[..failed].iter().for_each(|writer| writer.thaw());
        self.gate.leave(self.volume);
        false
    }

    fn thaw(&self) {
        self.all.iter().for_each(|writer| writer.thaw());
        self.gate.leave(self.volume);
    }

    fn is_idle(&self) -> bool {
        self.all.iter().all(|writer| writer.is_idle())
    }

    /// The volumes of a group must agree with one another.
    fn needs_one_instant(&self) -> bool {
        let view = self.map.view();
        let mounts = view.services_with(self.volume).flat_map(|it| &it.spec.options().mounts);
        let mut members = mounts.filter_map(|it| it.part()?.member.as_ref());
        members.next().is_some_and(|first| members.any(|other| other != first))
    }
}
