//! Interim snapshots: those that are taken ahead of a volume's interval only to reach its replicas sooner. Pure.
//!
//! Time is divided into periods of one interval. An early snapshot *supersedes* the scheduled ones before it in its
//! period, so that history has one state for each period however often snapshots are taken. It says how many in its
//! guid, which every storage and stream carries unchanged. All nodes therefore drop the same ones.

use std::time::Duration;

use flocker_base::WallTime;

use crate::model::{Guid, SnapshotInfo};

/// These bytes and a count end the guid of a snapshot that supersedes others.
const MARK: [u8; 4] = *b"next";

/// How many of the snapshots that were taken just before this one it supersedes.
pub(super) const fn superseded_by(snapshot: &SnapshotInfo) -> u8 {
    match snapshot.guid {
        [.., a, b, c, d, count] if matches!([a, b, c, d], MARK) => count,
        _ => 0,
    }
}

/// The guid of a snapshot that is taken now. It supersedes the previous one if that is of the same period.
pub(crate) fn guid_after(
    previous: &SnapshotInfo,
    now: WallTime,
    interval: Duration,
    mut random: Guid,
) -> Guid {
    // A period includes its end, so the state at each full minute is the last of its period.
    let period = |at: WallTime| u128::from(at.as_millis()).div_ceil(interval.as_millis().max(1));
    let is_same = period(previous.taken_at) == period(now);
    if let Some(count) = superseded_by(previous).checked_add(1).filter(|_| is_same) {
        random[11..15].copy_from_slice(&MARK);
        random[15] = count;
    }
    random
}

/// For each snapshot of a line, oldest first: whether a later one of the line supersedes it.
#[must_use]
pub fn superseded<'a>(line: impl DoubleEndedIterator<Item = &'a SnapshotInfo>) -> Vec<bool> {
    let mut kept: Option<&SnapshotInfo> = None;
    let mut flags = Vec::new();
    for snapshot in line.rev() {
        let is_superseded = kept.is_some_and(|later| {
            let distance = later.head.seq.0.saturating_sub(snapshot.head.seq.0);
            later.head.epoch == snapshot.head.epoch
                && (1..=u64::from(superseded_by(later))).contains(&distance)
        });
        if !is_superseded {
            kept = Some(snapshot);
        }
        flags.push(is_superseded);
    }
    flags.reverse();
    flags
}
