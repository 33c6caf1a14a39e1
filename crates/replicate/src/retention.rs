//! Which snapshots of a main line stay: a sliding scale, the newest few, or all but some. Pure; it
//! must never let go of the newest one, nor of one that a replica still needs.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use flocker_base::{StoreId, WallTime};

use crate::model::{Guid, SnapshotInfo};

pub(crate) mod interim;
pub(crate) mod timeline;

pub use interim::superseded;
pub use timeline::are_adjacent;
use timeline::{Grid, Timeline, before};

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Of the span in which all are kept, so many of the newest are; of those before them the state at
/// each full minute. A volume that is snapshotted ten times a second would else have 36,000 in an hour.
const MAX_ALL: usize = 1000;

/// How much of a volume's past is kept. Each span is counted back from now, and applies to the time at which a
/// snapshot was current, not to the time at which it was taken.
///
/// Hours and days are those of UTC. So all nodes keep the same snapshots, whenever they prune, and have common ones
/// however long one of them was away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scale {
    /// Every state of this span is kept.
    pub all: Duration,
    /// The state at each full hour of this span is kept.
    pub hourly: Duration,
    /// The state at each midnight of this span is kept.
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

/// What a line has of the state at some moment. The numbers are indices into the line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateAt {
    /// This snapshot was current then.
    Exact(usize),
    /// The exact state is gone. This earlier one is as near to it as the scale promises.
    Approximate(usize),
    /// Nothing near enough is kept. The last snapshot before the moment, if any, is of another time.
    Gone(Option<usize>),
}

impl Scale {
    /// Each grid whose marks are kept, with its span, finest first.
    fn tiers(&self) -> impl Iterator<Item = (Grid, Duration)> {
        let spans = [self.all, self.hourly, self.daily];
        Grid::ALL.into_iter().zip(spans).filter(|(_, span)| !span.is_zero())
    }

    /// Whether there is a place for each of these.
    fn places(&self, line: &[SnapshotInfo], now: WallTime) -> Vec<bool> {
        let superseded = superseded(line.iter());
        let history = line.iter().zip(&superseded).filter(|(_, is_superseded)| !**is_superseded);
        let history: Vec<SnapshotInfo> = history.map(|(snapshot, _)| snapshot.clone()).collect();
        let mut places = self.places_in_history(&history, now).into_iter();
        superseded
            .iter()
            .map(|is_superseded| !is_superseded && places.next() != Some(false))
            .collect()
    }

    /// The same for a line without superseded snapshots.
    fn places_in_history(&self, line: &[SnapshotInfo], now: WallTime) -> Vec<bool> {
        let timeline = Timeline::new(line);
        let first_dense = line.len().saturating_sub(MAX_ALL);
        let is_dense =
            |index| index >= first_dense && timeline.outlasts(index, before(now, self.all));
        let mut places: Vec<bool> = (0..line.len()).map(is_dense).collect();
        for (grid, span) in self.tiers() {
            for index in timeline.at_marks(grid, before(now, span)) {
                places[index] |= grid != Grid::Minutes || index < first_dense;
            }
        }
        places
    }

    /// The snapshot of a line, oldest first, that stands for a moment.
    #[must_use]
    pub fn state_at(&self, line: &[SnapshotInfo], moment: WallTime, now: WallTime) -> StateAt {
        let Some(index) = line.iter().rposition(|snapshot| snapshot.taken_at <= moment) else {
            return StateAt::Gone(None);
        };
        if line.get(index + 1).is_none_or(|next| are_adjacent(&line[index], next)) {
            return StateAt::Exact(index);
        }
        // Had an older snapshot been current at the mark, retention would have kept its successor too.
        let promised = self.tiers().find(|(_, span)| moment >= before(now, *span));
        if promised.is_some_and(|(grid, _)| grid.is_recent(&line[index], grid.floor(moment))) {
            StateAt::Approximate(index)
        } else {
            StateAt::Gone(Some(index))
        }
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

    /// Snapshots at these minutes after a midnight.
    fn day(minutes: &[u64]) -> Vec<SnapshotInfo> {
        (0..).zip(minutes).map(|(seq, minute)| snapshot(seq, at(*minute).as_millis())).collect()
    }

    fn at(minute: u64) -> WallTime {
        Grid::Days.floor(WallTime::from_millis(NOW)) + Duration::from_secs(60 * minute)
    }

    fn kept_at(line: &[SnapshotInfo], minute: u64) -> Vec<SnapshotInfo> {
        pruned(line, &by_scale(at(minute).as_millis()))
    }

    #[test]
    fn a_state_that_lasted_from_morning_to_afternoon_is_there_in_the_evening() {
        let line = day(&[541, 560, 961, 962, 963]);
        let kept = kept_at(&line, 1200);
        assert_eq!(kept, [1, 2, 4].map(|index| line[index].clone()));
        assert_eq!(Scale::default().state_at(&kept, at(900), at(1200)), StateAt::Exact(0));
    }

    #[test]
    fn a_snapshot_ages_from_when_it_was_replaced() {
        let bad_write = 90 * 1440 + 600;
        let line = day(&[0, bad_write]);
        assert_eq!(kept_at(&line, bad_write + 30 * 1440), line);
        assert_eq!(kept_at(&line, bad_write + 31 * 1440), line[1..]);
    }

    #[test]
    fn spans_of_zero_keep_only_the_newest() {
        let line = day(&[0, 1439, 1441]);
        let none = Scale { all: Duration::ZERO, hourly: Duration::ZERO, daily: Duration::ZERO };
        let retention = Retention { rule: Rule::Scale(none, at(1442)), pinned: BTreeMap::new() };
        assert_eq!(pruned(&line, &retention), line[2..]);
    }

    #[test]
    fn a_moment_is_not_answered_with_a_state_of_another_time() {
        // The snapshots with odd numbers are gone.
        let mut line = day(&[0, 1, 590, 610, 900, 901, 60 * 1440]);
        line.retain(|snapshot| snapshot.head.seq.0 % 2 == 0);
        let state = |minute, now| Scale::default().state_at(&line, at(minute), at(now));
        assert_eq!(state(630, 1000), StateAt::Approximate(1));
        assert_eq!(state(630, 640), StateAt::Gone(Some(1)), "every state was promised");
        assert_eq!(state(720, 1000), StateAt::Gone(Some(1)), "the state at 12:00 was promised");
        assert_eq!(state(720, 5 * 1440), StateAt::Approximate(1), "only that at 00:00 is");
        assert_eq!(state(630, 40 * 1440), StateAt::Gone(Some(1)), "nothing is promised");
        assert_eq!(state(59 * 1440, 60 * 1440), StateAt::Gone(Some(2)));
    }

    #[test]
    fn one_snapshot_from_a_wrong_clock_costs_no_history() {
        for wrong in [0, u64::MAX] {
            let mut line = day(&[50, 110, 170, 230, 290]);
            line[2].taken_at = WallTime::from_millis(wrong);
            assert_eq!(kept_at(&line, 600), line);
        }
    }

    #[test]
    fn a_volume_snapshotted_ten_times_a_second_has_a_bounded_line() {
        let kept = pruned(&line(&vec![100; 50_000]), &by_scale(NOW));
        assert!((MAX_ALL..MAX_ALL + 70).contains(&kept.len()), "{}", kept.len());
    }

    /// A line whose snapshots were all taken early, in periods of five seconds.
    fn early(waits: &[u64]) -> Vec<SnapshotInfo> {
        let mut line = line(waits);
        for index in 1..line.len() {
            let SnapshotInfo { taken_at, guid, .. } = line[index];
            line[index].guid =
                interim::guid_after(&line[index - 1], taken_at, Duration::from_secs(5), guid);
        }
        line
    }

    fn times(line: &[SnapshotInfo]) -> Vec<WallTime> {
        line.iter().map(|snapshot| snapshot.taken_at).collect()
    }

    #[test]
    fn early_snapshots_leave_the_same_history_as_periodic_ones() {
        let kept = pruned(&early(&vec![1000; 10_000]), &by_scale(NOW));
        assert_eq!(times(&kept), times(&pruned(&line(&vec![5000; 2000]), &by_scale(NOW))));
        let moment = WallTime::from_millis(NOW - 7000);
        let state = Scale::default().state_at(&kept, moment, WallTime::from_millis(NOW));
        assert_eq!(state, StateAt::Exact(kept.len() - 3), "nothing counts as missing");
    }

    #[test]
    fn a_superseded_snapshot_stays_while_it_is_pinned_or_its_successor_is_missing() {
        let line = early(&[1000; 4]);
        let pinned = [(StoreId::from_bytes([1; 16]), vec![line[1].guid])].into();
        let kept = pruned(&line, &Retention { pinned, ..by_scale(NOW) });
        assert_eq!(kept, [line[1].clone(), line[4].clone()]);
        assert_eq!(pruned(&kept, &by_scale(NOW)), line[4..]);
        let failed_over = [line[1].clone(), snapshot(2, NOW)];
        assert_eq!(pruned(&failed_over, &by_scale(NOW)), failed_over);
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
