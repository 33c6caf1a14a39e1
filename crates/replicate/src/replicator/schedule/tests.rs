//! The scheduler's commands, event by event.

use flocker_base::{Epoch, Head, WallTime};

use super::*;
use crate::model::Guid;

mod early;

const V: VolumeId = VolumeId::from_bytes([1; 16]);
const A: StoreId = StoreId::from_bytes([2; 16]);
const B: StoreId = StoreId::from_bytes([3; 16]);
/// A jitter that neither lengthens a back-off nor shortens it.
const EVEN: u64 = 200;

fn at(millis: u64) -> BootTime {
    BootTime::from_millis(millis)
}

fn duty(counter: u64, targets: &[StoreId]) -> Event {
    relayed(counter, targets, &[])
}

/// The same, with those that get it from another one.
fn relayed(counter: u64, targets: &[StoreId], relays: &[(StoreId, StoreId)]) -> Event {
    Event::Duties(vec![DutySpec {
        volume: V,
        epoch: Epoch::new(0, counter),
        interval: Duration::from_secs(5),
        early: false,
        targets: targets.iter().copied().collect(),
        relays: relays.iter().copied().collect(),
    }])
}

fn snapshot(number: u8) -> SnapshotInfo {
    SnapshotInfo {
        volume: V,
        head: Head::new(Epoch::new(0, 1), u64::from(number)),
        guid: [number; 16],
        parent: None,
        taken_at: WallTime::from_millis(u64::from(number)),
        bytes: 0,
        files: 1,
    }
}

fn taken(number: u8) -> Event {
    Event::Snapshotted(V, Ok(Some(snapshot(number))))
}

fn sent(to: StoreId, number: u8) -> Event {
    Event::Sent(V, to, Ok(Delivered { info: snapshot(number), bytes: 100, cost: Duration::ZERO }))
}

fn failed(to: StoreId, reached: bool) -> Event {
    Event::Sent(V, to, Err(Undelivered { reached, ..Undelivered::because("gone".into()) }))
}

/// The query found that only these changed.
fn looked(changed: &[VolumeId]) -> Event {
    Event::Looked(Ok(changed.iter().copied().collect()))
}

fn schedule() -> Schedule {
    Schedule::new(ScheduleConfig::default(), &Limits::default())
}

#[test]
fn a_new_duty_snapshots_at_once_and_sends_to_all_targets_in_parallel() {
    let mut core = schedule();
    assert_eq!(core.step(at(0), EVEN, duty(1, &[A, B])), [Command::Snapshot(V)]);
    assert_eq!(core.next_deadline(), BootTime::NEVER, "it waits for the snapshot");
    let sends = core.step(at(10), EVEN, taken(1));
    assert_eq!(sends, [Command::Send(V, A), Command::Send(V, B)]);
    let due = core.next_deadline();
    assert!(at(4750) <= due && due <= at(5000), "within the interval: {due:?}");
    assert!(core.step(at(20), EVEN, sent(A, 1)).is_empty());
    let progress = core.progress(V).expect("known");
    assert_eq!(progress.replicas[&A].acked, Some(snapshot(1).head));
    assert_eq!(progress.replicas[&A].acked_at, at(20));
    assert_eq!(progress.replicas[&B].acked, None);
}

#[test]
fn what_a_first_copy_is_made_of_is_kept_until_it_is_there() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    assert_eq!(core.step(at(1), EVEN, taken(1)), [Command::Send(V, A)]);
    core.step(at(2), EVEN, Event::Noticed(V, Some(snapshot(2))));
    // There was a newer one once the replica had answered.
    core.step(at(3), EVEN, Event::ExtentIndex(V, A, [2; 16]));
    core.step(at(4), EVEN, Event::Noticed(V, Some(snapshot(3))));
    let pinned = |core: &Schedule| -> BTreeSet<Guid> {
        core.progress(V).expect("known").pinned.into_values().flatten().collect()
    };
    assert_eq!(pinned(&core), [[2; 16]].into());
    core.step(at(5), EVEN, failed(A, true));
    assert_eq!(pinned(&core), [[2; 16]].into(), "it goes on where it broke");
    core.step(at(10_000), EVEN, Event::Tick);
    core.step(at(10_001), EVEN, sent(A, 3));
    assert_eq!(pinned(&core), [[3; 16]].into());
}

#[test]
fn an_unchanged_volume_is_asked_about_each_interval_and_costs_no_snapshot() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    core.step(at(1), EVEN, taken(1));
    core.step(at(2), EVEN, sent(A, 1));
    for round in 1..20 {
        let now = at(round * 5000);
        assert_eq!(core.step(now, round, Event::Tick), [Command::Look(vec![V])]);
        assert!(core.step(now, round, Event::Tick).is_empty(), "one query at a time");
        assert!(core.step(now, round, looked(&[])).is_empty());
    }
    core.step(at(100_000), EVEN, Event::Tick);
    assert_eq!(core.step(at(100_001), EVEN, looked(&[V])), [Command::Snapshot(V)]);
    core.step(at(100_002), EVEN, taken(2));
    core.step(at(105_000), EVEN, Event::Tick);
    let broken = Event::Looked(Err("the pool is gone".into()));
    assert_eq!(core.step(at(105_001), EVEN, broken), [Command::Snapshot(V)], "it says why itself");
}

#[test]
fn a_thousand_volumes_share_a_query_and_snapshots_are_bounded() {
    let volume = |n: u16| {
        VolumeId::from_bytes([
            n.to_le_bytes()[0],
            n.to_le_bytes()[1],
            0,
            0,
            0,
            0,
            0,
            0,
            0,
            0,
            0,
            0,
            0,
            0,
            0,
            0,
        ])
    };
    let duties = (0..1000).map(|n| DutySpec {
        volume: volume(n),
        epoch: Epoch::new(0, 1),
        interval: Duration::from_secs(5),
        early: false,
        targets: BTreeSet::new(),
        relays: BTreeMap::new(),
    });
    let limits = Limits { snapshots: 8, ..Limits::default() };
    let mut core = Schedule::new(ScheduleConfig::default(), &limits);
    let mut running = core.step(at(0), 1, Event::Duties(duties.collect()));
    let mut done = 0;
    while let Some(command) = running.pop() {
        assert!(running.len() < 8, "eight at once");
        let Command::Snapshot(volume) = command else { panic!("{command:?}") };
        let info = SnapshotInfo { volume, ..snapshot(1) };
        done += 1;
        running.extend(core.step(at(done), done, Event::Snapshotted(volume, Ok(Some(info)))));
    }
    assert_eq!(done, 1000);
    assert_eq!(core.take_changed().len(), 1000);
    let (mut queries, mut asked) = (0, 0);
    while core.next_deadline() < at(9000) {
        let now = core.next_deadline();
        let commands = core.step(now, now.since_boot().as_secs(), Event::Tick);
        let [Command::Look(volumes)] = commands.as_slice() else { panic!("{commands:?}") };
        queries += 1;
        asked += volumes.len();
        assert!(core.step(now, 7 * queries, looked(&[])).is_empty());
    }
    assert!(asked >= 1000 && queries <= 12, "{asked} asked about in {queries} queries");
    assert!(core.take_changed().is_empty(), "nothing is told anew of what rests");
    for round in 2..20 {
        let now = core.next_deadline();
        assert_eq!(now, at(round * 5000), "all rest for as long");
        let commands = core.step(now, round, Event::Tick);
        let [Command::Look(volumes)] = commands.as_slice() else { panic!("{commands:?}") };
        assert_eq!(volumes.len(), 1000);
        core.step(now + Duration::from_millis(900), round, looked(&[]));
    }
}

#[test]
fn a_service_that_is_being_readied_keeps_no_other_from_its_snapshot() {
    let volumes = [1, 2].map(|number| VolumeId::from_bytes([number; 16]));
    let duties = volumes.map(|volume| DutySpec {
        volume,
        epoch: Epoch::new(0, 1),
        interval: Duration::from_secs(5),
        early: false,
        targets: BTreeSet::new(),
        relays: BTreeMap::new(),
    });
    let limits = Limits { snapshots: 1, ..Limits::default() };
    let mut core = Schedule::new(ScheduleConfig::default(), &limits);
    let [first, second] = volumes.map(Command::Snapshot);
    assert_eq!(core.step(at(0), EVEN, Event::Duties(duties.into())), [first]);
    assert_eq!(core.step(at(1), EVEN, Event::Readying(volumes[0])), [second]);
    assert_eq!(core.step(at(2), EVEN, Event::Readying(volumes[0])), []);
}

#[test]
fn a_failed_send_is_tried_again_later_and_later_and_the_other_target_is_not_held_up() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A, B]));
    core.step(at(0), EVEN, taken(1));
    core.step(at(0), EVEN, sent(B, 1));
    let mut now = 0;
    for wait in [500, 1000, 2000] {
        assert!(core.step(at(now), EVEN, failed(A, false)).is_empty());
        let progress = core.progress(V).expect("known");
        assert_eq!(progress.replicas[&A].error.as_deref(), Some("gone"));
        assert!(core.step(at(now + wait - 1), EVEN, Event::Tick).is_empty());
        now += wait;
        assert_eq!(core.step(at(now), EVEN, Event::Tick), [Command::Send(V, A)]);
    }
    core.step(at(now), EVEN, sent(A, 1));
    assert_eq!(core.progress(V).expect("known").replicas[&A].error, None);
}

#[test]
fn what_changes_during_a_send_is_sent_right_after_it() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    core.step(at(0), EVEN, taken(1));
    core.step(at(5000), EVEN, Event::Tick);
    assert_eq!(core.step(at(5000), EVEN, looked(&[V])), [Command::Snapshot(V)]);
    assert!(core.step(at(5001), EVEN, taken(2)).is_empty(), "one stream at a time");
    assert_eq!(core.step(at(6000), EVEN, sent(A, 1)), [Command::Send(V, A)]);
}

#[test]
fn a_replica_lags_by_what_it_lacks_and_not_by_how_long_nothing_happened() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    core.step(at(0), EVEN, taken(1));
    core.step(at(10), EVEN, sent(A, 1));
    for round in 1..=100 {
        core.step(at(round * 5000), EVEN, Event::Tick);
        core.step(at(round * 5000), EVEN, looked(&[]));
    }
    core.step(at(505_000), EVEN, Event::Tick);
    core.step(at(505_001), EVEN, looked(&[V]));
    core.step(at(505_002), EVEN, taken(2));
    let whole_until = |core: &Schedule| {
        core.progress(V).expect("known").replicas[&A].whole_until.expect("it holds something")
    };
    assert_eq!(whole_until(&core), at(500_000), "at the last look it still had everything");
    core.step(at(510_000), EVEN, Event::Tick);
    core.step(at(510_001), EVEN, looked(&[V]));
    core.step(at(510_002), EVEN, taken(3));
    assert_eq!(whole_until(&core), at(500_000));
    core.step(at(511_000), EVEN, sent(A, 2));
    assert_eq!(whole_until(&core), at(505_001), "it lacks what came after the second");
}

#[test]
fn a_replica_lags_from_when_a_look_or_a_snapshot_began_that_does_not_end() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    core.step(at(0), EVEN, taken(1));
    core.step(at(10), EVEN, sent(A, 1));
    let lag = |core: &Schedule, now: u64| {
        let progress = core.progress(V).expect("known");
        progress.lag(&progress.replicas[&A], at(now)).expect("known").as_millis()
    };
    for hangs in [Event::Tick, looked(&[V])] {
        let begins = core.next_deadline().since_boot().as_secs() * 1000 + 1000;
        core.step(at(begins), EVEN, Event::Tick);
        core.take_changed();
        core.step(at(begins + 4999), EVEN, hangs);
        assert_eq!(lag(&core, begins + 4999), 0, "within the interval");
        assert!(core.take_changed().is_empty());
        core.step(at(begins + 5000), EVEN, Event::Tick);
        assert_eq!(core.take_changed().len(), 1, "it is told");
        core.step(at(begins + 300_000), EVEN, Event::Tick);
        assert_eq!(lag(&core, begins + 300_000), 300_000);
        // Whichever it was.
        core.step(at(begins + 300_000), EVEN, looked(&[]));
        core.step(at(begins + 300_000), EVEN, taken(1));
        assert_eq!(core.take_changed().len(), 1);
        assert_eq!(lag(&core, begins + 300_000), 0, "nothing had changed");
    }
}

#[test]
fn a_replica_lags_while_snapshots_fail() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    core.step(at(0), EVEN, taken(1));
    core.step(at(10), EVEN, sent(A, 1));
    core.step(at(5000), EVEN, Event::Tick);
    core.step(at(5000), EVEN, looked(&[V]));
    for round in 1..=60 {
        core.step(at(round * 5000), EVEN, Event::Snapshotted(V, Err("disk full".into())));
        core.step(at(round * 5000 + 5000), EVEN, Event::Tick);
    }
    let progress = core.progress(V).expect("known");
    assert_eq!(progress.lag(&progress.replicas[&A], at(305_000)), Some(Duration::from_secs(300)));
}

#[test]
fn a_replica_is_asked_now_and_then_whether_it_still_has_the_newest_snapshot() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    core.step(at(0), EVEN, taken(1));
    core.step(at(0), EVEN, sent(A, 1));
    let mut asked = Vec::new();
    for round in 1..=3 * 720 {
        let now = at(round * 5000);
        for event in [Event::Tick, looked(&[])] {
            if core.step(now, EVEN, event).contains(&Command::Send(V, A)) {
                asked.push(round);
                assert_eq!(core.progress(V).expect("known").pinned, [(A, vec![[1; 16]])].into());
                core.step(now, EVEN, sent(A, 1));
            }
        }
    }
    assert!((2..=4).contains(&asked.len()), "about once an hour: {asked:?}");
}

/// A schedule whose seventh stream to `A` failed at 240 s, so that the next is due at 270 s.
fn after_a_long_absence() -> Schedule {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    core.step(at(0), EVEN, taken(1));
    for attempt in 0..7 {
        core.step(at(attempt * 40_000), EVEN, Event::Tick);
        core.step(at(attempt * 40_000), EVEN, failed(A, false));
    }
    assert_eq!(core.next_deadline(), at(270_000));
    core
}

#[test]
fn a_return_ends_the_back_off_and_a_refusal_is_retried_soon() {
    let mut core = after_a_long_absence();
    assert!(core.step(at(241_000), EVEN, Event::Returned(B)).is_empty());
    assert_eq!(core.step(at(241_000), EVEN, Event::Returned(A)), [Command::Send(V, A)]);
    core.step(at(241_000), EVEN, failed(A, true));
    assert_eq!(core.next_deadline(), at(241_500));
}

#[test]
fn a_stream_that_began_before_a_return_is_retried_soon() {
    let mut core = after_a_long_absence();
    assert!(core.step(at(270_000), EVEN, Event::Tick).contains(&Command::Send(V, A)));
    assert!(core.step(at(270_000), EVEN, Event::Returned(A)).is_empty());
    core.step(at(272_000), EVEN, failed(A, false));
    assert_eq!(core.next_deadline(), at(272_500));
}

#[test]
fn a_return_does_not_end_a_deferral() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    core.step(at(0), EVEN, Event::Deferred(V, at(900)));
    core.step(at(0), EVEN, taken(1));
    assert!(core.step(at(1), EVEN, Event::Returned(A)).is_empty());
    assert_eq!(core.step(at(900), EVEN, Event::Tick), [Command::Send(V, A)]);
}

#[test]
fn a_replica_whose_node_returns_is_asked_at_once_and_not_by_way_of_another() {
    let mut core = schedule();
    core.step(at(0), EVEN, relayed(1, &[A, B], &[(B, A)]));
    core.step(at(0), EVEN, taken(1));
    core.step(at(0), EVEN, sent(A, 1));
    core.step(at(0), EVEN, sent(B, 1));
    assert_eq!(core.step(at(9), EVEN, Event::Returned(B)), [Command::Send(V, B)]);
    core.step(at(10), EVEN, failed(B, false));
    assert_eq!(core.step(at(510), EVEN, Event::Tick), [Command::Send(V, B)], "until it answers");
    core.step(at(511), EVEN, sent(B, 1));
    assert_eq!(core.step(at(60_000), EVEN, looked(&[])), [Command::Look(vec![V])]);
}

#[test]
fn what_others_did_counts_and_is_not_done_again() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    core.step(at(0), EVEN, taken(1));
    core.step(at(0), EVEN, sent(A, 1));
    let noticed = Event::Noticed(V, Some(snapshot(2)));
    assert_eq!(core.step(at(3000), EVEN, noticed), [Command::Send(V, A)]);
    assert!(core.next_deadline() >= at(7750), "the interval begins anew");
    let reached = Delivered { info: snapshot(2), bytes: 1, cost: Duration::ZERO };
    core.step(at(3001), EVEN, Event::Reached(V, A, reached));
    let progress = core.progress(V).expect("known");
    assert_eq!(progress.replicas[&A].acked, Some(snapshot(2).head));
    assert!(core.step(at(3002), EVEN, sent(A, 2)).is_empty());
}

#[test]
fn a_failing_snapshot_is_shown_and_retried() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    core.step(at(0), EVEN, Event::Snapshotted(V, Err("disk full".into())));
    let error = || core.progress(V).expect("known").snapshot_error;
    assert_eq!(error().as_deref(), Some("disk full"));
    assert_eq!(core.step(at(5000), EVEN, Event::Tick), [Command::Snapshot(V)]);
    core.step(at(5001), EVEN, taken(1));
    assert_eq!(core.progress(V).expect("known").snapshot_error, None);
}

#[test]
fn a_failed_first_snapshot_does_not_wait_for_a_long_interval() {
    let (mut core, Event::Duties(mut duties)) = (schedule(), duty(1, &[A])) else { panic!() };
    duties[0].interval = Duration::from_secs(86_400);
    core.step(at(0), EVEN, Event::Duties(duties));
    core.step(at(0), EVEN, Event::Snapshotted(V, Err("not writable yet".into())));
    assert_eq!(core.step(at(5000), EVEN, Event::Tick), [Command::Snapshot(V)]);
}

#[test]
fn a_new_epoch_starts_over_and_a_lost_duty_ends() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    core.step(at(0), EVEN, taken(1));
    core.step(at(0), EVEN, sent(A, 1));
    assert_eq!(core.step(at(100), EVEN, duty(2, &[A])), [Command::Snapshot(V)]);
    assert_eq!(core.step(at(101), EVEN, taken(2)), [Command::Send(V, A)]);
    core.take_changed();
    assert!(core.step(at(102), EVEN, Event::Duties(Vec::new())).is_empty());
    assert!(core.step(at(103), EVEN, sent(A, 2)).is_empty());
    assert_eq!(core.next_deadline(), BootTime::NEVER);
    assert_eq!(core.take_changed(), [(V, None)]);
}

#[test]
fn pruning_pins_what_each_replica_still_needs() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A, B]));
    core.step(at(0), EVEN, taken(1));
    core.step(at(0), EVEN, sent(A, 1));
    let mut pruned = Vec::new();
    for number in 2..130_u8 {
        let now = at(u64::from(number) * 5000);
        core.step(now, EVEN, Event::Tick);
        core.step(now, EVEN, looked(&[V]));
        pruned.extend(core.step(now, EVEN, taken(number)).into_iter().filter_map(|command| {
            match command {
                Command::Prune(_, pinned) => Some(pinned),
                _ => None,
            }
        }));
    }
    assert_eq!(pruned.len(), 2);
    let pinned = &pruned[1];
    assert!(pinned[&A].contains(&[1; 16]), "A still holds only the first");
    assert!(pinned[&B].is_empty(), "what B needs is not known");
}

#[test]
fn a_replica_that_stays_away_holds_up_no_pruning_for_ever() {
    let config = ScheduleConfig { prune_after: Duration::MAX, ..ScheduleConfig::default() };
    let mut core = Schedule::new(config, &Limits::default());
    core.step(at(0), EVEN, duty(1, &[A, B]));
    core.step(at(0), EVEN, taken(1));
    core.step(at(0), EVEN, sent(A, 1));
    let mut prune = |after: Duration| {
        let mut all = Vec::new();
        for number in 2..62_u8 {
            let noticed = Event::Noticed(V, Some(snapshot(number)));
            all.extend(core.step(BootTime::ZERO + after, EVEN, noticed));
        }
        all.retain(|command| matches!(command, Command::Prune(..) | Command::LetGo(..)));
        all
    };
    let week = ScheduleConfig::default().base_kept_for;
    let first_copies = (StoreId::from_bytes([0; 16]), vec![[1; 16]]);
    let pinned = [(A, vec![[1; 16], [2; 16]]), (B, Vec::new()), first_copies].into();
    assert_eq!(prune(week), [Command::Prune(V, pinned)]);
    let told = [Command::LetGo(V, A), Command::LetGo(V, B), Command::Prune(V, BTreeMap::new())];
    assert_eq!(prune(week * 2), told);
    assert_eq!(prune(week * 3), [Command::Prune(V, BTreeMap::new())], "it is said once");
}

#[test]
fn a_volume_that_changes_all_the_time_is_not_asked_about() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[]));
    core.step(at(0), EVEN, taken(1));
    assert_eq!(core.step(at(5000), EVEN, Event::Tick), [Command::Look(vec![V])]);
    assert_eq!(core.step(at(5000), EVEN, looked(&[V])), [Command::Snapshot(V)]);
    core.step(at(5000), EVEN, taken(2));
    assert_eq!(core.step(at(10_000), EVEN, Event::Tick), [Command::Snapshot(V)]);
    core.step(at(10_000), EVEN, Event::Unchanged(V, Some(snapshot(2)), Duration::ZERO));
    assert_eq!(core.step(at(15_000), EVEN, Event::Tick), [Command::Look(vec![V])], "it rests");
}

#[test]
fn a_volume_that_takes_long_to_look_through_rests_for_longer() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[]));
    core.step(at(0), EVEN, taken(1));
    let mut rested = |took: u64| {
        let now = core.next_deadline();
        core.step(now, EVEN, Event::Tick);
        core.step(now, EVEN, looked(&[V]));
        let took = Duration::from_millis(took);
        core.step(now + took, EVEN, Event::Unchanged(V, Some(snapshot(1)), took));
        core.next_deadline() - (now + took)
    };
    assert!(rested(100) <= Duration::from_secs(5), "it is quick");
    assert_eq!(rested(2000), Duration::from_secs(20));
    assert_eq!(rested(30_000), Duration::from_secs(60), "a change is not missed for long");
}

#[test]
fn a_quiet_volume_is_pruned_as_its_snapshots_grow_old_and_so_are_copies_of_others() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[]));
    core.step(at(0), EVEN, taken(1));
    let (mut own, mut copies) = (0, 0);
    for round in 1..=3 * 720 {
        let now = at(round * 5000);
        for event in [Event::Tick, looked(&[])] {
            for command in core.step(now, EVEN, event) {
                own += u32::from(matches!(command, Command::Prune(..)));
                copies += u32::from(command == Command::PruneCopies(None));
            }
        }
    }
    assert!((2..=4).contains(&own) && (3..=5).contains(&copies), "{own} and {copies} in 3 hours");
}

#[test]
fn another_scale_holds_at_once() {
    const W: VolumeId = VolumeId::from_bytes([9; 16]);
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[]));
    core.step(at(0), EVEN, taken(1));
    let pruned = core.step(at(1), EVEN, Event::Rescaled([V, W].into()));
    let copies = Command::PruneCopies(Some([W].into()));
    assert_eq!(pruned, [Command::Prune(V, BTreeMap::new()), copies]);
}

#[test]
fn what_a_first_copy_is_made_of_is_told_to_be_needed() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    core.step(at(0), EVEN, taken(1));
    core.step(at(1), EVEN, Event::Noticed(V, Some(snapshot(2))));
    core.step(at(2), EVEN, failed(A, true));
    core.step(at(3), EVEN, Event::Noticed(V, Some(snapshot(3))));
    let pinned = |core: &Schedule| core.progress(V).expect("known").pinned;
    let needed: Vec<Guid> = pinned(&core).into_values().flatten().collect();
    assert!(needed.contains(&[1; 16]), "the stream that broke off goes on: {needed:?}");
    core.step(at(600), EVEN, Event::Tick);
    core.step(at(601), EVEN, sent(A, 3));
    assert_eq!(pinned(&core), [(A, vec![[3; 16]])].into());
}

#[test]
fn back_off_grows_to_its_bound_and_varies_by_a_fifth() {
    let config = ScheduleConfig::default();
    assert_eq!(config.back_off(1, 0), Duration::from_millis(400));
    assert_eq!(config.back_off(1, 400), Duration::from_millis(600));
    assert_eq!(config.back_off(1000, EVEN), Duration::from_secs(30));
}

#[test]
fn a_replica_gets_from_its_relay_what_that_one_has_first() {
    let mut core = schedule();
    core.step(at(0), EVEN, relayed(1, &[A, B], &[(B, A)]));
    assert_eq!(core.step(at(1), EVEN, taken(1)), [Command::Send(V, A)], "it goes there once");
    // A first copy takes its time, and is not sent twice over the same way at once.
    assert_eq!(core.step(at(4_000), EVEN, Event::Tick), []);
    assert!(!core.step(at(60_000), EVEN, Event::Tick).contains(&Command::Send(V, B)));
    assert_eq!(core.step(at(60_001), EVEN, sent(A, 1)), [Command::Relay(V, B, A)]);
    assert_eq!(core.step(at(60_002), EVEN, sent(B, 1)), []);
    let progress = core.progress(V).expect("known");
    assert_eq!(progress.replicas[&B].acked, Some(snapshot(1).head));
}

#[test]
fn a_replica_does_not_wait_for_good_for_the_first_copy_of_its_relay() {
    let passed_by = |core: &mut Schedule, from: u64, seconds: std::ops::RangeInclusive<u64>| {
        let mut steps =
            seconds.flat_map(|second| core.step(at(from + second * 1000), EVEN, Event::Tick));
        steps.any(|command| command == Command::Send(V, B))
    };
    let mut core = schedule();
    core.step(at(0), EVEN, relayed(1, &[A, B], &[(B, A)]));
    core.step(at(1), EVEN, taken(1));
    assert!(!passed_by(&mut core, 1, 1..=59));
    assert!(passed_by(&mut core, 1, 60..=62), "it may have been up to date under the last master");

    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[B]));
    core.step(at(1), EVEN, taken(1));
    core.step(at(2), EVEN, sent(B, 1));
    core.step(at(3), EVEN, relayed(1, &[A, B], &[(B, A)]));
    core.step(at(4), EVEN, Event::Noticed(V, Some(snapshot(2))));
    assert!(!passed_by(&mut core, 4, 1..=9));
    assert!(passed_by(&mut core, 4, 10..=12), "it is up to date but for a little");
}

#[test]
fn a_relay_that_is_slow_or_fails_is_passed_by() {
    let mut core = schedule();
    core.step(at(0), EVEN, relayed(1, &[A, B], &[(B, A)]));
    core.step(at(1), EVEN, taken(1));
    core.step(at(2), EVEN, sent(A, 1));
    let direct = core.step(at(3), EVEN, failed(B, true));
    assert_eq!(direct, [Command::Send(V, B)], "at once, and from here");
    core.step(at(4), EVEN, sent(B, 1));
    let noticed = |number| Event::Noticed(V, Some(snapshot(number)));
    let both = core.step(at(5), EVEN, noticed(2));
    assert_eq!(both, [Command::Send(V, A), Command::Send(V, B)], "for a while");
    core.step(at(6), EVEN, sent(A, 2));
    core.step(at(7), EVEN, sent(B, 2));

    let later = 11_000;
    assert_eq!(core.step(at(later), EVEN, noticed(3)), [Command::Send(V, A)], "it is tried again");
    core.step(at(later + 1), EVEN, failed(A, false));
    let mut commands = Vec::new();
    for second in 1..=11 {
        commands.extend(core.step(at(later + second * 1000), EVEN, Event::Tick));
    }
    assert!(commands.contains(&Command::Send(V, B)), "nobody waits for one that is gone");
}

#[test]
fn a_replica_that_fills_its_disk_again_and_again_is_tried_ever_more_seldom() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    assert_eq!(core.step(at(0), EVEN, taken(1)), [Command::Send(V, A)]);
    let full =
        Undelivered { in_vain: Duration::from_secs(100), ..Undelivered::because("full".into()) };
    let mut now = 0;
    for wait in [500, 100_000, 200_000] {
        now += 100_000;
        core.step(at(now), EVEN, Event::Sent(V, A, Err(full.clone())));
        now += wait;
        assert!(!core.step(at(now - 1), EVEN, Event::Tick).contains(&Command::Send(V, A)));
        assert!(core.step(at(now), EVEN, Event::Tick).contains(&Command::Send(V, A)), "{wait}");
    }
}

#[test]
fn chance_shortens_an_interval_by_up_to_a_twentieth_and_never_lengthens_it() {
    for interval in [Duration::from_millis(10), Duration::from_secs(5), Duration::from_secs(86_400)]
    {
        let all: BTreeSet<Duration> =
            (0..1000).chain([u64::MAX]).map(|jitter| spread(interval, jitter)).collect();
        assert_eq!(all.first(), Some(&(interval - interval / 20)));
        assert_eq!(all.last(), Some(&interval));
        assert!(all.len() > 40, "{interval:?} becomes only {all:?}");
    }
}

#[test]
fn volumes_that_were_due_together_drift_apart() {
    let due = |jitter| {
        let mut core = schedule();
        core.step(at(0), EVEN, duty(1, &[]));
        core.step(at(0), jitter, taken(1));
        core.next_deadline()
    };
    for jitter in 0..100 {
        let (one, next) = (due(jitter), due(jitter + 1));
        assert!(at(4750) <= one && one <= at(5000), "{jitter}: {one:?}");
        let apart = one.max(next).saturating_since(one.min(next));
        assert!(apart >= Duration::from_millis(25), "{jitter} and the next are {apart:?} apart");
    }
}

#[test]
fn replicas_wait_while_a_volume_is_handed_over_and_no_longer_than_was_said() {
    for (ends_at, end) in [(900, Event::Resumed(V, at(1000))), (1000, Event::Tick)] {
        let mut core = schedule();
        core.step(at(0), EVEN, duty(1, &[A, B]));
        core.step(at(1), EVEN, taken(1));
        core.step(at(2), EVEN, sent(A, 1));
        core.step(at(2), EVEN, sent(B, 1));
        for event in [
            Event::Deferred(V, at(1000)),
            Event::Noticed(V, Some(snapshot(2))),
            Event::Reached(V, A, Delivered { info: snapshot(2), bytes: 100, cost: Duration::ZERO }),
            Event::Resumed(V, at(999)),
        ] {
            assert_eq!(core.step(at(3), EVEN, event), []);
        }
        assert_eq!(core.next_deadline(), at(1000));
        assert_eq!(core.step(at(ends_at), EVEN, end), [Command::Send(V, B)]);
    }
}

#[test]
fn progress_says_until_when_the_previous_snapshot_was_complete() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[]));
    core.step(at(1), EVEN, taken(1));
    core.step(at(5000), EVEN, Event::Tick);
    core.step(at(5001), EVEN, looked(&[]));
    core.step(at(10_000), EVEN, Event::Tick);
    core.step(at(10_001), EVEN, looked(&[V]));
    core.step(at(10_002), EVEN, taken(2));
    let progress = core.progress(V).expect("known");
    assert_eq!(progress.previous, Some((snapshot(1).head, at(5000))));
    assert_eq!(progress.complete_at, Some(at(10_001)));
}

#[test]
fn a_query_that_hangs_makes_the_volumes_behind_it_late() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[]));
    core.step(at(1), EVEN, taken(1));
    core.looking = Some((at(2), vec![VolumeId::from_bytes([9; 16])]));
    core.step(at(9_000), EVEN, Event::Tick);
    assert_eq!(core.progress(V).expect("known").late_since, None);
    core.step(at(10_000), EVEN, Event::Tick);
    assert!(core.progress(V).expect("known").late_since.is_some());
}

#[test]
fn a_target_that_got_a_newer_snapshot_than_expected_is_not_sent_to_again() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    assert_eq!(core.step(at(1), EVEN, taken(1)), [Command::Send(V, A)]);
    assert!(core.step(at(2), EVEN, sent(A, 2)).is_empty());
    assert_eq!(core.step(at(3), EVEN, Event::Noticed(V, Some(snapshot(3)))), [Command::Send(V, A)]);
}

#[test]
fn a_replica_does_not_seem_to_lag_for_the_whole_of_a_stream_of_several_snapshots() {
    let mut core = schedule();
    core.step(at(0), EVEN, duty(1, &[A]));
    core.step(at(0), EVEN, taken(1));
    let lag = |core: &Schedule, now| {
        let progress = core.progress(V).expect("known");
        progress.lag(&progress.replicas[&A], now).expect("known")
    };
    for number in 1..8 {
        let now = at(u64::from(number) * 10_000);
        core.step(now, EVEN, Event::Noticed(V, Some(snapshot(number + 1))));
        let commands = core.step(now, EVEN, Event::Acknowledged(V, A, snapshot(number)));
        assert!(!commands.contains(&Command::Send(V, A)), "the stream goes on");
        assert_eq!(lag(&core, now), Duration::from_secs(10));
    }
    core.step(at(80_000), EVEN, sent(A, 8));
    core.step(at(80_000), EVEN, Event::Acknowledged(V, A, snapshot(7)));
    assert_eq!(core.progress(V).expect("known").replicas[&A].acked, Some(snapshot(8).head));
}
