//! Snapshots give way before a small pool is full.

use super::*;
use crate::btrfs::tests::Disk;
use crate::dir::tests::noise;

const MIB: usize = 1 << 20;

async fn thin(node: &Node) -> Vec<Thinned> {
    let sizes = [(V, node.backend.volume_space(V).expect("space"))].into();
    node.replicator.thin(&sizes).await.expect("thins")
}

/// Leaves this much of a disk free, without writing to it.
fn fill(disk: &Disk, free: usize) {
    let pool = crate::fs::reserve::pool_space(&disk.path()).expect("space");
    let file = fs::File::create_new(disk.path().join("filler")).expect("create");
    let len = pool.free_bytes - free as u64;
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, len).expect("allocate");
    file.sync_all().expect("sync");
}

fn rewrite(live: &Path, seed: u64, mebibytes: usize) {
    fs::write(live.join("dump"), noise(seed, mebibytes * MIB)).expect("no write fails");
    fs::File::open(live.join("dump")).and_then(|file| file.sync_all()).expect("no write fails");
}

/// Writes more than the pools hold.
async fn outlasts_the_pool(open: fn(&Disk) -> Arc<dyn Backend>) {
    let (net, disks) = (Arc::new(Net::default()), [Disk::new(256), Disk::new(256)]);
    // A replica leaves the last 64 MiB to its node's services.
    disks.iter().for_each(|disk| fill(disk, 112 * MIB));
    let master = node_on(&net, 1, open(&disks[0]), None);
    let replica = node_on(&net, 2, open(&disks[1]), None);
    let live = master.lead(1);
    master.replicator.inner.progress.send_replace(Arc::new([(V, Default::default())].into()));
    let mut reported = [0; 2];
    for round in 0..24 {
        rewrite(&live, round, 5);
        master.to(&replica).await.expect("replicates");
        for (node, reported) in [&master, &replica].into_iter().zip(&mut reported) {
            *reported += thin(node).await.iter().map(|it| it.removed.len()).sum::<usize>();
        }
    }
    for (node, reported) in [&master, &replica].into_iter().zip(reported) {
        assert!(reported > 0 && reported + node.guids().len() == 24, "{reported} are reported");
    }
    assert_eq!(master.guids().last(), replica.guids().last());
    net.nodes.lock().expect("lock").clear();
    let mut serving = std::mem::take(&mut *net.serving.lock().expect("lock"));
    serving.shutdown().await;
}

#[tokio::test]
async fn snapshots_on_btrfs_give_way_on_master_and_replica() {
    outlasts_the_pool(|disk| Arc::new(disk.backend("node"))).await;
}

#[tokio::test]
async fn snapshots_in_directories_give_way_on_master_and_replica() {
    outlasts_the_pool(|disk| Arc::new(DirBackend::open(disk.path().join("node")).expect("dir")))
        .await;
}

#[tokio::test]
async fn a_base_stays_until_its_replica_fails_and_a_branch_stays_for_good() {
    let (net, disk) = (Arc::new(Net::default()), Disk::new(256));
    let master = node_on(&net, 1, Arc::new(disk.backend("node")), None);
    let live = master.lead(1);
    put(&live, "tail", "kept");
    master.backend.demote(V, &keep(200)).expect("demote").expect("a branch");
    let live = master.lead(1);
    for (round, size) in [(0, 24), (1, 1), (2, 1)] {
        rewrite(&live, round, size);
        master.replicator.snapshot_now(V).await.expect("snapshot");
    }
    fill(&disk, 12 * MIB);
    let line = master.guids();
    assert!(thin(&master).await.is_empty(), "it is not known yet what replicas need");
    let publish = |error: Option<&str>| {
        let replica =
            crate::ReplicaProgress { error: error.map(str::to_owned), ..Default::default() };
        let (replicas, pinned) = ([(store(2), replica)].into(), [(store(2), vec![line[0]])].into());
        let progress = VolumeProgress { replicas, pinned, ..VolumeProgress::default() };
        master.replicator.inner.progress.send_replace(Arc::new([(V, progress)].into()));
    };
    publish(None);
    master.replicator.set_named([(V, vec![line[1]])].into());
    assert!(thin(&master).await.is_empty(), "it has a name");
    master.replicator.set_named([].into());
    assert_eq!(thin(&master).await.len(), 1);
    assert!(thin(&master).await.is_empty());
    assert_eq!(master.guids(), [line[0], line[2]]);
    publish(Some("unreachable"));
    let released: Vec<_> = thin(&master).await.into_iter().map(|it| it.released).collect();
    assert_eq!((released, master.guids()), (vec![vec![store(2)]], vec![line[2]]));
    assert_eq!(master.backend.branches(V).expect("branches").len(), 1);
    net.nodes.lock().expect("lock").clear();
}

#[tokio::test]
async fn a_new_replica_gets_the_newest_snapshot_after_any_number_of_named_ones() {
    let net = Arc::new(Net::default());
    let folder = tempfile::tempdir().expect("a directory");
    let backend = |name: &str| Arc::new(DirBackend::open(folder.path().join(name)).expect("dir"));
    let master = node_on(&net, 1, backend("master"), None);
    let replica = node_on(&net, 2, backend("replica"), None);
    let live = master.lead(1);
    for length in 1..12 {
        put(&live, "note", &"a".repeat(length));
        master.replicator.snapshot_now(V).await.expect("snapshot");
    }
    master.replicator.set_named([(V, master.guids())].into());
    master.to(&replica).await.expect("sends");
    assert_eq!(replica.guids(), master.guids());
}

#[tokio::test]
async fn a_large_quiet_directory_keeps_the_history_that_takes_no_space() {
    let (net, disk) = (Arc::new(Net::default()), Disk::new(256));
    let backend = DirBackend::open(disk.path().join("node")).expect("dir");
    let master = node_on(&net, 1, Arc::new(backend), None);
    let live = master.lead(1);
    master.replicator.inner.progress.send_replace(Arc::new([(V, Default::default())].into()));
    rewrite(&live, 1, 8);
    for text in ["a", "bb", "ccc"] {
        put(&live, "note", text);
        master.replicator.snapshot_now(V).await.expect("snapshot");
    }
    rustix::fs::syncfs(fs::File::open(&live).expect("open")).expect("sync");
    fill(&disk, 24 * MIB);
    assert!(master.backend.pool_space().expect("space").is_some_and(|it| it.is_in_reserve()));
    assert_eq!((thin(&master).await, master.guids().len()), (Vec::new(), 3));
    net.nodes.lock().expect("lock").clear();
}

#[tokio::test]
async fn a_stream_does_not_fill_the_disk_below_a_sparse_pool() {
    let (net, source, host) = (Arc::new(Net::default()), Disk::new(256), Disk::new(256));
    let sparse = Disk::mount(tempfile::tempdir_in(host.path()).expect("a directory"), 1024);
    let master = node_on(&net, 1, Arc::new(source.backend("node")), None);
    let replica = node_on(&net, 2, Arc::new(sparse.backend("node")), None);
    fill(&host, 40 * MIB);
    rewrite(&master.lead(1), 1, 64);
    let error = master.to(&replica).await.expect_err("it does not fit").to_string();
    assert!(error.contains("write more to"), "{error}");
    rewrite(&sparse.path(), 2, 1);
    net.nodes.lock().expect("lock").clear();
    let mut serving = std::mem::take(&mut *net.serving.lock().expect("lock"));
    serving.shutdown().await;
}
