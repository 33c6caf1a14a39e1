//! A log that is written, cut and read at the same time.

use std::io::Write;

use super::*;

const fn at(seconds: u64) -> WallTime {
    WallTime::from_millis(1_000_000 + seconds * 1000)
}

fn read(journal: &Journal, from: u64) -> String {
    let (mut from, mut all) = (from, Vec::new());
    loop {
        let (at, piece) = journal.read(from).expect("reads");
        if piece.is_empty() {
            return String::from_utf8(all).expect("text");
        }
        from = at + piece.len() as u64;
        all.extend(piece);
    }
}

fn asked(journal: &Journal, query: LogQuery, now: WallTime) -> String {
    read(journal, journal.range(&query, now).expect("a range").0)
}

#[test]
fn a_writer_goes_on_in_the_emptied_file_and_the_newest_is_kept() {
    let folder = tempfile::tempdir().expect("folder");
    let path = folder.path().join("log");
    let journal = Journal::new(path.clone(), at(0));
    assert!(!journal.tend(10, at(0)).expect("no file yet"));
    let mut writer = open(&path).expect("opens");
    writer.write_all(b"0123456789").expect("writes");
    assert!(!journal.tend(10, at(0)).expect("at the limit"));
    writer.write_all(b"ab").expect("writes");
    assert!(journal.tend(10, at(0)).expect("over the limit"));
    writer.write_all(b"new").expect("writes");
    assert_eq!(std::fs::read(&path).expect("reads"), b"new");
    assert_eq!(std::fs::read(previous(&path)).expect("reads"), b"23456789ab");
    assert_eq!(read(&journal, 0), "23456789abnew", "over both files, from what is kept on");
    assert_eq!(read(&journal, 11), "bnew", "a place stays the same when the file is cut");
    assert_eq!(read(&Journal::new(path, at(9)), 0), "23456789abnew");
    writer.set_len(0).expect("somebody cuts it");
    writer.write_all(b"x").expect("writes");
    assert_eq!(read(&journal, 15), "");
    assert_eq!(read(&journal, 12), "x");
}

#[test]
fn the_newest_lines_are_found_over_both_files() {
    let folder = tempfile::tempdir().expect("folder");
    let path = folder.path().join("log");
    let journal = Journal::new(path.clone(), at(0));
    let mut writer = open(&path).expect("opens");
    writer.write_all(b"one\ntwo\nthree\n").expect("writes");
    assert!(journal.tend(10, at(0)).expect("cuts"));
    writer.write_all(b"four\nfive").expect("writes");
    let tail =
        |lines| asked(&journal, LogQuery { tail: Some(lines), ..LogQuery::default() }, at(1));
    assert_eq!((tail(0), tail(1), tail(2)), ("".into(), "five".into(), "four\nfive".into()));
    assert_eq!(tail(3), "three\nfour\nfive");
    assert_eq!(tail(u64::MAX), "two\nthree\nfour\nfive");
    writer.write_all(b"\n").expect("writes");
    assert_eq!(tail(1), "five\n", "the end of the last line begins none");
    let long = "x".repeat(3 * usize::try_from(PIECE).expect("small"));
    writer.write_all(format!("{long}\nend\n").as_bytes()).expect("writes");
    assert_eq!(tail(2), format!("{long}\nend\n"));
}

#[test]
fn what_was_written_since_is_known_from_the_time_on_that_it_was_watched() {
    let folder = tempfile::tempdir().expect("folder");
    let path = folder.path().join("log");
    let mut writer = open(&path).expect("opens");
    writer.write_all(b"before ").expect("writes");
    let journal = Journal::new(path, at(10));
    writer.write_all(b"early ").expect("writes");
    journal.tend(1000, at(20)).expect("notes");
    journal.tend(1000, at(40)).expect("nothing new");
    writer.write_all(b"late").expect("writes");
    journal.tend(1000, at(50)).expect("notes");
    let since = |seconds| {
        let since = Some(Duration::from_secs(seconds));
        asked(&journal, LogQuery { since, ..LogQuery::default() }, at(60))
    };
    assert_eq!((since(5), since(15)), ("".into(), "late".into()));
    assert_eq!((since(40), since(45)), ("late".into(), "early late".into()));
    assert_eq!(since(500), "before early late");
}

#[test]
fn lines_keep_their_times_through_rotations_and_a_restart() {
    let folder = tempfile::tempdir().expect("folder");
    let path = folder.path().join("log");
    let (mut writer, journal) = (open(&path).expect("opens"), Journal::new(path.clone(), at(0)));
    for second in 1..=7 {
        writeln!(writer, "{second}").expect("writes");
        journal.tend(4, at(second)).expect("notes");
    }
    let line = |second| format!("1970-01-01T00:16:4{second}.000000000Z {second}\n");
    for journal in [journal, Journal::new(path, at(60))] {
        let first = journal.read(0).expect("reads").0;
        let stamped = journal.stamp(first, read(&journal, 0).as_bytes(), true);
        assert_eq!(String::from_utf8_lossy(&stamped), [5, 6, 7].map(line).concat());
        assert_eq!(journal.stamp(first + 1, b"\n", false), b"\n");
    }
}

#[test]
fn the_notes_of_a_slow_log_are_bounded() {
    let folder = tempfile::tempdir().expect("folder");
    let path = folder.path().join("log");
    let full = times::MAX_NOTES * 16;
    open(&times::path(&path)).and_then(|file| file.set_len(full)).expect("fills");
    Times::open(&path).and_then(|mut times| times.push((at(1), 1))).expect("notes");
    assert_eq!(length(&times::path(&path)).expect("exists"), full / 2 + 16);
}
