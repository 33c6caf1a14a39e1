//! Whether what stands still is told from what moves, without a control group.

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use flocker_base::{BootTime, Clock as _, Epoch, ServiceId, SystemClock};

use super::*;

const SERVICE: ServiceId = ServiceId::from_bytes([9; 16]);
const EPOCH: Epoch = Epoch::new(0, 4);
const HANDS: Hands = Hands { cgroups: None };

/// A look of its own, as at each of the guard's rounds.
fn sight() -> Sight {
    Sight::new(Look::take)
}

/// A shell that runs this under the marks of a service, and is to be killed when dropped.
struct Marked(Child);

impl Marked {
    fn start(script: &str, folder: &Path) -> (Self, Protected) {
        let mut command = Command::new("sh");
        command.args(["-c", script]).stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
        command.env(mark::GUARD, folder).env(mark::SERVICE, SERVICE.to_string());
        let child = command.env(mark::EPOCH, EPOCH.to_string()).spawn().expect("sh runs");
        let group = ProcessGroup::led_by(SERVICE, child.id()).expect("leads");
        let (freeze_at, deadline) = (BootTime::ZERO, BootTime::ZERO);
        (Self(child), Protected { group, epoch: EPOCH, freeze_at, deadline })
    }
}

impl Drop for Marked {
    fn drop(&mut self) {
        let group = ProcessGroup::led_by(SERVICE, self.0.id());
        drop(group.map(|group| group.signal(Signal::KILL)));
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Whether it has become `sleep` and is at it. While a process takes on another program, its marks can't be read.
fn sleeps(stat: &Stat) -> bool {
    let name = std::fs::read_to_string(format!("/proc/{}/comm", stat.pid));
    name.is_ok_and(|name| name == "sleep\n")
        && Stat::read(stat.pid).is_some_and(|now| now.state == b'S')
}

fn until(is_so: impl Fn() -> bool) {
    let deadline = SystemClock.boot() + Duration::from_secs(10);
    while !is_so() {
        assert!(SystemClock.boot() < deadline, "never");
        std::thread::yield_now();
    }
}

#[test]
fn what_is_stopped_stands_still_and_what_runs_or_is_gone_does_not() {
    let folder = tempfile::tempdir().expect("a folder");
    let (mut running, protected) = Marked::start("sleep 1000 & wait", folder.path());
    let moving = || HANDS.moving(&[protected], folder.path());
    assert_eq!(moving(), [protected]);
    HANDS.freeze(&protected.group, &sight()).expect("stops");
    until(|| moving().is_empty());
    let thaw = |keep| HANDS.thaw(&protected.group, keep, false, &sight());
    assert_eq!(thaw(true).expect("kept"), Sent::NothingOfOurs);
    assert_eq!(moving(), []);
    thaw(false).expect("continues");
    until(|| moving() == [protected]);
    HANDS.kill(&protected.group).expect("kills");
    running.0.wait().expect("ended");
    assert_eq!(moving(), [protected], "what is gone is not seen to stand still");
}

#[test]
fn a_child_that_left_its_session_and_carries_no_mark_is_frozen_thawed_and_killed() {
    let folder = tempfile::tempdir().expect("a folder");
    let script = "setsid env -i sleep 1000 & wait";
    let (_running, protected) = Marked::start(script, folder.path());
    let group = protected.group;
    let child = || {
        let family = Look::take().expect("readable").family(&group).expect("readable");
        let is_it = |stat: &Stat| stat.group != group.leader && sleeps(stat);
        family.into_iter().find(is_it)
    };
    until(|| child().is_some());
    let child = child().expect("it runs");
    assert!(!mark::is_of_service(child.pid, SERVICE));
    until(|| {
        HANDS.freeze(&group, &sight()).expect("stops");
        HANDS.moving(&[protected], folder.path()).is_empty()
    });
    let state = || Stat::read(child.pid).map(|now| now.state);
    assert_eq!(state(), Some(b'T'));
    HANDS.thaw(&group, false, false, &sight()).expect("continues");
    until(|| state() == Some(b'S'));
    let actions = [Action::Kill { protected, first: true }];
    let left = HANDS.round_up(&actions);
    assert_eq!(left.iter().map(|one| one.pid).collect::<Vec<_>>(), [child.pid]);
    left[0].signal(Signal::KILL).expect("kills");
}

/// A child whose parent has ended is known by its mark alone.
#[test]
fn an_orphan_that_runs_counts_as_moving_and_is_not_taken_for_anothers() {
    let folder = tempfile::tempdir().expect("a folder");
    let script = "(setsid sleep 1000 &); sleep 1000 & wait";
    let (_running, protected) = Marked::start(script, folder.path());
    let group = protected.group;
    let orphan = || {
        let look = Look::take().expect("readable");
        let mut left = look.all().iter().filter(|stat| !process_tree::is_of(stat.pid, &[group]));
        left.find(|stat| sleeps(stat) && mark::is_of_start(stat.pid, folder.path(), SERVICE, EPOCH))
            .copied()
    };
    until(|| orphan().is_some());
    let orphan = orphan().expect("it runs").pid;
    HANDS.freeze(&group, &sight()).expect("stops");
    until(|| group.is_frozen());
    assert_eq!(HANDS.moving(&[protected], folder.path()), [protected]);

    let later = Protected { epoch: EPOCH.next(), ..protected };
    assert!(HANDS.is_of(orphan, &[protected], folder.path()));
    assert!(!HANDS.is_of(orphan, &[later], folder.path()), "nobody knows it");
    assert!(HANDS.is_of(group.leader, &[later], folder.path()));
    mark::kill_strays(folder.path(), &[(SERVICE, EPOCH)], |_| false).expect("scans");
}
