//! Real families whose children left the session and carry no mark, as PostgreSQL's do.

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use flocker_base::{Clock as _, ServiceId, SystemClock};

use super::*;

const SERVICE: ServiceId = ServiceId::from_bytes([6; 16]);
/// A child in a session of its own, without an environment, that has one itself.
const SCRIPT: &str = "setsid env -i sh -c 'setsid sleep 1000 & wait' & wait";
/// A chain in which each leaves the session and starts the next. On a busy machine it is whole before it is stopped, and
/// then stays.
const CHAIN: &str =
    "sleep 0.01; [ $1 -lt 100 ] || exec sleep 1000; setsid sh -c \"$0\" \"$0\" $(($1 + 1)) & wait";

fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = SystemClock.boot() + Duration::from_secs(60);
    while !is_so() {
        assert!(SystemClock.boot() < deadline, "never: {what}");
        std::thread::yield_now();
    }
}

/// Leaves nothing running, whatever fails.
struct Started(Child, ProcessGroup);

impl Started {
    fn new(script: &str) -> Self {
        let mut command = Command::new("sh");
        command.args(["-c", script, script, "0"]).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.spawn().expect("sh runs");
        let group = ProcessGroup::led_by(SERVICE, child.id()).expect("leads its group");
        Self(child, group)
    }

    /// The shell, and then its child and grandchild in sessions of their own.
    fn family() -> (Self, Vec<Stat>) {
        let started = Self::new(SCRIPT);
        let mut all = Vec::new();
        until("three that have left one another", || {
            all = Look::take().expect("readable").family(&started.1).expect("readable");
            all.len() == 3 && all.iter().all(|one| one.pid == one.group)
        });
        (started, all)
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        drop(Family::new(self.1, None).kill());
        drop(self.0.wait());
    }
}

fn are_stopped(all: &[Stat]) -> bool {
    all.iter().all(|one| Stat::read(one.pid).is_some_and(|now| now.state == b'T'))
}

fn run(all: &[Stat]) -> bool {
    all.iter().all(|one| Stat::read(one.pid).is_some_and(|now| now.state == b'S'))
}

#[test]
fn children_without_session_and_mark_are_stopped_and_run_on_by_another_hand() {
    let (started, all) = Started::family();
    assert_eq!(all[0].pid, started.1.leader);
    assert!(all[1].parent == all[0].pid && all[2].parent == all[1].pid);
    let mut family = Family::new(started.1, None);
    // The second time they are known.
    for _ in 0..2 {
        family.stop().expect("stops");
        until("all stand still", || family.is_still().expect("looks"));
        assert!(are_stopped(&all), "{all:?}");
        assert!(started.1.is_frozen());
        family.release().expect("lets run");
        until("all run", || run(&all));
    }
    family.stop().expect("stops");
    until("all stand still", || family.is_still().expect("looks"));
    let found = Look::take().expect("readable").family(&started.1).expect("readable");
    release(&found, &started.1).expect("lets run");
    until("all run", || run(&all));
}

#[test]
fn what_is_started_while_it_is_stopped_stands_still_too() {
    let started = Started::new(CHAIN);
    let size = || started.1.members().expect("readable").len();
    let mut family = Family::new(started.1, None);
    for links in [5, 10, 15] {
        until("it grows", || size() > links);
        family.stop().expect("stops");
        until("all stand still", || family.is_still().expect("looks"));
        assert!(started.1.is_frozen());
        family.release().expect("lets run");
    }
}

#[test]
fn a_kill_reaches_those_who_get_another_parent_by_it() {
    let (mut started, all) = Started::family();
    let mut family = Family::new(started.1, None);
    family.kill().expect("kills");
    started.0.wait().expect("ends");
    until("none is left", || family.is_gone());
    assert!(!all.iter().any(Stat::lives_on));
}

#[test]
fn who_was_known_is_killed_though_its_parent_has_ended_before() {
    let (mut started, all) = Started::family();
    let mut family = Family::new(started.1, None);
    family.learn().expect("looks");
    started.0.kill().expect("kills");
    started.0.wait().expect("ends");
    assert!(all[1].lives_on() && !family.is_gone());
    family.kill().expect("kills");
    until("none is left", || family.is_gone());
}

#[test]
fn only_descendants_are_of_a_family_and_no_stranger_who_has_a_number_again() {
    // There are no such numbers, so that nothing real is looked at.
    let stat = |pid: u32, parent: u32, group: u32| Stat {
        pid: pid + 10_000_000,
        parent: parent + 10_000_000,
        group: group + 10_000_000,
        state: b'S',
        start_ticks: 5,
        threads: 1,
        cpu_ticks: 0,
    };
    // A child may have a lower number than its parent.
    let all = [(7, 1, 7), (8, 7, 7), (3, 8, 3), (2, 3, 2), (9, 1, 9), (4, 9, 4), (5, 1, 7)];
    let look = Look::of(all.map(|(pid, parent, group)| stat(pid, parent, group)).to_vec());
    let mut found: Vec<u32> =
        look.descent(10_000_007).iter().map(|one| one.pid - 10_000_000).collect();
    assert_eq!(found.split_off(3), [3, 2], "parents first");
    found.sort_unstable();
    assert_eq!(found, [5, 7, 8], "the group itself");

    let mut child = Command::new("sleep").arg("1000").spawn().expect("sleep runs");
    let one = Stat::read(child.id()).expect("it runs");
    let reused = Stat { start_ticks: one.start_ticks - 1, ..one };
    assert_eq!(reused.signal(Signal::KILL).expect("no error"), Sent::NothingOfOurs);
    assert!(reused.again().is_none() && one.again().is_some());
    let under = Stat { pid: 10_000_001, parent: one.pid, group: 10_000_001, ..one };
    let of = |parent: Stat| Look::of(vec![parent, under]).descent(one.group).len();
    // Its parent's number is another's by the time that it is asked for.
    assert_eq!((of(one), of(reused)), (2, 1));
    assert!(child.try_wait().expect("asks").is_none(), "the stranger runs on");
    one.signal(Signal::KILL).expect("kills");
    child.wait().expect("ends");
}
