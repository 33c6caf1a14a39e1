//! The time for which each snapshot of a line stands. Pure.
//!
//! A snapshot is taken only when data has changed, so it is the volume's state from when it was taken until the next
//! one replaced it. Retention, thinning and the choice of a snapshot by time all follow from that.

use std::time::Duration;

use flocker_base::WallTime;

use super::interim::superseded_by;
use crate::model::SnapshotInfo;

/// A grid of moments in UTC, called marks. Of older history, only the state at each mark is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Grid {
    Minutes,
    Hours,
    Days,
}

impl Grid {
    /// From the finest to the coarsest.
    pub(crate) const ALL: [Self; 3] = [Self::Minutes, Self::Hours, Self::Days];

    const fn millis(self) -> u64 {
        match self {
            Self::Minutes => 60_000,
            Self::Hours => 3_600_000,
            Self::Days => 86_400_000,
        }
    }

    /// The last mark at or before a moment.
    pub(crate) const fn floor(self, at: WallTime) -> WallTime {
        WallTime::from_millis(at.as_millis() - at.as_millis() % self.millis())
    }

    /// Whether a snapshot was taken less than one step before a mark, or after it.
    pub(crate) const fn is_recent(self, snapshot: &SnapshotInfo, mark: WallTime) -> bool {
        mark.as_millis().saturating_sub(snapshot.taken_at.as_millis()) < self.millis()
    }
}

/// The moment that lies a span before another.
pub(crate) fn before(at: WallTime, span: Duration) -> WallTime {
    WallTime::from_millis(at.as_millis().saturating_sub(flocker_base::clock::millis(span)))
}

/// Whether no snapshot was taken between these two, except for those that the later one supersedes.
#[must_use]
pub fn are_adjacent(earlier: &SnapshotInfo, later: &SnapshotInfo) -> bool {
    // The first snapshot on another kind of storage has no parent, but the next number.
    let distance = later.head.seq.0.saturating_sub(earlier.head.seq.0);
    later.parent == Some(earlier.guid)
        || (1..=1 + u64::from(superseded_by(later))).contains(&distance)
}

/// A line of snapshots, oldest first, with the time at which each was replaced.
pub(crate) struct Timeline<'a> {
    line: &'a [SnapshotInfo],
    /// `None` if nothing has replaced the snapshot. If its successor was removed, this is the time of the next one
    /// that is held, and so an upper bound.
    replaced: Vec<Option<WallTime>>,
}

impl<'a> Timeline<'a> {
    pub(crate) fn new(line: &'a [SnapshotInfo]) -> Self {
        // A snapshot from a clock that went back replaces nothing from a later time. So a wrong clock can make
        // retention keep more, but never less.
        let mut replaced = vec![None; line.len()];
        let mut open: Vec<usize> = Vec::new();
        for (index, snapshot) in line.iter().enumerate() {
            while let Some(older) = open.pop_if(|older| line[*older].taken_at <= snapshot.taken_at)
            {
                replaced[older] = Some(snapshot.taken_at);
            }
            open.push(index);
        }
        Self { line, replaced }
    }

    /// Whether the snapshot at this index was still current after a moment.
    pub(crate) fn outlasts(&self, index: usize, moment: WallTime) -> bool {
        self.replaced[index].is_none_or(|replaced| replaced > moment)
    }

    /// The snapshots that give the state at each mark from a moment on, as indices into the line.
    ///
    /// A snapshot that was current for more than a whole step comes with its successor. The successor's time proves
    /// that the volume was idle; without it, that stretch could not be told from history that is gone.
    pub(crate) fn at_marks(&self, grid: Grid, since: WallTime) -> Vec<usize> {
        let mut kept = Vec::new();
        for (index, snapshot) in self.line.iter().enumerate() {
            let Some(replaced) = self.replaced[index] else {
                kept.push(index);
                continue;
            };
            let last_mark = grid.floor(before(replaced, Duration::from_millis(1)));
            if last_mark < snapshot.taken_at || last_mark < grid.floor(since) {
                continue;
            }
            kept.push(index);
            let has_successor =
                self.line.get(index + 1).is_some_and(|next| are_adjacent(snapshot, next));
            if has_successor && !grid.is_recent(snapshot, last_mark) {
                kept.push(index + 1);
            }
        }
        kept
    }
}
