//! Follows the log of a running server. It only reads, and never makes the server wait.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use bytes::Bytes;
use rustix::fs::fstat;

use super::control::{self, Control};
use super::records::{Cursor, PAGE_BYTES, Pages, is_current, page_of};
use super::segments::Layout;
use super::shipment::{self, MAX_BYTES};
use super::survey::{self, LOCK_FILE, Survey};
use super::{Unfit, join};
use crate::fs::beneath::Root;
use crate::fs::mirror;
use crate::fs::scan::Signature;

/// A read of `pg_control` is torn if the server writes it at that moment.
const CONTROL_READS: usize = 3;

/// An open segment, and the path that it had then.
type Segment = (Vec<u8>, File);

/// The log of one run of a server.
#[derive(Debug)]
pub(crate) struct Tail {
    live: PathBuf,
    layout: Layout,
    lock_file: Signature,
    /// As it was before the last read.
    checkpoint: u64,
    cursor: Cursor,
    /// The cursor's segment. A checkpoint may rename or remove it before its end has been read.
    segment: Option<Segment>,
    /// The volume when the chain began. There is none until the end of the log has been found.
    chain: Option<Survey>,
}

/// What has happened since the last read.
#[derive(Debug)]
pub(crate) enum Reading {
    Nothing,
    Records(Batch),
    /// The chain has ended, and the log so far is left to the next snapshot. There is more to skip.
    Skipping,
    /// The same, and a new chain begins at this position.
    NewChain(u64),
}

/// Whole records.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) layout: Layout,
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) packed: Bytes,
    /// Whether the log ended there.
    pub(crate) is_all: bool,
}

impl Tail {
    /// Begins at the last checkpoint of the server that runs in a volume.
    pub(crate) fn open(live: PathBuf) -> Result<Self, Unfit> {
        let volume = Root::open(&live)?;
        let directory = Survey::of(&volume)?.directory.ok_or(Unfit::NoServer)?;
        let lock_file = lock_file(&volume, &directory)?;
        let Control { checkpoint, timeline, segment_bytes } = read_control(&volume, &directory)?;
        Ok(Self {
            live,
            layout: Layout { directory, timeline, segment_bytes },
            lock_file,
            checkpoint,
            cursor: Cursor { position: checkpoint, previous: None },
            segment: None,
            chain: None,
        })
    }

    /// Reads the new records. If there are none, `wants_batch` asks for an empty batch, which shows that the chain
    /// still holds. After an error, the server needs a new `Tail`.
    pub(crate) fn read(&mut self, wants_batch: bool) -> Result<Reading, Unfit> {
        let volume = Root::open(&self.live)?;
        let start = self.cursor.position;
        let bytes = self.read_pages(&volume)?;
        let is_all = bytes.len() < MAX_BYTES;
        let segment_bytes = self.layout.segment_bytes;
        let pages = Pages { start: page_of(start), bytes: &bytes, segment_bytes };
        let mut has_switched = false;
        while !has_switched && let Some(record) = pages.record(self.cursor, |_| ()) {
            self.cursor = record.next;
            has_switched = record.is_switch;
        }
        let end = self.cursor.position;
        open_segment(&volume, self.layout.locate(end).0, &mut self.segment)?;
        let is_stuck = end == start && !is_all;
        if is_stuck || (is_all && !has_switched && end <= self.checkpoint) {
            return Err(Unfit::Gap);
        }
        self.check_server(&volume)?;
        if has_switched || (self.chain.is_none() && !is_all) {
            self.chain = None;
            return Ok(Reading::Skipping);
        }
        if end == start && !wants_batch && self.chain.is_some() {
            return Ok(Reading::Nothing);
        }
        let survey = Survey::of(&volume)?;
        if survey.timeline != self.layout.timeline {
            return Err(Unfit::Restarted);
        }
        if self.chain.as_ref() != Some(&survey) {
            self.chain = Some(survey);
            return Ok(Reading::NewChain(end));
        }
        let offset = |position: u64| usize::try_from(position - pages.start).unwrap_or(usize::MAX);
        let records = bytes.get(offset(start)..offset(end)).unwrap_or_default();
        let packed = shipment::pack(records)?;
        Ok(Reading::Records(Batch { layout: self.layout.clone(), start, end, packed, is_all }))
    }

    /// The current pages from the cursor's on, up to the size of a shipment.
    fn read_pages(&self, volume: &Root) -> io::Result<Vec<u8>> {
        let mut pages = Vec::new();
        let mut page = [0; PAGE_BYTES];
        let mut later = None;
        while pages.len() < MAX_BYTES {
            let position = page_of(self.cursor.position) + pages.len() as u64;
            let (path, offset) = self.layout.locate(position);
            let held = self.segment.as_ref().filter(|(open, _)| *open == path);
            if held.is_none() {
                open_segment(volume, path, &mut later)?;
            }
            let Some((_, file)) = held.or(later.as_ref()) else { break };
            if file.read_at(&mut page, offset)? < PAGE_BYTES || !is_current(&page, position) {
                break;
            }
            pages.extend_from_slice(&page);
        }
        Ok(pages)
    }

    /// Fails unless the same server still runs as a primary.
    fn check_server(&mut self, volume: &Root) -> Result<(), Unfit> {
        let directory = &self.layout.directory;
        let control = read_control(volume, directory)?;
        if lock_file(volume, directory)? != self.lock_file
            || control.timeline != self.layout.timeline
        {
            return Err(Unfit::Restarted);
        }
        self.checkpoint = control.checkpoint;
        Ok(())
    }
}

/// Opens a segment unless it is the open one. None is open afterwards if it does not exist.
fn open_segment(volume: &Root, path: Vec<u8>, open: &mut Option<Segment>) -> io::Result<()> {
    if open.as_ref().is_none_or(|(held, _)| *held != path) {
        *open = match mirror::open(volume, &path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => Some((path, opened?)),
        };
    }
    Ok(())
}

fn lock_file(volume: &Root, directory: &[u8]) -> Result<Signature, Unfit> {
    let file = mirror::open(volume, &join(directory, LOCK_FILE)).map_err(|_gone| Unfit::Stopped)?;
    Ok(survey::signature(&fstat(file).map_err(io::Error::from)?))
}

fn read_control(volume: &Root, directory: &[u8]) -> Result<Control, Unfit> {
    let file = mirror::open(volume, &join(directory, control::PATH))?;
    let mut bytes = [0; control::BYTES];
    for _ in 0..CONTROL_READS {
        file.read_exact_at(&mut bytes, 0)?;
        match Control::parse(&bytes) {
            Err(Unfit::UnknownControl) => {}
            parsed => return parsed,
        }
    }
    Err(Unfit::UnknownControl)
}
