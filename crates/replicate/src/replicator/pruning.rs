//! Thins out old snapshots, and removes those that a person names: never one that a stream still needs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, StoreId, VolumeId, WallTime};

use super::{Inner, Replicator};
use crate::error::BackendError;
use crate::model::Guid;
use crate::retention::{Retention, Rule};
use crate::session::{SessionError, blocking};

/// Volumes whose snapshots are thinned out at once: much may have to be read for it.
pub(super) const AT_ONCE: usize = 4;

/// The owner of the pins of named snapshots. No replica has this id.
const NAMED: StoreId = StoreId::from_bytes([0xfe; 16]);

impl Replicator {
    /// Sets which snapshots are never thinned out, for all volumes at once. [`Self::remove`] still removes them.
    pub fn set_named(&self, named: BTreeMap<VolumeId, Vec<Guid>>) {
        *locked(&self.inner.named) = named;
    }

    /// Removes a snapshot that is held here, for a person said so. Answers whether it went: the newest one stays,
    /// and what a replica is to get its next stream from, or is getting its first copy of.
    ///
    /// # Errors
    /// What the backend said.
    pub async fn remove(&self, volume: VolumeId, snapshot: Guid) -> Result<bool, BackendError> {
        let known = self.inner.progress.borrow().get(&volume).map(|known| known.pinned.clone());
        let mut pinned = known.unwrap_or_default();
        pinned.extend(self.inner.being_read(volume));
        let retention = Retention { rule: Rule::These([snapshot].into()), pinned };
        let inner = &self.inner;
        match blocking(&inner.backend, move |backend| backend.prune(volume, &retention)).await {
            Ok(gone) => Ok(gone > 0),
            Err(SessionError::Backend(error)) => Err(error),
            Err(other) => {
                let other = std::io::Error::other(other.to_string());
                Err(BackendError::io("remove", "a snapshot", other))
            }
        }
    }
}

/// Clocks may go apart by so much. It is little against what is kept.
const APART: Duration = Duration::from_secs(60);

/// Whether the wall clock was not set ahead since both showed what was agreed on.
fn goes_on(agreed: (WallTime, BootTime), wall: WallTime, boot: BootTime) -> bool {
    wall.saturating_since(agreed.0) <= boot.saturating_since(agreed.1).saturating_add(APART)
}

impl Inner {
    pub(super) fn named_pins(&self, volume: VolumeId) -> Option<(StoreId, Vec<Guid>)> {
        locked(&self.named).get(&volume).map(|named| (NAMED, named.clone()))
    }

    pub(super) fn proven_time(&self) -> Option<WallTime> {
        let (wall, boot) = (self.clock.wall(), self.clock.boot());
        match *locked(&self.agreed) {
            Some(agreed) => goes_on(agreed, wall, boot).then_some(wall),
            None => (!self.config.clock_unproven).then_some(wall),
        }
    }

    /// What is to go by now, if it is known what time it is.
    pub(super) fn retention(
        &self,
        volume: VolumeId,
        mut pinned: BTreeMap<StoreId, Vec<Guid>>,
    ) -> Option<Retention> {
        pinned.extend(self.being_read(volume));
        pinned.extend(self.named_pins(volume));
        let scale = self.scales.borrow().get(&volume).copied().unwrap_or_default();
        self.proven_time().map(|now| Retention { rule: Rule::Scale(scale, now), pinned })
    }

    /// Thins out the snapshots of a volume, but for those that its replicas need.
    pub(super) async fn prune(&self, volume: VolumeId, pinned: BTreeMap<StoreId, Vec<Guid>>) {
        // The semaphore is never closed; if it were, one more does no harm.
        let _place = self.pruning.acquire().await.ok();
        let Some(retention) = self.retention(volume, pinned) else { return };
        let pruned =
            blocking(&self.backend, move |backend| backend.prune(volume, &retention)).await;
        match pruned {
            Ok(gone) => tracing::debug!(%volume, gone, "pruned old snapshots"),
            Err(error) => tracing::warn!(%volume, %error, "cannot prune old snapshots"),
        }
    }

    /// Thins out what this node holds as a replica, of these volumes or of all. The newest snapshot is the base
    /// that any master needs.
    pub(super) async fn prune_copies(&self, of: Option<BTreeSet<VolumeId>>) {
        let held: Vec<VolumeId> = self.heads.borrow().keys().copied().collect();
        let wanted = |volume: &VolumeId| of.as_ref().is_none_or(|of| of.contains(volume));
        for volume in held.into_iter().filter(wanted) {
            let stands = blocking(&self.backend, move |backend| backend.live(volume)).await;
            // Who leads it, or did a moment ago, knows what its replicas need.
            if matches!(stands, Ok(None)) && !self.duties.borrow().contains_key(&volume) {
                self.prune(volume, BTreeMap::new()).await;
            }
        }
    }

    /// Prunes a replica that just got something, if that is worth it.
    pub(super) async fn tidy(&self, volume: VolumeId) {
        let Some(retention) = self.retention(volume, BTreeMap::new()) else { return };
        let many = self.config.schedule.prune_every as usize;
        let held = blocking(&self.backend, move |backend| backend.list(volume)).await;
        if held.is_ok_and(|line| retention.doomed(&line, &retention.pinned, &[]).len() >= many) {
            self.prune(volume, BTreeMap::new()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_was_set_ahead_is_no_longer_gone_by() {
        let (wall, boot) = (WallTime::from_millis, BootTime::from_millis);
        let agreed = (wall(1_000_000), boot(5_000));
        assert!(goes_on(agreed, wall(1_900_000), boot(905_000)));
        assert!(goes_on(agreed, wall(1_959_000), boot(905_000)), "slewed");
        assert!(!goes_on(agreed, wall(1_966_000), boot(905_000)));
        assert!(goes_on(agreed, wall(500_000), boot(905_000)), "what is late thins out less");
    }
}
