//! The mirror on ordinary directories.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::PathBuf;

use proptest::prelude::*;

use super::*;
use crate::dir::tests::noise;
use crate::dir::tests::trees::{Step, assert_same, perform, rounds};
use crate::fs::page_cache::bytes_read_during;

struct Pair {
    directory: tempfile::TempDir,
    source: PathBuf,
    target: PathBuf,
    mirror: Mirror,
    sparse: bool,
}

impl Pair {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let [source, target] = ["source", "target"].map(|name| directory.path().join(name));
        fs::create_dir(&source).unwrap();
        fs::create_dir(&target).unwrap();
        Self { directory, source, target, mirror: Mirror::default(), sparse: true }
    }

    fn try_update(&mut self, flush: fn(File) -> io::Result<()>) -> Result<u64> {
        let root = Root::open(&self.target).unwrap();
        let target = Target { root: &root, prefix: b"", sparse: self.sparse, flush };
        self.mirror.update(&Source::new(&Root::open(&self.source).unwrap(), &[]), &target)
    }

    fn update(&mut self) -> u64 {
        self.try_update(|_| Ok(())).unwrap()
    }

    fn freshness(&self) -> Freshness {
        self.mirror.freshness(&Source::new(&Root::open(&self.source).unwrap(), &[])).unwrap()
    }

    fn change_times(&self) -> Vec<FileTime> {
        let all = scan::walk(&Root::open(&self.target).unwrap()).unwrap();
        all.iter().map(|seen| seen.signature.ctime).collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn a_mirror_equals_its_source_even_after_a_failed_update(
        rounds in rounds(),
        sparse in any::<bool>(),
        failure in 0..12_u32,
    ) {
        let mut pair = Pair::new();
        pair.sparse = sparse;
        for steps in &rounds {
            for step in steps.iter().filter(|step| !matches!(step, Step::Link(..))) {
                perform(&pair.source, step);
            }
            failpoint::arm(failure, io::ErrorKind::StorageFull);
            let result = pair.try_update(|_| Ok(()));
            prop_assert_eq!(failpoint::disarm(), result.is_err());
            if result.is_err() {
                prop_assert_eq!(pair.freshness(), Freshness::Changed);
                pair.update();
            }
            assert_same(&pair.source, &pair.target);
            prop_assert_ne!(pair.freshness(), Freshness::Changed);
        }
        let before = pair.change_times();
        pair.mirror = Mirror::default();
        prop_assert_eq!(pair.update(), 0);
        prop_assert_eq!(pair.change_times(), before);
    }
}

#[test]
fn only_the_changed_block_of_a_recycled_segment_is_written() {
    let mut pair = Pair::new();
    let segment = File::create(pair.source.join("1")).unwrap();
    segment.write_all_at(&noise(1, 300_000), 0).unwrap();
    assert_eq!(pair.update(), 300_000);
    fs::rename(pair.source.join("1"), pair.source.join("2")).unwrap();
    segment.write_all_at(b"commit", 100_000).unwrap();
    assert_eq!(pair.freshness(), Freshness::Changed);
    assert_eq!(pair.update(), 4096);
    assert_same(&pair.source, &pair.target);
}

const SEGMENT: &str = "000000010000000000000001";
const MIB: u64 = 1 << 20;

/// A segment of 8 MiB whose writer has got to 1 MiB, and has been seen there.
fn followed(pair: &mut Pair) -> File {
    let segment = File::create(pair.source.join(SEGMENT)).unwrap();
    segment.write_all_at(&vec![1; 8 << 20], 0).unwrap();
    pair.update();
    segment.write_all_at(b"first", MIB).unwrap();
    pair.update();
    segment
}

#[test]
fn a_commit_and_a_recycled_segment_cost_no_reading_of_the_whole_file() {
    let mut pair = Pair::new();
    let segment = followed(&mut pair);
    segment.write_all_at(&noise(1, 100_000), MIB + 5).unwrap();
    segment.write_all_at(b"checkpoint", 4096).unwrap();
    // A page that is rewritten during its writeback stays dirty, and its file would be compared again.
    segment.sync_data().unwrap();
    assert!(bytes_read_during(|| pair.update()) < 2 * MIB);
    assert_same(&pair.source, &pair.target);
    fs::rename(pair.source.join(SEGMENT), pair.source.join("000000010000000000000009")).unwrap();
    let update = || pair.try_update(|_| Err(io::Error::other("it was flushed"))).unwrap();
    assert!(bytes_read_during(update) < PIECE_BYTES);
    assert_same(&pair.source, &pair.target);
}

#[test]
fn a_segment_that_was_recycled_while_open_is_not_followed_from_its_old_position() {
    let mut pair = Pair::new();
    let segment = followed(&mut pair);
    segment.write_all_at(b"switch", MIB + 5).unwrap();
    pair.update();
    fs::rename(pair.source.join(SEGMENT), pair.source.join("000000010000000000000009")).unwrap();
    segment.write_all_at(&noise(1, 200_000), 0).unwrap();
    pair.update();
    assert_same(&pair.source, &pair.target);
}

#[test]
fn a_write_out_of_sequence_is_found_if_it_is_alone_or_its_writer_has_gone() {
    let mut pair = Pair::new();
    let segment = followed(&mut pair);
    segment.write_all_at(b"second", MIB + 5).unwrap();
    let other = File::options().write(true).open(pair.source.join(SEGMENT)).unwrap();
    other.write_all_at(b"by hand", 5 * MIB).unwrap();
    drop(other);
    pair.update();
    assert_same(&pair.source, &pair.target);
    segment.write_all_at(b"third", MIB + 11).unwrap();
    pair.update();
    segment.write_all_at(b"elsewhere", 3 * MIB).unwrap();
    pair.update();
    assert_same(&pair.source, &pair.target);
}

#[test]
fn files_that_are_known_to_be_equal_are_not_read_until_they_change() {
    let mut pair = Pair::new();
    let segment = followed(&mut pair);
    pair.mirror = Mirror::of_equal(&Source::new(&Root::open(&pair.source).unwrap(), &[])).unwrap();
    assert!(bytes_read_during(|| pair.update()) < PIECE_BYTES);
    segment.write_all_at(b"commit", 3 * MIB).unwrap();
    pair.update();
    assert_same(&pair.source, &pair.target);
}

#[test]
fn a_copy_that_somebody_has_changed_is_put_right() {
    let mut pair = Pair::new();
    let _segment = followed(&mut pair);
    let copy = File::options().write(true).open(pair.target.join(SEGMENT)).unwrap();
    copy.write_all_at(b"by hand", 5 * MIB).unwrap();
    assert_eq!(pair.update(), 4096);
    assert_same(&pair.source, &pair.target);
}

#[test]
fn a_huge_hole_is_skipped_and_a_dense_target_has_none() {
    let mut pair = Pair::new();
    let file = File::create(pair.source.join("a")).unwrap();
    file.write_all_at(b"x", 1 << 39).unwrap();
    file.set_len(1 << 40).unwrap();
    assert_eq!(pair.update(), 4096 + 65_536);
    assert_eq!(fs::metadata(pair.target.join("a")).unwrap().len(), 1 << 40);
    fs::remove_file(pair.target.join("a")).unwrap();
    file.set_len(200_000).unwrap();
    pair.sparse = false;
    assert_eq!(pair.update(), 200_000);
}

#[test]
fn links_are_never_followed_and_any_name_is_copied() {
    let mut pair = Pair::new();
    let other = pair.directory.path().join("other");
    fs::create_dir(&other).unwrap();
    fs::write(other.join("file"), "untouched").unwrap();
    let state = || {
        let file = fs::metadata(other.join("file")).unwrap();
        (file.len(), file.modified().unwrap(), file.ctime_nsec())
    };
    let before = state();
    symlink(&other, pair.source.join("directory")).unwrap();
    symlink(other.join("file"), pair.source.join("file")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, pair.source.join("fifo"), Mode::RUSR).unwrap();
    for name in [&b"-rf \n\xff"[..], b"...", &[b'x'; 255]] {
        fs::write(pair.source.join(OsStr::from_bytes(name)), name).unwrap();
    }
    pair.update();
    assert_same(&pair.source, &pair.target);
    for name in ["directory", "file", "fifo"] {
        open(&Root::open(&pair.source).unwrap(), name.as_bytes()).unwrap_err();
        fs::remove_file(pair.source.join(name)).unwrap();
    }
    fs::create_dir(pair.source.join("directory")).unwrap();
    for name in ["directory/file", "file", "fifo"] {
        fs::write(pair.source.join(name), "new").unwrap();
    }
    pair.update();
    assert_same(&pair.source, &pair.target);
    assert_eq!(state(), before);
}

#[test]
fn a_file_that_did_not_reach_the_disk_is_written_again() {
    let mut pair = Pair::new();
    fs::write(pair.source.join("a"), "commit").unwrap();
    pair.try_update(|_| Err(io::ErrorKind::StorageFull.into())).unwrap_err();
    assert_eq!(pair.update(), 6);
}

#[test]
fn an_update_makes_up_for_writes_during_earlier_ones() {
    let mut pair = Pair::new();
    let source = pair.source.clone();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for number in 0..200_u8 {
                fs::write(source.join("new"), vec![number; 70_000]).unwrap();
                fs::rename(source.join("new"), source.join((number % 16).to_string())).unwrap();
            }
        });
        while !writer.is_finished() {
            pair.update();
        }
    });
    pair.update();
    assert_same(&pair.source, &pair.target);
}

#[test]
fn a_change_time_is_trusted_only_when_the_clock_has_left_it() {
    for (ctime, expected) in [
        ((100, 499), true),
        ((100, 500), false),
        ((100, 501), false),
        ((100, 0), false),
        ((99, 0), true),
        ((3700, 1), true),
    ] {
        assert_eq!(has_passed(ctime, (100, 500)), expected, "{ctime:?}");
    }
}
