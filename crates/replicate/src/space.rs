//! Space in a pool: the reserve, and which snapshots are removed to keep it free. Pure.

use std::collections::{BTreeSet, HashSet};

use flocker_base::{VolumeId, WallTime};
use serde::{Deserialize, Serialize};

use crate::model::{Guid, SnapshotInfo};
use crate::retention::timeline::{Grid, Timeline};

const MIB: u64 = 1 << 20;
/// The reserve absorbs the writes of the seconds that it takes to free space.
const MIN_RESERVE: u64 = 128 * MIB;
const MAX_RESERVE: u64 = 4096 * MIB;
/// Snapshots are kept while they take less than this fraction of the free space: removing them
/// would lose history and gain nothing.
const NEGLIGIBLE_DIVISOR: u64 = 8;

/// The space of the pool that holds a node's volumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSpace {
    /// Bytes in use, by volumes and by anything else in the pool.
    pub used_bytes: u64,
    /// Bytes that can still be written.
    pub free_bytes: u64,
}

/// The space that one volume takes in a pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSpace {
    /// Bytes of the current data.
    pub live_bytes: u64,
    /// Bytes that snapshots and branches take in addition.
    pub snapshot_bytes: u64,
}

impl PoolSpace {
    pub(crate) const fn total(self) -> u64 {
        self.used_bytes.saturating_add(self.free_bytes)
    }

    /// The free space that snapshots and replicas must leave to services.
    #[must_use]
    pub fn reserve(self) -> u64 {
        (self.total() / 10).clamp(MIN_RESERVE, MAX_RESERVE).min(self.total() / 4)
    }

    pub(crate) fn room_for_replicas(self) -> u64 {
        self.free_bytes.saturating_sub(self.reserve())
    }

    /// Whether an operator should be warned. This is true before snapshots are removed.
    #[must_use]
    pub fn is_low(self) -> bool {
        self.free_bytes < (2 * self.reserve()).max(self.total() / 10)
    }

    /// Whether snapshots are removed before their retention ends.
    #[must_use]
    pub fn needs_thinning(self) -> bool {
        self.free_bytes < self.reserve() + self.reserve() / 2
    }

    /// Whether less than the reserve is free.
    #[must_use]
    pub fn is_in_reserve(self) -> bool {
        self.free_bytes < self.reserve()
    }

    /// Whether a volume must give up the bases of failing replicas, which then need a full copy.
    pub(crate) fn must_release_bases(self, volume: VolumeSpace) -> bool {
        self.is_in_reserve() && volume.snapshot_bytes > self.free_bytes
    }
}

/// A volume whose snapshots may be thinned.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    pub(crate) volume: VolumeId,
    /// The main line, oldest first. Branches are not part of it.
    pub(crate) line: Vec<SnapshotInfo>,
    /// Snapshots that must stay, in addition to the newest.
    pub(crate) protected: HashSet<Guid>,
    pub(crate) snapshot_bytes: u64,
}

impl Candidate {
    /// The least valuable snapshots that may be removed, oldest first. The state at a full minute, a full
    /// hour or a midnight is worth more, in that order, as it is to retention.
    fn least_valuable(&self) -> Vec<Guid> {
        let timeline = Timeline::new(&self.line);
        let mut ranks = vec![0; self.line.len()];
        for (rank, grid) in (1..).zip(Grid::ALL) {
            for index in timeline.at_marks(grid, WallTime::default()) {
                ranks[index] = rank;
            }
        }
        let older = self.line.split_last().map_or(&[][..], |(_newest, older)| older);
        let mut ranked: Vec<_> = ranks.into_iter().zip(older.iter().map(|it| it.guid)).collect();
        ranked.retain(|(_, guid)| !self.protected.contains(guid));
        let lowest = ranked.iter().map(|(rank, _)| *rank).min();
        ranked.into_iter().filter(|(rank, _)| Some(*rank) == lowest).map(|(_, guid)| guid).collect()
    }
}

/// The snapshots to remove next. The caller measures the pool again and repeats until this is empty.
pub(crate) fn thin(pool: PoolSpace, volumes: &[Candidate]) -> Vec<(VolumeId, BTreeSet<Guid>)> {
    let mut removable: Vec<_> = volumes.iter().map(|it| (it, it.least_valuable())).collect();
    removable.retain(|(_, guids)| !guids.is_empty());
    let sizes = || removable.iter().map(|(volume, _)| volume.snapshot_bytes);
    let gain = sizes().fold(0, u64::saturating_add);
    if !pool.needs_thinning() || gain <= pool.free_bytes / NEGLIGIBLE_DIVISOR {
        return Vec::new();
    }
    // A quiet volume keeps its history while a busy one has more to give.
    let largest = sizes().max().unwrap_or(0);
    removable.retain(|(volume, _)| volume.snapshot_bytes >= largest.div_ceil(2));
    let choose = |(volume, guids): (&Candidate, Vec<Guid>)| {
        let count = if pool.is_in_reserve() { guids.len() } else { guids.len().div_ceil(2) };
        (volume.volume, guids.into_iter().take(count).collect())
    };
    removable.into_iter().map(choose).collect()
}

#[cfg(test)]
mod tests {
    use flocker_base::{Epoch, Head};

    use super::*;

    /// A pool of 10,000 MiB, whose reserve is 1,000 MiB.
    const fn pool(free: u64) -> PoolSpace {
        PoolSpace { used_bytes: (10_000 - free) * MIB, free_bytes: free * MIB }
    }

    /// A volume with a snapshot every 20 seconds.
    fn volume(id: u8, count: u8, mebibytes: u64) -> Candidate {
        let volume = VolumeId::from_bytes([id; 16]);
        let snapshot = |number: u8| SnapshotInfo {
            volume,
            head: Head::new(Epoch::new(0, 1), number.into()),
            guid: [number; 16],
            parent: None,
            taken_at: WallTime::from_millis(u64::from(number) * 20_000),
            bytes: 0,
            files: 0,
        };
        let line = (0..count).map(snapshot).collect();
        Candidate { volume, line, protected: HashSet::new(), snapshot_bytes: mebibytes * MIB }
    }

    /// The snapshots that each round removes while the free space stays the same.
    fn rounds(pool: PoolSpace, mut volume: Candidate) -> Vec<Vec<u8>> {
        let next = || {
            let (_, guids) = thin(pool, std::slice::from_ref(&volume)).pop()?;
            volume.line.retain(|info| !guids.contains(&info.guid));
            Some(guids.iter().map(|guid| guid[0]).collect())
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn the_warning_comes_before_thinning_and_thinning_before_the_reserve() {
        let stages = |it: PoolSpace| [it.is_low(), it.needs_thinning(), it.is_in_reserve()];
        assert_eq!(stages(pool(2000)), [false, false, false]);
        assert_eq!(stages(pool(1999)), [true, false, false]);
        assert_eq!(stages(pool(1499)), [true, true, false]);
        assert_eq!(stages(pool(999)), [true, true, true]);
        let reserve = |total| PoolSpace { used_bytes: 0, free_bytes: total * MIB }.reserve() / MIB;
        assert_eq!([256, 1000, 10_000, 1_000_000].map(reserve), [64, 128, 1000, 4096]);
    }

    #[test]
    fn dense_snapshots_go_first_and_the_newest_and_the_protected_never() {
        assert!(rounds(pool(1500), volume(1, 8, 5000)).is_empty());
        let gradual: [&[u8]; 6] = [&[1, 2], &[4], &[5], &[3], &[6], &[0]];
        assert_eq!(rounds(pool(1400), volume(1, 8, 5000)), gradual);
        let with_base = Candidate { protected: [[2; 16]].into(), ..volume(1, 8, 5000) };
        let urgent: [&[u8]; 3] = [&[1, 4, 5], &[3, 6], &[0]];
        assert_eq!(rounds(pool(900), with_base), urgent);
    }

    #[test]
    fn a_state_that_lasted_for_hours_goes_after_those_that_lasted_minutes() {
        let mut volume = volume(1, 6, 5000);
        for (snapshot, minute) in volume.line.iter_mut().zip([541, 560, 961, 963, 965, 967]) {
            snapshot.taken_at = WallTime::from_millis(minute * 60_000);
        }
        let order: [&[u8]; 2] = [&[0, 3, 4], &[1, 2]];
        assert_eq!(rounds(pool(900), volume), order);
    }

    #[test]
    fn only_snapshots_that_take_space_are_removed() {
        let plan = thin(pool(900), &[volume(1, 8, 200), volume(2, 8, 5000)]);
        assert_eq!(plan.iter().map(|(id, _)| id.as_bytes()[0]).collect::<Vec<_>>(), [2]);
        assert!(thin(pool(900), &[volume(1, 8, 10), volume(2, 1, 5000)]).is_empty());
        assert!(thin(pool(0), &[volume(1, 8, 0)]).is_empty());
    }

    #[test]
    fn bases_are_released_only_in_the_reserve_and_only_if_they_are_large() {
        let taking = |size| VolumeSpace { live_bytes: 0, snapshot_bytes: size * MIB };
        assert!(pool(900).must_release_bases(taking(901)));
        assert!(!pool(900).must_release_bases(taking(900)));
        assert!(!pool(1000).must_release_bases(taking(5000)));
    }
}
