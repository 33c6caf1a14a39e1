//! A roll-back of which any one command fails: the service that starts after it finds one of the two states whole,
//! and what it writes is replicated. And what needs no command at all where there is a library.

use std::env;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use flocker_replicate::Keep;

use super::*;

/// Set for the process whose `zfs` fails when it is told to: the file that tells it.
const LEFT: &str = "FLOCKER_TEST_ZFS_LEFT";
/// Fails once, after as many commands as that file says.
const FAILING: &str = r#"#!/bin/sh
PATH="${PATH#*:}"
if [ -e "$FLOCKER_TEST_ZFS_LEFT" ]; then
  read -r left <"$FLOCKER_TEST_ZFS_LEFT"
  if [ "$left" = 0 ]; then
    rm "$FLOCKER_TEST_ZFS_LEFT"
    echo "the test says no to: $*" >&2
    exit 1
  fi
  echo "$((left - 1))" >"$FLOCKER_TEST_ZFS_LEFT"
fi
exec zfs "$@"
"#;

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_roll_back_that_fails_anywhere_leaves_a_volume_that_goes_on() {
    let Some(left) = env::var_os(LEFT).map(PathBuf::from) else {
        return again(
            "inside::interrupted::a_roll_back_that_fails_anywhere_leaves_a_volume_that_goes_on",
        );
    };
    let pool = Pool::new(512);
    let (mut undone, mut done) = (0, 0);
    for commands in 0..100 {
        match interrupted(&pool, &left, commands) {
            None => {
                assert!(undone > 5 && done > 0, "{undone} were undone and {done} done");
                return;
            }
            Some(true) => done += 1,
            Some(false) => undone += 1,
        }
    }
    panic!("too many commands");
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn inventory_and_properties_are_the_same_from_the_library_and_take_no_command() {
    let Some(left) = env::var_os(LEFT).map(PathBuf::from) else {
        return again(
            "inside::interrupted::inventory_and_properties_are_the_same_from_the_library_and_take_no_command",
        );
    };
    let pool = Pool::new(128);
    let (node, live) = Node::master(&pool, "m");
    fs::write(live.join("a"), noise(1, 1 << 20)).expect("write");
    node.take(1).expect("snapshot");
    let other = VolumeId::from_bytes([8; 16]);
    node.backend.create(other).expect("create");
    run("zfs", &["create", &format!("{}/m/by-hand", pool.name)]);
    fs::write(live.join("b"), "x").expect("write");
    run("zfs", &["snapshot", &format!("{}/m/by-hand@all-is-written", pool.name)]);
    let used = ["get", "-Hp", "-o", "value", "used", &format!("{}/m/{V}", pool.name)];
    let told = || run("zfs", &used).trim().parse::<u64>().expect("a number");
    let before = told();
    fs::write(&left, "100\n").expect("write");
    assert_eq!(node.backend.volumes().expect("volumes"), [V, other]);
    assert_eq!(node.backend.changed(&[V]).expect("changed"), [V].into());
    let used = node.backend.usage(V).expect("usage").stored_bytes;
    let took_none = fs::read_to_string(&left).expect("read") == "100\n";
    assert_eq!(took_none, cfg!(feature = "libzfs") && is_modern());
    assert!(used > 1 << 20 && [before, told()].contains(&used), "{used} beside {before}");
}

/// Starts this test again, with the program above in the place of `zfs`.
fn again(test: &str) {
    let folder = tempfile::tempdir().expect("folder");
    let program = folder.path().join("zfs");
    fs::write(&program, FAILING).expect("write");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("permissions");
    let path = env::var("PATH").expect("a path");
    let output = Command::new(env::current_exe().expect("this program"))
        .args([test, "--exact", "--include-ignored", "--nocapture"])
        .env("PATH", format!("{}:{path}", folder.path().display()))
        .env(LEFT, folder.path().join("left"))
        .output()
        .expect("runs");
    let said = String::from_utf8_lossy(&output.stdout);
    let complaint = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.contains("1 passed"), "{said}\n{complaint}");
}

/// Rolls a volume back with one command failing after so many. Answers whether it went back, and `None` if no command
/// was left to fail.
fn interrupted(pool: &Pool, left: &Path, commands: u32) -> Option<bool> {
    let (master, live) = Node::master(pool, &format!("m{commands}"));
    let replica = Node::new(pool, &format!("r{commands}"));
    for (number, text) in [(1, "old"), (2, "new")] {
        fs::write(live.join("a"), text).expect("write");
        master.take(number).expect("snapshot");
        master.send_to(&replica);
    }
    fs::write(live.join("a"), "newest").expect("write");
    let now = WallTime::from_millis(3);
    let keep = Keep { name: "before".into(), epoch: Epoch::new(0, 1), now, guid: [3; 16] };
    fs::write(left, commands.to_string()).expect("write");
    let result = master.backend.rollback(V, [1; 16], [4; 16], &keep);
    if fs::remove_file(left).is_ok() {
        result.expect("nothing failed");
        return None;
    }
    let case = format!("command {commands}: {result:?}");
    // What an agent does that still leads the volume.
    let live = master.backend.live(V).expect(&case).expect(&case);
    let told = |folder: &Path| fs::read_to_string(folder.join("a")).expect("read");
    let went_back = match told(&live).as_str() {
        "old" => true,
        "newest" => false,
        other => panic!("{case}: {other}"),
    };
    assert!(went_back || result.is_err(), "{case}");
    if went_back {
        let out = pool.folder.path().join(format!("out{commands}"));
        master.backend.export(V, [3; 16], &out).expect(&case);
        assert_eq!(told(&out), "newest", "{case}");
    }
    fs::write(live.join("a"), "next").expect("write");
    let taken = master.backend.snapshot(V, Epoch::new(0, 1), now, [5; 16], &Still);
    assert_eq!(taken.expect(&case).map(|info| info.guid), Some([5; 16]), "{case}");
    master.send_to(&replica);
    assert_eq!(replica.newest(), Some([5; 16]), "{case}");
    let master = master.reopen();
    assert_eq!(told(&master.backend.promote(V).expect(&case)), "next", "{case}");
    for branch in master.backend.branches(V).expect(&case) {
        master.backend.drop_branch(V, &branch.name).expect(&case);
    }
    Some(went_back)
}

#[test]
#[ignore = "run by user_space_zfs"]
fn a_look_that_somebody_is_still_in_keeps_no_node_from_starting() {
    let pool = Pool::new(256);
    let (master, live) = Node::master(&pool, "master");
    fs::write(live.join("a"), "old").expect("write");
    master.take(1).expect("snapshot");
    let clones = || run("zfs", &["list", "-H", "-r", "-o", "name", &pool.name]);
    let look = master.backend.open(V, [1; 16]).expect("open");
    let master = master.reopen();
    assert!(clones().contains("/look-"), "it was not busy");
    fs::write(live.join("a"), "new").expect("write");
    master.take(2).expect("snapshots go on");
    drop(look);
    assert!(!clones().contains("/look-"), "{}", clones());
}
