//! Tests for which a ZFS has to be there: see the module above.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use flocker_base::{Epoch, SystemClock, VolumeId, WallTime};
use flocker_replicate::backend::conformance;
use flocker_replicate::{Backend, Guid, SnapshotInfo, Still, StreamHeader, ZfsBackend};

mod encrypted;
mod faults;
mod interrupted;

/// Set if `zfs-fuse` is to be started first.
pub(super) const FUSE: &str = "FLOCKER_TEST_ZFS_FUSE";

/// Runs a program that has to end well.
fn run(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    let complaint = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {args:?}: {complaint}");
    String::from_utf8(output.stdout).expect("text")
}

/// Starts the one daemon of this process, if it is to have one. It ends with the namespace.
fn daemon() {
    static STARTED: OnceLock<()> = OnceLock::new();
    STARTED.get_or_init(|| {
        let answers = || {
            let asked = Command::new("zpool").arg("list").stderr(Stdio::null()).output();
            asked.is_ok_and(|output| output.status.success())
        };
        // A process that a test starts finds the test's.
        if is_modern() || answers() {
            return;
        }
        for folder in ["/run/zfs", "/var/lock/zfs", "/var/lib/zfs"] {
            std::fs::create_dir_all(folder).expect("folder");
            run("mount", &["-t", "tmpfs", "none", folder]);
        }
        let start = "zfs-fuse --no-daemon --no-kstat-mount </dev/null >/run/zfs/log 2>&1 &";
        run("sh", &["-c", start]);
        let answered = (0..600).any(|_attempt| answers() || run("sleep", &["0.1"]) == "never");
        assert!(answered, "zfs-fuse does not answer");
    });
}

/// Whether the ZFS of this test is OpenZFS, which can more than the older one.
fn is_modern() -> bool {
    std::env::var_os(FUSE).is_none()
}

/// A pool on a file in memory.
struct Pool {
    name: String,
    folder: tempfile::TempDir,
}

impl Pool {
    fn new(mebibytes: u64) -> Self {
        Self::on(&["disk"], mebibytes)
    }

    /// On so many disks, each of which holds all.
    fn on(disks: &[&str], mebibytes: u64) -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        daemon();
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("flockertest{}-{number}", std::process::id());
        let folder = tempfile::tempdir_in("/dev/shm").expect("folder");
        let disk = |disk: &&str| {
            let disk = folder.path().join(disk);
            File::create(&disk).and_then(|file| file.set_len(mebibytes << 20)).expect("disk");
            disk.to_str().expect("text").to_owned()
        };
        let disks: Vec<String> = disks.iter().map(disk).collect();
        let mirror: &[&str] = if disks.len() > 1 { &["mirror"] } else { &[] };
        let disks: Vec<&str> = disks.iter().map(String::as_str).collect();
        run("zpool", &[&["create", "-m", "none", &name], mirror, &disks].concat());
        Self { name, folder }
    }

    fn backend(&self, name: &str) -> ZfsBackend {
        let dataset = format!("{}/{name}", self.name);
        let folder = self.folder.path().join(name);
        ZfsBackend::open(&dataset, folder, Arc::new(SystemClock)).expect("opens")
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        // What is still mounted may keep it; all of it ends with the namespace, or the machine.
        let _busy = Command::new("zpool").args(["destroy", "-f", &self.name]).output();
    }
}

const V: VolumeId = VolumeId::from_bytes([7; 16]);

/// A backend in a dataset of its own.
struct Node<'a> {
    pool: &'a Pool,
    name: String,
    backend: ZfsBackend,
}

impl<'a> Node<'a> {
    fn new(pool: &'a Pool, name: &str) -> Self {
        Self { pool, name: name.to_owned(), backend: pool.backend(name) }
    }

    /// With a writable volume.
    fn master(pool: &'a Pool, name: &str) -> (Self, PathBuf) {
        let node = Self::new(pool, name);
        node.backend.create(V).expect("create");
        let live = node.backend.promote(V).expect("promote");
        (node, live)
    }

    /// Closes the backend and opens it again, as after a crash of the process.
    fn reopen(self) -> Self {
        let Self { pool, name, backend } = self;
        drop(backend);
        Self::new(pool, &name)
    }

    fn take(&self, number: u8) -> Option<SnapshotInfo> {
        let now = WallTime::from_millis(u64::from(number));
        self.backend.snapshot(V, Epoch::new(0, 1), now, [number; 16], &Still).expect("snapshot")
    }

    fn newest(&self) -> Option<Guid> {
        self.backend.list(V).ok().and_then(|line| line.last().map(|info| info.guid))
    }

    /// The newest snapshot as a stream.
    fn stream(&self, base: Option<Guid>) -> (StreamHeader, Vec<u8>) {
        let newest = self.newest().expect("a snapshot");
        let header = self.backend.plan(V, base, newest).expect("plan");
        let mut bytes = Vec::new();
        self.backend.send(&header, 0, &mut bytes).expect("send");
        (header, bytes)
    }

    /// Brings another node up to the newest snapshot, as a session does. Answers how many bytes went.
    fn send_to(&self, other: &Self) -> usize {
        let partial = other.backend.exists(V).expect("exists").then(|| other.backend.partial(V));
        let header = match partial.transpose().expect("partial").flatten() {
            Some(header) => header,
            None => self.stream(other.newest()).0,
        };
        let offset = other.backend.received(&header).expect("received");
        let token = other.backend.resume_token(&header).expect("token");
        let mut bytes = Vec::new();
        self.backend.send_rest(&header, offset, &token, &mut bytes).expect("send");
        other.backend.receive(&header, offset, &mut bytes.as_slice()).expect("receive");
        bytes.len()
    }

    /// A snapshot's full name. Its guid is the fifth part from behind.
    fn snapshot(&self, number: u8) -> String {
        let root = format!("{}/{}", self.pool.name, self.name);
        let listing = run("zfs", &["list", "-H", "-r", "-t", "snapshot", "-o", "name", &root]);
        let guid = format!("{number:02x}").repeat(16);
        let found = listing.lines().find(|name| name.rsplit('-').nth(4) == Some(&guid));
        found.unwrap_or_else(|| panic!("no snapshot {number} in {listing}")).to_owned()
    }
}

/// Bytes of which no block compresses, the same for each seed.
fn noise(seed: u64, len: usize) -> Vec<u8> {
    /// More than a block has.
    const DIFFERENT: usize = 256 * 1024;
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    let next = std::iter::repeat_with(|| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    });
    let some: Vec<u8> = next.take(len.min(DIFFERENT).div_ceil(8)).flatten().collect();
    let mut all = some.repeat(len.div_ceil(DIFFERENT));
    all.truncate(len);
    all
}

/// It takes longest, so its name sorts first and the other tests run beside it.
#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_backend_on_zfs_conforms() {
    let pool = Pool::new(512);
    let number = AtomicU32::new(0);
    // `zfs receive` reads a stream as it comes, and the user-space ZFS hangs on some that are spoilt. What carries
    // a stream to it is encrypted and authenticated. The machine that has the other one has no FUSE.
    let but = if is_modern() { conformance::MOUNTED } else { conformance::FLIPPED_BITS };
    conformance::run_but(&[but], &|| {
        let number = number.fetch_add(1, Ordering::Relaxed);
        let made = |side| Box::new(pool.backend(&format!("{side}-{number}"))) as Box<dyn Backend>;
        (made("master"), made("replica"))
    });
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_process_killed_at_any_byte_of_a_stream_loses_nothing() {
    let open = |place: &str| -> Box<dyn Backend> {
        let (dataset, folder) = place.split_once(' ').expect("a dataset and a folder");
        Box::new(ZfsBackend::open(dataset, folder, Arc::new(SystemClock)).expect("opens"))
    };
    conformance::kills::die(&open);
    let pool = Pool::new(512);
    let place = |side| format!("{}/{side} {}", pool.name, pool.folder.path().join(side).display());
    let test = "inside::a_process_killed_at_any_byte_of_a_stream_loses_nothing";
    // Each takes dozens of commands, for which the user-space ZFS needs a long time.
    let kills = if is_modern() { conformance::kills::KILLS } else { 20 };
    conformance::kills::run(test, kills, &open, ["m", "r"].map(place));
}
