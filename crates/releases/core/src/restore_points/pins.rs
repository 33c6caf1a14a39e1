//! The snapshots that restore points keep from being thinned out. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_base::{BootTime, Name, VolumeId, WallTime};
use flocker_gossip::map::MapView;
use flocker_replicate::{Guid, PoolSpace};

use super::retention::MAX_AGE;
use super::stored;
use crate::annotations::{RESTORE_POINT, RESTORE_POINT_EXIT};
use crate::unfinished;

/// How long a master keeps a round's results and snapshots for a coordinator that has yet to record them.
pub const RECORD_TIMEOUT: Duration = Duration::from_secs(180);

pub type Snapshot = (VolumeId, Guid);

/// The snapshots that points keep from being thinned out.
#[derive(Default)]
pub struct Pins {
    /// Of the records from which `recorded` was decoded.
    digests: Option<[blake3::Hash; 2]>,
    /// The points that an unfinished rollback or restore needed then.
    needed: Vec<(Name, String)>,
    /// Each with the time of its point, unless that is named or needed.
    recorded: Vec<(Snapshot, Option<WallTime>)>,
    unrecorded: BTreeMap<Snapshot, BootTime>,
}

impl Pins {
    /// Keeps a snapshot until its point's record arrives.
    pub fn add(&mut self, snapshot: Snapshot, now: BootTime) {
        self.unrecorded.insert(snapshot, now + RECORD_TIMEOUT);
    }

    /// `targets` are the points to which rollbacks have begun to return, each with its project.
    pub fn refresh(&mut self, view: &MapView, targets: Vec<(Name, String)>, now: BootTime) {
        self.unrecorded.retain(|_, until| now < *until);
        let digests = Some([RESTORE_POINT.digest(view), RESTORE_POINT_EXIT.digest(view)]);
        let needed = [targets, unfinished::undo_points(view)].concat();
        if (digests, &needed) == (self.digests, &self.needed) {
            return;
        }
        (self.digests, self.needed) = (digests, needed);
        self.recorded.clear();
        for ((project, _), point) in stored(view) {
            let is_lasting =
                point.is_named() || self.needed.contains(&(project, point.name.clone()));
            for volume in &point.volumes {
                for snapshot in volume.snapshots().map(|id| (volume.id, id)) {
                    self.unrecorded.remove(&snapshot);
                    self.recorded.push((snapshot, (!is_lasting).then_some(point.taken)));
                }
            }
        }
    }

    /// A point without a name keeps nothing once it is old, or while the pool is short of space.
    pub fn kept(&self, now: Option<WallTime>, pool: Option<PoolSpace>) -> Vec<Snapshot> {
        let has_room = !pool.is_some_and(is_short);
        let holds =
            |taken| has_room && now.is_none_or(|now| now.saturating_since(taken) <= MAX_AGE);
        let recorded = self.recorded.iter().filter(|(_, taken)| taken.is_none_or(holds));
        recorded.map(|(snapshot, _)| *snapshot).chain(self.unrecorded.keys().copied()).collect()
    }
}

/// Halfway from where thinning begins to the reserve, so that ordinary snapshots go first.
pub fn is_short(pool: PoolSpace) -> bool {
    pool.free_bytes < pool.reserve() + pool.reserve() / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_named_point_outlasts_its_age_and_a_full_pool() {
        let [named, automatic] = [1, 2].map(|byte| (VolumeId::from_bytes([1; 16]), [byte; 16]));
        let recorded = vec![(named, None), (automatic, Some(WallTime::default()))];
        let pins = Pins { recorded, ..Pins::default() };
        let pool = |free_bytes| Some(PoolSpace { used_bytes: 1 << 34, free_bytes });
        assert_eq!(pins.kept(None, pool(1 << 34)), [named, automatic]);
        assert_eq!(pins.kept(None, pool(0)), [named]);
        assert_eq!(pins.kept(Some(WallTime::from_millis(15 * 86_400_000)), None), [named]);
    }
}
