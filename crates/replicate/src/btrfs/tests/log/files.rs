//! A log that is a file in the data directory, as InnoDB's is.

use std::os::unix::fs::chown;

use super::*;

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory.join("db")).unwrap();
    let mut all: Vec<_> =
        entries.map(|it| it.unwrap().file_name().into_string().unwrap()).collect();
    all.sort();
    all
}

fn split(layout: Layout) -> Machine {
    let machine = Machine::with(layout);
    machine.split().unwrap();
    machine
}

fn is_outside(machine: &Machine, path: &str) -> bool {
    let device = |path: &Path| path.metadata().unwrap().dev();
    device(&machine.live.join(path)) == device(machine.logs.0.path())
}

#[test]
fn snapshots_and_streams_hold_plain_files() {
    let machine = Machine::with(FILES);
    let Machine { node, live, .. } = &machine;
    let replica = Node::new(&machine.disk, "replica");
    let replicate = |number| {
        node.take(number).unwrap();
        let (header, bytes) = node.stream(replica.newest());
        replica.backend.receive(&header, 0, &mut bytes.as_slice()).unwrap();
        let copy = snapshot(&replica, number);
        assert_eq!(names(&copy), ["ib_logfile0", "ib_logfile1", "table"]);
        let log = copy.join(REDO).symlink_metadata().unwrap();
        assert!(log.is_file() && log.uid() == 999 && read(&copy, REDO) == read(live, REDO));
        bytes.len()
    };
    fs::write(live.join(REDO), noise(1, 500_000)).unwrap();
    chown(live.join(REDO), Some(999), None).unwrap();
    replicate(2);
    machine.split().unwrap();
    assert!(is_outside(&machine, REDO) && is_outside(&machine, "db/ib_logfile1"));
    assert_eq!(live.join(REDO).symlink_metadata().unwrap().uid(), 999);
    assert!(names(live).iter().all(|name| !live.join("db").join(name).is_dir()));
    assert_eq!(node.backend.log_directory(V).unwrap(), Some(REDO.into()));
    assert!(replicate(3) < 10_000);
    assert!(!node.backend.may_have_changed(V).unwrap() && node.take(9).is_none());
    File::options().write(true).open(live.join(REDO)).unwrap().write_all_at(b"x", 300_000).unwrap();
    assert!(node.backend.may_have_changed(V).unwrap());
    assert!(replicate(4) < 10_000);
    node.backend.join_log(V).unwrap();
    machine.assert_joined();
    assert!(replicate(5) < 10_000);
    assert_same(live, &snapshot(&replica, 5));
}

#[test]
fn without_its_mount_the_log_cannot_be_opened_for_writing() {
    let machine = split(FILE);
    machine.commit("second");
    let machine = machine.cut_power();
    File::options().write(true).open(machine.live.join(REDO)).unwrap_err();
    assert!(!machine.older_release_opens_it());
    assert_eq!(read(&machine.node.backend.live(V).unwrap().unwrap(), REDO), b"second");
}

#[test]
fn a_resize_ends_the_split_and_the_next_start_splits_the_new_log() {
    for layout in [FILE, FILES] {
        let machine = split(layout);
        let Machine { node, live, .. } = &machine;
        let server = File::options().write(true).open(live.join(REDO)).unwrap();
        fs::write(live.join("db/ib_logfile101"), "resized").unwrap();
        layout.other_files.iter().for_each(|name| fs::remove_file(live.join(name)).unwrap());
        fs::rename(live.join("db/ib_logfile101"), live.join(REDO)).unwrap();
        node.take(2).unwrap();
        assert_eq!(names(&snapshot(node, 2)), ["ib_logfile0", "table"]);
        assert_eq!(read(&snapshot(node, 2), REDO), b"resized");
        drop(server);
        node.take(3).unwrap();
        assert_eq!(node.backend.log_directory(V).unwrap(), None);
        assert!(machine.outside().is_empty() && names(live) == ["ib_logfile0", "table"]);
        machine.split().unwrap();
        assert!(is_outside(&machine, REDO) && read(live, REDO) == b"resized");
    }
}

#[test]
fn a_start_right_after_a_resize_splits_the_new_log() {
    let machine = split(FILE);
    fs::write(machine.live.join("db/ib_logfile101"), "resized").unwrap();
    fs::rename(machine.live.join("db/ib_logfile101"), machine.live.join(REDO)).unwrap();
    let machine = machine.restart();
    machine.split().unwrap();
    assert!(is_outside(&machine, REDO) && read(&machine.live, REDO) == b"resized");
    assert_eq!(machine.outside().len(), 1);
}

#[test]
fn a_log_whose_link_was_renamed_or_moved_away_is_kept() {
    let machine = split(FILE);
    let Machine { node, live, .. } = &machine;
    machine.commit("second");
    fs::rename(live.join(REDO), live.join("aside")).unwrap();
    node.backend.join_log(V).unwrap();
    fs::rename(live.join("aside"), live.join(REDO)).unwrap();
    assert_eq!(read(live, REDO), b"second");

    let machine = split(FILE);
    let Machine { node, live, .. } = &machine;
    fs::rename(live.join(REDO), live.join("db/ib_logfile0.bak")).unwrap();
    machine.commit("new");
    node.backend.join_log(V).unwrap();
    assert_eq!(names(live), ["ib_logfile0", "ib_logfile0.bak", "table"]);
    assert_eq!(read(live, "db/ib_logfile0.bak"), b"first");
}

#[test]
fn a_mirror_that_the_service_has_deleted_is_made_again() {
    let machine = split(FILE);
    machine.node.take(2).unwrap();
    let mirror = names(&machine.live).into_iter().find(|name| name.contains("stale")).unwrap();
    fs::remove_file(machine.live.join("db").join(mirror)).unwrap();
    machine.node.take(3).unwrap();
    assert_eq!(read(&snapshot(&machine.node, 3), REDO), b"first");
}

#[test]
fn a_missing_file_is_a_loss() {
    let machine = split(FILES);
    fs::remove_file(machine.outside().remove(0).join("ib_logfile1")).unwrap();
    let found = machine.node.backend.check_presence(V);
    assert!(matches!(found, Err(BackendError::Damaged { .. })), "{found:?}");
    machine.node.backend.reset_lost_live(V, &keep(2)).unwrap();
    assert_same(&machine.node.backend.promote(V).unwrap(), &snapshot(&machine.node, 1));
}
