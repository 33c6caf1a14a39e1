//! What the servers on this node are known to hold only in memory.

use std::collections::BTreeMap;
use std::sync::Mutex;

use flocker_base::clock::millis;
use flocker_base::sync::locked;
use flocker_base::{BootTime, VolumeId};
use flocker_documents::UnsavedStatus;

/// The state of one server whose files are, or may be, behind its memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Unsaved {
    /// The last instant at which its files had everything, if that is known.
    pub(crate) since: Option<BootTime>,
    /// Why it does not save.
    pub(crate) error: Option<String>,
}

/// By volume and by the server's process.
#[derive(Debug, Default)]
pub struct UnsavedServers(Mutex<BTreeMap<(VolumeId, u32), Unsaved>>);

impl UnsavedServers {
    pub(crate) fn set(&self, volume: VolumeId, pid: u32, state: Option<Unsaved>) {
        let mut all = locked(&self.0);
        match state {
            Some(state) => all.insert((volume, pid), state),
            None => all.remove(&(volume, pid)),
        };
    }

    /// The worst of a volume's servers.
    pub(crate) fn report(&self, volume: VolumeId, now: BootTime) -> Option<UnsavedStatus> {
        let all = locked(&self.0);
        let own = all.range((volume, 0)..=(volume, u32::MAX)).map(|(_, state)| state);
        let since = own.clone().map(|state| state.since).min()?;
        Some(UnsavedStatus {
            age_ms: since.map(|since| millis(now.saturating_since(since))),
            error: own.filter_map(|state| state.error.clone()).next(),
        })
    }
}
