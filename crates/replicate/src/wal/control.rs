//! Reads `global/pg_control` (`ControlFileData` in PostgreSQL's `pg_control.h`). Pure.
//!
//! The offsets are those of 64-bit little-endian machines. Any other layout fails the checksum.

use super::records::{PAGE_BYTES, is_segment_size};
use super::{Unfit, u32_at, u64_at};

/// Its path in a data directory.
pub(super) const PATH: &[u8] = b"global/pg_control";
/// PostgreSQL keeps the content within one sector.
pub(super) const BYTES: usize = 512;

pub(super) const VERSION: usize = 8;
pub(super) const STATE: usize = 16;
pub(super) const CHECKPOINT: usize = 32;
pub(super) const TIMELINE: usize = 48;
pub(super) const FULL_PAGE_WRITES: usize = 56;
pub(super) const WAL_LEVEL: usize = 172;
pub(super) const PAGE_SIZE: usize = 224;
pub(super) const SEGMENT_SIZE: usize = 228;

pub(super) const IN_PRODUCTION: u32 = 6;
const LEVEL_MINIMAL: u32 = 0;

/// What shipping needs to know of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Control {
    /// The position of the last checkpoint's record, which is on the disk.
    pub(super) checkpoint: u64,
    pub(super) timeline: u32,
    pub(super) segment_bytes: u32,
}

/// Where the checksum is. Version 1300 serves PostgreSQL 13 to 16.
pub(super) const fn checksum_offset(version: u32) -> Option<usize> {
    match version {
        1300 | 1700 => Some(288),
        1800 => Some(292),
        _ => None,
    }
}

impl Control {
    /// Accepts only a running primary whose log has all its changes.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, Unfit> {
        let number = |at| u32_at(bytes, at).ok_or(Unfit::UnknownControl);
        let end = checksum_offset(number(VERSION)?).ok_or(Unfit::UnknownControl)?;
        let segment_bytes = number(SEGMENT_SIZE)?;
        if number(end)? != crc32c::crc32c(&bytes[..end])
            || number(PAGE_SIZE)? as usize != PAGE_BYTES
            || !is_segment_size(segment_bytes)
        {
            return Err(Unfit::UnknownControl);
        }
        if number(STATE)? != IN_PRODUCTION {
            return Err(Unfit::NotPrimary);
        }
        if number(WAL_LEVEL)? == LEVEL_MINIMAL || bytes[FULL_PAGE_WRITES] == 0 {
            return Err(Unfit::Settings);
        }
        let checkpoint = u64_at(bytes, CHECKPOINT).ok_or(Unfit::UnknownControl)?;
        Ok(Self { checkpoint, timeline: number(TIMELINE)?, segment_bytes })
    }
}
