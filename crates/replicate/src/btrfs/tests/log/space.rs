//! The pool or the disk of a split log is full.

use super::*;

/// Takes all free space, until the file is closed.
pub(super) fn fill(directory: &Path) -> File {
    let file = tempfile::tempfile_in(directory).unwrap();
    let flags = rustix::fs::FallocateFlags::empty();
    for step in [1 << 20, 4096] {
        while rustix::fs::fallocate(&file, flags, file.metadata().unwrap().len(), step).is_ok() {}
    }
    file
}

#[test]
fn a_full_log_disk_allows_snapshots_and_ends_the_split() {
    let machine = Machine::already_split();
    machine.commit("second");
    let _filler = fill(machine.logs.0.path());
    machine.node.take(2).unwrap();
    assert!(matches!(machine.split(), Err(BackendError::Full { .. })));
    machine.assert_joined();
    assert_eq!(committed(&machine.live).unwrap(), "second");
}

#[test]
fn a_full_pool_keeps_the_log_outside_until_there_is_space() {
    let machine = Machine::already_split();
    let text = "x".repeat(8 << 20);
    let filler = fill(&machine.disk.path());
    machine.commit(&text);
    for result in [
        machine.snapshot(2, &Still).map(drop),
        machine.node.backend.join_log(V),
        machine.node.backend.demote(V, &keep(3)).map(drop),
    ] {
        assert!(matches!(result, Err(BackendError::Full { .. })), "{result:?}");
    }
    let machine = machine.restart();
    machine.node.backend.live(V).unwrap();
    drop(filler);
    machine.node.backend.reclaim().unwrap();
    machine.node.take(4).unwrap();
    assert!(committed(&snapshot(&machine.node, 4)).unwrap() == text);
}

#[test]
fn a_log_beyond_the_size_limit_is_replicated_and_then_counts() {
    let machine = Machine::already_split();
    machine.node.backend.limit(V, Some(8 << 20)).unwrap();
    machine.commit(&"x".repeat(9 << 20));
    machine.node.take(2).unwrap();
    assert_same(&machine.live, &snapshot(&machine.node, 2));
    machine.commit(&"x".repeat(18 << 20));
    assert!(matches!(machine.snapshot(3, &Still), Err(BackendError::Full { .. })));
    machine.node.backend.branch(V, &keep(4)).unwrap().unwrap();
    machine.node.backend.join_log(V).unwrap();
    machine.assert_joined();
    fs::write(machine.live.join("more"), vec![1; 1 << 20]).unwrap_err();
}
