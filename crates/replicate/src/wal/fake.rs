//! A stand-in for PostgreSQL in tests and simulations. It keeps one number, in files of PostgreSQL's formats.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::records::{
    self, ALIGNMENT, Cursor, PAGE_BYTES, Pages, RECORD_HEADER_BYTES, is_current, page_of,
};
use super::segments::{Layout, Writer};
use super::{control, u64_at};
use crate::error::{BackendError, Result};
use crate::file_tree::{FolderTree, Tree};
use crate::fs::beneath::Root;

const SEGMENT_BYTES: u32 = 64 << 10;
const LAYOUT: Layout = Layout { directory: Vec::new(), timeline: 1, segment_bytes: SEGMENT_BYTES };
const TABLE: &str = "base/1/16384";
/// The resource manager and the kind of a record that sets the number.
const UPDATE: (u8, u8) = (10, 0x20);

/// A running server. Dropping it is a crash.
#[derive(Debug)]
pub struct FakePostgres {
    directory: PathBuf,
    cursor: Cursor,
    value: u64,
}

/// The number that a server would have after recovery on these files. `None` if it could not start.
#[must_use]
pub fn recovered(files: &dyn Tree) -> Option<u64> {
    recover(files).map(|(value, _)| value)
}

fn recover(files: &dyn Tree) -> Option<(u64, Cursor)> {
    let checkpoint = u64_at(&files.piece(control::PATH, 0, 512).ok()?, control::CHECKPOINT)?;
    let start = page_of(checkpoint);
    let mut bytes = Vec::new();
    loop {
        let position = start + bytes.len() as u64;
        let (path, offset) = LAYOUT.locate(position);
        match files.piece(&path, offset, PAGE_BYTES.try_into().ok()?) {
            Ok(page) if is_current(&page, position) => bytes.extend(page),
            _ => break,
        }
    }
    let pages = Pages { start, bytes: &bytes, segment_bytes: SEGMENT_BYTES };
    let mut value = u64_at(&files.piece(TABLE.as_bytes(), 0, 8).ok()?, 0)?;
    let mut cursor = Cursor { position: checkpoint, previous: None };
    loop {
        let mut content = Vec::new();
        let Some(record) = pages.record(cursor, |piece| content.extend_from_slice(piece)) else {
            return cursor.previous.map(|_| (value, cursor));
        };
        // A record applies only to the state in which it was written.
        value = u64_at(&content, 8).filter(|_| u64_at(&content, 0) == Some(value))?;
        cursor = record.next;
    }
}

impl FakePostgres {
    /// Starts a server, which initialises its directory or recovers.
    ///
    /// # Errors
    /// If it cannot recover, or what the disk said.
    pub fn start(directory: &Path) -> Result<Self> {
        let failed = |error| BackendError::io("start a server in", directory, error);
        let is_new = !directory.join("global").exists();
        for name in ["base/1", "global", "pg_tblspc", "pg_wal/archive_status"] {
            fs::create_dir_all(directory.join(name)).map_err(failed)?;
        }
        let (value, cursor) = if is_new {
            (0, Cursor { position: SEGMENT_BYTES.into(), previous: None })
        } else {
            let recovered = recover(&FolderTree::new(directory)?);
            recovered.ok_or_else(|| failed(io::ErrorKind::InvalidData.into()))?
        };
        let mut server = Self { directory: directory.to_owned(), cursor, value };
        // Its size tells two runs apart, however coarse the times of files are.
        let runs = fs::metadata(directory.join("postmaster.pid")).map_or(0, |file| file.len());
        server.put("postmaster.pid", runs, b"1")?;
        server.put("global/pg_control", 0, &[])?;
        server.checkpoint()?;
        Ok(server)
    }

    /// The number.
    #[must_use]
    pub const fn value(&self) -> u64 {
        self.value
    }

    /// Sets the number, in a record of at least so many bytes.
    ///
    /// # Errors
    /// What the disk said.
    pub fn commit(&mut self, value: u64, bytes: usize) -> Result<()> {
        self.append(UPDATE, value, bytes).map(drop)
    }

    /// Writes the table, and recycles the segments that recovery no longer needs.
    ///
    /// # Errors
    /// What the disk said.
    pub fn checkpoint(&mut self) -> Result<()> {
        self.put(TABLE, 0, &self.value.to_le_bytes())?;
        let checkpoint = self.append((0, 0x10), self.value, 0)?;
        self.put("global/pg_control", 0, &control_file(checkpoint, |_| ()))?;
        let path =
            |position| self.directory.join(&*String::from_utf8_lossy(&LAYOUT.locate(position).0));
        let step = u64::from(SEGMENT_BYTES);
        let spare = path(self.cursor.position + step);
        let older = (1..checkpoint / step).rev().map(|number| path(number * step));
        for old in older.take_while(|old| old.exists()) {
            let recycled =
                if spare.exists() { fs::remove_file(&old) } else { fs::rename(&old, &spare) };
            recycled.map_err(|error| BackendError::io("recycle", &old, error))?;
        }
        Ok(())
    }

    /// Returns where the record begins.
    pub(super) fn append(&mut self, kind: (u8, u8), value: u64, bytes: usize) -> Result<u64> {
        let mut content = [self.value, value].map(u64::to_le_bytes).concat();
        content.resize(bytes.max(content.len()), 0x55);
        let length = u32::try_from(RECORD_HEADER_BYTES + content.len()).unwrap_or(u32::MAX);
        let mut record = length.to_le_bytes().to_vec();
        record.extend([0; 4]);
        record.extend(self.cursor.previous.unwrap_or(0).to_le_bytes());
        record.extend([kind.1, kind.0, 0, 0]);
        record.extend(crc32c::crc32c_append(crc32c::crc32c(&content), &record).to_le_bytes());
        record.extend(content);

        let start = self.cursor.position;
        let mut log = Vec::new();
        let mut begins = None;
        let mut rest = record.as_slice();
        while !rest.is_empty() {
            let position = start + log.len() as u64;
            if page_of(position) == position {
                log.extend(page_header(position, begins.map_or(0, |_| rest.len())));
            }
            let position = start + log.len() as u64;
            begins.get_or_insert(position);
            let used = usize::try_from(position - page_of(position)).unwrap_or(0);
            let (piece, after) = rest.split_at(rest.len().min(PAGE_BYTES - used));
            log.extend(piece);
            rest = after;
        }
        log.resize(log.len().next_multiple_of(ALIGNMENT), 0);
        let root = Root::open(&self.directory);
        let root = root.map_err(|error| BackendError::io("open", &self.directory, error))?;
        Writer::new(&root).write(&LAYOUT, start, &log)?;
        let mut position = start + log.len() as u64;
        if kind == records::SWITCH {
            position = position.next_multiple_of(SEGMENT_BYTES.into());
        }
        self.cursor = Cursor { position, previous: begins };
        self.value = value;
        Ok(begins.unwrap_or(start))
    }

    fn put(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        let path = self.directory.join(name);
        let file = File::options().write(true).create(true).truncate(false).open(&path);
        file.and_then(|file| file.write_all_at(bytes, offset))
            .map_err(|error| BackendError::io("write", path, error))
    }
}

/// `left` bytes of a record follow it.
fn page_header(position: u64, left: usize) -> Vec<u8> {
    let is_first = position.is_multiple_of(SEGMENT_BYTES.into());
    let flags =
        u16::from(left > 0) * records::CONTINUES + u16::from(is_first) * records::LONG_HEADER;
    let mut header = vec![0x18, records::MAGIC];
    header.extend(flags.to_le_bytes());
    header.extend(LAYOUT.timeline.to_le_bytes());
    header.extend(position.to_le_bytes());
    header.extend(u32::try_from(left).unwrap_or(u32::MAX).to_le_bytes());
    header.resize(records::page_header_bytes(position, SEGMENT_BYTES), 0);
    header
}

/// The `pg_control` of a primary of PostgreSQL 18, with a change.
pub(super) fn control_file(checkpoint: u64, change: impl FnOnce(&mut [u8])) -> Vec<u8> {
    let mut bytes = vec![0; control::BYTES];
    for (at, number) in [
        (control::VERSION, 1800),
        (control::STATE, control::IN_PRODUCTION),
        (control::TIMELINE, LAYOUT.timeline),
        (control::FULL_PAGE_WRITES, 1),
        (control::WAL_LEVEL, 1),
        (control::PAGE_SIZE, 8192),
        (control::SEGMENT_SIZE, SEGMENT_BYTES),
    ] {
        bytes[at..at + 4].copy_from_slice(&number.to_le_bytes());
    }
    bytes[control::CHECKPOINT..][..8].copy_from_slice(&checkpoint.to_le_bytes());
    change(&mut bytes);
    let end = control::checksum_offset(1800).unwrap_or(0);
    let checksum = crc32c::crc32c(&bytes[..end]);
    bytes[end..end + 4].copy_from_slice(&checksum.to_le_bytes());
    bytes
}
