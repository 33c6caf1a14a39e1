//! Pruning, and what a volume takes.
//!
//! A snapshot leaves the record first, durably, and is removed then. A crash in between costs room
//! until the volume is opened again, never data.

use super::record::{Live, Record};
use super::volume::{Volume, Work};
use super::{nested, subvolume};
use crate::error::{BackendError, Result};
use crate::model::{Destroy, Guid, Usage};
use crate::retention::Retention;
use crate::wal::Occasion;

impl Volume {
    pub(super) fn prune(&self, retention: &Retention) -> Result<usize> {
        let mut work = self.work();
        let base_of_log =
            self.review_shipped(&mut work, Occasion::Routine).unwrap_or_else(|error| {
                tracing::warn!(volume = %self.id, %error, "cannot read the shipped log");
                None
            });
        let mut record = Record::clone(&self.record());
        let gone = record.prune(retention, base_of_log);
        if !gone.is_empty() {
            self.do_without(&mut work, record, &gone)?;
        }
        // What failed may have left some that no record tells of.
        if let Err(error) = self.remove_strays(&mut work) {
            tracing::debug!(volume = %self.id, %error, "cannot remove an unused snapshot yet");
        }
        Ok(gone.len())
    }

    /// Shows a record without these snapshots, durably, and removes them. One that is being sent may stay a while.
    fn do_without(&self, work: &mut Work, record: Record, gone: &[Guid]) -> Result<()> {
        let without = record.clone();
        let is_full = match self.commit(work, record) {
            // Nothing can be written before they are gone. A record that names them still does without them when it
            // is read.
            Err(BackendError::Full { .. }) => {
                self.show(work, without.clone());
                true
            }
            committed => {
                committed?;
                false
            }
        };
        let mut removed = Ok(());
        for guid in gone {
            // Whatever keeps one keeps no other.
            removed = removed.and(subvolume::destroy(&self.snapshot_path(guid)));
        }
        if is_full && let Err(error) = self.commit(work, without) {
            tracing::warn!(
                volume = %self.id, %error,
                "the volume record will be written once the removed snapshots' space is free"
            );
        }
        removed
    }

    pub(super) fn drop_branch(&self, name: &str) -> Result<()> {
        let mut work = self.work();
        let mut record = Record::clone(&self.record());
        let Some(at) = record.branches.iter().position(|branch| branch.name == name) else {
            return Err(BackendError::NoBranch { volume: self.id, name: name.to_owned() });
        };
        let branch = record.branches.remove(at);
        let rests = record.rests_on();
        if branch.snapshots.iter().any(|info| Some(info.guid) == rests) {
            return Err(BackendError::Unique {
                volume: self.id,
                what: format!(
                    "branch '{name}', which the live directory is still based on (demote the \
                     volume first),"
                ),
            });
        }
        let gone: Vec<Guid> = branch.snapshots.iter().map(|info| info.guid).collect();
        self.do_without(&mut work, record, &gone)
    }

    /// Why the volume must not be destroyed, if it must not.
    pub(super) fn unique(&self, mode: &Destroy) -> Result<Option<String>> {
        let Destroy::OnlyIfHeldElsewhere(elsewhere) = mode else { return Ok(None) };
        let mut work = self.work();
        let record = self.record();
        if let Some(branch) = record.branches.iter().find(|it| !it.ends_in(elsewhere)) {
            return Ok(Some(format!("its branch '{}'", branch.name)));
        }
        if let Some(newest) = record.newest().filter(|info| !elsewhere.contains(&info.guid)) {
            return Ok(Some(format!("its snapshot {}", newest.head)));
        }
        if let Some(left) = nested::left(self.folder())?.first() {
            return Ok(Some(format!("subvolumes that its service created in {}", left.display())));
        }
        if let Live::Writable { base } = record.live
            && self.was_written_since(&mut work, base.as_ref())?
        {
            return Ok(Some("data written since its latest snapshot".to_owned()));
        }
        let is_waiting = self.review_shipped(&mut work, Occasion::Deletion(elsewhere))?.is_some();
        let has_branched = self.record().branches.iter().any(|it| !it.ends_in(elsewhere));
        Ok((is_waiting || has_branched).then(|| "its shipped log".to_owned()))
    }

    /// Whether the live folder holds anything beyond this snapshot, or anything at all.
    pub(super) fn was_written_since(&self, work: &mut Work, base: Option<&Guid>) -> Result<bool> {
        if !self.catch_up_log(work)? || self.nested_may_have_changed(work, base)? {
            return Ok(true);
        }
        let live = self.path("live");
        match base {
            Some(base) => {
                let since = self.equal_in(&live, base)?;
                Ok(since == 0 || subvolume::changed_by_now(&live, since)?)
            }
            None => {
                subvolume::flush(&live)?;
                Ok(subvolume::count(&live)?.0 > 1)
            }
        }
    }

    /// Sets the size limit, which holds for what the live folder refers to; snapshots do not count.
    pub(super) fn limit(&self, bytes: Option<u64>) -> Result<()> {
        let mut work = self.work();
        let mut record = Record::clone(&self.record());
        if !matches!(record.live, Live::Standing) {
            subvolume::limit(&self.path("live"), bytes)?;
        }
        record.limit_bytes = bytes;
        self.commit(&mut work, record)
    }

    /// The room that snapshots take is shared, and the file system does not say how much there is of
    /// it: the largest one is the least that they can take together.
    pub(super) fn usage(&self) -> Usage {
        let record = self.record();
        Usage {
            referenced_bytes: record.newest().map_or(0, |info| info.bytes),
            stored_bytes: record.everything().map(|info| info.bytes).max().unwrap_or(0),
            snapshots: record.everything().count() as u64,
            limit_bytes: record.limit_bytes,
        }
    }
}
