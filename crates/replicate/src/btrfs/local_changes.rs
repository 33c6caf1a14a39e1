//! Detects manual changes to a replica's receiving subvolume, the only one that is writable. They
//! are saved as a branch before a stream or a service replaces it.

use std::fs;
use std::io::ErrorKind;

use flocker_base::Head;

use super::record::{Live, Record};
use super::subvolume;
use super::volume::{Volume, Work};
use crate::error::{BackendError, Result};
use crate::model::{Guid, SnapshotInfo, short_guid};

/// There while `receiving` may hold a part of a stream.
const MARK: &str = "taking";

impl Volume {
    /// Says that a stream is led into `receiving` from now on.
    pub(super) fn begin_taking(&self) -> Result<()> {
        let path = self.path(MARK);
        match fs::create_dir(&path) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                Err(BackendError::io("create", path, error))
            }
            _ => Ok(()),
        }
    }

    /// Says that `receiving` equals the newest snapshot again, or is gone.
    pub(super) fn end_taking(&self) -> Result<()> {
        let path = self.path(MARK);
        match fs::remove_dir(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(BackendError::io("remove", path, error))
            }
            _ => Ok(()),
        }
    }

    /// Removes what a process before this one left of a stream.
    pub(super) fn drop_taken(&self) -> Result<()> {
        if !subvolume::exists(&self.path(MARK))? {
            return Ok(());
        }
        subvolume::destroy(&self.path("receiving"))?;
        self.end_taking()
    }

    /// Keeps what a standing volume's `receiving` holds beyond the newest snapshot, if it is no part of a stream.
    pub(super) fn keep_written_by_hand(&self, work: &mut Work) -> Result<()> {
        let (receiving, record) = (self.path("receiving"), self.record());
        let Some(newest) = record.newest().filter(|_| record.live == Live::Standing) else {
            return Ok(());
        };
        let there =
            subvolume::exists(&receiving)? && subvolume::exists(&self.snapshot_path(&newest.guid))?;
        if !there || subvolume::exists(&self.path(MARK))? {
            return Ok(());
        }
        let since = self.equal_in(&receiving, &newest.guid)?;
        if since == 0 || !subvolume::changed_by_now(&receiving, since)? {
            return Ok(());
        }
        let found = subvolume::info(&receiving)?;
        let mut hasher = blake3::Hasher::new_derive_key("flocker: written to a replica by hand");
        let mut guid = Guid::default();
        hasher.update(&found.uuid).update(&found.generation.to_le_bytes());
        hasher.update(&newest.guid).finalize_xof().fill(&mut guid);
        let (files, bytes) = subvolume::count(&self.keep_with_nested(&receiving, &guid)?)?;
        let head = Head::new(newest.head.epoch, newest.head.seq.0 + 1);
        let parent = Some(newest.guid);
        let kept = SnapshotInfo { head, guid, parent, files, bytes, ..newest.clone() };
        let name = format!("by-hand-{}", short_guid(&guid));
        let (from, at) = (newest.guid, newest.taken_at);
        let mut record = Record::clone(&record);
        let branch = record.set_aside(&name, Some(from), at, vec![kept]).name;
        tracing::warn!(
            volume = %self.id, branch,
            "this replica was modified locally: saving the changes as a branch and resetting the \
             replica"
        );
        self.commit(work, record)
    }
}
