//! A piece of the log on its way to a replica, and the rule for which pieces a replica can use. Pure.

use std::io;

use bytes::Bytes;
use flocker_base::{Head, WallTime};
use serde::{Deserialize, Serialize};

use super::records::is_segment_size;
use super::segments::Layout;
use crate::fs::path::check_path;
use crate::model::{Ancestor, Guid};

/// The most log in one shipment. A larger record ends its chain.
pub(super) const MAX_BYTES: usize = 8 << 20;
/// The same after compression, which can add a little.
pub(crate) const MAX_PACKED_BYTES: usize = MAX_BYTES + MAX_BYTES / 64;
/// A shipment names so many of its chain's latest bases.
pub(crate) const MAX_BASES: usize = 8;
const COMPRESSION_LEVEL: i32 = 1;

/// A snapshot that a chain's log continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Base {
    pub(crate) snapshot: Guid,
    /// The snapshot has all of the log before this position. A shipment begins there.
    pub(crate) position: u64,
}

/// What is known of a shipment without reading it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Label {
    pub(crate) chain: Guid,
    pub(crate) layout: Layout,
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) bases: Vec<Base>,
    /// By the master's wall clock.
    pub(crate) read_at: WallTime,
    /// The master's epoch, and the first sequence number whose snapshot began after these records were written.
    pub(crate) contained_in: Head,
}

/// Whole records, or none if it only names a new base.
#[derive(Clone, Debug)]
pub(crate) struct Shipment {
    pub(crate) label: Label,
    pub(crate) packed: Bytes,
}

pub(super) fn pack(records: &[u8]) -> io::Result<Bytes> {
    zstd::bulk::compress(records, COMPRESSION_LEVEL).map(Bytes::from)
}

impl Shipment {
    /// Its records. Fails unless the label is within the limits and describes them.
    pub(super) fn unpack(&self) -> io::Result<Vec<u8>> {
        let invalid = |why| io::Error::new(io::ErrorKind::InvalidData, why);
        let Label { layout, start, end, bases, .. } = &self.label;
        check_path(&layout.directory).map_err(invalid)?;
        let length = end.checked_sub(*start).and_then(|length| usize::try_from(length).ok());
        let length = length
            .filter(|length| *length <= MAX_BYTES)
            .filter(|_| bases.len() <= MAX_BASES && is_segment_size(layout.segment_bytes))
            .ok_or_else(|| invalid("its label exceeds the limits"))?;
        let records = zstd::bulk::decompress(&self.packed, length)?;
        if records.len() == length { Ok(records) } else { Err(invalid("it is too short")) }
    }
}

impl Label {
    /// Whether a line of snapshots has passed through one that has these records.
    pub(super) fn is_superseded(&self, lineage: &[Ancestor]) -> bool {
        let first = self.contained_in;
        lineage.iter().any(|known| known.head.epoch == first.epoch && known.head >= first)
    }
}

/// The shipments that continue a snapshot, up to the first gap. `labels` are ordered by their starts and ends.
pub(super) fn run(labels: &[Label], snapshot: Guid) -> Vec<Label> {
    let named = |label: &Label| {
        let base = label.bases.iter().find(|base| base.snapshot == snapshot)?;
        Some((label.chain, base.position))
    };
    let Some((chain, mut end)) = labels.iter().find_map(named) else { return Vec::new() };
    let mut run = Vec::new();
    for label in labels {
        if label.chain == chain && label.start == end {
            end = label.end;
            run.push(label.clone());
        }
    }
    run
}
