//! The newest known master of each volume. It is used to route requests and to detect that this
//! node was deposed, never as permission to start anything.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use flocker_base::sync::locked;
use flocker_base::{Epoch, StoreId, VolumeId};

/// The masters.
#[derive(Debug, Default)]
pub struct Masters {
    known: Mutex<HashMap<VolumeId, (Epoch, StoreId)>>,
    /// Whether this agent has asked its peers what happened before it started.
    pub(crate) has_caught_up: AtomicBool,
}

impl Masters {
    /// Takes in a proof. Older epochs than the one known are ignored; answers whether it was news.
    pub fn learn(&self, volume: VolumeId, epoch: Epoch, store: StoreId) -> bool {
        let mut known = locked(&self.known);
        let newest = known.get(&volume).map_or(Epoch::ZERO, |(newest, _)| *newest);
        if !epoch.is_within_reach_of(newest) {
            tracing::warn!(%volume, %epoch, %newest, "ignored an implausibly high epoch");
            return false;
        }
        let news = newest < epoch;
        if news {
            known.insert(volume, (epoch, store));
        }
        news
    }

    /// The newest master known.
    pub fn of(&self, volume: VolumeId) -> Option<(Epoch, StoreId)> {
        locked(&self.known).get(&volume).copied()
    }

    /// The newest epoch under which another node than `me` is known to be master.
    pub(crate) fn another(&self, volume: VolumeId, me: StoreId) -> Option<Epoch> {
        self.of(volume).filter(|(_, store)| *store != me).map(|(epoch, _)| epoch)
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::WallTime;

    use super::*;

    #[test]
    fn only_a_newer_epoch_is_news() {
        let masters = Masters::default();
        let volume = VolumeId::new(WallTime::from_millis(1), [1; 10]);
        let (a, b) = (StoreId::from_bytes([1; 16]), StoreId::from_bytes([2; 16]));
        assert!(masters.learn(volume, Epoch::new(0, 2), a));
        assert!(!masters.learn(volume, Epoch::new(0, 1), b));
        assert!(!masters.learn(volume, Epoch::new(0, 2), b));
        assert_eq!(masters.of(volume), Some((Epoch::new(0, 2), a)));
        assert!(!masters.learn(volume, Epoch::new(0, u64::MAX), b), "a poisoned epoch");
        assert_eq!(masters.another(volume, a), None);
        assert_eq!(masters.another(volume, b), Some(Epoch::new(0, 2)));
    }
}
