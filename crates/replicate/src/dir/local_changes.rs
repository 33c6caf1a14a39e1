//! Detects manual changes to a replica's live directory, which should equal a snapshot. They are
//! saved as a branch before the directory is replaced: none is lost, and none enters the main line.

use std::io;

use flocker_base::{Epoch, WallTime};
use rustix::fs::{AtFlags, Stat, statat};

use super::capture::Cached;
use super::manifest::{Change, own};
use super::scan::{SeenKind, is_given, kind, signature};
use super::state::{Live, State};
use super::tree::{Entry, Kind};
use super::volume::{Volume, Work};
use crate::error::Result;
use crate::fs::beneath::Root;
use crate::fs::path::{split, vanished};
use crate::hooks::Still;
use crate::model::{Guid, Keep, short_guid};

impl Volume {
    /// Leads a standing folder to `to` that was to equal `at` and seems not to. What it holds instead is
    /// kept first.
    pub(super) fn replace_written_by_hand(
        &self,
        work: &mut Work,
        at: Option<Guid>,
        to: Option<Guid>,
    ) -> Result<()> {
        let kept = self.keep_written_by_hand(work, at, to)?;
        work.cache = None;
        if kept.is_none() && at == to {
            return Ok(());
        }
        // Someone may be writing still: each file on the way is written whole.
        work.unbegun = false;
        self.lead(work, kept.or(at), to, false)
    }

    /// Answers the snapshot of a branch that the folder equals, if it holds anything else than `at`.
    fn keep_written_by_hand(
        &self,
        work: &mut Work,
        at: Option<Guid>,
        to: Option<Guid>,
    ) -> Result<Option<Guid>> {
        self.recognise(work, at)?;
        let state = self.state();
        let base = at.map(|guid| state.anywhere(&guid).cloned()).transpose()?;
        let captured = self.capture(work, base.as_ref().map(|kept| kept.root), &Still)?;
        let Some(captured) = captured else { return Ok(None) };
        let told = match &base {
            Some(kept) => {
                let mut reader = work.store.reader();
                let manifest = self.load(&mut reader, kept.root)?;
                own(manifest.entries(&mut reader), &self.path("packs"))?
            }
            None => Vec::new(),
        };
        if is_same(&told, captured.taken.as_deref().unwrap_or_default()) {
            return Ok(None);
        }
        let mut hasher = blake3::Hasher::new_derive_key("flocker: written to a replica by hand");
        let mut guid = Guid::default();
        hasher
            .update(&at.unwrap_or_default())
            .update(&captured.root.0)
            .finalize_xof()
            .fill(&mut guid);
        let keep = Keep {
            name: format!("by-hand-{}", short_guid(&guid)),
            epoch: base.as_ref().map_or(Epoch::ZERO, |kept| kept.info.head.epoch),
            now: base.as_ref().map_or(WallTime::default(), |kept| kept.info.taken_at),
            guid,
        };
        let kept = self.tail(&keep, base.as_ref(), &captured);
        let mut state = State::clone(&state);
        if state.anywhere(&guid).is_err() {
            let branch = state.set_aside(&keep.name, at, keep.now, vec![kept]).name;
            tracing::warn!(
                volume = %self.id, branch,
                "this replica was modified locally: saving the changes as a branch and resetting \
                 the replica"
            );
        }
        state.live = Live::Changing { from: Some(guid), to, writable: false };
        self.commit(work, state)?;
        Ok(Some(guid))
    }
}

/// Whether a folder holds what a snapshot says, whatever its times and modes are. Devices do not count: only
/// an agent that root runs can make them.
fn is_same(told: &[Entry], found: &[Cached]) -> bool {
    let counts =
        |entry: &&Entry| !entry.path.is_empty() && !matches!(entry.kind, Kind::Device { .. });
    let found = found.iter().map(|cached| &cached.entry).filter(counts);
    let told = told.iter().filter(counts);
    told.map(|entry| (&entry.path, &entry.kind)).eq(found.map(|entry| (&entry.path, &entry.kind)))
}

/// Whether any file that these changes touch is not as the snapshot says that they begin at.
pub(super) fn is_touched(root: &Root, changes: &[Change]) -> bool {
    changes.iter().any(|Change { old, new }| {
        let either = old.as_ref().or(new.as_ref());
        let Some(path) = either.map(|entry| &entry.path).filter(|path| !path.is_empty()) else {
            return false;
        };
        // What cannot be looked at is found out on the way.
        let Ok(found) = look_at(root, path) else { return false };
        match (old, found) {
            (None, found) => found.is_some(),
            (Some(old), None) => !matches!(old.kind, Kind::Device { .. }),
            (Some(old), Some(found)) => {
                let stays = new.as_ref().is_some_and(|new| new.kind == Kind::Folder);
                !is_as_told(old, &found, stays && old.kind == Kind::Folder)
            }
        }
    })
}

/// Whether someone wrote to this file since it was made as the snapshot says.
pub(super) fn is_written(root: &Root, entry: &Entry) -> bool {
    look_at(root, &entry.path)
        .is_ok_and(|found| found.is_some_and(|found| !is_as_told(entry, &found, false)))
}

fn look_at(root: &Root, path: &[u8]) -> io::Result<Option<Stat>> {
    let (folder, name) = split(path).unwrap_or((b"", b"."));
    let found = root
        .folder(folder)
        .and_then(|folder| Ok(statat(&folder, name, AtFlags::SYMLINK_NOFOLLOW)?));
    match found {
        Err(error) if vanished(&error) => Ok(None),
        other => other.map(Some),
    }
}

fn is_as_told(entry: &Entry, found: &Stat, whenever: bool) -> bool {
    let seen = signature(found);
    let alike = match (&entry.kind, kind(found)) {
        (Kind::File { size, .. }, Some(SeenKind::File)) => *size == seen.size,
        (Kind::Folder, Some(SeenKind::Folder))
        | (Kind::Link(_), Some(SeenKind::File))
        | (Kind::Symlink(_), Some(SeenKind::Symlink))
        | (Kind::Fifo, Some(SeenKind::Fifo))
        | (Kind::Device { .. }, Some(SeenKind::Device(..))) => true,
        _ => false,
    };
    alike && (whenever || is_given(seen.mtime, entry.mtime))
}
