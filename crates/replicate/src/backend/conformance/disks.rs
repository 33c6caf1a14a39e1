//! Disks that are well and disks that are not: a backend has to tell the one from the other, and to go on by
//! itself once the disk is well again. And volumes that outgrew their limits, which are replicated all the same.

use std::fs::OpenOptions;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Backend, Check, V, get, guid, put, send, take};

pub(super) const CHECKS: [(&str, Check); 3] = [
    ("a disk that is well is known to be", probe),
    ("a volume over its limit is still replicated", over_limit),
    ("live data and snapshots are measured apart", space),
];

fn probe(master: &dyn Backend, _: &dyn Backend) {
    for _ in 0..2 {
        master.probe().expect("it is well");
    }
    master.write_stamp("a:1").expect("it is written");
    assert!(master.volumes().expect("volumes").is_empty(), "what was written is no volume");
    master.create(V).expect("create");
    assert_eq!(master.read_stamp(V).expect("it is read"), "a:1");
}

fn space(master: &dyn Backend, replica: &dyn Backend) {
    const SIZE: u64 = 1 << 20;
    let Some(pool) = master.pool_space().expect("pool") else { return };
    assert!(pool.used_bytes > 0 && pool.free_bytes > 0, "{pool:?}");
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    for number in 1..=4 {
        let mut noise = blake3::Hasher::new().update(&[number]).finalize_xof().take(SIZE);
        let file = OpenOptions::new().write(true).create(true).truncate(true).open(live.join("a"));
        std::io::copy(&mut noise, &mut file.expect("open")).expect("write");
        take(master, 1, number).expect("snapshot");
        send(master, replica, (number > 1).then(|| guid(number - 1)));
    }
    replica.settle(V).expect("settle");
    for backend in [master, replica] {
        let space = backend.volume_space(V).expect("space");
        assert!((SIZE..SIZE * 3 / 2).contains(&space.live_bytes), "{space:?}");
        assert!((3 * SIZE..5 * SIZE).contains(&space.snapshot_bytes), "{space:?}");
    }
}

fn over_limit(master: &dyn Backend, replica: &dyn Backend) {
    const LIMIT: Option<u64> = Some(10_000);
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    put(&live, "a", &"within ".repeat(1000));
    take(master, 1, 1).expect("snapshot");
    send(master, replica, None);
    replica.limit(V, LIMIT).expect("limit");
    put(&live, "a", &"beyond ".repeat(10_000));
    // It takes next to nothing, whatever its length says.
    let sparse = OpenOptions::new().write(true).create_new(true).open(live.join("sparse"));
    sparse.and_then(|file| file.set_len(4 << 20)).expect("a hole");
    take(master, 1, 2).expect("snapshot");
    send(master, replica, Some(guid(1)));
    // The master's own is lowered below what there is.
    master.limit(V, LIMIT).expect("limit");
    take(master, 2, 3).expect("a new epoch opens with a snapshot of its own");
    send(master, replica, Some(guid(2)));
    let usage = replica.usage(V).expect("usage");
    assert_eq!(usage.limit_bytes, LIMIT);
    assert!(usage.referenced_bytes > 10_000, "it tells who is over: {usage:?}");
    let copy = replica.promote(V).expect("promote");
    assert_eq!(get(&copy, "a"), get(&live, "a"));
}

/// Makes the disk of a backend that keeps its volumes in this folder one that can only be read, and well again.
/// Needs root.
pub fn tells_of_a_read_only_disk(backend: &dyn Backend, home: &Path) {
    backend.probe().expect("it is well");
    let cause = ReadOnly::new(home);
    let told = backend.probe().expect_err("nothing can be written").to_string();
    assert!(told.contains("Read-only"), "{told}");
    drop(cause);
    backend.probe().expect("it is well again");
}

/// A folder that can only be read while this lives.
pub(crate) struct ReadOnly(PathBuf);

impl ReadOnly {
    pub(crate) fn new(folder: &Path) -> Self {
        let mount = |args: &[&str]| {
            let ran = Command::new("mount").args(args).arg(folder).output().expect("mount");
            assert!(ran.status.success(), "this test needs root: {ran:?}");
        };
        mount(&["--bind", folder.to_str().expect("text")]);
        let made = Self(folder.to_owned());
        mount(&["-o", "remount,bind,ro"]);
        made
    }
}

impl Drop for ReadOnly {
    fn drop(&mut self) {
        let ran = Command::new("umount").arg("--lazy").arg(&self.0).status();
        assert!(ran.is_ok_and(|status| status.success()));
    }
}
