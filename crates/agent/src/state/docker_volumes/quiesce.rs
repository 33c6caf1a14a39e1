//! Freezes Docker's own containers for the end of a snapshot, if the storage needs that.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::VolumeId;
use flocker_base::sync::locked;
use flocker_engine::outsiders::{self, Held};
use flocker_replicate::{Backend, Quiesce};

use super::mounts::Mounts;

/// Time for them to stand still.
const WITHIN: Duration = Duration::from_millis(500);

/// Whatever Docker runs with one volume.
#[derive(Debug)]
pub(crate) struct Users {
    pub(crate) mounts: Arc<Mounts>,
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) volume: VolumeId,
    /// The guard's folder.
    pub(crate) guard: PathBuf,
    pub(crate) held: Mutex<Option<Held>>,
}

impl Quiesce for Users {
    fn freeze(&self) -> bool {
        if self.mounts.count(self.volume) == 0 {
            return true;
        }
        let live = self.backend.live(self.volume).ok().flatten();
        let Some(live) = live else { return true };
        match outsiders::hold(&live, &self.guard, &self.volume.to_string(), WITHIN) {
            Ok(held) => {
                *locked(&self.held) = Some(held);
                true
            }
            Err(error) => {
                tracing::warn!(
                    volume = %self.volume,
                    %error,
                    "taking the snapshot without pausing the containers"
                );
                false
            }
        }
    }

    fn thaw(&self) {
        drop(locked(&self.held).take());
    }
}
