//! The segment files of a data directory: their names, and writing shipped records into them.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, fchown};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use super::records::{PAGE_BYTES, is_current, page_of};
use super::{Shipment, control, join};
use crate::error::{BackendError, Result};
use crate::file_tree::Tree;
use crate::fs::beneath::Root;
use crate::fs::{failpoint, mirror, page_cache};

/// The most segments that stay open while the disk takes them.
const MAX_OPEN: usize = 32;

/// Where a server's log is in its volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    /// The data directory.
    pub(super) directory: Vec<u8>,
    pub(super) timeline: u32,
    pub(super) segment_bytes: u32,
}

impl Layout {
    /// The segment that has a position, and the offset in it.
    pub(super) fn locate(&self, position: u64) -> (Vec<u8>, u64) {
        let size = u64::from(self.segment_bytes);
        let number = (position & u64::from(u32::MAX)) / size;
        let name = format!("pg_wal/{:08X}{:08X}{number:08X}", self.timeline, position >> 32);
        (join(&self.directory, name.as_bytes()), position % size)
    }

    /// Splits a part of the log at the ends of segments.
    pub(super) fn pieces<'a>(
        &self,
        mut position: u64,
        mut bytes: &'a [u8],
    ) -> Vec<(u64, &'a [u8])> {
        let size = u64::from(self.segment_bytes);
        let mut pieces = Vec::new();
        while !bytes.is_empty() {
            let room = usize::try_from(size - position % size).unwrap_or(usize::MAX);
            let (piece, rest) = bytes.split_at(room.min(bytes.len()));
            pieces.push((position, piece));
            position += piece.len() as u64;
            bytes = rest;
        }
        pieces
    }

    /// Whether a snapshot's log has the end of these records. Each is linked to the one before, so it had them all.
    pub(super) fn has_end(&self, snapshot: &dyn Tree, start: u64, records: &[u8]) -> bool {
        self.pieces(start, records).last().is_none_or(|(position, piece)| {
            let (path, offset) = self.locate(*position);
            let length = u32::try_from(piece.len()).unwrap_or(u32::MAX);
            snapshot.piece(&path, offset, length).is_ok_and(|held| held == *piece)
        })
    }
}

/// Writes the shipments that continue a snapshot into a writable copy of it, durably.
pub(crate) fn write_into(copy: &Path, run: impl Iterator<Item = Result<Shipment>>) -> Result<()> {
    let root = Root::open(copy).map_err(|error| BackendError::io("open", copy, error))?;
    let mut writer = Writer::new(&root);
    let mut bytes = 0;
    for shipment in run {
        let shipment = shipment?;
        let records =
            shipment.unpack().map_err(|error| BackendError::io("add the log to", copy, error))?;
        writer.write(&shipment.label.layout, shipment.label.start, &records)?;
        bytes += records.len();
    }
    writer.sync()?;
    if bytes > 0 {
        tracing::info!(path = %copy.display(), bytes, "added the shipped log to a snapshot's files");
    }
    Ok(())
}

/// Writes records, in their order, into the log of a server that does not run.
pub(super) struct Writer<'a> {
    volume: &'a Root,
    /// Those that are not durable yet, oldest first.
    open: Vec<(Vec<u8>, File)>,
}

impl<'a> Writer<'a> {
    pub(super) const fn new(volume: &'a Root) -> Self {
        Self { volume, open: Vec::new() }
    }

    pub(super) fn write(&mut self, layout: &Layout, start: u64, records: &[u8]) -> Result<()> {
        for (position, piece) in layout.pieces(start, records) {
            let (path, offset) = layout.locate(position);
            let failed = |error| BackendError::io("write", self.volume.display(&path), error);
            let file = match self.open.pop_if(|(open, _)| *open == path) {
                Some((_, file)) => file,
                None => {
                    self.finish_segment()?;
                    open(self.volume, layout, &path).map_err(failed)?
                }
            };
            write(&file, position, offset, piece).map_err(failed)?;
            self.open.push((path, file));
        }
        Ok(())
    }

    /// Has the disk take a segment while the next is filled.
    fn finish_segment(&mut self) -> Result<()> {
        if let Some((_, file)) = self.open.last() {
            let _left_to_the_sync = page_cache::begin_writing(file);
        }
        if self.open.len() < MAX_OPEN { Ok(()) } else { self.sync() }
    }

    /// Makes all that was written durable. On btrfs, that includes the name of a new file.
    fn sync(&mut self) -> Result<()> {
        for (path, file) in std::mem::take(&mut self.open) {
            file.sync_all()
                .map_err(|error| BackendError::io("sync", self.volume.display(&path), error))?;
        }
        Ok(())
    }
}

/// Creates the segment if the snapshot lacks it, with the owner and the mode of the server's other files.
fn open(volume: &Root, layout: &Layout, path: &[u8]) -> io::Result<File> {
    failpoint::point("open a segment of the log")?;
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NONBLOCK;
    let file = File::from(volume.file(path, flags, Mode::RUSR | Mode::WUSR)?);
    let found = file.metadata()?;
    if !found.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    if found.len() < u64::from(layout.segment_bytes) {
        let model = mirror::open(volume, &join(&layout.directory, control::PATH))?.metadata()?;
        fchown(&file, Some(model.uid()), Some(model.gid()))?;
        file.set_permissions(model.permissions())?;
        file.set_len(layout.segment_bytes.into())?;
    }
    Ok(file)
}

/// The server clears a page before it uses it. A page that it had begun keeps its rest, which may have later records.
fn write(file: &File, position: u64, offset: u64, piece: &[u8]) -> io::Result<()> {
    let last_page = page_of(position + piece.len() as u64 - 1);
    let page_offset = offset + last_page - position;
    let mut page = [0; PAGE_BYTES];
    file.read_exact_at(&mut page, page_offset)?;
    if !is_current(&page, last_page) {
        file.write_all_at(&[0; PAGE_BYTES], page_offset)?;
    }
    file.write_all_at(piece, offset)
}
