//! Wakes the reconcile loop and records for which volumes. Repeated wakeups are merged.

use std::collections::BTreeSet;
use std::sync::Mutex;

use flocker_base::VolumeId;
use flocker_base::sync::locked;
use tokio::sync::Notify;

/// What the loop was woken for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Woken {
    /// These volumes.
    pub volumes: BTreeSet<VolumeId>,
    /// Every volume.
    pub all: bool,
}

/// Wakes the loop.
#[derive(Debug, Default)]
pub struct Wake {
    notify: Notify,
    woken: Mutex<Woken>,
}

impl Wake {
    /// Something concerns this volume.
    pub fn for_volume(&self, volume: VolumeId) {
        locked(&self.woken).volumes.insert(volume);
        self.notify.notify_one();
    }

    /// Something may concern any volume.
    pub fn for_all(&self) {
        locked(&self.woken).all = true;
        self.notify.notify_one();
    }

    /// Returns once the loop was woken since it last returned. Cancel safe.
    pub(crate) async fn woken(&self) {
        self.notify.notified().await;
    }

    /// What it was woken for since this was last asked.
    pub fn take(&self) -> Woken {
        std::mem::take(&mut locked(&self.woken))
    }
}
