//! Notices that a volume's live directory or its snapshot data is gone, or that another directory has taken its place.
//!
//! A snapshot of such a directory would replace the data on every replica.

use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::SystemTime;

use flocker_base::Head;
use flocker_base::sync::locked;

use super::state::{Live, State};
use super::volume::Volume;
use crate::error::{BackendError, Result};
use crate::fs::remains::lost;
use crate::model::Keep;

/// A directory's inode and its time of birth: a file system gives a number out again.
pub(super) type Identity = (u64, Option<SystemTime>);

fn identity(directory: &Metadata) -> Identity {
    (directory.ino(), directory.created().ok())
}

fn directory(path: &Path) -> Result<Option<Metadata>> {
    match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => Ok(Some(found.map_err(|e| BackendError::io("inspect", path, e))?)),
    }
}

fn is_empty(path: &Path) -> Result<bool> {
    match fs::read_dir(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        entries => Ok(entries.map_err(|e| BackendError::io("list", path, e))?.next().is_none()),
    }
}

impl Volume {
    pub(super) fn check_presence(&self) -> Result<Option<Head>> {
        self.check_live()?;
        let state = self.state();
        // A master that has lost only its snapshots still has the newest data.
        if matches!(state.live, Live::Standing { .. }) && state.newest().is_some() {
            let packs = self.path("packs");
            // Compaction replaces the packs while it holds the work lock.
            if is_empty(&packs)?
                && self.work.try_lock().is_ok_and(|_work| is_empty(&packs).unwrap_or(false))
            {
                return Err(lost(&packs, "it is missing or empty"));
            }
        }
        Ok(state.newest().map(|kept| kept.info.head))
    }

    /// Fails unless the live directory is the one that this process has found first.
    pub(super) fn check_live(&self) -> Result<()> {
        let path = self.path("live");
        let found = directory(&path)?.ok_or_else(|| lost(&path, "it is missing"))?;
        let mut known = locked(&self.live_identity);
        let is_same = match *known {
            Some(known) => known == identity(&found),
            None => !self.is_new_and_empty(&path, &found)?,
        };
        if !is_same {
            return Err(lost(&path, "it was replaced"));
        }
        *known = Some(identity(&found));
        Ok(())
    }

    /// A state directory that was copied to another disk has new directories too, but they are not empty. One that
    /// a service has emptied is older than the record.
    fn is_new_and_empty(&self, path: &Path, live: &Metadata) -> Result<bool> {
        let recorded = fs::metadata(self.path("state")).and_then(|record| record.modified());
        let is_new =
            live.created().ok().zip(recorded.ok()).is_some_and(|(born, recorded)| born > recorded);
        let had_files = self.state().newest().is_some_and(|kept| kept.info.files > 1);
        Ok(is_new && had_files && is_empty(path)?)
    }

    pub(super) fn reset_lost_live(&self, keep: &Keep) -> Result<()> {
        if !matches!(self.check_live(), Err(BackendError::Damaged { .. })) {
            return Ok(());
        }
        let mut work = self.work();
        let path = self.path("live");
        if !is_empty(&path)? {
            // The volume's directory is two levels below the backend's.
            crate::fs::remains::keep(&self.path("../.."), &path, self.id, keep)?;
        }
        // The record comes first: it must never call the new, empty directory writable.
        let state = State { live: Live::Standing { at: None }, ..State::clone(&self.state()) };
        self.commit(&mut work, state)?;
        work.cache = None;
        fs::create_dir_all(&path).map_err(|e| BackendError::io("create", &path, e))?;
        *locked(&self.live_identity) = directory(&path)?.as_ref().map(identity);
        Ok(())
    }
}
