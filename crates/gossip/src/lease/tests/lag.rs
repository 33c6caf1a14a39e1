//! The lag limit on whole meshes of cores. Node 1 is the master, and node 2 a replica.

use super::super::lag::Writes;
use super::promotion::Mesh;
use super::*;

const STALE: Stamp =
    Stamp { head: Head::new(Epoch::new(0, 1), 1), taken_at: WallTime::from_millis(0) };

fn mesh(count: u8) -> Mesh {
    let mut mesh = Mesh::new(count, &[1, 2, 3]);
    for node in [1, 2] {
        mesh.say(node, Event::LocalCopy(volume(), Some(STALE)));
    }
    mesh.campaign(1);
    mesh.say(1, Event::Writable(volume(), Some(epoch(1))));
    report(&mut mesh, STALE, false);
    mesh
}

fn report(mesh: &mut Mesh, newest: Stamp, stalled: bool) {
    let stalled_at = stalled.then_some(WallTime::from_millis(mesh.millis));
    let writes = Writes { newest, complete_at: Some(at(mesh.millis)), previous: None, stalled_at };
    mesh.say(1, Event::LocalCopy(volume(), Some(newest)));
    mesh.say(1, Event::Written(volume(), writes));
}

/// The master takes a snapshot every 10 s for this long, and replicates none.
fn write_for(mesh: &mut Mesh, seconds: u64) {
    for seq in 2..2 + seconds / 10 {
        mesh.pass(10_000);
        report(mesh, stamp(1, seq, mesh.millis), false);
    }
    mesh.pass(1_000);
}

/// The master dies. Returns whether the replica takes over.
fn fails_over(mesh: &mut Mesh) -> bool {
    mesh.cut.insert(1);
    mesh.pass(5_000);
    mesh.campaign(2);
    let undecided = |(_, event): &(u8, _)| matches!(event, LeaseEvent::NeedsDecision { .. });
    mesh.pass(1_000);
    let took_over = mesh.holders() == [2];
    assert_ne!(took_over, mesh.events.iter().any(undecided), "{:?}", mesh.events);
    took_over
}

#[test]
fn writes_that_were_never_replicated_count_against_the_limit() {
    for (seconds, expected) in [(50, true), (70, false)] {
        let mut mesh = mesh(3);
        write_for(&mut mesh, seconds);
        assert_eq!(fails_over(&mut mesh), expected, "after {seconds} s");
    }
}

#[test]
fn stalled_snapshots_count_against_the_limit_without_another_report() {
    for (millis, expected) in [(55_000, true), (62_000, false)] {
        let mut mesh = mesh(3);
        report(&mut mesh, STALE, true);
        mesh.pass(millis);
        assert_eq!(fails_over(&mut mesh), expected, "after {millis} ms");
    }
}

#[test]
fn the_master_returns_with_the_writes_that_no_snapshot_has() {
    let mut mesh = mesh(3);
    report(&mut mesh, STALE, true);
    mesh.pass(62_000);
    assert!(!fails_over(&mut mesh));
    mesh.pass(70_000);
    mesh.cut.clear();
    mesh.campaign(1);
    assert_eq!(mesh.holds(1), Some(epoch(2)));
}

#[test]
fn a_stall_that_hid_no_write_is_retracted_at_once() {
    let mut mesh = mesh(3);
    report(&mut mesh, STALE, true);
    mesh.pass(62_000);
    report(&mut mesh, STALE, false);
    assert!(fails_over(&mut mesh));
}

#[test]
fn a_release_does_not_lift_the_limit() {
    let mut mesh = mesh(3);
    write_for(&mut mesh, 70);
    let request = super::super::event::Request(1);
    mesh.say(1, Event::Release { volume: volume(), successor: None, request });
    assert!(!fails_over(&mut mesh));
}

#[test]
fn a_new_voter_gets_the_hint_of_a_volume_that_is_idle() {
    let mut mesh = mesh(4);
    write_for(&mut mesh, 70);
    let voters = BTreeSet::from([1, 2, 4].map(store)).into();
    let request = super::super::event::Request(1);
    mesh.say(1, Event::ChangeVoters { volume: volume(), voters, request });
    mesh.pass(1_000);
    let hint = |node: u8| mesh.nodes[&node].core.lag_hint(volume());
    assert!(hint(1).is_some());
    assert_eq!(hint(4), hint(1));
}
