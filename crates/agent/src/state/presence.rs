//! What this node must have of the volumes that are writable here, and which of them it has lost.
//!
//! The newest snapshots are recorded outside the pool, so that a pool that comes back older is noticed even where no
//! other node knows better. So are the counters (`volume::stamps`) of volumes with few snapshots. The record may lag, but is never ahead of the storage.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context as _, Result};
use flocker_base::sync::locked;
use flocker_base::{Epoch, Head, VolumeId, durable};
use serde::{Deserialize, Serialize};

const VERSION: u8 = 1;
/// The record of half a million volumes.
const MAX_RECORD: usize = 32 * 1024 * 1024;

type Heads = BTreeMap<VolumeId, Expected>;

/// What a copy has had since its promotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Expected {
    promoted: Epoch,
    head: Option<Head>,
    /// Its counter in the storage's stamp, or 0.
    counter: u64,
}

/// What is wrong with a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    pub reason: String,
}

#[derive(Debug)]
pub struct Presence {
    path: PathBuf,
    heads: Mutex<Heads>,
    saved: Mutex<Heads>,
    losses: Mutex<BTreeMap<VolumeId, Loss>>,
    accepted: Mutex<BTreeSet<VolumeId>>,
}

/// While this exists, an operator wants the volume to continue here with what is left of it.
#[derive(Debug)]
pub struct Acceptance<'a>(&'a Presence, VolumeId);

impl Drop for Acceptance<'_> {
    fn drop(&mut self) {
        locked(&self.0.accepted).remove(&self.1);
    }
}

impl Presence {
    pub fn open(state_directory: &Path) -> Result<Self> {
        let path = state_directory.join("heads");
        let heads: Heads = match durable::read(&path, VERSION, MAX_RECORD)? {
            Some((_, bytes)) => postcard::from_bytes(&bytes)
                .with_context(|| format!("{} is unreadable: move it away", path.display()))?,
            None => Heads::new(),
        };
        Ok(Self {
            path,
            saved: Mutex::new(heads.clone()),
            heads: Mutex::new(heads),
            losses: Mutex::default(),
            accepted: Mutex::default(),
        })
    }

    /// Notes a snapshot that the copy has had since its promotion in this epoch. Returns the newest such snapshot.
    pub(crate) fn raise(
        &self,
        volume: VolumeId,
        promoted: Epoch,
        head: Option<Head>,
    ) -> Option<Head> {
        let mut heads = locked(&self.heads);
        let known = heads.get(&volume).filter(|own| own.promoted == promoted).copied();
        let known = known.unwrap_or(Expected { promoted, head: None, counter: 0 });
        let head = known.head.max(head);
        heads.insert(volume, Expected { head, ..known });
        head
    }

    /// The counter that the storage has had for a copy since its promotion in this epoch, or 0.
    pub(crate) fn counter(&self, volume: VolumeId, promoted: Epoch) -> u64 {
        let heads = locked(&self.heads);
        heads.get(&volume).filter(|own| own.promoted == promoted).map_or(0, |own| own.counter)
    }

    /// Notes a counter that has reached the disk.
    pub(crate) fn raise_counter(&self, volume: VolumeId, promoted: Epoch, counter: u64) {
        if let Some(own) =
            locked(&self.heads).get_mut(&volume).filter(|own| own.promoted == promoted)
        {
            own.counter = counter;
        }
    }

    /// Writes the snapshots of the volumes that are still writable, if they have changed. Blocks.
    pub(crate) fn save(&self, is_writable: impl Fn(VolumeId) -> bool) -> Result<()> {
        let mut saved = locked(&self.saved);
        locked(&self.heads).retain(|volume, _| is_writable(*volume));
        let heads = locked(&self.heads).clone();
        if heads != *saved {
            durable::write(&self.path, VERSION, &postcard::to_stdvec(&heads)?)?;
            *saved = heads;
        }
        Ok(())
    }

    pub fn loss(&self, volume: VolumeId) -> Option<Loss> {
        locked(&self.losses).get(&volume).cloned()
    }

    pub(crate) fn lost_volumes(&self) -> Vec<VolumeId> {
        locked(&self.losses).keys().copied().collect()
    }

    /// Returns whether the copy has become lost or whole.
    pub(crate) fn set_loss(&self, volume: VolumeId, loss: Option<Loss>) -> bool {
        let mut losses = locked(&self.losses);
        match loss {
            Some(loss) => losses.insert(volume, loss).is_none(),
            None => losses.remove(&volume).is_some(),
        }
    }

    /// Expects nothing more of a copy.
    pub(crate) fn forget(&self, volume: VolumeId) {
        locked(&self.heads).remove(&volume);
        locked(&self.losses).remove(&volume);
    }

    pub fn accept(&self, volume: VolumeId) -> Acceptance<'_> {
        locked(&self.accepted).insert(volume);
        Acceptance(self, volume)
    }

    pub(crate) fn is_accepted(&self, volume: VolumeId) -> bool {
        locked(&self.accepted).contains(&volume)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_snapshot_outlives_the_agent_but_not_the_promotion() {
        let directory = tempfile::tempdir().expect("a directory");
        let (volume, epoch) = (VolumeId::from_bytes([1; 16]), Epoch::new(0, 2));
        let head = |seq| Some(Head::new(epoch, seq));
        let presence = Presence::open(directory.path()).expect("opens");
        assert_eq!(presence.raise(volume, epoch, head(7)), head(7));
        presence.save(|_| true).expect("saves");

        let presence = Presence::open(directory.path()).expect("opens");
        assert_eq!(presence.raise(volume, epoch, head(3)), head(7));
        assert_eq!(presence.raise(volume, epoch.next(), head(3)), head(3));
    }
}
