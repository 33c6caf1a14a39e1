//! A pool in a file on a disk that fills up.

use std::io::{ErrorKind, Write as _};
use std::process::{Command, Stdio};
use std::time::Duration;

use flocker_base::BootTime;

use super::*;
use crate::btrfs::{Backing, Reservation};

const MIB: u64 = 1 << 20;
const LIMIT: u64 = 8192 * MIB;

/// An ext4 of 4 GiB that holds a pool's file.
struct Server {
    directory: tempfile::TempDir,
    now: BootTime,
}

impl Server {
    fn new() -> Self {
        let server = Self { directory: tempfile::tempdir().unwrap(), now: BootTime::ZERO };
        server.shell("mkdir disk; mkfs.ext4 -q image 4G; mount -o loop image disk");
        server
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn shell(&self, script: &str) {
        let output = Command::new("sh").args(["-ec", script]).current_dir(&self.directory).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    fn open(&self) -> Pool {
        Pool::open_with_limit(&self.path("disk/pool"), LIMIT, &self.path("mounted")).unwrap()
    }

    /// The pool as releases before 0.4.0 made it.
    fn open_sparse(&self) -> Pool {
        Pool::open(&self.path("disk/pool"), LIMIT, &self.path("mounted")).unwrap()
    }

    /// Adjusts the pool for some simulated minutes.
    fn settle(&mut self, reservation: &mut Reservation) {
        self.shell("btrfs filesystem sync mounted");
        for _ in 0..30 {
            self.now = self.now + Duration::from_secs(20);
            if let Err(error) = reservation.adjust(self.now) {
                println!("{error}");
            }
        }
        let offered = rustix::fs::statvfs(self.path("mounted")).unwrap();
        assert!(offered.f_blocks * offered.f_frsize <= self.owned_mib() * MIB);
        assert_eq!(reservation.backing(), Backing::Reserved);
    }

    fn owned_mib(&self) -> u64 {
        fs::metadata(self.path("disk/pool")).unwrap().blocks() * 512 / MIB
    }

    fn fill_disk(&self) {
        self.shell("sync -f disk; fallocate -l 5G disk/big || ! cat /dev/zero >>disk/big");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(
            Command::new("umount")
                .arg("-lq")
                .args([self.path("mounted"), self.path("disk")])
                .status(),
        );
    }
}

#[test]
fn on_a_full_disk_a_write_fails_or_is_kept_also_after_fstrim() {
    let mut server = Server::new();
    let pool = server.open();
    let mut reservation = pool.reservation().unwrap().unwrap();
    server.settle(&mut reservation);
    let owned = server.owned_mib();
    server.shell("fstrim mounted || true; fallocate -l 450M mounted/ballast");
    assert_eq!(server.owned_mib(), owned);

    server.fill_disk();
    server.settle(&mut reservation);
    let content = noise(1, 4 << 20);
    let path = |number: u32| pool.folder().join(number.to_string());
    let (written, error) = (0..200)
        .find_map(|number| Some((number, fs::write(path(number), &content).err()?)))
        .unwrap();
    assert!(written > 4 && error.kind() == ErrorKind::StorageFull, "{written}: {error}");

    drop(reservation);
    pool.clone().unmount().unwrap();
    let mut reservation = server.open().reservation().unwrap().unwrap();
    assert!((0..written).all(|number| fs::read(path(number)).unwrap() == content));
    server.shell("rm disk/big; sync -f disk");
    server.settle(&mut reservation);
    server.shell("fallocate -l 300M mounted/more");
}

#[test]
fn a_pool_grows_to_the_margin_and_gives_space_back_without_changing_a_volume() {
    let mut server = Server::new();
    let mut reservation = server.open().reservation().unwrap().unwrap();
    for number in 0..9 {
        server.settle(&mut reservation);
        server.shell(&format!("fallocate -l 300M mounted/ballast-{number}"));
    }
    server.settle(&mut reservation);
    let left = crate::fs::reserve::all_room(&server.path("disk")).unwrap() / MIB;
    assert!((380..700).contains(&left), "{left} MiB are left");

    // This data lies at the end of the pool, so shrinking relocates it.
    let [master, replica] = ["mounted/master", "mounted/replica"].map(|name| {
        let path = server.path(name);
        Node { backend: BtrfsBackend::open(&path).unwrap(), path }
    });
    master.backend.create(V).unwrap();
    let live = master.backend.promote(V).unwrap();
    fs::write(live.join("a"), noise(1, 9 << 20)).unwrap();
    master.take(1).unwrap();
    let (header, bytes) = master.stream(None);
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).unwrap();

    // The balance does at once what the kernel does within a minute: it frees the empty chunks.
    server.shell("rm mounted/ballast-*; sync -f mounted; btrfs balance start -dusage=0 mounted");
    server.settle(&mut reservation);
    assert!(server.owned_mib() < 1700, "{} MiB are kept", server.owned_mib());
    assert_eq!(master.take(2), None);
    fs::write(live.join("b"), "new").unwrap();
    master.take(3).unwrap();
    let (header, bytes) = master.stream(Some([1; 16]));
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).unwrap();
    assert_eq!(replica.backend.branches(V).unwrap(), []);
    assert_same(&live, &replica.backend.promote(V).unwrap());
}

#[test]
fn a_sparse_pool_that_is_larger_than_its_disk_is_converted_in_use() {
    let mut server = Server::new();
    server.open_sparse();
    server.shell("fallocate -l 6G mounted/ballast");
    let content = noise(1, 9 << 20);
    let mut file = File::create(server.path("mounted/kept")).unwrap();
    file.write_all(&content).and_then(|()| file.sync_all()).unwrap();
    server.shell("rm mounted/ballast");
    let pool = server.open();
    server.settle(&mut pool.reservation().unwrap().unwrap());
    drop(file);
    pool.unmount().unwrap();
    server.shell("btrfs check --check-data-csum disk/pool");
    assert!(fs::read(server.open().folder().join("kept")).unwrap() == content);
}

#[test]
fn a_failed_pool_opens_again_although_another_namespace_has_it_mounted() {
    let server = Server::new();
    let pool = server.open_sparse();
    server.shell("echo kept >mounted/file; mount -o remount,ro mounted");
    pool.remount().unwrap();
    server.shell("touch mounted/writable; sync -f mounted");

    let mut other = Command::new("unshare");
    other.args(["--mount", "sh", "-c", "echo; exec cat"]).stdin(Stdio::piped());
    let mut other = other.stdout(Stdio::piped()).spawn().unwrap();
    std::io::Read::read_exact(other.stdout.as_mut().unwrap(), &mut [0]).unwrap();
    server.fill_disk();
    server
        .shell("seq 99999 | split -b 999 - mounted/small || true; ! btrfs filesystem sync mounted");
    server.shell("rm disk/big; sync -f disk");
    pool.remount().expect_err("btrfs has aborted");
    pool.check_source().unwrap();

    server.open();
    server.shell("grep kept mounted/file; touch mounted/again; btrfs filesystem sync mounted");
    other.wait().unwrap();
}
