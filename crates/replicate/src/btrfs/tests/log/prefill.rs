//! A replica copies the log out of its pool before it takes over.

use super::*;
use crate::fs::page_cache::bytes_read_during;

const LOG_BYTES: usize = 8 << 20;
/// Less than the log, and more than the pieces that the tests change.
const LITTLE: u64 = 1 << 20;

/// A master with a large log, and a replica that has it.
struct Pair {
    replica: Node,
    logs: LogDisk,
    master: Machine,
}

impl Pair {
    fn new(layout: Layout) -> Self {
        let master = Machine::with(layout);
        fs::write(master.live.join(layout.segment), noise(1, LOG_BYTES)).unwrap();
        master.split().unwrap();
        let logs = LogDisk::new();
        let path = master.disk.path().join("replica");
        let backend = BtrfsBackend::open_with_logs(&path, logs.0.path()).unwrap();
        let pair = Self { replica: Node { path, backend }, logs, master };
        pair.commit(2);
        pair
    }

    /// Overwrites a part of the log that depends on the number, and replicates that.
    fn commit(&self, number: u8) {
        let segment = self.master.live.join(self.master.layout.segment);
        let segment = File::options().write(true).open(segment).unwrap();
        segment.write_all_at(&[number; 70_000], u64::from(number) * 700_001).unwrap();
        self.master.node.take(number).unwrap();
        let (header, bytes) = self.master.node.stream(self.replica.newest());
        self.replica.backend.receive(&header, 0, &mut bytes.as_slice()).unwrap();
    }

    fn log(&self) -> &Path {
        Path::new(self.master.layout.log)
    }

    fn prefill(&self) {
        self.replica.backend.prefill_log(V, Some(self.log())).unwrap();
    }

    fn copies(&self) -> Vec<PathBuf> {
        fs::read_dir(self.logs.0.path()).unwrap().map(|entry| entry.unwrap().path()).collect()
    }

    fn take_over(&self) {
        self.replica.backend.promote(V).unwrap();
        assert!(self.replica.backend.split_log(V, self.log()).unwrap());
    }

    fn assert_has_log(&self) {
        let segment = self.master.layout.segment;
        let live = self.replica.volume().join("live");
        assert!(read(&live, segment) == read(&self.master.live, segment));
        assert_eq!(self.copies().len(), 1);
    }
}

#[test]
fn a_takeover_and_each_refill_read_only_what_has_changed() {
    for layout in [DIRECTORY, FILE] {
        let pair = Pair::new(layout);
        assert!(bytes_read_during(|| pair.prefill()) >= LOG_BYTES as u64);
        assert_eq!(pair.replica.backend.trouble().unwrap(), None);
        pair.commit(3);
        assert!(bytes_read_during(|| pair.prefill()) < LITTLE);
        pair.commit(4);
        pair.commit(5);
        assert!(bytes_read_during(|| pair.take_over()) < LITTLE);
        pair.prefill();
        pair.assert_has_log();
    }
}

#[test]
fn a_split_brings_the_copy_up_to_date_before_it_needs_the_volume() {
    let pair = Pair::new(FILE);
    pair.prefill();
    pair.commit(3);
    let refused = pair.replica.backend.split_log(V, pair.log());
    assert!(matches!(refused, Err(BackendError::NotWritable(_))), "{refused:?}");
    assert!(read(&pair.copies().remove(0), "ib_logfile0") == read(&pair.master.live, REDO));
}

#[test]
fn a_former_master_reuses_its_log_without_the_commits_that_became_a_branch() {
    for layout in [DIRECTORY, FILES] {
        let machine = Machine::with(layout);
        let backend = &machine.node.backend;
        machine.split().unwrap();
        machine.commit("other");
        let log = File::open(machine.outside().remove(0)).unwrap();
        backend.demote(V, &keep(2)).unwrap().unwrap();
        assert_eq!(backend.trouble().unwrap(), None);
        backend.promote(V).unwrap();
        machine.split().unwrap();
        assert_eq!(read(&machine.live, layout.segment), b"first");
        let found = machine.outside().into_iter().map(|path| path.metadata().unwrap().ino());
        assert_eq!(found.collect::<Vec<_>>(), [log.metadata().unwrap().ino()]);
    }
}

#[test]
fn a_copy_that_was_changed_or_deleted_is_not_trusted() {
    let damages: [fn(&Path); 3] = [
        |file| File::options().write(true).open(file).unwrap().write_all_at(b"x", 9).unwrap(),
        |file| fs::remove_dir_all(file.parent().unwrap()).unwrap(),
        |file| fs::write(file.with_file_name("other"), "x").unwrap(),
    ];
    for damage in damages {
        let pair = Pair::new(DIRECTORY);
        pair.prefill();
        damage(&pair.copies().remove(0).join("1"));
        pair.take_over();
        assert_same(&pair.replica.volume().join("live"), &pair.master.live);
    }
}

#[test]
fn what_is_written_after_the_promotion_is_in_the_split_log() {
    let pair = Pair::new(FILE);
    pair.prefill();
    for live in [&pair.replica.backend.promote(V).unwrap(), &pair.master.live] {
        File::options().write(true).open(live.join(REDO)).unwrap().write_all_at(b"x", 9).unwrap();
    }
    pair.take_over();
    pair.assert_has_log();
}

#[test]
fn the_copy_goes_when_it_is_not_wanted_has_no_room_or_has_no_volume() {
    let pair = Pair::new(FILE);
    let backend = &pair.replica.backend;
    pair.prefill();
    backend.prefill_log(V, None).unwrap();
    assert!(pair.copies().is_empty());

    pair.prefill();
    let filler = space::fill(pair.logs.0.path());
    let refused = backend.prefill_log(V, Some(pair.log()));
    assert!(matches!(refused, Err(BackendError::Full { .. })), "{refused:?}");
    assert!(pair.copies().is_empty());
    drop(filler);

    pair.prefill();
    backend.destroy(V, &Destroy::Everything).unwrap();
    assert!(pair.copies().is_empty());
}
