//! Changes of storage. Two `dir` backends stand for a node's storages.

use std::fs;

use super::*;
use crate::backend::conformance;
use crate::backend::memory::MemoryBackend;
use crate::dir::DirBackend;
use crate::hooks::Still;

const V: VolumeId = VolumeId::from_bytes([7; 16]);

fn keep(epoch: u64) -> Keep {
    static NEXT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(1);
    let guid = u128::from(NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed)).to_le_bytes();
    Keep { name: "kept".to_owned(), epoch: Epoch::new(0, epoch), now: WallTime::default(), guid }
}

fn open(path: &Path) -> DualBackend {
    let storage = |name| Arc::new(DirBackend::open(path.join(name)).expect("opens"));
    DualBackend::new(storage("pool"), storage("plain")).expect("opens")
}

fn write(node: &dyn Backend, file: &str) {
    fs::write(node.promote(V).expect("writable").join(file), file).expect("written");
}

fn files(node: &dyn Backend) -> String {
    let entries = fs::read_dir(node.promote(V).expect("writable")).expect("lists");
    let all: BTreeSet<_> =
        entries.map(|it| fs::read_to_string(it.expect("entry").path()).expect("read")).collect();
    all.into_iter().collect()
}

fn branches(node: &dyn Backend) -> BTreeSet<String> {
    node.branches(V).expect("lists").into_iter().map(|it| it.name).collect()
}

fn replicate(from: &dyn Backend, to: &dyn Backend) -> Result<SnapshotInfo> {
    let (header, mut stream) =
        (from.plan(V, None, newest(from, V)?.expect("a snapshot").guid)?, Vec::new());
    from.send(&header, 0, &mut stream)?;
    to.receive(&header, 0, &mut &stream[..])
}

/// A master and a replica with the file `a` in their pools, and that snapshot.
fn pair() -> (tempfile::TempDir, [DualBackend; 2], Guid) {
    let directory = tempfile::tempdir().expect("directory");
    let nodes = ["master", "replica"].map(|it| open(&directory.path().join(it)));
    nodes[0].create(V).expect("created");
    write(&nodes[0], "a");
    let Keep { epoch, now, guid, .. } = keep(1);
    nodes[0].snapshot(V, epoch, now, guid, &Still).expect("snapshot");
    replicate(&nodes[0], &nodes[1]).expect("replicated");
    (directory, nodes, guid)
}

#[test]
fn the_dual_backend_conforms() {
    let memory = || Arc::new(MemoryBackend::new().expect("memory"));
    let fresh = || Box::new(DualBackend::new(memory(), memory()).expect("opens"));
    conformance::run(&|| (fresh(), fresh()));
}

#[test]
fn the_data_and_the_replica_follow_a_change_in_both_directions() {
    let (directory, [master, replica], first) = pair();
    for (file, to_plain) in [("b", true), ("c", false), ("d", true)] {
        write(&master, file);
        master.change_storage(V, to_plain, &keep(1)).expect("changes");
        replicate(&master, &replica).expect("replicated");
        for node in [&master, &replica] {
            assert_eq!(node.outside_pool(V).is_some(), to_plain);
            assert_eq!(branches(node), [PREVIOUS_STORAGE.to_owned()].into());
            assert!(node.open(V, first).is_ok());
        }
    }
    drop(master);
    let master = open(&directory.path().join("master"));
    fs::remove_file(master.promote(V).expect("writable").join("a")).expect("removed");
    master.change_storage(V, false, &keep(1)).expect("changes");
    master.drop_branch(V, PREVIOUS_STORAGE).expect("dropped");
    assert_eq!(master.plain.volumes().expect("lists"), []);
    assert_eq!([files(&master), files(&replica)], ["bcd", "abcd"]);
}

#[test]
fn an_interrupted_change_leaves_the_volume_as_it_was_and_can_be_repeated() {
    let (_directory, [master, _], _) = pair();
    write(&master, "b");
    master.plain.create(V).expect("created");
    write(&*master.plain, "half");
    assert_eq!(files(&master), "ab");
    master.change_storage(V, true, &keep(2)).expect("changes");
    assert_eq!((files(&master), branches(&master).len()), ("ab".to_owned(), 1));
}

#[test]
fn a_former_master_keeps_its_unreplicated_writes_on_the_previous_storage() {
    let (_directory, [former, successor], _) = pair();
    write(&former, "tail");
    write(&successor, "b");
    successor.change_storage(V, true, &keep(2)).expect("changes");
    assert!(matches!(replicate(&former, &successor), Err(BackendError::NotNewer { .. })));
    replicate(&successor, &former).expect("replicated");
    assert!(matches!(former.promote(V), Err(BackendError::Superseded { .. })));
    assert!(former.drop_branch(V, PREVIOUS_STORAGE).is_err());
    let tail = former.demote(V, &keep(1)).expect("demoted").expect("a branch").snapshots[0].guid;
    assert!(former.open(V, tail).expect("opens").look(b"tail").expect("reads").is_some());
    assert!(former.drop_branch(V, PREVIOUS_STORAGE).is_err());
    assert_eq!(files(&former), "ab");
}

#[test]
fn a_rollback_reaches_a_snapshot_on_the_previous_storage() {
    let (_directory, [master, replica], first) = pair();
    write(&master, "b");
    master.change_storage(V, true, &keep(1)).expect("changes");
    replicate(&master, &replica).expect("replicated");
    write(&master, "c");
    let before = keep(1);
    master.rollback(V, first, keep(1).guid, &before).expect("rolls back");
    replicate(&master, &replica).expect("replicated");
    assert_eq!([files(&master), files(&replica)], ["a", "a"]);
    master.rollback(V, before.guid, keep(1).guid, &keep(1)).expect("is undone");
    assert_eq!(files(&master), "abc");
}

#[test]
fn an_unfinished_copy_is_not_taken_for_unreplicated_writes() {
    let (_directory, [master, _], first) = pair();
    master.change_storage(V, true, &keep(1)).expect("changes");
    write(&*master.pool, "half");
    assert_eq!(master.demote(V, &keep(1)).expect("demoted"), None);
    assert_eq!((files(&master), branches(&master).len()), ("a".to_owned(), 1));
    assert!(master.open(V, first).expect("opens").look(b"a").expect("reads").is_some());
}

#[test]
fn a_later_replica_gets_the_previous_storage_and_stays_on_the_current_one() {
    let (directory, [master, _], first) = pair();
    write(&master, "b");
    master.change_storage(V, true, &keep(1)).expect("changes");
    let later = open(&directory.path().join("later"));
    replicate(&master, &later).expect("replicated");
    let last = newest(&*master.pool, V).expect("lists").expect("a snapshot").guid;
    for (snapshot, bases) in [(last, vec![]), (first, vec![last])] {
        let header = master.plan_history(V, &bases, snapshot).expect("plans");
        let mut stream = Vec::new();
        master.send(&header, 0, &mut stream).expect("sends");
        later.receive_history(&header, &Destination::Line, &mut &stream[..]).expect("receives");
    }
    assert_eq!(later.branches(V).expect("lists"), master.branches(V).expect("lists"));
    assert!(later.outside_pool(V).is_some());
    assert!(later.open(V, first).expect("opens").look(b"b").expect("reads").is_none());
    assert_eq!(files(&later), "ab");
}
