//! Removes snapshots before their retention ends when the pool runs short of space. The decisions
//! are made in [`crate::space`].

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{StoreId, VolumeId};

use super::{Inner, Replicator};
use crate::backend::Backend;
use crate::model::{Guid, SnapshotInfo};
use crate::retention::{Retention, Rule};
use crate::session::{SessionError, blocking};
use crate::space::{self, Candidate, PoolSpace, VolumeSpace};

/// The most rounds of one call. The volumes' sizes are out of date after that.
const MAX_ROUNDS: usize = 4;
/// How long the snapshot last sent to the target of a move is protected as the base of the next.
const MOVE_BASE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

type Pins = BTreeMap<StoreId, Vec<Guid>>;

/// Snapshots that were removed to free space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Thinned {
    /// Their volume.
    pub volume: VolumeId,
    /// The snapshots, oldest first.
    pub removed: Vec<SnapshotInfo>,
    /// Failing replicas whose bases were released. They may need a full copy.
    pub released: Vec<StoreId>,
}

impl Replicator {
    /// Removes snapshots if the pool is near its reserve, given the space that each volume takes.
    /// The caller must report the result to the operator. Branches and the newest snapshot stay.
    ///
    /// # Errors
    /// If the pool cannot be measured. Nothing is removed then.
    pub async fn thin(
        &self,
        sizes: &BTreeMap<VolumeId, VolumeSpace>,
    ) -> Result<Vec<Thinned>, SessionError> {
        let mut sizes = sizes.clone();
        let pooled = blocking(&self.inner.backend, move |backend| {
            sizes.retain(|volume, _| backend.outside_pool(*volume).is_none());
            Ok(sizes)
        });
        self.thin_in(&self.inner.backend, &pooled.await?).await
    }

    /// The same for the plain directories beside the pool, whose disk has its own reserve.
    ///
    /// # Errors
    /// If that disk cannot be measured.
    pub async fn thin_outside_pool(
        &self,
        sizes: &BTreeMap<VolumeId, VolumeSpace>,
    ) -> Result<Vec<Thinned>, SessionError> {
        let mut sizes = sizes.clone();
        let found = blocking(&self.inner.backend, move |backend| {
            sizes.retain(|volume, _| backend.outside_pool(*volume).is_some());
            Ok((sizes.keys().find_map(|volume| backend.outside_pool(*volume)), sizes))
        });
        match found.await? {
            (Some(storage), sizes) => self.thin_in(&storage, &sizes).await,
            (None, _) => Ok(Vec::new()),
        }
    }

    async fn thin_in(
        &self,
        storage: &Arc<dyn Backend>,
        sizes: &BTreeMap<VolumeId, VolumeSpace>,
    ) -> Result<Vec<Thinned>, SessionError> {
        let inner = &self.inner;
        let pool = blocking(storage, |backend| backend.pool_space()).await?;
        let Some(mut pool) = pool.filter(|pool| pool.needs_thinning()) else {
            return Ok(Vec::new());
        };
        let mut candidates = Vec::new();
        for (volume, size) in sizes.iter().filter(|(_, size)| size.snapshot_bytes > 0) {
            candidates.extend(inner.candidate(*volume, *size).await);
        }
        let (mut done, mut rounds) = (Vec::new(), 0);
        while rounds < MAX_ROUNDS {
            let plan = space::thin(pool, &candidates);
            if plan.is_empty() {
                for candidate in candidates.iter().filter(|it| it.line.len() > 1) {
                    let size = sizes.get(&candidate.volume).copied().unwrap_or_default();
                    // One volume at most, and only after a fresh look at the pool.
                    if done.is_empty() && pool.must_release_bases(size) {
                        done.extend(inner.release_bases(pool, candidate.volume).await);
                    }
                }
                break;
            }
            let before = done.len();
            for (volume, guids) in plan {
                // The backend may spare some of them. They are not proposed again.
                for candidate in candidates.iter_mut().filter(|it| it.volume == volume) {
                    candidate.protected.extend(&guids);
                }
                let Some(pinned) = inner.pins(volume).await else { continue };
                let retention = Retention { rule: Rule::These(guids), pinned };
                done.extend(inner.remove_early(volume, retention, Vec::new()).await);
            }
            if done.len() > before {
                rounds += 1;
                let Some(now) = Inner::reclaim(storage).await else { break };
                pool = now;
            }
        }
        Ok(done)
    }
}

impl Inner {
    /// Protects the snapshot that the target of a move has just received.
    pub(super) fn note_move_base(&self, volume: VolumeId, target: StoreId, base: Guid) {
        let (mut bases, now) = (locked(&self.move_bases), self.clock.boot());
        bases.retain(|_, (.., until)| now < *until);
        bases.insert(volume, (target, base, now + MOVE_BASE_TIMEOUT));
    }

    /// The snapshots that have a name or that replication needs, or `None` if that is not known at the moment.
    async fn pins(&self, volume: VolumeId) -> Option<Pins> {
        let live = blocking(&self.backend, move |backend| backend.live(volume)).await.ok()?;
        let mut pins = if live.is_some() || self.duties.borrow().contains_key(&volume) {
            self.progress.borrow().get(&volume)?.pinned.clone()
        } else {
            Pins::new()
        };
        if let Some((target, base, until)) = locked(&self.move_bases).get(&volume)
            && self.clock.boot() < *until
        {
            pins.entry(*target).or_insert_with(|| vec![*base]);
        }
        pins.extend(self.being_read(volume));
        pins.extend(self.named_pins(volume));
        Some(pins)
    }

    async fn line(&self, volume: VolumeId) -> Option<Vec<SnapshotInfo>> {
        blocking(&self.backend, move |backend| backend.list(volume)).await.ok()
    }

    async fn candidate(&self, volume: VolumeId, size: VolumeSpace) -> Option<Candidate> {
        let line = self.line(volume).await?;
        let protected = self.pins(volume).await?.into_values().flatten().collect();
        let snapshot_bytes = self.removable(volume, size).await.snapshot_bytes;
        Some(Candidate { volume, line, protected, snapshot_bytes })
    }

    /// The size without the newest snapshot, which is never removed.
    async fn removable(&self, volume: VolumeId, size: VolumeSpace) -> VolumeSpace {
        let newest = blocking(&self.backend, move |backend| backend.newest_snapshot_bytes(volume));
        let snapshot_bytes = size.snapshot_bytes.saturating_sub(newest.await.unwrap_or(0));
        VolumeSpace { snapshot_bytes, ..size }
    }

    /// The last resort: removes the bases of replicas to which replication fails.
    async fn release_bases(&self, pool: PoolSpace, volume: VolumeId) -> Option<Thinned> {
        let replicas = self.progress.borrow().get(&volume)?.replicas.clone();
        let failing = replicas.into_iter().filter(|(_, it)| it.error.is_some());
        let mut released: Vec<StoreId> = failing.map(|(store, _)| store).collect();
        if released.is_empty() {
            return None;
        }
        // A full copy is expensive, so this is not decided on an old measurement.
        let size = blocking(&self.backend, move |backend| backend.volume_space(volume)).await;
        pool.must_release_bases(self.removable(volume, size.ok()?).await).then_some(())?;
        let mut pinned = self.pins(volume).await?;
        released.retain(|store| pinned.remove(store).is_some());
        let retention = Retention { rule: Rule::Newest(1), pinned };
        let thinned = self.remove_early(volume, retention, released).await?;
        Self::reclaim(&self.backend).await;
        Some(thinned)
    }

    async fn remove_early(
        &self,
        volume: VolumeId,
        retention: Retention,
        released: Vec<StoreId>,
    ) -> Option<Thinned> {
        let mut removed = self.line(volume).await?;
        let pruned = blocking(&self.backend, move |backend| backend.prune(volume, &retention));
        if let Err(error) = pruned.await {
            // Some may be gone nevertheless, and must be reported.
            tracing::warn!(%volume, %error, "cannot remove snapshots to free space");
        }
        let left: HashSet<Guid> = self.line(volume).await?.iter().map(|it| it.guid).collect();
        removed.retain(|info| !left.contains(&info.guid));
        (!removed.is_empty()).then_some(Thinned { volume, removed, released })
    }

    /// Waits for the space of removed snapshots, and measures the pool again.
    async fn reclaim(storage: &Arc<dyn Backend>) -> Option<PoolSpace> {
        let measured = blocking(storage, |backend| {
            backend.reclaim()?;
            backend.pool_space()
        });
        let warn = |error: &SessionError| tracing::warn!(%error, "cannot reclaim space");
        measured.await.inspect_err(warn).ok()?
    }
}
