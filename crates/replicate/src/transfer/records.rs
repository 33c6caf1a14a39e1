//! The record stream: each record is a 32-bit length and its postcard encoding, and file data follows
//! its record. Only [`Record::End`] completes a stream, so a cut one is never taken for a whole tree.

use std::io::{BufRead, Write};

use serde::{Deserialize, Serialize};

use super::{Entry, Kind, MAX_ENTRIES, Result, Sink, Totals, TransferError};
use crate::file_tree::shown;
use crate::fs::path::{PATH_MAX, check_path};
use crate::fs::xattr;

/// The largest record: two paths and the attributes of one file.
const MAX_RECORD: usize = 2 << 20;
const NANOSECONDS: u32 = 1_000_000_000;

#[derive(Debug, Serialize, Deserialize)]
enum Record {
    Entry(Entry),
    Data { offset: u64, length: u64 },
    Remove(Vec<u8>),
    End,
}

/// Writes a stream.
pub(super) struct Encoder<'a> {
    out: &'a mut dyn Write,
    buffer: Vec<u8>,
    pub(super) totals: Totals,
}

impl<'a> Encoder<'a> {
    pub(super) fn new(out: &'a mut dyn Write) -> Self {
        Self { out, buffer: Vec::new(), totals: Totals::default() }
    }

    pub(super) fn finish(mut self) -> Result<Totals> {
        self.record(&Record::End)?;
        self.out.flush().map_err(TransferError::Stream)?;
        Ok(self.totals)
    }

    fn record(&mut self, record: &Record) -> Result<()> {
        self.buffer.clear();
        self.buffer = postcard::to_extend(record, std::mem::take(&mut self.buffer))
            .map_err(|error| TransferError::Damaged(error.to_string()))?;
        let length = u32::try_from(self.buffer.len()).unwrap_or(u32::MAX).to_le_bytes();
        let written = self.out.write_all(&length).and_then(|()| self.out.write_all(&self.buffer));
        written.map_err(TransferError::Stream)
    }
}

impl Sink for Encoder<'_> {
    fn entry(&mut self, entry: Entry) -> Result<()> {
        check(&entry)?;
        self.totals.files += u64::from(entry.kind != Kind::Directory);
        self.record(&Record::Entry(entry))
    }

    fn data(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.totals.bytes += bytes.len() as u64;
        self.record(&Record::Data { offset, length: bytes.len() as u64 })?;
        self.out.write_all(bytes).map_err(TransferError::Stream)
    }

    fn remove(&mut self, path: &[u8]) -> Result<()> {
        self.record(&Record::Remove(path.to_vec()))
    }
}

/// Reads a stream up to its end, and passes on only what is valid.
pub(super) fn decode(input: &mut dyn BufRead, sink: &mut dyn Sink) -> Result<Totals> {
    let (mut totals, mut buffer, mut entries) = (Totals::default(), Vec::new(), 0);
    // The size of the current file, and how far it has been written.
    let (mut size, mut position) = (0, 0);
    loop {
        match read_record(input, &mut buffer)? {
            Record::Entry(entry) => {
                check(&entry)?;
                entries += 1;
                if entries > MAX_ENTRIES {
                    return Err(damaged(format!("it has more than {MAX_ENTRIES} entries")));
                }
                totals.files += u64::from(entry.kind != Kind::Directory);
                (size, position) = match entry.kind {
                    Kind::File { size, .. } => (size, 0),
                    _ => (0, 0),
                };
                sink.entry(entry)?;
            }
            Record::Data { offset, length } => {
                let end = offset.checked_add(length).filter(|end| *end <= size);
                let end = end.filter(|_| offset >= position && length > 0);
                position = end.ok_or_else(|| damaged("data lies outside its file"))?;
                totals.bytes += length;
                read_data(input, offset, position, &mut |at, bytes| sink.data(at, bytes))?;
            }
            Record::Remove(path) => {
                check_inside(&path)?;
                size = 0;
                sink.remove(&path)?;
            }
            Record::End => return Ok(totals),
        }
    }
}

fn read_record(input: &mut dyn BufRead, buffer: &mut Vec<u8>) -> Result<Record> {
    let mut length = [0; 4];
    input.read_exact(&mut length).map_err(TransferError::reading)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > MAX_RECORD {
        return Err(damaged("a record is too long"));
    }
    buffer.resize(length, 0);
    input.read_exact(buffer).map_err(TransferError::reading)?;
    postcard::from_bytes(buffer).map_err(|error| damaged(format!("invalid record: {error}")))
}

/// Passes the next bytes of the input on as the range `offset..end` of a file.
pub(super) fn read_data(
    input: &mut dyn BufRead,
    mut offset: u64,
    end: u64,
    take: &mut dyn FnMut(u64, &[u8]) -> Result<()>,
) -> Result<()> {
    while offset < end {
        let available = input.fill_buf().map_err(TransferError::reading)?;
        let length = available.len().min(usize::try_from(end - offset).unwrap_or(usize::MAX));
        if length == 0 {
            return Err(TransferError::Truncated);
        }
        take(offset, &available[..length])?;
        input.consume(length);
        offset += length as u64;
    }
    Ok(())
}

pub(super) fn damaged(why: impl Into<String>) -> TransferError {
    TransferError::Damaged(why.into())
}

fn check_inside(path: &[u8]) -> Result<()> {
    let why = if path.starts_with(b"/") {
        "it is absolute"
    } else if path.split(|byte| *byte == b'/').any(|part| part == b"..") {
        "it contains '..'"
    } else {
        return check_path(path).map_err(|why| damaged(format!("{why}: '{:.200}'", shown(path))));
    };
    Err(TransferError::Escapes { path: format!("{:.200}", shown(path)), why })
}

fn check(entry: &Entry) -> Result<()> {
    check_inside(&entry.path)?;
    let fault = match &entry.kind {
        Kind::Directory => None,
        Kind::File { size, .. } => i64::try_from(*size).is_err().then_some("its size is invalid"),
        _ if entry.path.is_empty() => Some("the root is neither a directory nor a file"),
        Kind::Symlink(target) => {
            let is_valid = (1..=PATH_MAX).contains(&target.len()) && !target.contains(&0);
            (!is_valid).then_some("its target is invalid")
        }
        Kind::HardLink(target) => {
            check_inside(target)?;
            target.is_empty().then_some("it links to the root")
        }
        Kind::Fifo | Kind::Device { .. } => None,
    };
    let is_valid = entry.mode <= 0o7777
        && entry.modified.1 < NANOSECONDS
        && ![entry.uid, entry.gid].contains(&u32::MAX);
    let fault = fault
        .or((!is_valid).then_some("its mode, owner or time is invalid"))
        .or(xattr::check(&entry.attributes).err());
    fault.map_or(Ok(()), |why| Err(damaged(format!("'{}': {why}", shown(&entry.path)))))
}
