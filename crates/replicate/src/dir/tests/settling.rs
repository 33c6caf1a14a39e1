//! What was just written: its change time comes before its data, and a snapshot has to have both.

use std::sync::atomic::{AtomicU32, Ordering};

use super::capture::{Cached, Capture, Large};
use super::chunk::ChunkHash;
use super::reading::Reading;
use super::tree::{Content, Extent, Kind};
use super::*;
use crate::fs::beneath::Root;

fn holds(cached: &Cached, content: &str) -> bool {
    let hash = ChunkHash::of(content.as_bytes());
    matches!(&cached.entry.kind, Kind::File { content: Content::Direct(extents), .. }
        if matches!(extents[..], [Extent::Data { hash: found, .. }] if found == hash))
}

#[test]
fn a_write_that_was_under_way_when_its_file_was_read_is_not_lost() {
    let (live, packs) =
        (tempfile::tempdir().expect("folder"), tempfile::tempdir().expect("folder"));
    let store = store::ChunkStore::open(packs.path()).expect("opens");
    let clock = flocker_base::ManualClock::new(flocker_base::BootTime::ZERO, WallTime::default());
    let (root, writer, clock) = (Root::open(live.path()).expect("root"), store.writer(), clock);
    // A pass that begins so many seconds after the file's change time.
    let pass = |cache: &[Cached], after: i64| {
        let seen = scan::walk(&root).expect("walk");
        let (seconds, nanos) = seen[1].signature.ctime;
        let (mark, marked) = ((seconds + after, nanos), clock.boot());
        let reading =
            Reading { root: &root, writer: &writer, mark, marked, clock: &clock, was_idle: false };
        Capture { reading, large: Large::Read, later: None, specials: true }
            .pass(seen, cache)
            .expect("reads")
    };
    fs::write(live.path().join("file"), "old").expect("write");
    let mut first = pass(&[], 1);
    assert!(holds(&first[1], "old"));
    // The data comes, and the time that it was given is the one that was seen.
    fs::write(live.path().join("file"), "new").expect("write");
    first[1].signature = scan::walk(&root).expect("walk")[1].signature;
    let second = pass(&first, 1);
    assert!(holds(&second[1], "new"));
    assert!(!second[1].settled && pass(&second, 3)[1].settled, "by then all has come");
}

/// Counts how often it has to stand still, and may write right after the first time.
#[derive(Debug)]
struct Service {
    live: PathBuf,
    stops: AtomicU32,
    writes: bool,
}

impl Quiesce for Service {
    fn freeze(&self) -> bool {
        self.stops.fetch_add(1, Ordering::SeqCst);
        // From then on every write gives another change time than the files have.
        std::thread::sleep(Duration::from_millis(40));
        true
    }

    fn thaw(&self) {
        if self.writes && self.stops.load(Ordering::SeqCst) == 1 {
            fs::write(self.live.join("last"), "after").expect("write");
            fs::write(self.live.join("0"), "after").expect("write");
        }
    }
}

#[test]
fn much_that_was_just_written_is_read_once_the_service_runs_on_and_is_as_it_was_when_it_stood() {
    for writes in [false, true] {
        let (master, live) = Fresh::master();
        for number in 0..300 {
            fs::write(live.join(number.to_string()), "before").expect("write");
        }
        fs::write(live.join("last"), "before").expect("write");
        let service = Service { live, stops: AtomicU32::new(0), writes };
        let (epoch, now) = (Epoch::new(0, 1), WallTime::default());
        master.backend.snapshot(V, epoch, now, [1; 16], &service).expect("taken").expect("first");
        let tree = master.backend.open(V, [1; 16]).expect("opens");
        let read = |name: &[u8]| tree.piece(name, 0, 100).expect("is read");
        assert_eq!(read(b"0"), read(b"last"), "one was written after the other");
        assert_eq!(read(b"299"), b"before");
        // Where the system can't tell whether a file is being changed unseen, all is read while it stands still.
        let again = read(b"0") == b"after";
        assert_eq!(service.stops.into_inner(), if again { 2 } else { 1 });
    }
}

#[test]
fn a_service_does_not_stand_still_for_what_turns_out_to_be_the_same() {
    let (master, live) = Fresh::master();
    fs::write(live.join("file"), "x").expect("write");
    master.take(1).expect("first");
    let service = Service { live, stops: AtomicU32::new(0), writes: false };
    let (epoch, now) = (Epoch::new(0, 1), WallTime::default());
    let taken = master.backend.snapshot(V, epoch, now, [2; 16], &service).expect("looked");
    assert_eq!((taken, service.stops.into_inner()), (None, 0));
}

#[test]
fn a_large_file_is_read_in_pieces_from_anywhere() {
    let (master, live) = Fresh::master();
    let content = noise(1, 8 << 20);
    fs::write(live.join("large"), &content).expect("write");
    master.take(1).expect("first");
    let tree = master.backend.open(V, [1; 16]).expect("opens");
    for at in [0, 5_000_000, 1_000_000, 8_300_000, 0, 4_000_000, 4_100_000, 8 << 20, 9 << 20] {
        let piece = tree.piece(b"large", at, 100_000).expect("is read");
        let from = usize::try_from(at).expect("small").min(content.len());
        assert!(piece == content[from..content.len().min(from + 100_000)], "at {at}");
    }
    assert!(tree.read(b"large", 3, &mut io::sink()).is_ok_and(|read| read == (8 << 20) - 3));
}

#[test]
fn what_was_just_written_is_sure_at_once_only_where_no_writer_runs() {
    for is_idle in [true, false] {
        let (master, live) = Fresh::master();
        fs::write(live.join("file"), "x").expect("write");
        let service = Service { live: live.clone(), stops: AtomicU32::new(0), writes: false };
        let writers: &dyn Quiesce = if is_idle { &Still } else { &service };
        let volume = master.backend.volume(V).expect("volume");
        let (work, root) = (volume.work(), Root::open(&live).expect("root"));
        let clock =
            flocker_base::ManualClock::new(flocker_base::BootTime::ZERO, WallTime::default());
        let (writer, seen) = (work.store.writer(), scan::walk(&root).expect("walk"));
        let (seconds, nanos) = seen[1].signature.ctime;
        let reading = Reading::new(&root, &writer, &volume.path("mark"), &clock).expect("marks");
        let reading = Reading { mark: (seconds + 1, nanos), ..reading }.beside(writers);
        let taken =
            Capture { reading, large: Large::Read, later: None, specials: true }.pass(seen, &[]);
        assert_eq!(taken.expect("reads")[1].settled, is_idle);
    }
}

#[test]
fn a_snapshot_whose_pause_has_expired_is_discarded_and_the_next_one_has_its_changes() {
    #[derive(Debug)]
    struct Expired;
    impl Quiesce for Expired {
        fn freeze(&self) -> bool {
            true
        }
        fn thaw(&self) {}
        fn has_expired(&self) -> bool {
            true
        }
    }
    let (master, live) = Fresh::master();
    master.take(1).expect("first");
    fs::write(live.join("file"), "new").expect("write");
    let taken =
        master.backend.snapshot(V, Epoch::new(0, 1), WallTime::default(), [2; 16], &Expired);
    assert!(taken.expect_err("is discarded").to_string().contains("timed out"));
    assert!(master.backend.open(V, [2; 16]).is_err());
    master.take(3).expect("has changed");
    let tree = master.backend.open(V, [3; 16]).expect("opens");
    assert_eq!(tree.piece(b"file", 0, 16).expect("reads"), b"new");
}
