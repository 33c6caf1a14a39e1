//! Detects manual changes to a replica's dataset, which should equal its newest snapshot. They are
//! saved as a branch before a stream or a service replaces it, and never enter the main line.

use super::name;
use super::record::Live;
use super::volume::{Size, Volume, Work};
use crate::error::Result;
use crate::model::{Guid, Keep, SnapshotInfo, short_guid};

impl Volume {
    /// A dataset whose newest snapshot is this one and that holds nothing else, for a service to write to.
    pub(crate) fn ground_untouched(
        &self,
        work: &mut Work<'_>,
        newest: &SnapshotInfo,
    ) -> Result<u32> {
        let dataset = self.ground(work, &newest.guid)?;
        if self.is_untouched(dataset)? || !self.keep_written_by_hand(work, dataset, newest)? {
            return Ok(dataset);
        }
        // What was kept lies on top of the snapshot: a clone of that takes its place.
        self.ground(work, &newest.guid)
    }

    /// Whether nothing was written to an unmounted dataset since its newest snapshot, as far as ZFS accounts for
    /// that. What was written to a mounted one may not have reached the account yet.
    fn is_untouched(&self, dataset: u32) -> Result<bool> {
        if !self.pool.abilities.modern {
            return Ok(false);
        }
        let name = self.dataset(dataset);
        let said = self.zfs("inspect", &["get", "-Hp", "-o", "value", "mounted,written", &name])?;
        Ok(said.lines().eq(["no", "0"]))
    }

    /// Takes what someone wrote out of the way of a stream that builds on this snapshot.
    pub(crate) fn clear_written_by_hand(
        &self,
        work: &mut Work<'_>,
        dataset: u32,
        base: &Guid,
    ) -> Result<()> {
        let now = self.look(work)?;
        if now.record.live == (Live::Writable { dataset }) {
            return Ok(());
        }
        let (_, base) = now.anywhere(base)?;
        if !self.keep_written_by_hand(work, dataset, &base)? {
            let tip = format!("{}@{}", self.dataset(dataset), name::of_snapshot(&base));
            self.zfs("roll back", &["rollback", &tip])?;
        }
        Ok(())
    }

    /// Keeps what a dataset holds beyond this snapshot, its newest, as a branch. Answers whether there was anything.
    fn keep_written_by_hand(
        &self,
        work: &mut Work<'_>,
        dataset: u32,
        base: &SnapshotInfo,
    ) -> Result<bool> {
        let mut guid = Guid::default();
        // The dataset is not used again for as long as the branch is there.
        let mut hasher = blake3::Hasher::new_derive_key("flocker: written to a replica by hand");
        hasher.update(&base.guid).update(&dataset.to_le_bytes()).finalize_xof().fill(&mut guid);
        let name = format!("by-hand-{}", short_guid(&guid));
        let keep = Keep { name, epoch: base.head.epoch, now: base.taken_at, guid };
        let size = Size { bytes: base.bytes, files: base.files };
        let kept = self.keep(work, dataset, &keep, size, false)?;
        if kept.is_some() {
            tracing::warn!(
                volume = %self.id, branch = keep.name,
                "this replica was modified locally: saving the changes as a branch and resetting \
                 the replica"
            );
        }
        Ok(kept.is_some())
    }
}
