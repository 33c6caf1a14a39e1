//! A stream coming in: kept on disk as it comes, frame by frame checked, and taken over as a pack
//! only when the whole snapshot has been found complete and sound.
//!
//! Until the volume's record lists the snapshot nothing of the stream is visible. A cut stream
//! goes on where it broke; a bad one is thrown away.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use flocker_base::durable;

use super::frame_reader::FrameReader;
use super::outgoing::Detail;
use super::pack::{MAGIC, Slot};
use super::state::{Kept, Live, State};
use super::volume::Volume;
use crate::error::{BackendError, Result};
use crate::fs::reserve;
use crate::model::{SnapshotInfo, StreamHeader, short_guid};

const OFFER_VERSION: u8 = 1;
const OFFER_LIMIT: usize = 64 * 1024;

/// Checks what a header says by itself.
pub(crate) fn check_header(header: &StreamHeader) -> Result<Detail> {
    let bad =
        |why: &str| BackendError::BadStream { volume: header.snapshot.volume, why: why.to_owned() };
    if let Some(why) = header.fault() {
        return Err(bad(why));
    }
    match postcard::take_from_bytes(&header.detail) {
        Ok((detail, [])) => Ok(detail),
        _ => Err(bad("its header has a different format")),
    }
}

/// Creates the file that takes a stream's frames.
pub(super) fn create_part(path: &Path) -> Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(MAGIC)).map_err(|e| BackendError::io("create", path, e))
}

/// Removes a file of a stream, if it is there.
pub(super) fn remove_part(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(BackendError::io("remove", path, error))
        }
        _ => Ok(()),
    }
}

impl Volume {
    fn offer_path(&self) -> PathBuf {
        self.path("incoming/offer")
    }

    fn part_path(&self) -> PathBuf {
        self.path("incoming/part")
    }

    pub(crate) fn partial(&self) -> Result<Option<StreamHeader>> {
        let Some((_, bytes)) = durable::read(&self.offer_path(), OFFER_VERSION, OFFER_LIMIT)?
        else {
            return Ok(None);
        };
        // What it describes can be sent again, so an unreadable one is worth no more than none.
        Ok(postcard::from_bytes(&bytes).ok())
    }

    pub(crate) fn received(&self, header: &StreamHeader) -> Result<u64> {
        if !self.partial()?.is_some_and(|known| known.is_same_stream(header)) {
            return Ok(0);
        }
        let path = self.part_path();
        match fs::metadata(&path) {
            Ok(found) => Ok(found.len().saturating_sub(MAGIC.len() as u64).min(header.length)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            Err(error) => Err(BackendError::io("inspect", path, error)),
        }
    }

    fn forget_part(&self) -> Result<()> {
        remove_part(&self.offer_path())?;
        remove_part(&self.part_path())
    }

    pub(crate) fn receive(
        &self,
        header: &StreamHeader,
        offset: u64,
        input: &mut dyn Read,
    ) -> Result<SnapshotInfo> {
        let detail = check_header(header)?;
        let _alone = self.incoming.try_lock().map_err(|_taken| BackendError::Busy(self.id))?;
        self.acceptable(header)?;
        if offset != self.received(header)? {
            // Another stream came in since the sender was told where to begin.
            return Err(BackendError::Busy(self.id));
        }
        let left = header.length.saturating_sub(offset);
        // A small one may be what frees some.
        let path = self.path("incoming");
        if left > reserve::STEP && reserve::replica_room(&path)? < left {
            // What has come of it takes room that others need.
            self.forget_part()?;
            return Err(BackendError::Full { action: "write more to", path });
        }
        if offset == 0 {
            self.begin(header)?;
        }
        let result = self
            .take_in(header, offset, input)
            .and_then(|slots| self.take_over(header, &detail, &slots));
        match result {
            Ok(info) => Ok(info),
            Err(error @ (BackendError::BadStream { .. } | BackendError::Full { .. })) => {
                self.forget_part()?;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Whether the snapshot may follow what is held.
    fn acceptable(&self, header: &StreamHeader) -> Result<()> {
        let state = self.state();
        let offered = header.snapshot.head;
        if let Some(newest) = state.newest().filter(|newest| newest.info.head >= offered) {
            let newest = newest.info.head;
            return Err(BackendError::NotNewer { volume: self.id, offered, newest });
        }
        if let Some(base) = header.base {
            let base = state.on_line(&base)?;
            if base.info.head >= offered {
                return Err(self.bad("its base snapshot is newer than its own snapshot"));
            }
        }
        Ok(())
    }

    pub(super) fn bad(&self, why: &str) -> BackendError {
        BackendError::BadStream { volume: self.id, why: why.to_owned() }
    }

    fn begin(&self, header: &StreamHeader) -> Result<()> {
        self.forget_part()?;
        create_part(&self.part_path())?;
        let bytes = postcard::to_stdvec(header)
            .map_err(|error| self.bad(&format!("its header cannot be saved: {error}")))?;
        durable::write(&self.offer_path(), OFFER_VERSION, &bytes)?;
        Ok(())
    }

    /// Reads the stream to its end and checks every frame.
    fn take_in(
        &self,
        header: &StreamHeader,
        offset: u64,
        input: &mut dyn Read,
    ) -> Result<Vec<Slot>> {
        let mut feed = FrameReader::open(self.id, &self.part_path(), offset, input)?;
        let slots = feed.frames(header.length);
        let flushed = feed.flush();
        // What the disk has lost is told once alone, and not to whoever syncs it after this.
        feed.written().inspect_err(|_lost| drop(self.forget_part()))?;
        let slots = slots?;
        flushed?;
        Ok(slots)
    }

    /// Checks the snapshot as a whole, and makes it the newest of the line, durably.
    fn take_over(
        &self,
        header: &StreamHeader,
        detail: &Detail,
        slots: &[Slot],
    ) -> Result<SnapshotInfo> {
        let mut work = self.work();
        // A folder that is on its way gets to one end of it before it is sent elsewhere.
        if matches!(self.state().live, Live::Changing { .. }) && !work.unbegun {
            self.end_roll_back(&mut work)?;
            self.end_change(&mut work, reserve::room)?;
        }
        // The line may have moved while the stream came in.
        self.acceptable(header)?;
        let path = self.part_path();
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(&path)
            .map_err(|e| BackendError::io("open", &path, e))?;
        self.verify(&work, header, detail, slots, (&file, &path))?;
        work.store.adopt(file, &path, slots)?;
        let mut state = State::clone(&self.state());
        rebase(&mut state, header);
        let guid = header.snapshot.guid;
        state.line.push(Kept { info: header.snapshot.clone(), root: detail.root });
        state.lineage.clone_from(&header.lineage);
        match state.live {
            Live::Standing { at } => {
                state.live = Live::Changing { from: at, to: Some(guid), writable: false };
                work.unbegun = true;
            }
            Live::Changing { from, writable: false, .. } => {
                state.live = Live::Changing { from, to: Some(guid), writable: false };
            }
            Live::Writable { .. } | Live::Changing { .. } => {}
        }
        self.commit(&mut work, state)?;
        self.forget_part()?;
        Ok(header.snapshot.clone())
    }
}

/// Takes what the line has beyond the stream's ancestry off it and keeps it as a branch.
fn rebase(state: &mut State, header: &StreamHeader) {
    let keep =
        state.line.iter().rposition(|kept| header.descends_from(&kept.info)).map_or(0, |at| at + 1);
    let extra = state.line.split_off(keep);
    let (Some(first), Some(last)) = (extra.first(), extra.last()) else { return };
    let forked_from = state.line.last().map(|kept| kept.info.guid);
    let epoch = last.info.head.epoch.to_string().replace('.', "-");
    let name = format!("diverged-{epoch}-{}", short_guid(&last.info.guid));
    tracing::warn!(
        volume = %state.volume, first = %first.info.head, last = %last.info.head,
        received = %header.snapshot.head, branch = name,
        "snapshots that are not in the master's history were saved as a branch"
    );
    let tip = Some(last.info.guid);
    let kept_at = last.info.taken_at;
    // A live tail that was set aside on top of them belongs to the same branch.
    match state.branches.iter_mut().find(|branch| branch.forked_from == tip) {
        Some(branch) => {
            branch.forked_from = forked_from;
            branch.snapshots.splice(0..0, extra);
        }
        None => {
            state.set_aside(&name, forked_from, kept_at, extra);
        }
    }
}
