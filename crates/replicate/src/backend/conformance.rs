//! What every backend must do, as one suite that runs on all of them.
//!
//! Each check is given two fresh backends of a kind: a master's and a replica's. A check panics
//! with what was expected; it must never depend on how a backend stores anything.

use std::fs;
use std::io;
use std::path::Path;

use flocker_base::{Epoch, VolumeId, WallTime};

use super::Backend;
use crate::error::BackendError;
use crate::file_tree::FileKind;
use crate::hooks::{Quiesce, Still};
use crate::model::{Destroy, Guid, Keep, SnapshotInfo, StreamHeader, UNKNOWN_LENGTH};
use crate::retention::Retention;

mod conversions;
mod coordinated;
mod disks;
mod faults;
mod history;
pub mod kills;
mod mounted;

#[cfg(test)]
pub(crate) use disks::ReadOnly;
pub use disks::tells_of_a_read_only_disk;

type Check = fn(&dyn Backend, &dyn Backend);

/// Makes a pair of fresh backends.
pub type Fresh<'a> = &'a dyn Fn() -> (Box<dyn Backend>, Box<dyn Backend>);

/// Runs every check.
pub fn run(fresh: Fresh<'_>) {
    run_but(&[], fresh);
}

/// Runs every check but these.
pub fn run_but(left_out: &[&str], fresh: Fresh<'_>) {
    let checks: [(&str, Check); 16] = [
        ("a coordinated snapshot shows its one pause", coordinated::shows_its_pause),
        ("a history continues from another storage", conversions::continues_a_history),
        ("a new volume is empty and standing", new_volume),
        ("a snapshot is taken only if something changed", snapshot_if_changed),
        ("a volume that was written to is told of", changed),
        ("a replica shows what the master wrote", replicate),
        ("a snapshot has the same print wherever it is held", prints),
        ("an older snapshot is refused", not_newer),
        ("a diverged line becomes a branch", divergence),
        ("a live tail becomes a branch", live_tail),
        ("a roll-back is followed by replicas", rollback),
        ("a clone has a life of its own", clone),
        ("any snapshot can be looked into", look),
        (MOUNTED, mounted::is_a_folder),
        ("pruning keeps what is pinned", prune),
        ("destroying refuses what is unique", destroy),
    ];
    let checks = checks.into_iter().chain(history::CHECKS);
    let checks: Vec<_> = checks.chain(disks::CHECKS).chain(faults::CHECKS).collect();
    let known = |name: &&str| checks.iter().any(|(what, _)| what == name);
    assert!(left_out.iter().all(known), "{left_out:?} are not all checks");
    for (what, check) in checks.into_iter().filter(|(what, _)| !left_out.contains(what)) {
        tracing::info!(what, "conformance");
        let (master, replica) = fresh();
        check(&*master, &*replica);
    }
}

/// The check of streams that are spoilt on the way, for a backend whose program does not stand them.
pub const FLIPPED_BITS: &str = "a flipped bit anywhere changes nothing";

/// The check of mounted snapshots, for a system that has no FUSE.
pub const MOUNTED: &str = "a branch can be mounted";

const V: VolumeId = VolumeId::from_bytes([7; 16]);

fn epoch(counter: u64) -> Epoch {
    Epoch::new(0, counter)
}

fn guid(number: u8) -> Guid {
    [number; 16]
}

fn keep(number: u8, counter: u64) -> Keep {
    let now = WallTime::from_millis(u64::from(number));
    Keep { name: format!("tail-{number}"), epoch: epoch(counter), now, guid: guid(number) }
}

fn take(backend: &dyn Backend, counter: u64, number: u8) -> Option<SnapshotInfo> {
    let now = WallTime::from_millis(u64::from(number));
    backend.snapshot(V, epoch(counter), now, guid(number), &Still).expect("snapshot")
}

#[expect(clippy::disallowed_methods, reason = "a user's file in a test, not a state file")]
fn put(folder: &Path, name: &str, content: &str) {
    fs::write(folder.join(name), content).expect("write");
}

fn get(folder: &Path, name: &str) -> Option<String> {
    fs::read_to_string(folder.join(name)).ok()
}

/// The stream that leads to a snapshot, with its header.
fn stream(from: &dyn Backend, base: Option<Guid>, to: Guid) -> (StreamHeader, Vec<u8>) {
    let header = from.plan(V, base, to).expect("plan");
    let mut bytes = Vec::new();
    from.send(&header, 0, &mut bytes).expect("send");
    (header, bytes)
}

/// Sends the newest snapshot on top of this base.
fn send(from: &dyn Backend, to: &dyn Backend, base: Option<Guid>) -> SnapshotInfo {
    let newest = from.list(V).expect("list").last().expect("a snapshot").guid;
    let mut header = from.plan(V, base, newest).expect("plan");
    let holds = |guid| to.list(V).expect("list").iter().any(|info| info.guid == guid);
    if header.base.is_some_and(|base| !holds(base)) {
        header = from.plan(V, None, newest).expect("plan");
    }
    let mut bytes = Vec::new();
    from.send(&header, 0, &mut bytes).expect("send");
    if header.length != UNKNOWN_LENGTH {
        assert_eq!(bytes.len() as u64, header.length, "the length is told right");
    }
    let info = to.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
    to.settle(V).expect("settle");
    info
}

fn new_volume(master: &dyn Backend, _: &dyn Backend) {
    assert!(!master.exists(V).expect("exists"));
    assert!(matches!(master.list(V), Err(BackendError::NoVolume(_))));
    master.create(V).expect("create");
    assert!(matches!(master.create(V), Err(BackendError::Exists(_))));
    assert_eq!(master.volumes().expect("volumes"), [V]);
    assert!(master.list(V).expect("list").is_empty());
    assert_eq!(master.live(V).expect("live"), None);
    let refused = master.snapshot(V, epoch(1), WallTime::default(), guid(1), &Still);
    assert!(matches!(refused, Err(BackendError::NotWritable(_))));
    let live = master.promote(V).expect("promote");
    assert_eq!(master.live(V).expect("live"), Some(live.clone()));
    assert_eq!(fs::read_dir(live).expect("list").count(), 0);
}

fn snapshot_if_changed(master: &dyn Backend, _: &dyn Backend) {
    #[derive(Debug, Default)]
    struct Counting(std::sync::atomic::AtomicI32, std::sync::atomic::AtomicI32);
    impl Quiesce for Counting {
        fn freeze(&self) -> bool {
            self.0.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
            true
        }
        fn thaw(&self) {
            self.1.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        }
    }
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    put(&live, "a", "1");
    let quiesce = Counting::default();
    let now = WallTime::from_millis(5);
    let first = master.snapshot(V, epoch(1), now, guid(1), &quiesce).expect("snapshot");
    let first = first.expect("the first is always taken");
    assert_eq!((first.head.seq.0, first.parent), (1, None));
    assert!(first.bytes > 0 && first.files > 0, "{first:?}");
    let frozen = quiesce.0.into_inner();
    assert!(frozen <= 1, "frozen once at most: an atomic snapshot needs none");
    assert_eq!(quiesce.1.into_inner(), frozen, "and thawed");
    assert!(take(master, 1, 2).is_none(), "nothing changed");
    put(&live, "a", "2");
    let second = take(master, 1, 3).expect("it changed");
    assert_eq!((second.head.seq.0, second.parent), (2, Some(guid(1))));
    let opened = take(master, 2, 4).expect("a new epoch opens with a snapshot of its own");
    assert_eq!(opened.head.epoch, epoch(2));
    let stale = master.snapshot(V, epoch(1), now, guid(5), &Still);
    assert!(matches!(stale, Err(BackendError::StaleEpoch { .. })));
    let guids: Vec<Guid> = master.list(V).expect("list").iter().map(|info| info.guid).collect();
    assert_eq!(guids, [guid(1), guid(3), guid(4)]);
    assert_eq!(master.lineage(V).expect("lineage").len(), 3);
}

fn changed(master: &dyn Backend, _: &dyn Backend) {
    const W: VolumeId = VolumeId::from_bytes([8; 16]);
    for volume in [V, W] {
        master.create(volume).expect("create");
        let live = master.promote(volume).expect("promote");
        put(&live, "a", "1");
        let now = WallTime::from_millis(1);
        let taken = master.snapshot(volume, epoch(1), now, guid(1), &Still).expect("snapshot");
        taken.expect("the first is always taken");
    }
    // One that did not change may be named as well: what counts is that none is left out.
    let told = master.changed(&[V]).expect("changed");
    assert!(!told.contains(&W), "it was not asked about");
    let live = master.live(W).expect("live").expect("writable");
    for (number, name, content) in [(2, "a", "2"), (3, "a", "3"), (4, "b", "")] {
        put(&live, name, content);
        assert!(master.changed(&[V, W]).expect("changed").contains(&W), "{name}: {content}");
        let now = WallTime::from_millis(2);
        master
            .snapshot(W, epoch(1), now, guid(number), &Still)
            .expect("snapshot")
            .expect("it changed");
    }
    assert!(master.changed(&[]).expect("changed").is_empty());
}

fn replicate(master: &dyn Backend, replica: &dyn Backend) {
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    put(&live, "a", "1");
    fs::create_dir_all(live.join("deep/er")).expect("folders");
    put(&live, "deep/er/file", &"x".repeat(300_000));
    std::os::unix::fs::symlink("../nowhere", live.join("link")).expect("link");
    take(master, 1, 1).expect("snapshot");
    send(master, replica, None);
    put(&live, "a", "2");
    fs::remove_dir_all(live.join("deep/er")).expect("remove");
    put(&live, "deep/other", "y");
    take(master, 1, 2).expect("snapshot");
    assert_eq!(send(master, replica, Some(guid(1))).guid, guid(2));
    assert_eq!(master.list(V).expect("list"), replica.list(V).expect("list"));
    let copy = replica.promote(V).expect("promote");
    assert_eq!(get(&copy, "a").as_deref(), Some("2"));
    assert_eq!(get(&copy, "deep/other").as_deref(), Some("y"));
    assert!(!copy.join("deep/er").exists());
    assert_eq!(fs::read_link(copy.join("link")).expect("link"), Path::new("../nowhere"));
    assert!(take(replica, 1, 9).is_none(), "a promoted replica has nothing new to say");
}

fn prints(master: &dyn Backend, replica: &dyn Backend) {
    let print = |backend: &dyn Backend, number| {
        backend.check(V, guid(number), &mut |_| Ok(())).expect("sound").print
    };
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    fs::create_dir(live.join("deep")).expect("folder");
    put(&live, "deep/a", "1");
    std::os::unix::fs::symlink("deep/a", live.join("link")).expect("link");
    take(master, 1, 1).expect("snapshot");
    send(master, replica, None);
    // Names and lengths stay: only who reads the content sees it.
    put(&live, "deep/a", "2");
    take(master, 1, 2).expect("snapshot");
    send(master, replica, Some(guid(1)));
    let (first, second) = (print(master, 1), print(master, 2));
    assert_ne!(first, second, "other content has another print");
    assert_eq!(print(replica, 1), first, "it came whole");
    assert_eq!(print(replica, 2), second, "it came as what changed");
}

fn not_newer(master: &dyn Backend, replica: &dyn Backend) {
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    put(&live, "a", "1");
    take(master, 1, 1).expect("snapshot");
    send(master, replica, None);
    let header = master.plan(V, None, guid(1)).expect("plan");
    let refused = replica.receive(&header, 0, &mut io::empty());
    assert!(matches!(refused, Err(BackendError::NotNewer { .. })), "{refused:?}");
    assert!(replica.branches(V).expect("branches").is_empty());
}

fn divergence(master: &dyn Backend, replica: &dyn Backend) {
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    put(&live, "a", "common");
    take(master, 1, 1).expect("snapshot");
    send(master, replica, None);
    // The master writes on, is cut off, and the replica takes over.
    put(&live, "a", "lost");
    take(master, 1, 2).expect("snapshot");
    put(&live, "a", "lost too");
    take(master, 1, 3).expect("snapshot");
    put(&live, "a", "never snapshotted");
    let new = replica.promote(V).expect("promote");
    put(&new, "a", "new line");
    take(replica, 2, 4).expect("snapshot");
    send(replica, master, Some(guid(1)));
    let line: Vec<Guid> = master.list(V).expect("list").iter().map(|info| info.guid).collect();
    assert_eq!(line, [guid(1), guid(4)]);
    let refused = master.snapshot(V, epoch(2), WallTime::default(), guid(8), &Still);
    assert!(matches!(refused, Err(BackendError::Superseded { .. })), "{refused:?}");
    assert!(matches!(master.promote(V), Err(BackendError::Superseded { .. })));
    assert_eq!(get(&live, "a").as_deref(), Some("never snapshotted"), "the live folder stands");
    let tail = master.demote(V, &keep(5, 1)).expect("demote").expect("a tail");
    assert_eq!(tail.snapshots.last().map(|info| info.guid), Some(guid(5)));
    let kept: Vec<Guid> = master
        .branches(V)
        .expect("branches")
        .iter()
        .flat_map(|branch| branch.snapshots.iter().map(|info| info.guid))
        .collect();
    assert_eq!(kept, [guid(2), guid(3), guid(5)], "nothing is lost");
    let folder = tempfile::tempdir().expect("folder");
    master.export(V, guid(5), &folder.path().join("tail")).expect("export");
    assert_eq!(get(&folder.path().join("tail"), "a").as_deref(), Some("never snapshotted"));
    let back = master.promote(V).expect("promote");
    assert_eq!(get(&back, "a").as_deref(), Some("new line"));
}

fn live_tail(master: &dyn Backend, _: &dyn Backend) {
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    put(&live, "a", "1");
    take(master, 1, 1).expect("snapshot");
    assert_eq!(master.branch(V, &keep(2, 1)).expect("branch"), None, "no tail, no branch");
    put(&live, "a", "tail");
    let branch = master.branch(V, &keep(3, 1)).expect("branch").expect("a branch");
    assert_eq!((branch.name.as_str(), branch.forked_from), ("tail-3", Some(guid(1))));
    assert_eq!(master.branch(V, &keep(4, 1)).expect("branch"), None, "it is kept once");
    assert_eq!(master.demote(V, &keep(5, 1)).expect("demote"), None);
    assert_eq!(master.live(V).expect("live"), None);
    let live = master.promote(V).expect("promote");
    assert_eq!(get(&live, "a").as_deref(), Some("1"));
    assert!(matches!(master.drop_branch(V, "other"), Err(BackendError::NoBranch { .. })));
    master.drop_branch(V, "tail-3").expect("drop");
    assert!(master.branches(V).expect("branches").is_empty());
}

fn rollback(master: &dyn Backend, replica: &dyn Backend) {
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    put(&live, "a", "old");
    take(master, 1, 1).expect("snapshot");
    put(&live, "a", "new");
    take(master, 1, 2).expect("snapshot");
    send(master, replica, None);
    put(&live, "a", "newest");
    let info = master.rollback(V, guid(1), guid(3), &keep(4, 1)).expect("roll back");
    assert_eq!((info.guid, info.parent), (guid(3), Some(guid(2))));
    assert_eq!(get(&live, "a").as_deref(), Some("old"));
    let branches = master.branches(V).expect("branches");
    assert_eq!(branches.len(), 1, "the state before is kept");
    assert!(take(master, 1, 5).is_none(), "the live folder equals the new snapshot");
    send(master, replica, Some(guid(2)));
    assert!(replica.branches(V).expect("branches").is_empty(), "replicas simply follow");
    let copy = replica.promote(V).expect("promote");
    assert_eq!(get(&copy, "a").as_deref(), Some("old"));
}

fn clone(master: &dyn Backend, _: &dyn Backend) {
    let other = VolumeId::from_bytes([8; 16]);
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    put(&live, "a", "shared");
    take(master, 1, 1).expect("snapshot");
    let info = master.clone_volume(V, guid(1), other, WallTime::default(), guid(2));
    assert_eq!(info.expect("clone").volume, other);
    let again = master.clone_volume(V, guid(1), other, WallTime::default(), guid(3));
    assert!(matches!(again, Err(BackendError::Exists(_))));
    let copy = master.promote(other).expect("promote");
    put(&copy, "a", "changed");
    put(&live, "a", "changed otherwise");
    master.destroy(V, &Destroy::Everything).expect("destroy");
    assert_eq!(get(&copy, "a").as_deref(), Some("changed"));
    let folder = tempfile::tempdir().expect("folder");
    master.export(other, guid(2), &folder.path().join("x")).expect("export");
    assert_eq!(get(&folder.path().join("x"), "a").as_deref(), Some("shared"));
}

fn look(master: &dyn Backend, _: &dyn Backend) {
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    put(&live, "b", &"long ".repeat(100_000));
    fs::create_dir_all(live.join("a/deep")).expect("folders");
    for number in 0..200 {
        put(&live, &format!("a/{number:03}"), "x");
    }
    put(&live, "a.txt", "sorts between a folder and what it holds");
    put(&live, "a/deep/file", "found");
    std::os::unix::fs::symlink("/etc", live.join("out")).expect("link");
    take(master, 1, 1).expect("snapshot");
    fs::remove_dir_all(live.join("a")).expect("remove");
    let tail = master.branch(V, &keep(2, 1)).expect("branch").expect("a branch");
    assert!(matches!(master.open(V, guid(99)), Err(BackendError::NoSnapshot { .. })));

    let tree = master.open(V, guid(1)).expect("open");
    let names = |folder: &[u8], after: Option<&[u8]>, most| -> Vec<String> {
        let listed = tree.list(folder, after, most).expect("list");
        listed.iter().map(|info| String::from_utf8_lossy(&info.name).into_owned()).collect()
    };
    assert_eq!(names(b"", None, 10), ["a", "a.txt", "b", "out"]);
    assert_eq!(names(b"", Some(b"a"), 2), ["a.txt", "b"]);
    assert_eq!(names(b"a", None, 1000).len(), 201);
    assert_eq!(names(b"a", Some(b"198"), 5), ["199", "deep"]);
    assert!(names(b"a/deep", Some(b"file"), 5).is_empty());
    let file = tree.look(b"b").expect("look").expect("a file");
    assert_eq!((file.name.as_slice(), file.bytes, file.mode & 0o600), (&b"b"[..], 500_000, 0o600));
    let link = tree.look(b"out").expect("look").expect("a link");
    assert_eq!(link.kind, FileKind::Symlink(b"/etc".to_vec()));
    assert!(tree.look(b"").expect("look").is_some_and(|root| root.is_folder()));
    let mut bytes = Vec::new();
    assert_eq!(tree.read(b"b", 499_990, &mut bytes).expect("read"), 10);
    assert_eq!(bytes, b"long long ");
    assert_eq!(tree.read(b"b", 600_000, &mut bytes).expect("read"), 0, "beyond its end");

    let outside =
        [&b"../b"[..], b"/etc/passwd", b"a/../b", b"out/passwd", b"b/x", b"none", b"a//deep"];
    for bad in outside {
        assert_eq!(tree.look(bad).expect("look"), None, "{bad:?}");
        let listed = tree.list(bad, None, 10);
        assert!(matches!(listed, Err(BackendError::NotThere { .. })), "{bad:?}: {listed:?}");
        let read = tree.read(bad, 0, &mut io::sink());
        assert!(matches!(read, Err(BackendError::NotThere { .. })), "{bad:?}: {read:?}");
    }
    assert!(matches!(tree.list(b"out", None, 10), Err(BackendError::NotThere { .. })));
    assert!(matches!(tree.read(b"a", 0, &mut io::sink()), Err(BackendError::NotThere { .. })));
    let tree = master.open(V, tail.snapshots[0].guid).expect("a branch opens too");
    assert_eq!(tree.list(b"", None, 10).expect("list").len(), 3);
}

fn prune(master: &dyn Backend, replica: &dyn Backend) {
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    for number in 1..=10 {
        put(&live, "a", &format!("state {number}"));
        take(master, 1, number).expect("snapshot");
        if number == 2 {
            send(master, replica, None);
        }
    }
    let pinned = [(flocker_base::StoreId::from_bytes([1; 16]), vec![guid(2)])].into();
    let gone = master.prune(V, &Retention { pinned, ..Retention::newest(3) }).expect("prune");
    assert_eq!(gone, 6);
    let line: Vec<Guid> = master.list(V).expect("list").iter().map(|info| info.guid).collect();
    assert_eq!(line, [guid(2), guid(8), guid(9), guid(10)]);
    send(master, replica, Some(guid(2)));
    assert!(replica.branches(V).expect("branches").is_empty());
    let copy = replica.promote(V).expect("promote");
    assert_eq!(get(&copy, "a").as_deref(), Some("state 10"));
    assert_eq!(master.usage(V).expect("usage").snapshots, 4);
}

fn destroy(master: &dyn Backend, replica: &dyn Backend) {
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    put(&live, "a", "1");
    let only = |guids: &[Guid]| Destroy::OnlyIfHeldElsewhere(guids.to_vec());
    let unique =
        |mode: &Destroy| matches!(master.destroy(V, mode), Err(BackendError::Unique { .. }));
    assert!(unique(&only(&[])), "written and never snapshotted");
    take(master, 1, 1).expect("snapshot");
    assert!(unique(&only(&[])), "nobody else has it");
    send(master, replica, None);
    put(&live, "a", "2");
    assert!(unique(&only(&[guid(1)])), "a tail was written");
    master.demote(V, &keep(2, 1)).expect("demote").expect("a branch");
    assert!(unique(&only(&[guid(1)])), "the branch is nowhere else");
    master.drop_branch(V, "tail-2").expect("drop");
    master.limit(V, Some(1000)).expect("limit");
    assert_eq!(master.usage(V).expect("usage").limit_bytes, Some(1000));
    master.destroy(V, &only(&[guid(1)])).expect("it is all held elsewhere");
    assert!(!master.exists(V).expect("exists"));
    assert!(replica.exists(V).expect("exists"));
}
