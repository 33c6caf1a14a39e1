//! Snapshots ahead of the interval.

use super::*;

fn duties(volumes: &[VolumeId], targets: &[StoreId], early: bool) -> Event {
    let duty = |volume: &VolumeId| DutySpec {
        volume: *volume,
        epoch: Epoch::new(0, 1),
        interval: Duration::from_secs(5),
        early,
        targets: targets.iter().copied().collect(),
        relays: BTreeMap::new(),
    };
    Event::Duties(volumes.iter().map(duty).collect())
}

/// A schedule whose volume has been replicated, and polled at 10 s.
fn quiet(targets: &[StoreId], early: bool) -> Schedule {
    let mut core = schedule();
    core.step(at(0), EVEN, duties(&[V], targets, early));
    core.step(at(0), EVEN, taken(1));
    for target in targets {
        core.step(at(0), EVEN, sent(*target, 1));
    }
    core.step(at(10_000), EVEN, Event::Tick);
    core.step(at(10_000), EVEN, looked(&[]));
    core
}

/// How many snapshots volumes get in 1,000 s. Each has a cost of a snapshot, the same for its stream, and a time
/// from a snapshot to the next write, in milliseconds.
fn snapshots_of(loads: &[(u64, u64)]) -> Vec<u64> {
    let volumes = Vec::from_iter((0..).take(loads.len()).map(|id| VolumeId::from_bytes([id; 16])));
    let mut counts = vec![0; loads.len()];
    let mut core = schedule();
    let mut events = vec![(at(0), duties(&volumes, &[A], true))];
    loop {
        events.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
        let deadline = core.next_deadline();
        let (now, event) =
            events.pop_if(|next| next.0 <= deadline).unwrap_or((deadline, Event::Tick));
        if now >= at(1_000_000) {
            return counts;
        }
        for command in core.step(now, EVEN, event) {
            let volume = match &command {
                Command::Snapshot(volume) | Command::Early(volume) | Command::Send(volume, _) => {
                    *volume
                }
                Command::Look(asked) => {
                    events.push((now, looked(asked)));
                    continue;
                }
                _ => continue,
            };
            let index = usize::from(volume.as_bytes()[0]);
            let [cost, pause] = <[u64; 2]>::from(loads[index]).map(Duration::from_millis);
            let is_stream = matches!(command, Command::Send(..));
            counts[index] += u64::from(!is_stream);
            let head = Head::new(Epoch::new(0, 1), counts[index]);
            let guid = u128::from(counts[index]).to_le_bytes();
            let info = SnapshotInfo { volume, head, guid, ..snapshot(0) };
            if is_stream {
                let delivered = Delivered { info, bytes: 1, cost };
                events.push((now + cost, Event::Sent(volume, A, Ok(delivered))));
            } else {
                events.push((now + cost, Event::Snapshotted(volume, Ok(Some(info)))));
                events.push((now + pause, Event::Written(volume)));
            }
        }
    }
}

#[test]
fn a_quiet_volume_gets_a_snapshot_just_after_a_write_and_is_polled_no_more_often() {
    let mut core = quiet(&[A], true);
    assert_eq!(core.next_deadline(), quiet(&[A], false).next_deadline());
    assert_eq!(core.step(at(11_000), EVEN, Event::Written(V)), []);
    assert_eq!(core.next_deadline(), at(11_100));
    assert_eq!(core.step(at(11_100), EVEN, Event::Tick), [Command::Early(V)]);
    assert_eq!(core.step(at(11_150), EVEN, taken(2)), [Command::Send(V, A)]);
    core.step(at(11_200), EVEN, sent(A, 2));
    assert!(core.next_deadline() >= at(15_850), "the interval begins again");
}

#[test]
fn there_is_none_unless_it_is_allowed_and_has_a_replica_to_go_to() {
    let mut failing = quiet(&[A], true);
    failing.step(at(10_000), EVEN, Event::Returned(A));
    failing.step(at(11_000), EVEN, failed(A, false));
    let mut moving = quiet(&[A], true);
    moving.step(at(10_000), EVEN, Event::EarlySuspended(V, at(40_000)));
    for mut core in [quiet(&[A], false), quiet(&[], true), failing, moving] {
        core.step(at(11_000), EVEN, Event::Written(V));
        assert_eq!(core.step(at(11_100), EVEN, Event::Tick), []);
    }
}

#[test]
fn a_replica_that_keeps_up_is_waited_for_and_one_that_fails_is_not() {
    for ending in [sent(B, 2), failed(B, false)] {
        let mut core = quiet(&[A, B], true);
        core.step(at(11_000), EVEN, Event::Written(V));
        core.step(at(11_100), EVEN, Event::Tick);
        core.step(at(11_110), EVEN, Event::Written(V));
        core.step(at(11_120), EVEN, taken(2));
        core.step(at(11_130), EVEN, sent(A, 2));
        assert_eq!(core.step(at(12_000), EVEN, Event::Tick), []);
        assert_eq!(core.step(at(12_500), EVEN, ending), [Command::Early(V)]);
    }
}

#[test]
fn a_busy_volume_takes_a_tenth_of_the_time_and_keeps_its_interval_at_least() {
    for (cost, expected) in [(1, 995..=1005), (100, 495..=505), (400, 200..=211), (2000, 200..=211)]
    {
        let count = snapshots_of(&[(cost, 1)])[0];
        assert!(expected.contains(&count), "{count} at {cost} ms");
    }
}

#[test]
fn volumes_divide_the_time_equally_and_a_costly_one_starves_no_other() {
    let counts = snapshots_of(&[(25, 1), (50, 1), (2000, 1)]);
    assert!((650..=680).contains(&counts[0]) && (325..=345).contains(&counts[1]), "{counts:?}");
    assert!((200..=211).contains(&counts[2]), "{counts:?}");
    let many = snapshots_of(&[(25, 1); 20]);
    assert!(many.iter().all(|count| (200..=215).contains(count)), "{many:?}");
}

#[test]
fn a_covered_volume_has_no_snapshots_until_its_cover_lapses_or_is_ended() {
    let cover = |complete_at, until| Event::Covered { volume: V, complete_at, until };
    for (end, event) in [(62_000, Event::Tick), (59_500, cover(BootTime::ZERO, at(59_500)))] {
        let mut core = quiet(&[A], true);
        core.step(at(11_000), EVEN, Event::Written(V));
        for now in (11..60).map(|second| second * 1000) {
            assert_eq!(core.step(at(now), EVEN, cover(at(now - 500), at(now + 3000))), []);
        }
        let progress = core.progress(V).expect("known");
        assert_eq!((progress.late_since, progress.complete_at), (None, Some(at(58_500))));
        assert_eq!(core.step(at(end), EVEN, event), [Command::Look(vec![V])]);
        assert_eq!(core.step(at(end), EVEN, looked(&[V])), [Command::Snapshot(V)]);
        core.step(at(end), EVEN, taken(2));
        let progress = core.progress(V).expect("known");
        assert_eq!(progress.replicas[&A].whole_until, Some(at(58_500)));
    }
}

#[test]
fn a_new_chain_gets_its_base_at_once_but_not_again_and_again() {
    let mut core = quiet(&[A], true);
    core.step(at(11_000), EVEN, Event::Written(V));
    core.step(at(11_100), EVEN, Event::Tick);
    for (now, seq, expected) in [(12_000, 2, &[Command::Early(V)][..]), (13_000, 3, &[])] {
        core.step(at(now - 500), EVEN, Event::Written(V));
        core.step(at(now), EVEN, taken(seq));
        assert_eq!(core.step(at(now), EVEN, sent(A, seq)), [], "it has been costly");
        assert_eq!(core.step(at(now), EVEN, Event::BaseWanted(V)), expected);
    }
}
