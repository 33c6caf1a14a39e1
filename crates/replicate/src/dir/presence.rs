//! Notices that a volume's live directory or its snapshot data is gone, or that another directory has taken its place.
//!
//! A snapshot of such a directory would replace the data on every replica.

use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::SystemTime;

use flocker_base::sync::locked;
use flocker_base::{Head, durable};

use super::state::{Live, State};
use super::volume::Volume;
use crate::error::{BackendError, Result};
use crate::fs::remains::lost;
use crate::model::Keep;

/// Has the identity of a live directory while that is lost, so that the next process accepts no other either.
const MISSED: &str = "missed";
const VERSION: u8 = 1;
const MAX_NOTE: usize = 64;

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

fn remove_note(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if path.exists() => Err(BackendError::io("remove", path, error)),
        _ => Ok(()),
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

    /// Fails unless the live directory is the one that this process has found first, or that an earlier one has missed.
    pub(super) fn check_live(&self) -> Result<()> {
        let (path, note) = (self.path("live"), self.path(MISSED));
        let mut known = locked(&self.live_identity);
        if known.is_none() {
            let noted = durable::read(&note, VERSION, MAX_NOTE)?;
            *known = noted.and_then(|(_, bytes)| postcard::from_bytes(&bytes).ok());
        }
        let reason = match (directory(&path)?, *known) {
            (None, _) => "it is missing",
            (Some(found), Some(known)) if known != identity(&found) => "it was replaced",
            (Some(found), None) if self.is_new_and_empty(&path, &found)? => "it was replaced",
            (Some(found), _) => {
                *known = Some(identity(&found));
                return remove_note(&note);
            }
        };
        if let Some(bytes) = known.and_then(|known| postcard::to_stdvec(&known).ok())
            && !note.exists()
            && let Err(error) = durable::write(&note, VERSION, &bytes)
        {
            tracing::warn!(%error, "cannot record that a live directory is lost");
        }
        Err(lost(&path, reason))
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
        remove_note(&self.path(MISSED))
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write the files that users would")]
mod tests {
    use flocker_base::{Epoch, VolumeId, WallTime};

    use super::*;
    use crate::{Backend as _, DirBackend, Still};

    #[test]
    fn a_replaced_directory_gets_no_snapshot_and_stays_lost_until_the_original_returns() {
        let home = tempfile::tempdir().expect("a directory");
        let volume = VolumeId::from_bytes([1; 16]);
        let snapshot = |backend: &DirBackend, guid| {
            backend.snapshot(volume, Epoch::new(0, 1), WallTime::default(), [guid; 16], &Still)
        };
        let backend = DirBackend::open(home.path()).expect("opens");
        backend.create(volume).expect("creates");
        let live = backend.promote(volume).expect("promotes");
        fs::write(live.join("orders"), "february").expect("writes");
        snapshot(&backend, 1).expect("takes it");

        let away = home.path().join("away");
        fs::rename(&live, &away).expect("moves");
        fs::create_dir(&live).expect("creates");
        fs::write(live.join("orders"), "january").expect("writes");
        assert!(matches!(snapshot(&backend, 2), Err(BackendError::Damaged { .. })));
        drop(backend);
        let backend = DirBackend::open(home.path()).expect("opens");
        assert!(matches!(backend.check_presence(volume), Err(BackendError::Damaged { .. })));

        fs::remove_dir_all(&live).expect("removes");
        fs::rename(&away, &live).expect("moves");
        backend.check_presence(volume).expect("it is back");
    }
}
