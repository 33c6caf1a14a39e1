//! Finds the whole records in pages of the log (`xlogrecord.h` and `xlog_internal.h` in PostgreSQL). Pure.
//!
//! A position is a log sequence number: a byte's offset in the endless log. The server rewrites its last page as it
//! grows, and reuses old segments, so only a record's checksum and its link to the one before prove that it is there.

use super::{field, u32_at, u64_at};

pub(super) const PAGE_BYTES: usize = 8192;
pub(super) const RECORD_HEADER_BYTES: usize = 24;
pub(super) const ALIGNMENT: usize = 8;

/// The high byte of a page's magic number, whose low byte rises with each release.
pub(super) const MAGIC: u8 = 0xD1;
/// The page begins with the rest of a record.
pub(super) const CONTINUES: u16 = 1;
/// The page begins a segment.
pub(super) const LONG_HEADER: u16 = 2;
/// The resource manager and the kind of the record that skips the rest of a segment.
pub(super) const SWITCH: (u8, u8) = (0, 0x40);

/// The end of the records that have been read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cursor {
    pub(super) position: u64,
    /// Where the last record begins, if one has been read.
    pub(super) previous: Option<u64>,
}

pub(super) const fn is_segment_size(bytes: u32) -> bool {
    bytes.is_power_of_two() && bytes as usize >= PAGE_BYTES && bytes <= 1 << 30
}

/// The position of the page that has this one.
pub(super) const fn page_of(position: u64) -> u64 {
    position - position % PAGE_BYTES as u64
}

/// Whether a page was written for this position, and is not left from an earlier use of its segment.
pub(super) fn is_current(page: &[u8], position: u64) -> bool {
    page.get(1) == Some(&MAGIC) && u64_at(page, 8) == Some(position)
}

/// The length of the header of the page at a position.
pub(super) const fn page_header_bytes(position: u64, segment_bytes: u32) -> usize {
    if position.is_multiple_of(segment_bytes as u64) { 40 } else { 24 }
}

/// Consecutive pages, all of them current.
pub(super) struct Pages<'a> {
    pub(super) start: u64,
    pub(super) bytes: &'a [u8],
    pub(super) segment_bytes: u32,
}

/// A whole record.
pub(super) struct Record {
    /// The cursor after it.
    pub(super) next: Cursor,
    /// Whether the log goes on in the next segment, and not right after it.
    pub(super) is_switch: bool,
}

impl Pages<'_> {
    /// The record at a cursor, if it is whole. `content` gets the pieces of all but its header.
    pub(super) fn record(&self, cursor: Cursor, mut content: impl FnMut(&[u8])) -> Option<Record> {
        let mut at = usize::try_from(cursor.position.checked_sub(self.start)?).ok()?;
        at += self.skip_header(at, 0)?;
        let begins = self.start + at as u64;
        // Records are aligned, so the length is never split between pages.
        let length = u32_at(self.bytes, at)? as usize;
        let mut header = Vec::with_capacity(RECORD_HEADER_BYTES);
        let mut checksum = 0;
        let mut left = length;
        while left > 0 {
            at += self.skip_header(at, left)?;
            let piece = self.bytes.get(at..at + left.min(PAGE_BYTES - at % PAGE_BYTES))?;
            let (head, body) = piece.split_at(piece.len().min(RECORD_HEADER_BYTES - header.len()));
            header.extend_from_slice(head);
            checksum = crc32c::crc32c_append(checksum, body);
            content(body);
            at += piece.len();
            left -= piece.len();
        }
        let is_sound = u32_at(&header, 20)? == crc32c::crc32c_append(checksum, &header[..20]);
        let is_linked = cursor.previous.is_none_or(|previous| u64_at(&header, 8) == Some(previous));
        let is_switch = (header[17], header[16] & 0xF0) == SWITCH;
        let end = self.start + at.next_multiple_of(ALIGNMENT) as u64;
        let position =
            if is_switch { end.next_multiple_of(self.segment_bytes.into()) } else { end };
        let next = Cursor { position, previous: Some(begins) };
        (is_sound && is_linked).then_some(Record { next, is_switch })
    }

    /// The length of the page header at this offset, or zero within a page. `left` bytes of a record must follow it.
    fn skip_header(&self, at: usize, left: usize) -> Option<usize> {
        if !at.is_multiple_of(PAGE_BYTES) {
            return Some(0);
        }
        let position = self.start + at as u64;
        let flags = u16::from_le_bytes(field(self.bytes, at + 2)?);
        let continued = if flags & CONTINUES == 0 { 0 } else { u32_at(self.bytes, at + 16)? };
        let is_first = position.is_multiple_of(self.segment_bytes.into());
        (continued as usize == left && (flags & LONG_HEADER != 0) == is_first)
            .then_some(page_header_bytes(position, self.segment_bytes))
    }
}
