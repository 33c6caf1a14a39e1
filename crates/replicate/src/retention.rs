//! Which snapshots of a main line stay: a sliding scale, the newest few, or all but some. Pure; it
//! must never let go of the newest one, nor of one that a replica still needs.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use flocker_base::{StoreId, WallTime};

use crate::model::{Guid, SnapshotInfo};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Of the span in which all are kept, so many of the newest are; of those before them the first of
/// each minute. A volume that is snapshotted ten times a second would else have 36,000 in an hour.
const MAX_ALL: usize = 1000;

/// The older, the fewer. Each span is counted from now.
///
/// The first snapshot of an hour and of a day (in UTC) stands for it. So all nodes keep the same
/// ones, whenever they prune, and have common snapshots however long one of them was away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scale {
    /// All of this span are kept.
    pub all: Duration,
    /// One an hour is kept of this span.
    pub hourly: Duration,
    /// One a day is kept of this span.
    pub daily: Duration,
}

impl Default for Scale {
    fn default() -> Self {
        Self { all: HOUR, hourly: DAY, daily: 30 * DAY }
    }
}

/// By what rule snapshots go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rule {
    /// All but the newest so many.
    Newest(usize),
    /// Those that the scale has no place for at this time.
    Scale(Scale, WallTime),
    /// These: a person said so.
    These(BTreeSet<Guid>),
}

/// Which snapshots pruning must leave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The rule. The newest snapshot stays whatever it says.
    pub rule: Rule,
    /// Kept besides, for each replica: the base that it still needs, and what is being sent to
    /// it. They are recorded durably, so that a restart does not forget them; an empty list
    /// means that they are not known now, and what is recorded stands.
    pub pinned: BTreeMap<StoreId, Vec<Guid>>,
}

impl Retention {
    /// The newest so many, and nothing pinned.
    #[must_use]
    pub const fn newest(many: usize) -> Self {
        Self { rule: Rule::Newest(many), pinned: BTreeMap::new() }
    }

    /// What a backend has to record as pinned from now on, given what it has recorded.
    #[must_use]
    pub fn pins(&self, recorded: &BTreeMap<StoreId, Vec<Guid>>) -> BTreeMap<StoreId, Vec<Guid>> {
        let mut pins = self.pinned.clone();
        for (replica, pins) in &mut pins {
            if let Some(recorded) = recorded.get(replica).filter(|_| pins.is_empty()) {
                pins.clone_from(recorded);
            }
        }
        pins
    }

    /// The snapshots of this line, oldest first, that are to go. `pins` are those to be recorded,
    /// `needed` what the backend itself rests on.
    #[must_use]
    pub fn doomed(
        &self,
        line: &[SnapshotInfo],
        pins: &BTreeMap<StoreId, Vec<Guid>>,
        needed: &[Guid],
    ) -> BTreeSet<Guid> {
        let spared: HashSet<&Guid> = pins.values().flatten().chain(needed).collect();
        let Some((newest, older)) = line.split_last() else { return BTreeSet::new() };
        let goes: Vec<bool> = match &self.rule {
            Rule::Newest(many) => {
                let first_kept = line.len().saturating_sub(*many);
                (0..older.len()).map(|at| at < first_kept).collect()
            }
            Rule::Scale(scale, now) => scale.places(line, *now).into_iter().map(|p| !p).collect(),
            Rule::These(these) => older.iter().map(|info| these.contains(&info.guid)).collect(),
        };
        let going = older.iter().zip(goes).filter(|(_, goes)| *goes).map(|(info, _)| info.guid);
        going.filter(|guid| !spared.contains(guid) && *guid != newest.guid).collect()
    }
}

impl Scale {
    /// Whether there is a place for each of these.
    fn places(&self, line: &[SnapshotInfo], now: WallTime) -> Vec<bool> {
        let (mut minutes, mut hours, mut days) = (HashSet::new(), HashSet::new(), HashSet::new());
        let number = |at: WallTime, span: Duration| u128::from(at.as_millis()) / span.as_millis();
        let place = |(at, info): (usize, &SnapshotInfo)| {
            let taken = info.taken_at;
            let age = now.saturating_since(taken);
            let first_of_minute = minutes.insert(number(taken, MINUTE));
            let first_of_hour = hours.insert(number(taken, HOUR));
            let first_of_day = days.insert(number(taken, DAY));
            let recent = line.len() - at <= MAX_ALL || first_of_minute;
            (age < self.all && recent)
                || (age < self.hourly && first_of_hour)
                || (age < self.daily && first_of_day)
        };
        line.iter().enumerate().map(place).collect()
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::{Epoch, Head, VolumeId};
    use proptest::prelude::*;

    use super::*;

    const NOW: u64 = 1_800_000_000_000;

    fn snapshot(seq: u64, taken_at: u64) -> SnapshotInfo {
        let mut guid = [0; 16];
        guid[..8].copy_from_slice(&seq.to_be_bytes());
        SnapshotInfo {
            volume: VolumeId::from_bytes([1; 16]),
            head: Head::new(Epoch::new(0, 1), seq),
            guid,
            parent: None,
            taken_at: WallTime::from_millis(taken_at),
            bytes: 0,
            files: 0,
        }
    }

    /// A line with these waits between its snapshots, the newest of which is of now.
    fn line(waits: &[u64]) -> Vec<SnapshotInfo> {
        let mut at = NOW - waits.iter().sum::<u64>();
        let mut line = vec![snapshot(0, at)];
        for (seq, wait) in (1..).zip(waits) {
            at += wait;
            line.push(snapshot(seq, at));
        }
        line
    }

    fn pruned(line: &[SnapshotInfo], retention: &Retention) -> Vec<SnapshotInfo> {
        let doomed = retention.doomed(line, &retention.pinned, &[]);
        line.iter().filter(|info| !doomed.contains(&info.guid)).cloned().collect()
    }

    fn by_scale(at: u64) -> Retention {
        let rule = Rule::Scale(Scale::default(), WallTime::from_millis(at));
        Retention { rule, pinned: BTreeMap::new() }
    }

    #[test]
    fn a_busy_month_leaves_an_hour_a_day_and_a_month() {
        let minutes = 40 * 24 * 60;
        let kept = pruned(&line(&vec![60_000; minutes]), &by_scale(NOW));
        let younger = |span: Duration| {
            let young = |info: &&SnapshotInfo| {
                WallTime::from_millis(NOW).saturating_since(info.taken_at) < span
            };
            kept.iter().filter(young).count()
        };
        assert_eq!(younger(HOUR), 60);
        assert!((60 + 22..=60 + 24).contains(&younger(DAY)), "{}", younger(DAY));
        assert!((110..=115).contains(&kept.len()), "{}", kept.len());
    }

    #[test]
    fn a_volume_snapshotted_ten_times_a_second_has_a_bounded_line() {
        let kept = pruned(&line(&vec![100; 50_000]), &by_scale(NOW));
        assert!((MAX_ALL..MAX_ALL + 70).contains(&kept.len()), "{}", kept.len());
    }

    #[test]
    fn a_clock_that_went_back_loses_nothing() {
        let ahead = vec![snapshot(1, NOW + 5_000), snapshot(2, NOW + 9_000), snapshot(3, NOW)];
        assert_eq!(pruned(&ahead, &by_scale(NOW)), ahead);
    }

    #[test]
    fn these_go_but_for_the_newest_and_what_is_pinned() {
        let line = line(&[1, 1, 1]);
        let all = line.iter().map(|info| info.guid).collect();
        let pinned = [(StoreId::from_bytes([1; 16]), vec![line[1].guid])].into();
        let kept = pruned(&line, &Retention { rule: Rule::These(all), pinned });
        assert_eq!(kept, [line[1].clone(), line[3].clone()]);
    }

    #[test]
    fn what_is_not_known_now_stands_as_recorded_and_who_is_not_named_is_forgotten() {
        let store = |id| StoreId::from_bytes([id; 16]);
        let recorded = [(store(1), vec![[1; 16]]), (store(2), vec![[2; 16]])].into();
        let retention = Retention {
            pinned: [(store(1), vec![]), (store(3), vec![[3; 16]])].into(),
            ..Retention::newest(1)
        };
        let pins = retention.pins(&recorded);
        assert_eq!(pins, [(store(1), vec![[1; 16]]), (store(3), vec![[3; 16]])].into());
    }

    proptest! {
        #[test]
        fn the_scale_keeps_its_promises(
            waits in prop::collection::vec(1_000_u64..20_000_000, 0..200),
            pin in any::<prop::sample::Index>(),
            later in 0_u64..100_000_000_000,
        ) {
            let line = line(&waits);
            let pinned = line[pin.index(line.len())].clone();
            let pins = [(StoreId::from_bytes([1; 16]), vec![pinned.guid])].into();
            let kept = pruned(&line, &Retention { pinned: pins, ..by_scale(NOW) });
            prop_assert_eq!(kept.last(), line.last(), "the newest stays");
            prop_assert!(kept.contains(&pinned), "the common base stays");

            let now = pruned(&line, &by_scale(NOW));
            prop_assert_eq!(&pruned(&now, &by_scale(NOW)), &now, "a second time changes nothing");
            let then = pruned(&line, &by_scale(NOW + later));
            prop_assert!(then.iter().all(|info| now.contains(info)), "nothing comes back");
            prop_assert_eq!(pruned(&now, &by_scale(NOW + later)), then, "how often does not matter");
        }
    }
}
