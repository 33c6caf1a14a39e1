//! Which restore points without a user's name are kept. Pure.

use std::time::Duration;

use flocker_base::WallTime;

use super::{Cause, RestorePoint};

pub const MAX_AGE: Duration = Duration::from_secs(14 * 24 * 3600);
/// A rollback may be about to use any point, so it displaces none until there are so many of its kind.
const MAX_ROLLBACKS: usize = 50;

/// How many points of one cause each volume keeps.
const fn quota(cause: Cause) -> usize {
    match cause {
        Cause::Manual => 100,
        Cause::Release => 10,
        Cause::Rollback => 5,
        Cause::Backup => 3,
        Cause::Clone => 2,
    }
}

/// The names of the points that the first one displaces. `points` are newest first, and `now` is `None` while the
/// clock is in doubt. `undo` is from before the first attempt at a failed release.
pub(super) fn expired<'a>(
    points: &'a [RestorePoint],
    undo: Option<&str>,
    now: Option<WallTime>,
) -> Vec<&'a str> {
    let automatic: Vec<_> = points.iter().filter(|point| !point.is_named()).collect();
    if points.first().is_some_and(|new| new.cause == Cause::Rollback) {
        let rollbacks = automatic.into_iter().filter(|point| point.cause == Cause::Rollback);
        return rollbacks.skip(MAX_ROLLBACKS).map(|point| point.name.as_str()).collect();
    }
    let is_expired = |(index, point): &(usize, &RestorePoint)| {
        now.is_some_and(|now| now.saturating_since(point.taken) > MAX_AGE)
            || (undo != Some(point.name.as_str()) && is_displaced(point, &automatic[..*index]))
    };
    let expired = automatic.iter().copied().enumerate().filter(is_expired);
    expired.map(|(_, point)| point.name.as_str()).collect()
}

fn is_displaced(point: &RestorePoint, newer: &[&RestorePoint]) -> bool {
    point.volumes.iter().all(|volume| {
        let rivals = newer
            .iter()
            .filter(|rival| rival.cause == point.cause && rival.volume(volume.id).is_some());
        rivals.count() >= quota(point.cause)
    })
}

#[cfg(test)]
mod tests {
    use flocker_base::{Name, VolumeId};

    use super::*;
    use crate::restore_points::{PointVolume, generated_name};

    /// Points of one volume, numbered down to 1.
    fn points(cause: Cause, count: u64) -> Vec<RestorePoint> {
        let volume = PointVolume {
            id: VolumeId::from_bytes([1; 16]),
            name: Name::new("data").unwrap(),
            snapshot: None,
            after_exit: None,
            taken: WallTime::default(),
            is_fresh: true,
            fault: None,
        };
        let point = |number| RestorePoint {
            name: generated_name(number, [0; 16]),
            cause,
            volumes: vec![volume.clone()],
            ..RestorePoint::default()
        };
        (1..=count).rev().map(point).collect()
    }

    #[test]
    fn failed_attempts_do_not_displace_the_point_before_the_first() {
        let all = points(Cause::Release, 13);
        assert_eq!(expired(&all, Some("point-1-0000"), None), ["point-3-0000", "point-2-0000"]);
    }

    #[test]
    fn a_point_is_displaced_only_by_those_of_its_cause_and_its_volumes() {
        let mut all = points(Cause::Backup, 6);
        all[4].cause = Cause::Clone;
        all[5].volumes[0].id = VolumeId::from_bytes([2; 16]);
        assert_eq!(expired(&all, None, None), ["point-3-0000"]);
    }

    #[test]
    fn old_points_expire_unless_they_are_named_or_a_rollback_begins() {
        let later = WallTime::from_millis(15 * 86_400_000);
        let mut all = points(Cause::Manual, 3);
        all[0].taken = later;
        all[1].name = "kept".to_owned();
        assert_eq!(expired(&all, None, Some(later)), ["point-1-0000"]);
        all[0].cause = Cause::Rollback;
        assert!(expired(&all, None, Some(later)).is_empty());
    }
}
