//! What happens to disks, and what people do to them: it is told, nothing is lost, and replication goes on
//! by itself once the cause is gone.

use std::os::unix::fs::FileExt;
use std::process::Command;

use super::*;
use crate::backend::conformance::ReadOnly;
use crate::replicator::rejected_bases::REFUSALS;

/// Those that any backend on a disk has to stand.
pub(super) const ALL: [fn(); 5] = [
    a_replica_that_refuses_all_changes_gets_a_whole_copy,
    a_copy_that_someone_moved_away_comes_anew,
    a_quiet_volumes_copy_that_someone_moved_away_comes_anew,
    what_someone_wrote_to_a_replica_is_kept_apart_and_replaced,
    a_disk_that_is_read_only_for_a_while_is_told_of,
];

impl Node {
    fn volume(&self) -> PathBuf {
        self.home.join("volumes").join(V.to_string())
    }

    /// Where a person can write to a replica.
    fn by_hand(&self) -> PathBuf {
        let (next, live) = (self.volume().join("receiving"), self.volume().join("live"));
        if next.exists() { next } else { live }
    }

    /// Whether the file is this in its newest snapshot.
    fn holds(&self, content: &str) -> bool {
        self.guids().pop().is_some_and(|newest| self.content(newest, "file") == content)
    }

    fn content(&self, snapshot: Guid, name: &str) -> String {
        let mut bytes = Vec::new();
        let tree = self.backend.open(V, snapshot).expect("open");
        tree.read(name.as_bytes(), 0, &mut bytes).expect("read");
        String::from_utf8(bytes).expect("text")
    }
}

#[tokio::test]
async fn a_copy_that_someone_moved_away_comes_anew() {
    let net = Arc::new(Net::default());
    let (a, b) = (dir_node(&net, 1), dir_node(&net, 2));
    let live = a.lead(1);
    put(&live, "file", "first");
    a.to(&b).await.expect("replicated");
    fs::rename(b.volume(), b.home.join("away")).expect("by hand");
    put(&live, "file", "second");
    a.to(&b).await.expect("it is sent anew");
    assert_eq!(b.guids(), a.guids()[1..]);
    put(&live, "file", "third");
    a.to(&b).await.expect("and goes on");
    assert_eq!(get(&b.backend.promote(V).expect("promote"), "file"), "third");
}

#[tokio::test]
async fn a_replica_that_refuses_all_changes_gets_a_whole_copy() {
    const LARGE: usize = 200_000;
    let net = Arc::new(Net::default());
    let (a, b) = (dir_node(&net, 1), dir_node(&net, 2));
    let live = a.lead(1);
    fs::write(live.join("large"), crate::dir::tests::noise(1, LARGE)).expect("write");
    a.to(&b).await.expect("replicated");
    for (refusals, whole) in [(REFUSALS - 1, false), (REFUSALS, true), (1, false)] {
        put(&live, "file", &format!("after {refusals}"));
        for _ in 0..refusals {
            net.flips.lock().expect("lock").push(0);
            a.to(&b).await.expect_err("it is refused");
        }
        let sent = a.replicator.inner.send(V, b.id).await.expect("it goes on");
        assert_eq!(sent.bytes > LARGE as u64, whole, "{refusals}: {} bytes", sent.bytes);
        assert_eq!(b.guids(), a.guids(), "and it keeps what it had");
    }
    assert_eq!(b.backend.branches(V).expect("branches"), []);
    assert_eq!(get(&b.backend.promote(V).expect("promote"), "file"), "after 1");
}

#[tokio::test]
async fn a_quiet_volumes_copy_that_someone_moved_away_comes_anew() {
    let net = Arc::new(Net::default());
    let (a, b) = (dir_node(&net, 1), dir_node(&net, 2));
    put(&a.lead(1), "file", "the only one");
    a.duty(1, 5, &[&b]);
    let stop = CancellationToken::new();
    let watching = async {
        let acked = |volume: &VolumeProgress| volume.replicas[&b.id].acked.is_some();
        let mut progress = a.replicator.progress();
        let replicated = progress.wait_for(|all| all.get(&V).is_some_and(acked)).await;
        drop(replicated.expect("replicated"));
        b.settled().await;
        fs::rename(b.volume(), b.home.join("away")).expect("by hand");
        let mut heads = b.replicator.heads();
        a.replicator.returned(b.id);
        let whole = |heads: &Arc<Heads>| heads.contains_key(&V) && b.guids() == a.guids();
        drop(heads.wait_for(whole).await.expect("it is sent anew"));
        stop.cancel();
    };
    tokio::join!(a.replicator.run(stop.clone()), in_time(watching));
    assert_eq!(get(&b.backend.promote(V).expect("promote"), "file"), "the only one");
}

#[tokio::test]
async fn what_someone_wrote_to_a_replica_is_kept_apart_and_replaced() {
    let net = Arc::new(Net::default());
    for (goes_on, adds) in [(true, true), (false, true), (true, false), (false, false)] {
        let (a, b) = (dir_node(&net, 1), dir_node(&net, 2));
        let live = a.lead(1);
        // As long as what is written over it: only its time tells.
        put(&live, "file", "the true one");
        put(&live, "other", "untouched");
        a.to(&b).await.expect("replicated");
        let by_hand = b.by_hand();
        // In place, and a moment before the next stream or the promotion: nothing has reached the disk.
        let file = fs::File::options().write(true).open(by_hand.join("file")).expect("open");
        file.write_all_at(b"by hand only", 0).expect("write");
        if adds {
            put(&by_hand, "new", "also by hand");
        }
        if goes_on {
            put(&live, "file", "the next one");
            a.to(&b).await.expect("replicated");
        }
        let copy = b.backend.promote(V).expect("promote");
        assert_eq!(get(&copy, "file"), get(&live, "file"), "{goes_on}");
        assert_eq!(get(&copy, "other"), "untouched");
        assert!(!copy.join("new").exists(), "{goes_on}");
        let branches = b.backend.branches(V).expect("branches");
        let [branch] = &branches[..] else { panic!("{goes_on}: {branches:?}") };
        assert!(branch.name.starts_with("by-hand-"), "{}", branch.name);
        let kept = branch.snapshots[0].guid;
        assert_eq!(b.content(kept, "file"), "by hand only");
        if adds {
            assert_eq!(b.content(kept, "new"), "also by hand");
        }
        assert_eq!(b.guids(), a.guids(), "the main line knows nothing of it");
    }
}

#[tokio::test]
async fn a_disk_that_is_read_only_for_a_while_is_told_of() {
    let net = Arc::new(Net::default());
    let (a, b) = (dir_node(&net, 1), dir_node(&net, 2));
    let live = a.lead(1);
    put(&live, "file", "first");
    a.to(&b).await.expect("replicated");
    a.duty(1, 5, &[&b]);
    let stop = CancellationToken::new();
    let mut progress = a.replicator.progress();
    let told = |why: &Option<String>| why.as_ref().is_some_and(|why| why.contains("Read-only"));
    let acked = |volume: &VolumeProgress, b: &Node| {
        let held = volume.replicas.get(&b.id).filter(|replica| replica.error.is_none());
        held.is_some_and(|held| held.acked_guid == volume.newest.as_ref().map(|info| info.guid))
    };
    let watching = async {
        let cause = a.at_once(|| {
            put(&live, "file", "second");
            ReadOnly::new(&a.home)
        });
        let cause = cause.await;
        progress
            .wait_for(|all| all.get(&V).is_some_and(|volume| told(&volume.snapshot_error)))
            .await
            .expect("the master's disk");
        drop(cause);
        let second = |volume: &VolumeProgress| acked(volume, &b) && b.holds("second");
        progress.wait_for(|all| all.get(&V).is_some_and(second)).await.expect("it goes on");
        b.settled().await;
        let cause = ReadOnly::new(&b.home);
        a.at_once(|| put(&live, "file", "third!")).await;
        let refuses = |volume: &VolumeProgress| {
            volume.replicas.get(&b.id).is_some_and(|replica| told(&replica.error))
        };
        progress
            .wait_for(|all| all.get(&V).is_some_and(refuses))
            .await
            .expect("the replica's disk");
        drop(cause);
        let third = |volume: &VolumeProgress| acked(volume, &b) && b.holds("third!");
        progress.wait_for(|all| all.get(&V).is_some_and(third)).await.expect("it goes on");
        stop.cancel();
    };
    tokio::join!(a.replicator.run(stop.clone()), in_time(watching));
    assert_eq!(a.guids().len(), 3, "one for each change");
    assert_eq!(a.guids(), b.guids());
    assert_eq!(get(&b.backend.promote(V).expect("promote"), "file"), "third!");
}

/// A small file system in memory.
struct Small(tempfile::TempDir);

impl Small {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("folder");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=16m", "none"]).arg(folder.path());
        assert!(mount.status().is_ok_and(|status| status.success()), "this test needs root");
        Self(folder)
    }

    /// Fills it up but for so many bytes.
    fn fill(&self, but: u64) -> PathBuf {
        let room = rustix::fs::statvfs(self.0.path()).expect("statvfs");
        let filler = self.0.path().join("filler");
        let len = usize::try_from(room.f_bavail * room.f_frsize - but).expect("small");
        fs::write(&filler, vec![1_u8; len]).expect("write");
        filler
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        let _used = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
    }
}

#[tokio::test]
async fn a_disk_that_is_really_full_on_either_side_is_told_of_and_goes_on_with_room() {
    let (net, disks) = (Arc::new(Net::default()), [Small::new(), Small::new()]);
    let node = |number: u8| {
        let home = disks[usize::from(number) - 1].0.path().join("node");
        node_on(&net, number, Arc::new(DirBackend::open(home).expect("dir")), None)
    };
    let (a, b) = (node(1), node(2));
    let live = a.lead(1);
    put(&live, "file", "first");
    a.to(&b).await.expect("replicated");
    for (disk, seed) in disks.iter().zip(1..) {
        let noise = crate::dir::tests::noise(seed, 1 << 20);
        fs::write(live.join("file"), &noise).expect("write");
        let before = b.guids();
        let filler = disk.fill(500_000);
        let full = a.to(&b).await.expect_err("it does not fit").to_string();
        assert!(full.contains("not enough free space to"), "{full}");
        assert_eq!(b.guids(), before, "what was acknowledged stands");
        fs::remove_file(filler).expect("remove");
        a.to(&b).await.expect("it fits now");
        assert_eq!(b.guids(), a.guids());
    }
    let copy = b.backend.promote(V).expect("promote");
    assert!(
        fs::read(copy.join("file")).expect("read") == fs::read(live.join("file")).expect("read")
    );
}
