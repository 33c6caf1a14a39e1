//! Bases on which a peer can't build. A stream that is refused once was damaged on its way; one that is refused again and
//! again does not fit what the peer has, and every later one on that base would fare alike. A whole copy needs no base.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use flocker_base::{StoreId, VolumeId};

use crate::model::Guid;

/// Streams on one base that are refused in a row before it is done without.
pub(super) const REFUSALS: u32 = 5;

type Counts = BTreeMap<(VolumeId, StoreId), (Guid, u32)>;

/// For each volume and peer the base of the streams that were refused last as not sound, and how many they were.
#[derive(Debug, Default)]
pub(super) struct Refusals(Mutex<Counts>);

impl Refusals {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn refused(&self, volume: VolumeId, peer: StoreId, base: Guid) {
        let mut counts = self.counts();
        let known = counts.entry((volume, peer)).or_insert((base, 0));
        *known = (base, if known.0 == base { known.1.saturating_add(1) } else { 1 });
        if known.1 == REFUSALS {
            tracing::warn!(%volume, %peer, "changes do not fit what a replica has: it gets a whole copy");
        }
    }

    pub(super) fn taken(&self, volume: VolumeId, peer: StoreId) {
        self.counts().remove(&(volume, peer));
    }

    pub(super) fn is_usable(&self, volume: VolumeId, peer: StoreId, base: Guid) -> bool {
        self.counts().get(&(volume, peer)).is_none_or(|known| known.0 != base || known.1 < REFUSALS)
    }
}
