//! Real processes in each hierarchy that this machine has.

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use flocker_base::{Clock as _, ServiceId, SystemClock};

use super::*;
use crate::group::Stat;

fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = SystemClock.boot() + Duration::from_secs(10);
    while !is_so() {
        assert!(SystemClock.boot() < deadline, "never: {what}");
        std::thread::yield_now();
    }
}

/// A shell whose child leaves its session, as a daemon does.
fn family() -> (Child, ProcessGroup) {
    let mut command = Command::new("sh");
    command.args(["-c", "read go; setsid sleep 1000 & sleep 1000"]);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    let child = command.process_group(0).spawn().expect("sh runs");
    let service = ServiceId::from_bytes([7; 16]);
    let group = ProcessGroup::led_by(service, child.id()).expect("leads its group");
    (child, group)
}

/// Leaves nothing running, whatever fails.
struct Ended(Cgroup);

impl Drop for Ended {
    fn drop(&mut self) {
        self.0.kill().ok();
    }
}

/// Needs root and a mounted hierarchy; each that is there is tried.
fn usable(guard: &Path) -> Vec<Cgroups> {
    let mounts = mounts::read().expect("readable");
    let usable: Vec<_> = hierarchies(&mounts)
        .into_iter()
        .map(|(version, mount)| Cgroups::below(version, &mount, guard))
        .filter(Cgroups::works)
        .collect();
    let may = rustix::process::geteuid().is_root() && !hierarchies(&mounts).is_empty();
    assert!(!may || !usable.is_empty(), "root may make no control group: {mounts}");
    usable
}

#[test]
fn a_family_is_frozen_and_killed_whole_though_a_child_left_its_session() {
    let guard = tempfile::tempdir().expect("a folder");
    for cgroups in usable(guard.path()) {
        let (mut child, group) = family();
        assert_eq!(cgroups.of(&group), None);
        let cgroup = cgroups.enclose(&group).expect("encloses");
        let _ended = Ended(cgroup.clone());
        assert_eq!(cgroups.of(&group), Some(cgroup.clone()));
        drop(child.stdin.take());
        let left = |pid: &u32| Stat::read(*pid).is_some_and(|s| s.group != group.leader);
        until("three processes, of which one has left the process group", || {
            let pids = cgroup.pids().expect("listed");
            pids.len() == 3 && pids.iter().filter(|pid| left(pid)).count() == 1
        });
        let pids = cgroup.pids().expect("listed");
        assert!(!cgroup.is_frozen());
        cgroup.freeze().expect("freezes");
        until("frozen", || cgroup.is_frozen());
        assert!(pids.iter().all(|pid| is_frozen(*pid)) && !is_frozen(std::process::id()));
        cgroup.thaw().expect("thaws");
        until("thawed", || !cgroup.is_frozen());
        // Killed from the frozen state, and without it.
        cgroup.freeze().expect("freezes");
        until("frozen", || cgroup.is_frozen());
        until("killed", || {
            cgroup.kill().expect("kills");
            child.try_wait().expect("asks").is_some() && cgroup.is_empty()
        });
        cgroup.remove();
        assert_eq!(cgroups.of(&group), None, "{}", cgroups.name());
        cgroups.close();
        assert!(!cgroups.folder.exists());
    }
}

/// What Docker does when it starts a container: a process of its own goes into the box.
#[test]
fn what_comes_into_a_killed_groups_box_never_runs_until_it_is_forgotten() {
    let guard = tempfile::tempdir().expect("a folder");
    for cgroups in usable(guard.path()) {
        let (mut attendant, group) = family();
        let cgroup = cgroups.enclose_attendant(&group).expect("encloses");
        let _ended = Ended(cgroup.clone());
        until("killed", || {
            cgroup.kill().expect("kills");
            attendant.try_wait().expect("asks").is_some() && cgroup.is_empty()
        });
        cgroups.sweep();
        let container = cgroup.container_box().inner("container");
        fs::create_dir(&container.folder).expect("the box is there still");

        let beats = guard.path().join("beats");
        let script = format!("read go; while :; do echo >> {}; done", beats.display());
        let mut late = Command::new("sh");
        late.args(["-c", &script]).stdin(Stdio::piped());
        let mut late = late.spawn().expect("sh runs");
        container.say("cgroup.procs", &late.id().to_string()).expect("joins");
        drop(late.stdin.take());
        until("it stands still", || cgroup.is_frozen());
        assert!(!beats.exists(), "it ran");
        until("killed", || {
            cgroup.kill().expect("kills");
            late.try_wait().expect("asks").is_some() && cgroup.is_empty()
        });
        assert!(!beats.exists(), "it ran when it was killed");
        cgroup.forget_container();
        assert_eq!(cgroups.of(&group), None);
        cgroups.close();
        assert!(!cgroups.folder.exists());
    }
}

/// An agent and its guard share the directory. They must choose the same hierarchy, and never none.
#[test]
fn concurrent_users_find_the_same_hierarchy_as_root() {
    let guard = tempfile::tempdir().expect("a directory");
    let expected = Cgroups::open(guard.path()).expect("needs root and a cgroup hierarchy");
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..200 {
                    assert_eq!(Cgroups::open(guard.path()).as_ref(), Some(&expected));
                }
            });
        }
    });
}

#[test]
fn forgetting_a_container_keeps_the_directory_in_which_another_is_about_to_start() {
    let guard = tempfile::tempdir().expect("a folder");
    for cgroups in usable(guard.path()) {
        let [(mut first, old), (mut second, new)] = [family(), family()]
            .map(|(child, group)| (child, cgroups.enclose_attendant(&group).expect("encloses")));
        let _ended = [Ended(old.clone()), Ended(new.clone())];
        let end = |child: &mut Child, cgroup: &Cgroup| {
            until("killed", || {
                cgroup.kill().expect("kills");
                child.try_wait().expect("asks").is_some() && cgroup.is_empty()
            });
            cgroup.forget_container();
            cgroups.close();
        };
        // As the container runtime does, in every hierarchy.
        let all: Vec<_> = mounts::all(&mounts::read().expect("reads")).collect();
        let boxed = old.container_box().path();
        let boxes: Vec<_> = all.iter().map(|mount| mount.join(&boxed[1..])).collect();
        boxes.iter().for_each(|path| fs::create_dir_all(path).expect("creates"));
        let parents = || boxes.iter().map(|path| path.ancestors().nth(2).expect("has a parent"));

        end(&mut first, &old);
        assert!(parents().all(Path::exists));
        end(&mut second, &new);
        assert!(!parents().any(Path::exists));
    }
}
