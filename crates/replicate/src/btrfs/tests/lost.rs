//! A disk that does not take what it is given: the pool's own file has no room on its disk, of which the file
//! system in it knows nothing; or it can only be read all of a sudden.

use std::io;
use std::process::Command;

use super::*;
use crate::backend::conformance::ReadOnly;

/// A disk of its own for a pool's file.
struct Host(tempfile::TempDir);

impl Host {
    fn mount(&self, options: &str) {
        let mut command = Command::new("mount");
        command.args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(self.0.path());
        assert!(command.status().expect("mount").success());
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _last_resort = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
    }
}

#[test]
fn content_that_the_disk_did_not_take_is_not_acknowledged() {
    let source = Disk::new(256);
    let (master, live) = Node::master(&source, "master");
    fs::write(live.join("a"), noise(1, 10_000)).expect("write");
    master.take(1).expect("first");
    let first = master.stream(None);
    // Few and many files, and less than is written out while it comes in.
    fs::write(live.join("a"), noise(2, 9 << 20)).expect("write");
    for number in 0..100 {
        fs::write(live.join(format!("b{number}")), noise(number, 40_000)).expect("write");
    }
    master.take(2).expect("second");
    let (header, bytes) = master.stream(Some([1; 16]));
    assert!(bytes.len() < 16 << 20, "{}", bytes.len());

    let host = Host(tempfile::tempdir().expect("folder"));
    host.mount("size=300m");
    let disk = Disk::mount(tempfile::tempdir_in(host.0.path()).expect("folder"), 256);
    let replica = Node::new(&disk, "replica");
    replica.backend.receive(&first.0, 0, &mut first.1.as_slice()).expect("there is room");
    replica.backend.settle(V).expect("settle");
    // What the file system has of its own has its room, and so has the first content.
    let pool = File::options().write(true).open(disk.folder.path().join("pool")).expect("opens");
    let own = rustix::fs::FallocateFlags::empty();
    rustix::fs::fallocate(&pool, own, 0, 102 << 20).expect("there is room");
    let all = rustix::fs::statvfs(host.0.path()).expect("statvfs");
    let used = (all.f_blocks - all.f_bfree) * all.f_frsize;
    host.mount(&format!("remount,size={}", used + (1 << 20)));
    let lost = replica.backend.receive(&header, 0, &mut bytes.as_slice());
    assert!(matches!(lost, Err(BackendError::Full { .. } | BackendError::Io { .. })), "{lost:?}");
    assert_eq!(replica.newest(), Some([1; 16]), "what was acknowledged stands");
    assert_eq!(replica.backend.received(&header).expect("received"), 0, "it begins anew");
    host.mount("remount,size=300m");
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("there is room again");
    assert_same(&live, &replica.backend.promote(V).expect("promote"));
}

/// A stream with whose first byte a folder becomes read-only, for as long as this lives.
struct Closing<'a> {
    bytes: &'a [u8],
    folder: &'a Path,
    cause: Option<ReadOnly>,
}

impl io::Read for Closing<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.cause.is_none() {
            self.cause = Some(ReadOnly::new(self.folder));
        }
        io::Read::read(&mut self.bytes, buffer)
    }
}

#[test]
fn a_disk_that_turns_read_only_under_a_stream_loses_nothing_and_goes_on() {
    let disk = Disk::new(256);
    let ((master, live), replica) = (Node::master(&disk, "master"), Node::new(&disk, "replica"));
    fs::write(live.join("a"), "first").expect("write");
    master.take(1).expect("first");
    let (header, bytes) = master.stream(None);
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("it is well");
    fs::write(live.join("a"), "second").expect("write");
    fs::write(live.join("b"), "new").expect("write");
    master.take(2).expect("second");
    let (header, bytes) = master.stream(Some([1; 16]));

    let mut closing = Closing { bytes: &bytes, folder: &replica.path, cause: None };
    let told = replica.backend.receive(&header, 0, &mut closing).expect_err("refused").to_string();
    assert!(told.contains("Read-only"), "{told}");
    assert_eq!(replica.newest(), Some([1; 16]), "what was acknowledged stands");
    let mut content = Vec::new();
    replica.backend.open(V, [1; 16]).expect("open").read(b"a", 0, &mut content).expect("read");
    assert_eq!(content, b"first");
    drop(closing);

    assert_eq!(replica.backend.received(&header).expect("received"), 0, "it begins anew");
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("it is well again");
    assert_eq!(replica.backend.branches(V).expect("branches"), [], "nobody wrote by hand");
    assert_same(&live, &replica.backend.promote(V).expect("promote"));
}
