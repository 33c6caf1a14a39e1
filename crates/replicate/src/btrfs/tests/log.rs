//! A volume whose log is split off: its snapshots, and its guard against a stale start.

use std::io;
use std::sync::Arc;

use flocker_base::durable;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use super::*;
use crate::btrfs::subvolume;
use crate::error::Result;
use crate::fs::failpoint;
use crate::hooks::Quiesce;
use crate::model::Destroy;

mod capture;
mod files;
mod interruptions;
mod losses;
mod prefill;
mod space;

const LOG: &str = "db/wal";
const SEGMENT: &str = "db/wal/1";
const REDO: &str = "db/ib_logfile0";

/// Where a database has its log.
#[derive(Clone, Copy)]
struct Layout {
    log: &'static str,
    /// The file that commits go to.
    segment: &'static str,
    other_files: &'static [&'static str],
}

const DIRECTORY: Layout = Layout { log: LOG, segment: SEGMENT, other_files: &[] };
const FILE: Layout = Layout { log: REDO, segment: REDO, other_files: &[] };
const FILES: Layout = Layout { other_files: &["db/ib_logfile1"], ..FILE };

/// A master with one snapshot, and a small disk for its logs.
struct Machine {
    node: Node,
    live: PathBuf,
    disk: Disk,
    logs: LogDisk,
    layout: Layout,
}

struct LogDisk(tempfile::TempDir);

impl Drop for LogDisk {
    fn drop(&mut self) {
        unmount(self.0.path(), UnmountFlags::DETACH).unwrap();
    }
}

impl LogDisk {
    fn new() -> Self {
        let logs = tempfile::tempdir().unwrap();
        mount("logs", logs.path(), "tmpfs", MountFlags::empty(), c"size=32m").unwrap();
        Self(logs)
    }
}

impl Machine {
    fn new() -> Self {
        Self::with(DIRECTORY)
    }

    fn with(layout: Layout) -> Self {
        let machine = Self::open(Disk::new(256), LogDisk::new(), layout);
        machine.node.backend.create(V).unwrap();
        machine.node.backend.promote(V).unwrap();
        fs::create_dir_all(machine.live.join(layout.segment).parent().unwrap()).unwrap();
        for name in layout.other_files {
            fs::write(machine.live.join(name), "older").unwrap();
        }
        fs::write(machine.live.join("db/table"), "rows").unwrap();
        machine.commit("first");
        machine.node.take(1).unwrap();
        machine
    }

    fn already_split() -> Self {
        let machine = Self::new();
        machine.split().unwrap();
        machine
    }

    fn open(disk: Disk, logs: LogDisk, layout: Layout) -> Self {
        let path = disk.path().join("master");
        let backend = BtrfsBackend::open_with_logs(&path, logs.0.path()).unwrap();
        let node = Node { path, backend };
        Self { live: node.volume().join("live"), node, disk, logs, layout }
    }

    fn restart(self) -> Self {
        drop(self.node);
        Self::open(self.disk, self.logs, self.layout)
    }

    fn cut_power(self) -> Self {
        let image = self.disk.image();
        drop(self.node);
        Self::open(self.disk.replaced_by(&image), self.logs, self.layout)
    }

    fn split(&self) -> Result<()> {
        self.node.backend.split_log(V, Path::new(self.layout.log)).map(|is_split| assert!(is_split))
    }

    fn snapshot(&self, number: u8, quiesce: &dyn Quiesce) -> Result<Option<SnapshotInfo>> {
        self.node.backend.snapshot(V, Epoch::new(0, 1), WallTime::default(), [number; 16], quiesce)
    }

    fn commit(&self, text: &str) {
        fs::write(self.live.join(self.layout.segment), text).unwrap();
        File::open(self.live.join(self.layout.segment)).unwrap().sync_all().unwrap();
    }

    fn outside(&self) -> Vec<PathBuf> {
        fs::read_dir(self.logs.0.path()).unwrap().map(|entry| entry.unwrap().path()).collect()
    }

    fn older_release_opens_it(&self) -> bool {
        durable::read(&self.node.volume().join("state"), 1, 1 << 20).is_ok()
    }

    fn assert_joined(&self) {
        assert_eq!(self.node.backend.log_directory(V).unwrap(), None);
        assert!(self.outside().is_empty() && self.older_release_opens_it());
        assert_eq!(
            fs::read_dir(self.live.join("db")).unwrap().count(),
            2 + self.layout.other_files.len()
        );
    }
}

fn committed(root: &Path) -> Option<String> {
    fs::read_to_string(root.join(SEGMENT)).ok()
}

#[test]
fn snapshots_and_streams_hold_an_ordinary_directory() {
    let machine = Machine::new();
    let Machine { node, live, .. } = &machine;
    let replica = Node::new(&machine.disk, "replica");
    let replicate = |number| {
        node.take(number).unwrap();
        let (header, bytes) = node.stream(replica.newest());
        replica.backend.receive(&header, 0, &mut bytes.as_slice()).unwrap();
        assert_same(live, &snapshot(&replica, number));
        bytes.len()
    };
    fs::write(live.join("db/wal/2"), noise(1, 500_000)).unwrap();
    replicate(2);
    machine.split().unwrap();
    assert!(replicate(3) < 10_000);
    assert!(!node.backend.may_have_changed(V).unwrap() && node.take(9).is_none());
    machine.commit("second");
    fs::rename(live.join("db/wal/2"), live.join("db/wal/3")).unwrap();
    assert!(node.backend.may_have_changed(V).unwrap());
    assert!(replicate(4) < 10_000);
    fs::rename(live.join("db"), live.join("old")).unwrap();
    symlink("old", live.join("db")).unwrap();
    assert_eq!(node.backend.log_directory(V).unwrap(), Some("old/wal".into()));
    assert!(replicate(5) < 10_000);
    machine.commit("third");
    node.backend.join_log(V).unwrap();
    machine.assert_joined();
    assert!(replicate(6) < 10_000);
    assert_eq!(committed(live).unwrap(), "third");
}

#[test]
fn without_its_mount_the_volume_has_no_log_and_accepts_none() {
    let machine = Machine::already_split();
    machine.node.take(2).unwrap();
    machine.commit("second");
    let machine = machine.cut_power();
    assert_eq!(committed(&machine.live), None);
    fs::write(machine.live.join(SEGMENT), "new").unwrap_err();
    fs::rename(machine.live.join(LOG), machine.live.join("aside")).unwrap_err();
    assert!(!machine.older_release_opens_it());
    machine.node.backend.live(V).unwrap();
    assert_eq!(committed(&machine.live).unwrap(), "second");
}

#[test]
fn a_restart_disturbs_no_writer_and_leaves_no_needless_branch() {
    let machine = Machine::already_split();
    let writer = File::options().write(true).open(machine.live.join(SEGMENT)).unwrap();
    let machine = machine.restart();
    machine.split().unwrap();
    let error = machine.node.backend.join_log(V).unwrap_err().to_string();
    assert!(error.contains("open for writing"), "{error}");
    writer.write_all_at(b"second", 0).unwrap();
    drop(writer);
    machine.node.take(2).unwrap();
    let machine = machine.restart();
    assert!(machine.node.take(3).is_none());
    assert_eq!(machine.node.backend.demote(V, &keep(4)).unwrap(), None);
    machine.node.backend.prefill_log(V, None).unwrap();
    machine.node.backend.promote(V).unwrap();
    machine.assert_joined();
    assert_eq!(committed(&machine.live).unwrap(), "second");
}

#[test]
fn a_commit_in_the_log_alone_keeps_a_volume_until_it_is_deleted() {
    let machine = Machine::already_split();
    machine.node.take(2).unwrap();
    machine.commit("second");
    let refused = machine.node.backend.destroy(V, &Destroy::OnlyIfHeldElsewhere(vec![[2; 16]]));
    assert!(matches!(refused, Err(BackendError::Unique { .. })), "{refused:?}");
    failpoint::arm(0, io::ErrorKind::Other);
    machine.node.backend.destroy(V, &Destroy::Everything).unwrap_err();
    failpoint::disarm();
    let machine = machine.restart();
    assert!(machine.outside().is_empty() && !machine.node.backend.exists(V).unwrap());
}

#[test]
fn an_unsuitable_directory_is_left_alone() {
    let machine = Machine::new();
    let Machine { node, live, .. } = &machine;
    for name in ["empty", "linked", "nested", "huge"] {
        fs::create_dir(live.join(name)).unwrap();
    }
    symlink("db", live.join("link")).unwrap();
    fs::hard_link(live.join("db/table"), live.join("linked/table")).unwrap();
    subvolume::create(&live.join("nested/inner")).unwrap();
    File::create(live.join("huge/file")).unwrap().set_len(9 << 30).unwrap();
    for path in ["", "..", "db//wal", "link", "link/wal", "db/table", "linked", "nested", "huge"] {
        let refused = node.backend.split_log(V, Path::new(path));
        assert!(matches!(refused, Err(BackendError::Unsupported { .. })), "{path}: {refused:?}");
    }
    for path in ["empty", "missing/wal"] {
        assert!(!node.backend.split_log(V, Path::new(path)).unwrap());
    }
    let _writer = File::options().write(true).open(live.join(SEGMENT)).unwrap();
    assert!(machine.split().unwrap_err().to_string().contains("open for writing"));
    machine.assert_joined();
}

#[test]
fn the_log_survives_a_change_of_storage_and_its_loss_does_not_prevent_demotion() {
    let machine = Machine::already_split();
    machine.commit("second");
    let directory = tempfile::tempdir().unwrap();
    let plain = Arc::new(crate::DirBackend::open(directory.path()).unwrap());
    let dual = crate::DualBackend::new(Arc::new(machine.node.backend), plain).unwrap();
    for (number, to_plain) in [(2, true), (3, false)] {
        dual.change_storage(V, to_plain, &keep(number)).unwrap();
        assert_eq!(committed(&dual.live(V).unwrap().unwrap()).unwrap(), "second");
    }
    assert!(dual.split_log(V, Path::new(LOG)).unwrap());
    crate::fs::copy::clear(machine.logs.0.path()).unwrap();
    dual.demote(V, &keep(4)).unwrap().unwrap();
}

#[test]
fn a_snapshot_has_both_the_log_and_a_nested_subvolume() {
    let machine = Machine::already_split();
    subvolume::create(&machine.live.join("own")).unwrap();
    fs::write(machine.live.join("own/row"), "paid").unwrap();
    machine.commit("second");
    machine.node.take(2).unwrap();
    assert_same(&machine.live, &snapshot(&machine.node, 2));
}
