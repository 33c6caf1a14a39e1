//! The volumes that this node stepped down from. It abstains from their elections for a while, so
//! that a volume does not bounce between nodes that cannot run its service.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, VolumeId};

const ABSTAIN_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub struct Abstentions(Mutex<HashMap<VolumeId, BootTime>>);

impl Abstentions {
    pub fn begin(&self, volume: VolumeId, now: BootTime) {
        let mut all = locked(&self.0);
        all.retain(|_, until| now < *until);
        all.insert(volume, now + ABSTAIN_FOR);
    }

    pub fn end(&self, volume: VolumeId) {
        locked(&self.0).remove(&volume);
    }

    /// When the abstention ends, if there is one now.
    pub fn until(&self, volume: VolumeId, now: BootTime) -> Option<BootTime> {
        locked(&self.0).get(&volume).copied().filter(|until| now < *until)
    }
}
