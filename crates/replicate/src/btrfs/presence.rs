//! Notices that a volume's live subvolume, its split log or its newest snapshot is gone.

use std::path::Path;

use flocker_base::Head;

use super::record::{Live, Record};
use super::subvolume;
use super::volume::{STAGED, Volume};
use crate::error::Result;
use crate::fs::remains::{self, lost};
use crate::model::Keep;

impl Volume {
    pub(super) fn check_presence(&self) -> Result<Option<Head>> {
        // A rollback or a demotion replaces the subvolume, and a join removes the log, while it holds the work lock.
        if !matches!((self.lost_live()?, self.lost_log()), (None, Ok(None))) {
            let _work = self.work();
            if let Some(reason) = self.lost_live()? {
                return Err(lost(&self.path("live"), reason));
            }
            if let Some(loss) = self.lost_log()? {
                return Err(loss);
            }
        }
        let record = self.record();
        if record.live != Live::Standing {
            // The live subvolume does not need the snapshots that were taken of it.
            return Ok(record.lineage.last().map(|newest| newest.head));
        }
        if let Some(newest) = record.newest()
            && !subvolume::exists(&self.snapshot_path(&newest.guid))?
        {
            self.sift()?;
        }
        Ok(self.record().newest().map(|newest| newest.head))
    }

    fn lost_live(&self) -> Result<Option<&'static str>> {
        let live = self.path("live");
        Ok(
            if !matches!(self.record().live, Live::Writable { .. })
                || subvolume::is_subvolume(&live)?
            {
                None
            } else if subvolume::exists(&live)? {
                Some("it was replaced")
            } else {
                Some("it is missing")
            },
        )
    }

    /// If only the log is lost, the other files become a branch. What is left of a log stays where it is, and is reported as one that no record names.
    pub(super) fn reset_lost_live(&self, backend: &Path, keep: &Keep) -> Result<()> {
        let mut work = self.work();
        if self.lost_live()?.is_none() {
            let is_log_lost = self.lost_log()?.is_some();
            drop(work);
            return if is_log_lost { self.demote(keep).map(drop) } else { Ok(()) };
        }
        let live = self.path("live");
        if subvolume::exists(&live)? && std::fs::remove_dir(&live).is_err() {
            remains::keep(backend, &live, self.id, keep)?;
        }
        let mut record = Record::clone(&self.record());
        record.live = Live::Standing;
        record.log = None;
        self.commit(&mut work, record)?;
        subvolume::destroy(&self.path(STAGED))
    }
}
