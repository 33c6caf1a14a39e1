//! A volume whose log is split off: its snapshots, its guard against a stale start, and its failures.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use flocker_base::durable;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use super::*;
use crate::btrfs::subvolume;
use crate::error::Result;
use crate::fs::failpoint;
use crate::hooks::Quiesce;
use crate::model::Destroy;

const LOG: &str = "db/wal";
const SEGMENT: &str = "db/wal/1";

/// A master with one snapshot, and a small disk for its logs.
struct Machine {
    node: Node,
    live: PathBuf,
    disk: Disk,
    logs: LogDisk,
}

struct LogDisk(tempfile::TempDir);

impl Drop for LogDisk {
    fn drop(&mut self) {
        unmount(self.0.path(), UnmountFlags::DETACH).unwrap();
    }
}

impl Machine {
    fn new() -> Self {
        let logs = tempfile::tempdir().unwrap();
        mount("logs", logs.path(), "tmpfs", MountFlags::empty(), c"size=32m").unwrap();
        let machine = Self::open(Disk::new(256), LogDisk(logs));
        machine.node.backend.create(V).unwrap();
        machine.node.backend.promote(V).unwrap();
        fs::create_dir_all(machine.live.join(LOG)).unwrap();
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

    fn open(disk: Disk, logs: LogDisk) -> Self {
        let path = disk.path().join("master");
        let backend = BtrfsBackend::open_with_logs(&path, logs.0.path()).unwrap();
        let node = Node { path, backend };
        Self { live: node.volume().join("live"), node, disk, logs }
    }

    fn restart(self) -> Self {
        drop(self.node);
        Self::open(self.disk, self.logs)
    }

    fn cut_power(self) -> Self {
        let image = self.disk.image();
        drop(self.node);
        Self::open(self.disk.replaced_by(&image), self.logs)
    }

    fn split(&self) -> Result<()> {
        self.node.backend.split_log(V, Path::new(LOG)).map(|is_split| assert!(is_split))
    }

    fn snapshot(&self, number: u8, quiesce: &dyn Quiesce) -> Result<Option<SnapshotInfo>> {
        self.node.backend.snapshot(V, Epoch::new(0, 1), WallTime::default(), [number; 16], quiesce)
    }

    fn commit(&self, text: &str) {
        fs::write(self.live.join(SEGMENT), text).unwrap();
        File::open(self.live.join(SEGMENT)).unwrap().sync_all().unwrap();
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
        assert_eq!(fs::read_dir(self.live.join("db")).unwrap().count(), 2);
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
    machine.node.backend.promote(V).unwrap();
    machine.assert_joined();
    assert_eq!(committed(&machine.live).unwrap(), "second");
}

/// Interrupts `work` at each of its steps. The last commit must then be in the live directory or in a branch.
fn interrupt(is_split: bool, crash: fn(Machine) -> Machine, work: fn(&Machine, u8) -> Result<()>) {
    let mut machine = Machine::new();
    for step in 0..100_u8 {
        if is_split {
            machine.split().unwrap();
        }
        let text = format!("commit {step}");
        machine.commit(&text);
        let number = step + 2;
        failpoint::arm(step.into(), io::ErrorKind::Other);
        let result = work(&machine, number);
        let has_failed = failpoint::disarm();
        assert_eq!(result.is_err(), has_failed, "step {step}: {result:?}");
        machine = crash(machine);
        for copy in
            machine.outside().iter().filter(|path| !path.to_str().unwrap().contains("incomplete"))
        {
            assert_eq!(fs::read_to_string(copy.join("1")).unwrap(), text);
        }
        let unrecovered = committed(&machine.live);
        let backend = &machine.node.backend;
        let branches = backend.branches(V).unwrap();
        if let Some(branch) = branches.first() {
            assert_eq!(committed(&snapshot(&machine.node, number)).unwrap(), text);
            backend.demote(V, &keep(255)).unwrap();
            backend.drop_branch(V, &branch.name).unwrap();
        }
        backend.promote(V).unwrap();
        if branches.is_empty() {
            assert!(unrecovered.is_none_or(|found| found == text), "step {step}: a stale log");
            assert_eq!(committed(&machine.live).unwrap(), text);
        }
        assert!(committed(&snapshot(&machine.node, machine.node.newest().unwrap()[0])).is_some());
        backend.join_log(V).unwrap();
        machine.assert_joined();
        if !has_failed {
            assert!(step > 5, "{step} steps");
            return;
        }
    }
    panic!("too many steps");
}

#[test]
fn an_interrupted_split_loses_nothing() {
    for crash in [Machine::restart, Machine::cut_power] {
        interrupt(false, crash, |machine, _| machine.split());
    }
}

#[test]
fn an_interrupted_join_loses_nothing() {
    for crash in [std::convert::identity, Machine::restart, Machine::cut_power] {
        interrupt(true, crash, |machine, _| machine.node.backend.join_log(V));
    }
}

#[test]
fn an_interrupted_snapshot_loses_nothing() {
    interrupt(true, Machine::cut_power, |machine, number| {
        machine.snapshot(number, &Still).map(drop)
    });
}

#[test]
fn an_interrupted_demotion_or_rollback_loses_nothing() {
    interrupt(true, Machine::restart, |machine, number| {
        machine.node.backend.demote(V, &keep(number)).map(drop)
    });
    interrupt(true, Machine::restart, |machine, number| {
        machine.node.backend.rollback(V, [1; 16], [number + 100; 16], &keep(number)).map(drop)
    });
}

/// Commits just before it is frozen, and again as soon as it is thawed.
#[derive(Debug)]
struct Writer {
    segment: PathBuf,
    freezes: AtomicU32,
    expires: bool,
}

impl Quiesce for Writer {
    fn freeze(&self) -> bool {
        self.freezes.fetch_add(1, Ordering::Relaxed);
        fs::write(&self.segment, "before").is_ok()
    }

    fn thaw(&self) {
        fs::write(&self.segment, "after").unwrap();
    }

    fn has_expired(&self) -> bool {
        self.expires
    }
}

#[test]
fn a_snapshot_has_the_log_of_its_one_freeze_or_fails() {
    let machine = Machine::already_split();
    let segment = machine.live.join(SEGMENT);
    let writer = Writer { segment, freezes: AtomicU32::new(0), expires: false };
    machine.snapshot(2, &writer).unwrap();
    assert_eq!(writer.freezes.load(Ordering::Relaxed), 1);
    assert_eq!(committed(&snapshot(&machine.node, 2)).unwrap(), "before");
    assert!(machine.node.backend.may_have_changed(V).unwrap());
    machine.snapshot(3, &Writer { expires: true, ..writer }).unwrap_err();
    assert_eq!(machine.restart().node.newest(), Some([2; 16]));
}

#[test]
fn a_freeze_that_would_be_long_costs_the_snapshot_instead() {
    /// Adds so many segments of 100 MiB just before it is frozen.
    #[derive(Debug)]
    struct Burst(PathBuf, u8);

    impl Quiesce for Burst {
        fn freeze(&self) -> bool {
            let add = |number| {
                File::create(self.0.with_extension(format!("{number}")))?.set_len(100 << 20)
            };
            (0..self.1).try_for_each(add).is_ok()
        }

        fn thaw(&self) {}
    }

    let machine = Machine::already_split();
    let burst = |count| Burst(machine.live.join(SEGMENT), count);
    let error = machine.snapshot(2, &burst(4)).unwrap_err().to_string();
    assert!(error.contains("faster than it can be copied"), "{error}");
    machine.snapshot(3, &burst(3)).unwrap();
}

#[test]
fn a_writer_that_escapes_the_freeze_never_gets_a_table_ahead_of_its_log() {
    let machine = Machine::already_split();
    let names = [SEGMENT, "db/table"];
    let files = names.map(|name| File::create(machine.live.join(name)).unwrap());
    std::thread::scope(|scope| {
        let snapshots = scope.spawn(|| {
            for number in 2..8 {
                match machine.snapshot(number, &Still) {
                    Ok(Some(_)) => {
                        let root = snapshot(&machine.node, number);
                        let [log, table] =
                            names.map(|name| root.join(name).metadata().unwrap().len());
                        assert!(table <= log, "{table} is ahead of {log}");
                    }
                    Ok(None) => {}
                    Err(error) => assert!(error.to_string().contains("not be paused"), "{error}"),
                }
            }
        });
        for at in (0..1 << 20).take_while(|_| !snapshots.is_finished()) {
            files.iter().for_each(|file| file.write_all_at(b"x", at).unwrap());
        }
    });
}

#[test]
fn a_missing_log_stops_the_volume_and_its_tables_are_kept() {
    let machine = Machine::already_split();
    let Machine { node, live, .. } = &machine;
    let outside = machine.outside().remove(0);
    let aside = outside.with_file_name("aside");
    fs::write(live.join("db/table"), "newer rows").unwrap();
    fs::rename(&outside, &aside).unwrap();
    for result in [
        node.backend.live(V).map(drop),
        node.backend.promote(V).map(drop),
        node.backend.join_log(V),
        machine.split(),
        machine.snapshot(2, &Still).map(drop),
    ] {
        assert!(result.unwrap_err().to_string().contains("it is missing"));
    }
    fs::rename(&aside, &outside).unwrap();
    node.backend.live(V).unwrap();
    fs::remove_dir_all(&outside).unwrap();
    node.backend.rollback(V, [1; 16], [3; 16], &keep(4)).unwrap();
    machine.assert_joined();
    assert_same(live, &snapshot(node, 1));
    assert_eq!(read(&snapshot(node, 4), "db/table"), b"newer rows");
    assert_eq!(committed(&snapshot(node, 4)), None);
}

#[test]
fn a_log_that_was_put_back_by_hand_is_not_covered_and_both_are_kept() {
    let machine = Machine::already_split().cut_power();
    crate::fs::flags::unlock(File::open(machine.live.join(LOG)).unwrap());
    machine.commit("by hand");
    machine.node.backend.live(V).unwrap_err();
    assert_eq!(machine.node.backend.trouble().unwrap(), None);
    machine.node.backend.demote(V, &keep(2)).unwrap().unwrap();
    assert_eq!(committed(&snapshot(&machine.node, 2)).unwrap(), "by hand");
    assert_eq!(machine.outside().len(), 1);
    assert!(machine.node.backend.trouble().unwrap().unwrap().contains("belongs to no volume"));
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

/// Takes all free space, until the file is closed.
fn fill(directory: &Path) -> File {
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

/// Copies the log as `cp -a` does, a minute before its last commit.
fn copy_earlier(machine: &Machine) -> PathBuf {
    let log = machine.outside().remove(0);
    let copy = machine.logs.0.path().join("lost+found");
    crate::fs::copy::archive(&log, &copy).unwrap();
    let earlier = log.metadata().unwrap().modified().unwrap() - std::time::Duration::from_secs(60);
    for path in [copy.join("1"), copy.clone()] {
        File::open(path).unwrap().set_modified(earlier).unwrap();
    }
    copy
}

fn assert_lost(machine: &Machine) {
    let found = machine.node.backend.check_presence(V);
    assert!(matches!(found, Err(BackendError::Damaged { .. })), "{found:?}");
    machine.snapshot(9, &Still).unwrap_err();
}

#[test]
fn a_missing_log_is_a_loss_until_it_is_back_or_given_up() {
    let machine = Machine::already_split();
    let Machine { node, live, .. } = &machine;
    let outside = machine.outside().remove(0);
    let aside = outside.with_file_name("aside");
    fs::rename(&outside, &aside).unwrap();
    assert_lost(&machine);
    fs::rename(&aside, &outside).unwrap();
    node.backend.check_presence(V).unwrap();
    node.backend.reset_lost_live(V, &keep(2)).unwrap();
    assert!(node.backend.branches(V).unwrap().is_empty());

    fs::write(live.join("db/table"), "newer rows").unwrap();
    fs::remove_dir_all(&outside).unwrap();
    node.backend.reset_lost_live(V, &keep(3)).unwrap();
    node.backend.promote(V).unwrap();
    node.backend.check_presence(V).unwrap();
    assert_same(live, &snapshot(node, 1));
    assert_eq!(read(&snapshot(node, 3), "db/table"), b"newer rows");
}

#[test]
fn an_older_copy_of_the_log_is_neither_used_nor_deleted() {
    for crash in [std::convert::identity, Machine::restart, Machine::cut_power] {
        for is_in_place in [true, false] {
            let machine = Machine::already_split();
            let log = machine.outside().remove(0);
            let copy = copy_earlier(&machine);
            machine.commit("second");
            machine.node.backend.check_presence(V).unwrap();
            machine.node.take(2).unwrap();
            let machine = crash(machine);
            if !is_in_place {
                fs::remove_dir_all(&log).unwrap();
            }
            crate::fs::copy::archive(&copy, &log).unwrap();
            assert_lost(&machine);
            let backend = &machine.node.backend;
            backend.reset_lost_live(V, &keep(3)).unwrap();
            assert_eq!(committed(&backend.promote(V).unwrap()).unwrap(), "second");
            assert_eq!(read(&log, "1"), b"first");
            assert!(backend.trouble().unwrap().unwrap().contains("belongs to no volume"));
        }
    }
}

#[test]
fn a_further_commit_does_not_make_an_older_log_current() {
    let machine = Machine::already_split();
    let log = machine.outside().remove(0);
    crate::fs::copy::archive(&copy_earlier(&machine), &log).unwrap();
    assert_lost(&machine);
    machine.commit("on the older log");
    assert_lost(&machine);
}

#[test]
fn a_faithful_copy_of_the_log_is_used_unless_the_original_is_still_mounted() {
    let machine = Machine::already_split();
    machine.commit("second");
    machine.node.backend.check_presence(V).unwrap();
    machine.node.take(2).unwrap();
    let log = machine.outside().remove(0);
    let original = log.with_file_name("original");
    fs::rename(&log, &original).unwrap();
    crate::fs::copy::archive(&original, &log).unwrap();
    assert_lost(&machine);
    let machine = machine.cut_power();
    machine.node.backend.check_presence(V).unwrap();
    assert_eq!(committed(&machine.node.backend.live(V).unwrap().unwrap()).unwrap(), "second");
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

#[test]
fn a_log_whose_files_were_deleted_or_exchanged_for_older_ones_is_lost() {
    for is_refilled in [false, true] {
        let machine = Machine::already_split();
        let log = machine.outside().remove(0);
        let copy = copy_earlier(&machine);
        // This waits for the clock's next tick.
        machine.node.take(2).unwrap();
        fs::remove_file(log.join("1")).unwrap();
        if is_refilled {
            crate::fs::copy::archive(&copy.join("1"), &log.join("1")).unwrap();
        }
        assert_lost(&machine);
    }
}
