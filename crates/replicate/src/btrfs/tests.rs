//! The backend on real file systems, each in a file that its test makes. They need root and the
//! package btrfs-progs, and say so.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use flocker_base::{Epoch, VolumeId, WallTime};

use super::BtrfsBackend;
use super::pool::Pool;
use crate::backend::{Backend, conformance};
use crate::dir::tests::noise;
use crate::dir::tests::trees::assert_same;
use crate::error::BackendError;
use crate::hooks::Still;
use crate::model::{Guid, Keep, SnapshotInfo, StreamHeader};

mod crashes;
mod flags;
mod hostile;
mod log;
mod lost;
mod nested;
mod reservation;
mod trees;
mod watch;

const V: VolumeId = VolumeId::from_bytes([7; 16]);

/// A file system for one test.
pub(crate) struct Disk {
    pool: Option<Pool>,
    folder: tempfile::TempDir,
}

impl Disk {
    pub(crate) fn new(mebibytes: u64) -> Self {
        Self::mount(tempfile::tempdir().expect("folder"), mebibytes)
    }

    pub(crate) fn mount(folder: tempfile::TempDir, mebibytes: u64) -> Self {
        let (file, at) = (folder.path().join("pool"), folder.path().join("mounted"));
        let pool = Pool::open(&file, mebibytes << 20, &at)
            .unwrap_or_else(|error| panic!("this test needs root and btrfs-progs: {error}"));
        Self { pool: Some(pool), folder }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.folder.path().join("mounted")
    }

    pub(crate) fn backend(&self, name: &str) -> BtrfsBackend {
        BtrfsBackend::open(self.path().join(name)).expect("backend")
    }

    /// Spoils a byte of a file on the disk itself, of which memory knows nothing.
    pub(crate) fn spoil(&self, file: &Path, at: u64) {
        const BLOCK: usize = 4096;
        let block_at = |file: &File, at: u64| {
            let mut block = [0; BLOCK];
            file.read_exact_at(&mut block, at).map(|()| block)
        };
        super::subvolume::flush(&self.path()).expect("synced");
        let wanted = File::open(file).and_then(|file| block_at(&file, at - at % BLOCK as u64));
        let wanted = wanted.expect("a whole block");
        let disk = File::options().read(true).write(true).open(self.folder.path().join("pool"));
        let disk = disk.expect("opens");
        let len = disk.metadata().expect("a length").len();
        let found =
            (0..len).step_by(BLOCK).find(|at| block_at(&disk, *at).expect("is read") == wanted);
        disk.write_all_at(&[!wanted[7]], found.expect("it is there") + 7).expect("write");
        disk.sync_all().expect("synced");
    }

    /// Has this disk unmounted under a backend, and mounted again.
    pub(crate) fn is_lost_and_found(&self, backend: &dyn Backend) {
        backend.create(V).expect("create");
        let live = backend.promote(V).expect("promote");
        fs::write(live.join("a"), "x").expect("write");
        let detached = std::process::Command::new("umount").arg("--lazy").arg(self.path()).status();
        assert!(detached.expect("umount").success());
        for said in [
            backend.exists(V).map(drop),
            backend.volumes().map(drop),
            backend.create(VolumeId::from_bytes([1; 16])),
            backend.list(V).map(drop),
        ] {
            assert!(matches!(said, Err(BackendError::Io { .. })), "{said:?}");
        }
        assert!(!self.path().join("x").exists(), "nothing was made beneath");
        Pool::open(&self.folder.path().join("pool"), 256 << 20, &self.path())
            .expect("mounts again");
        let (epoch, now) = (Epoch::new(0, 1), WallTime::default());
        let taken = backend.snapshot(V, epoch, now, [1; 16], &Still).expect("it goes on by itself");
        assert_eq!(taken.expect("the first is always taken").guid, [1; 16]);
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.pool.take().map(Pool::unmount) {
            // A test that failed may use it still.
            eprintln!("{error}");
            let _last_resort =
                std::process::Command::new("umount").arg("--lazy").arg(self.path()).status();
        }
    }
}

/// A backend in a folder of its own.
struct Node {
    path: PathBuf,
    backend: BtrfsBackend,
}

impl Node {
    fn new(disk: &Disk, name: &str) -> Self {
        Self { path: disk.path().join(name), backend: disk.backend(name) }
    }

    /// With a writable volume.
    fn master(disk: &Disk, name: &str) -> (Self, PathBuf) {
        let node = Self::new(disk, name);
        node.backend.create(V).expect("create");
        let live = node.backend.promote(V).expect("promote");
        (node, live)
    }

    /// Closes the backend and opens it again, as after a crash of the process.
    fn reopen(self) -> Self {
        let Self { path, backend } = self;
        drop(backend);
        let backend = BtrfsBackend::open(&path).expect("opens again");
        Self { path, backend }
    }

    fn take(&self, number: u8) -> Option<SnapshotInfo> {
        let now = WallTime::from_millis(u64::from(number));
        self.backend.snapshot(V, Epoch::new(0, 1), now, [number; 16], &Still).expect("snapshot")
    }

    fn newest(&self) -> Option<Guid> {
        self.backend.list(V).ok().and_then(|line| line.last().map(|info| info.guid))
    }

    fn stream(&self, base: Option<Guid>) -> (StreamHeader, Vec<u8>) {
        let newest = self.newest().expect("a snapshot");
        let header = self.backend.plan(V, base, newest).expect("plan");
        let mut bytes = Vec::new();
        self.backend.send(&header, 0, &mut bytes).expect("send");
        (header, bytes)
    }

    fn volume(&self) -> PathBuf {
        self.path.join("volumes").join(V.to_string())
    }
}

fn keep(number: u8) -> Keep {
    let now = WallTime::from_millis(1);
    Keep { name: "tail".into(), epoch: Epoch::new(0, 1), now, guid: [number; 16] }
}

#[test]
fn the_backend_conforms() {
    let disk = Disk::new(512);
    let number = std::cell::Cell::new(0);
    conformance::run(&|| {
        number.set(number.get() + 1);
        let fresh = |side: &str| -> Box<dyn Backend> {
            Box::new(disk.backend(&format!("{side}-{}", number.get())))
        };
        (fresh("master"), fresh("replica"))
    });
}

#[test]
fn a_pool_is_made_once_found_again_and_grows() {
    let disk = Disk::new(256);
    let (file, at) = (disk.folder.path().join("pool"), disk.path());
    fs::write(at.join("kept"), "x").expect("write");
    let size = || {
        let all = rustix::fs::statvfs(&at).expect("statvfs");
        (all.f_blocks * all.f_frsize) >> 20
    };
    assert_eq!(size(), 256);
    Pool::open(&file, 300 << 20, &at).expect("it is mounted already, and grows");
    assert_eq!(size(), 300);
    drop(disk.backend("used"));
    let again = Disk::mount(disk.remount(), 256);
    assert_eq!(fs::read_to_string(again.path().join("kept")).expect("read"), "x");
    assert_eq!(size(), 300, "it never shrinks");
    let small = Pool::open(&again.folder.path().join("other"), 1 << 20, &at.join("kept"));
    assert!(small.is_err());
    let taken = Pool::open(&again.folder.path().join("other"), 256 << 20, &at);
    assert!(taken.expect_err("taken").to_string().contains("in use by"));
}

impl Disk {
    /// Unmounts it, and gives its folder for another.
    fn remount(mut self) -> tempfile::TempDir {
        self.pool.take().expect("mounted").unmount().expect("unmount");
        std::mem::replace(&mut self.folder, tempfile::tempdir().expect("folder"))
    }
}

#[test]
fn another_file_system_and_a_second_process_are_refused() {
    let folder = tempfile::tempdir().expect("folder");
    let error = BtrfsBackend::open(folder.path()).expect_err("no btrfs").to_string();
    assert!(error.contains("non-btrfs directory"), "{error}");
    let disk = Disk::new(256);
    let first = disk.backend("x");
    let error = BtrfsBackend::open(disk.path().join("x")).expect_err("locked").to_string();
    assert!(error.contains("another process"), "{error}");
    drop(first);
}

#[test]
fn a_disk_that_can_only_be_read_is_told_of() {
    let disk = Disk::new(256);
    conformance::tells_of_a_read_only_disk(&disk.backend("x"), &disk.path().join("x"));
}

#[test]
fn a_lost_mount_is_no_empty_node_and_all_is_well_with_the_next() {
    let disk = Disk::new(256);
    disk.is_lost_and_found(&disk.backend("x"));
}

#[test]
fn a_process_killed_at_any_byte_of_a_stream_loses_nothing() {
    let open =
        |place: &str| -> Box<dyn Backend> { Box::new(BtrfsBackend::open(place).expect("opens")) };
    conformance::kills::die(&open);
    let disk = Disk::new(512);
    let places = ["master", "replica"].map(|side| disk.path().join(side).display().to_string());
    let test = "btrfs::tests::a_process_killed_at_any_byte_of_a_stream_loses_nothing";
    conformance::kills::run(test, conformance::kills::KILLS, &open, places);
}

#[test]
fn a_full_volume_of_a_receiver_is_told_and_goes_on_with_room() {
    let (large, small) = (Disk::new(512), Disk::new(256));
    let (master, live) = Node::master(&large, "master");
    let replica = Node::new(&small, "replica");
    fs::write(live.join("a"), noise(1, 1 << 20)).expect("write");
    master.take(1).expect("first");
    let (header, bytes) = master.stream(None);
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("the first fits");
    fs::write(live.join("b"), noise(2, 110 << 20)).expect("write");
    master.take(2).expect("second");
    let filler = small.path().join("filler");
    fs::write(&filler, noise(3, 80 << 20)).expect("write");
    let (header, bytes) = master.stream(Some([1; 16]));
    let full = replica.backend.receive(&header, 0, &mut bytes.as_slice());
    assert!(matches!(full, Err(BackendError::Full { .. })), "{full:?}");
    assert_eq!(replica.newest(), Some([1; 16]), "what was acknowledged stands");
    fs::remove_file(filler).expect("remove");
    let offset = replica.backend.received(&header).expect("received");
    let rest = usize::try_from(offset).expect("small");
    // The file system gives the room of what was removed back a little later: the sooner after a sync.
    for what in ["filesystem", "subvolume", "filesystem"] {
        let mut sync = std::process::Command::new("timeout");
        let synced = sync.args(["300", "btrfs", what, "sync"]).arg(small.path()).output();
        assert!(synced.expect("btrfs").status.success(), "{what}");
    }
    replica.backend.receive(&header, offset, &mut &bytes[rest..]).expect("it fits now");
    assert_same(&live, &replica.backend.promote(V).expect("promote"));
}

#[test]
fn a_full_disk_of_a_sender_keeps_nothing_from_its_replicas_and_goes_on_with_room() {
    let (small, large) = (Disk::new(256), Disk::new(256));
    let ((master, live), replica) = (Node::master(&small, "master"), Node::new(&large, "replica"));
    fs::write(live.join("a"), noise(1, 1 << 20)).expect("write");
    master.take(1).expect("first");
    fs::write(live.join("a"), noise(2, 1 << 20)).expect("write");
    let filler = small.path().join("filler");
    let full = fs::write(&filler, noise(3, 300 << 20)).expect_err("there is no room for it");
    assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);
    // There may be room for a snapshot, which takes next to nothing, and there may be none.
    let (epoch, now) = (Epoch::new(0, 1), WallTime::from_millis(2));
    match master.backend.snapshot(V, epoch, now, [2; 16], &Still) {
        Ok(taken) => assert_eq!(taken.expect("it changed").guid, [2; 16]),
        Err(error) => assert!(matches!(error, BackendError::Full { .. }), "{error}"),
    }
    let (header, bytes) = master.stream(None);
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("what there is is sent");
    fs::remove_file(filler).expect("remove");
    fs::write(live.join("a"), noise(4, 1 << 20)).expect("there is room again");
    master.take(3).expect("and snapshots go on");
    let (header, bytes) = master.stream(replica.newest());
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
    assert_same(&live, &replica.backend.promote(V).expect("promote"));
}

#[test]
fn what_memory_still_has_does_not_hide_what_the_disk_has_lost() {
    let disk = Disk::new(256);
    let (master, live) = Node::master(&disk, "master");
    fs::write(live.join("a"), noise(1, 1 << 20)).expect("write");
    master.take(1).expect("snapshot");
    let check = || master.backend.check(V, [1; 16], &mut |_| Ok(()));
    let print = check().expect("sound");
    assert_eq!(check().expect("sound"), print);
    disk.spoil(&snapshot(&master, 1).join("a"), 500_000);
    assert!(check().expect_err("damaged").is_damage());
}

#[test]
fn snapshots_removed_or_changed_by_hand_are_noticed() {
    let disk = Disk::new(512);
    let ((master, live), replica) = (Node::master(&disk, "master"), Node::new(&disk, "replica"));
    for number in 1..=3 {
        fs::write(live.join("a"), noise(number.into(), 10_000)).expect("write");
        master.take(number).expect("snapshot");
        let (header, bytes) = master.stream(replica.newest());
        replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
    }
    // The common base is gone: the next common one serves.
    super::subvolume::destroy(&master.volume().join("snapshots").join("03".repeat(16)))
        .expect("by hand");
    let gone = master.backend.plan(V, Some([2; 16]), [3; 16]);
    assert!(matches!(gone, Err(BackendError::NoSnapshot { .. })), "{gone:?}");
    assert_eq!(master.newest(), Some([2; 16]));
    let next = master.take(4).expect("what it held is not in the one before");
    assert_eq!(next.head.seq.0, 4, "a place in the history is never given twice");
    let (header, bytes) = master.stream(Some([2; 16]));
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
    assert_eq!(replica.backend.list(V).expect("list").len(), 4, "the replica has all");
    // Someone writes to the newest snapshot there: that is kept apart, and the true one comes again.
    let newest = snapshot(&replica, 4);
    let set = std::process::Command::new("btrfs")
        .args(["property", "set", "-f", "-ts"])
        .arg(&newest)
        .args(["ro", "false"])
        .output();
    assert!(set.expect("btrfs").status.success());
    fs::write(newest.join("a"), "by hand").expect("write");
    let replica = replica.reopen();
    assert_eq!(replica.newest(), Some([3; 16]));
    let branch = replica.backend.branches(V).expect("branches").remove(0);
    assert!(branch.name.starts_with("changed-by-hand"), "{}", branch.name);
    let out = disk.path().join("out");
    replica.backend.export(V, branch.snapshots[0].guid, &out).expect("export");
    assert_eq!(read(&out, "a"), b"by hand");
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("it comes again");
    assert_same(&live, &replica.backend.promote(V).expect("promote"));
}

#[test]
fn a_long_stream_goes_on_after_a_restart() {
    let disk = Disk::new(512);
    let ((master, live), replica) = (Node::master(&disk, "master"), Node::new(&disk, "replica"));
    fs::write(live.join("a"), noise(1, 40 << 20)).expect("write");
    fs::write(live.join("b"), "last").expect("write");
    master.take(1).expect("snapshot");
    let (header, bytes) = master.stream(None);
    let cut = replica.backend.receive(&header, 0, &mut &bytes[..30 << 20]);
    assert!(matches!(cut, Err(BackendError::Cut { .. })), "{cut:?}");
    let replica = replica.reopen();
    assert_eq!(replica.backend.partial(V).expect("partial").as_ref(), Some(&header));
    assert_eq!(replica.backend.received(&header).expect("received"), 30 << 20);
    // A little more comes, is not worth keeping, and is lost with the process.
    let cut = replica.backend.receive(&header, 30 << 20, &mut &bytes[30 << 20..31 << 20]);
    assert!(matches!(cut, Err(BackendError::Cut { .. })), "{cut:?}");
    let replica = replica.reopen();
    let offset = replica.backend.received(&header).expect("received");
    assert_eq!(offset, 30 << 20);
    replica.backend.receive(&header, offset, &mut &bytes[30 << 20..]).expect("the rest");
    assert_eq!(replica.backend.partial(V).expect("partial"), None);
    assert!(!replica.volume().join("offer").exists() && !replica.volume().join("kept-a").exists());
    assert_same(&live, &replica.backend.promote(V).expect("promote"));
}

#[test]
fn one_question_tells_which_volumes_may_have_changed() {
    let disk = Disk::new(256);
    let node = Node::new(&disk, "master");
    let ids: Vec<VolumeId> = (1..=5).map(|n| VolumeId::from_bytes([n; 16])).collect();
    let live: Vec<PathBuf> = ids
        .iter()
        .map(|id| {
            node.backend.create(*id).expect("create");
            node.backend.promote(*id).expect("promote")
        })
        .collect();
    let changed = || node.backend.changed(&ids).expect("changed");
    assert_eq!(changed().len(), 5, "nothing is known of new ones");
    let take = |number: u8, id: VolumeId| {
        let (epoch, now) = (Epoch::new(0, 1), WallTime::from_millis(number.into()));
        node.backend.snapshot(id, epoch, now, [number; 16], &Still).expect("snapshot")
    };
    for id in &ids {
        take(1, *id).expect("the first is always taken");
    }
    assert!(changed().is_empty());
    fs::write(live[3].join("a"), "x").expect("write");
    assert_eq!(changed().into_iter().collect::<Vec<_>>(), [ids[3]]);
    take(2, ids[3]).expect("it changed");
    assert!(changed().is_empty());
    assert!(take(3, ids[0]).is_none() && changed().is_empty(), "and what did not change is known");
}

#[test]
fn a_base_that_is_removed_under_a_running_replica_is_done_without() {
    for with_next in [true, false] {
        without_its_base(with_next);
    }
}

fn without_its_base(with_next: bool) {
    let disk = Disk::new(256);
    let ((master, live), replica) = (Node::master(&disk, "master"), Node::new(&disk, "replica"));
    for number in 1..=2 {
        fs::write(live.join("a"), noise(number.into(), 10_000)).expect("write");
        master.take(number).expect("snapshot");
        let (header, bytes) = master.stream(replica.newest());
        replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
    }
    // With what the next stream was to build on, or without.
    super::subvolume::destroy(&snapshot(&replica, 2)).expect("by hand");
    if !with_next {
        super::subvolume::destroy(&replica.volume().join("receiving")).expect("by hand");
    }
    fs::write(live.join("a"), "new").expect("write");
    master.take(3).expect("snapshot");
    let (header, bytes) = master.stream(Some([2; 16]));
    let refused = replica.backend.receive(&header, 0, &mut bytes.as_slice());
    assert!(matches!(refused, Err(BackendError::NoSnapshot { .. })), "{refused:?}");
    assert_eq!(replica.newest(), Some([1; 16]), "it says what it has");
    let (header, bytes) = master.stream(replica.newest());
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
    assert_same(&live, &replica.backend.promote(V).expect("promote"));
}

#[test]
fn a_limit_stops_its_volume_and_no_other() {
    let disk = Disk::new(512);
    let (master, live) = Node::master(&disk, "master");
    let other = VolumeId::from_bytes([8; 16]);
    master.backend.create(other).expect("create");
    let free = master.backend.promote(other).expect("promote");
    master.backend.limit(V, Some(20 << 20)).expect("limit");
    fs::write(live.join("a"), noise(1, 10 << 20)).expect("within the limit");
    let beyond = fs::write(live.join("b"), noise(2, 30 << 20)).expect_err("beyond the limit");
    assert_eq!(beyond.kind(), std::io::ErrorKind::QuotaExceeded);
    fs::write(free.join("b"), noise(2, 30 << 20)).expect("the other has room");
    master.take(1).expect("snapshots go on");
    master.backend.demote(V, &keep(2)).expect("demote");
    let live = master.backend.promote(V).expect("promote");
    assert!(fs::write(live.join("c"), noise(3, 30 << 20)).is_err(), "it still holds");
    fs::remove_file(live.join("b")).expect("what there is goes");
    master.backend.limit(V, None).expect("lift");
    fs::write(live.join("c"), noise(3, 30 << 20)).expect("no limit any more");
}

#[test]
fn subvolumes_made_by_a_service_do_not_keep_a_volume_from_going() {
    let disk = Disk::new(256);
    let (master, live) = Node::master(&disk, "master");
    fs::create_dir(live.join("deep")).expect("folder");
    super::subvolume::create(&live.join("deep/own")).expect("create");
    super::subvolume::create(&live.join("deep/own/inner")).expect("create");
    master.take(1).expect("snapshot");
    master.backend.destroy(V, &crate::Destroy::Everything).expect("destroy");
    assert!(!master.volume().exists());
}

#[test]
fn holes_links_and_special_files_come_as_they_were() {
    let disk = Disk::new(512);
    let ((master, live), replica) = (Node::master(&disk, "master"), Node::new(&disk, "replica"));
    let sparse = File::create(live.join("sparse")).expect("create");
    sparse.set_len(1 << 30).expect("length");
    sparse.write_all_at(b"in the middle", 500 << 20).expect("write");
    fs::write(live.join("file"), "x").expect("write");
    fs::hard_link(live.join("file"), live.join("linked")).expect("link");
    symlink("/etc/passwd", live.join("out")).expect("link");
    let fifo = std::process::Command::new("mkfifo").arg(live.join("fifo")).status();
    assert!(fifo.expect("mkfifo").success());
    rustix::fs::setxattr(live.join("file"), "user.note", b"kept", rustix::fs::XattrFlags::empty())
        .expect("attribute");
    std::os::unix::fs::lchown(live.join("out"), Some(12), Some(34)).expect("owner");
    master.take(1).expect("snapshot");
    let (header, bytes) = master.stream(None);
    assert!(bytes.len() < 100_000, "a hole is not sent: {}", bytes.len());
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
    let copy = replica.backend.promote(V).expect("promote");
    assert_same(&live, &copy);
    let mut value = [0; 4];
    rustix::fs::getxattr(copy.join("file"), "user.note", &mut value).expect("attribute");
    assert_eq!(&value, b"kept");
    let out = fs::symlink_metadata(copy.join("out")).expect("stat");
    assert_eq!((out.uid(), out.gid()), (12, 34));
    let held = fs::metadata(copy.join("sparse")).expect("stat").blocks();
    assert!(held < 1000, "the hole is one: {held}");
}

#[test]
fn a_hole_that_is_made_in_what_a_replica_has_comes_too() {
    use rustix::fs::{FallocateFlags, fallocate};
    let disk = Disk::new(256);
    let ((master, live), replica) = (Node::master(&disk, "master"), Node::new(&disk, "replica"));
    let file = File::create(live.join("file")).expect("create");
    let changes: [&dyn Fn(); 3] = [
        &|| file.write_all_at(&noise(1, 1 << 20), 0).expect("write"),
        &|| {
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(&file, hole, 100_000, 300_000).expect("a hole");
        },
        &|| [500_000, 2 << 20].into_iter().for_each(|len| file.set_len(len).expect("length")),
    ];
    for (number, change) in (1..).zip(changes) {
        change();
        master.take(number).expect("something is new");
        let (header, bytes) = master.stream(replica.newest());
        replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
        assert_same(&live, &snapshot(&replica, number));
    }
}

#[test]
fn a_replica_gives_nobody_more_or_less_right_than_its_master() {
    use std::os::unix::fs::{PermissionsExt, chown};

    use rustix::fs::{XattrFlags, getxattr, setxattr};
    const LISTS: [&str; 2] = ["system.posix_acl_access", "system.posix_acl_default"];
    let disk = Disk::new(256);
    let ((master, live), replica) = (Node::master(&disk, "master"), Node::new(&disk, "replica"));
    // Version 2; then kind, rights and who: the owner, user 77, the group, the mask, others.
    let entries = [(1_u16, u32::MAX), (2, 77), (4, u32::MAX), (16, u32::MAX), (32, u32::MAX)];
    let entry =
        |(kind, who): (u16, u32)| [&kind.to_le_bytes()[..], &[7, 0], &who.to_le_bytes()].concat();
    let list = [vec![2, 0, 0, 0], entries.map(entry).concat()].concat();
    fs::create_dir(live.join("private")).expect("folder");
    fs::write(live.join("program"), "x").expect("write");
    setxattr(&live, LISTS[1], &list, XattrFlags::empty()).expect("a list for all that is new");
    for number in 1..=2 {
        for folder in [&live, &live.join("private")] {
            fs::write(folder.join(format!("file-{number}")), "x").expect("write");
            fs::create_dir(folder.join(format!("folder-{number}"))).expect("folder");
        }
        chown(live.join("program"), Some(number.into()), None).expect("owner");
        fs::set_permissions(live.join("program"), fs::Permissions::from_mode(0o6755))
            .expect("mode");
        master.take(number).expect("something is new");
        let (header, bytes) = master.stream(replica.newest());
        replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
        let copy = snapshot(&replica, number);
        assert_same(&live, &copy);
        for path in
            ["", "program", "private", "file-1", "folder-1", "private/file-1", "private/folder-1"]
        {
            let path = path.replace('1', &number.to_string());
            let lists = |path: &Path| LISTS.map(|list| getxattr(path, list, &mut [0; 64]).ok());
            assert_eq!(lists(&live.join(&path)), lists(&copy.join(&path)), "{path}");
        }
    }
}

/// The path of a snapshot, to be looked at behind the backend's back.
fn snapshot(node: &Node, number: u8) -> PathBuf {
    node.volume().join("snapshots").join(format!("{number:02x}").repeat(16))
}

fn read(folder: &Path, name: &str) -> Vec<u8> {
    fs::read(folder.join(name)).expect("read")
}

#[test]
fn a_snapshot_of_one_instant_has_what_was_written_until_the_freeze_and_nothing_later() {
    #[derive(Debug)]
    struct Writer(PathBuf);
    impl crate::hooks::Quiesce for Writer {
        fn freeze(&self) -> bool {
            fs::create_dir(self.0.join("before")).is_ok()
        }
        fn thaw(&self) {
            fs::create_dir(self.0.join("after")).expect("writes");
        }
        fn needs_one_instant(&self) -> bool {
            true
        }
    }
    let disk = Disk::new(256);
    let backend = disk.backend("master");
    backend.create(V).expect("creates");
    let writer = Writer(backend.promote(V).expect("promotes"));
    let (guid, now) = ([1; 16], WallTime::from_millis(5));
    backend.snapshot(V, Epoch::ZERO, now, guid, &writer).expect("takes it");
    let snapshot = backend.volume(V).expect("the volume").snapshot_path(&guid);
    assert!(snapshot.join("before").exists() && writer.0.join("after").exists());
    assert!(!snapshot.join("after").exists());
}
