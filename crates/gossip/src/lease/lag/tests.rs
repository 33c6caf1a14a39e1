//! The hint against the writes that each snapshot really lacks.

use proptest::prelude::*;

use super::*;

const EPOCH: Epoch = Epoch::new(0, 4);
const LIMIT: Duration = Duration::from_secs(3);
/// The wall clock at boot, in milliseconds.
const BOOTED: u64 = 1_800_000_000_000;

/// A master whose storage reports as the replicator does. Times are in milliseconds.
struct Master {
    log: WriteLog,
    writes: Writes,
    /// How far the wall clock was set back.
    set_back: u64,
}

impl Master {
    /// A replica that took over at time zero.
    fn new() -> Self {
        let newest = Stamp { head: Head::new(EPOCH, 1), taken_at: WallTime::from_millis(BOOTED) };
        let complete_at = Some(BootTime::ZERO);
        let writes = Writes { newest, complete_at, previous: None, stalled_at: None };
        Self { log: WriteLog::starting_from(newest, BootTime::ZERO), writes, set_back: 0 }
    }

    const fn wall(&self, now: u64) -> WallTime {
        WallTime::from_millis(BOOTED + now - self.set_back)
    }

    fn report(&mut self, now: u64) {
        self.log.record(BootTime::from_millis(now), self.writes, LIMIT);
        self.hint(now);
    }

    /// Storage finds no change. That is not reported unless it ends a stall.
    fn idle(&mut self, now: u64) {
        self.writes.complete_at = Some(BootTime::from_millis(now));
        if self.writes.stalled_at.take().is_some() {
            self.report(now);
        }
    }

    fn snapshot(&mut self, now: u64) -> Stamp {
        let Writes { newest, complete_at, .. } = self.writes;
        self.writes = Writes {
            newest: Stamp { head: next_head(newest.head, EPOCH), taken_at: self.wall(now) },
            complete_at: Some(BootTime::from_millis(now)),
            previous: complete_at.map(|at| (newest.head, at)),
            stalled_at: None,
        };
        self.report(now);
        self.writes.newest
    }

    fn stall(&mut self, now: u64) {
        self.writes.stalled_at = Some(self.wall(now));
        self.report(now);
    }

    fn hint(&mut self, now: u64) -> Stamp {
        self.log.hint(BootTime::from_millis(now), EPOCH, LIMIT).expect("storage has reported")
    }

    fn refuses(&mut self, now: u64, replica: Stamp) -> bool {
        exceeds_lag_limit(self.hint(now), replica, LIMIT)
    }
}

#[test]
fn a_replica_is_refused_once_the_writes_that_it_lacks_span_more_than_the_limit() {
    let mut master = Master::new();
    let replica = master.snapshot(1_000);
    for now in [2_000, 3_000, 4_000] {
        master.snapshot(now);
        assert!(!master.refuses(now, replica), "at {now} ms");
    }
    master.snapshot(5_000);
    assert!(master.refuses(5_000, replica));
}

#[test]
fn idle_time_before_and_after_the_missing_writes_is_not_lag() {
    let mut master = Master::new();
    let replica = master.snapshot(1_000);
    master.idle(3_600_000);
    master.snapshot(3_601_000);
    master.idle(7_200_000);
    assert!(!master.refuses(7_200_000, replica));
    master.snapshot(7_201_000);
    assert!(master.refuses(7_201_000, replica), "it lacks two writes an hour apart");
}

#[test]
fn stalled_snapshots_count_as_writes_until_storage_finds_none() {
    let mut master = Master::new();
    let replica = master.snapshot(1_000);
    master.idle(60_000);
    master.stall(62_000);
    assert!(!master.refuses(63_000, replica));
    assert!(master.refuses(63_001, replica), "even the newest snapshot");
    let stalled = master.hint(70_000);
    master.idle(70_000);
    assert!(!master.refuses(70_000, replica));
    assert!(supersedes(master.hint(70_000), stalled));
}

#[test]
fn a_restarted_master_counts_a_stall_from_the_age_of_its_snapshot() {
    let mut master = Master::new();
    let replica = master.snapshot(1_000);
    master.log = WriteLog::default();
    master.writes = Writes { complete_at: None, previous: None, ..master.writes };
    master.stall(3_500);
    assert!(!master.refuses(4_000, replica));
    assert!(master.refuses(4_001, replica));
}

#[test]
fn a_wall_clock_that_is_set_back_hides_no_lag() {
    let mut master = Master::new();
    let replica = master.snapshot(1_000);
    master.set_back = 3_600_000;
    for now in 2..=9 {
        master.snapshot(now * 1_000);
    }
    assert!(master.refuses(9_000, replica));
}

#[test]
fn the_log_stays_short_however_often_snapshots_are_taken() {
    let mut master = Master::new();
    for now in 1..20_000 {
        master.snapshot(now);
        assert!(master.log.marks.len() <= MAX_MARKS as usize + 3);
    }
}

proptest! {
    /// Each step waits, then finds a change or none.
    #[test]
    fn the_hint_agrees_with_the_real_loss_of_every_snapshot(
        steps in prop::collection::vec((10..2_000_u64, any::<bool>()), 1..80),
    ) {
        let mut master = Master::new();
        let (mut now, mut written_at) = (0, 0);
        // Each snapshot, and the last time it was complete.
        let mut snapshots = vec![(master.snapshot(0), 0)];
        for (wait, changed) in steps {
            now += wait;
            if changed {
                snapshots.push((master.snapshot(now), now));
                written_at = now;
            } else {
                master.idle(now);
                snapshots.last_mut().expect("one at least").1 = now;
            }
        }
        for (snapshot, complete_at) in snapshots {
            let loss = Duration::from_millis(written_at.saturating_sub(complete_at));
            if master.refuses(now, snapshot) {
                prop_assert!(loss > LIMIT - LIMIT / MAX_MARKS, "refused for {loss:?}");
            } else {
                prop_assert!(loss <= LIMIT, "accepted with {loss:?}");
            }
        }
    }
}
