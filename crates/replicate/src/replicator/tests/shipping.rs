//! A database's log between replicators: what a failover finds, and what becomes a branch.

use tokio::time::sleep;

use super::*;
use crate::btrfs::tests::Disk;
use crate::wal::fake::{FakePostgres, recovered};
use crate::{Destroy, FolderTree, PoolSpace};

mod postgres;

/// A master that ships its log and takes no snapshot by itself, and two replicas.
struct Cluster {
    net: Arc<Net>,
    nodes: [Node; 3],
    live: PathBuf,
    shipper: JoinSet<()>,
}

impl Cluster {
    fn new(backend: impl Fn(u8) -> Arc<dyn Backend>) -> Self {
        let net = Arc::new(Net::default());
        let nodes = [1, 2, 3].map(|number| node_on(&net, number, backend(number), None));
        let [master, first, second] = &nodes;
        let live = master.lead(1);
        master.duty(1, 5000, &[first, second]);
        let duties = &master.replicator.inner.duties;
        duties.send_modify(|duties| duties.values_mut().for_each(|duty| duty.early = true));
        Self { net, nodes, live, shipper: JoinSet::new() }
    }

    /// Ships the log, and writes and takes snapshots until the log stands in for them.
    async fn begin(&mut self, mut write: impl FnMut()) {
        let inner = Arc::clone(&self.nodes[0].replicator.inner);
        self.shipper.spawn(async move { crate::replicator::shipping::run(&inner).await });
        let standing_in = async {
            while !self.is_covered() {
                self.snapshot().await;
                write();
                sleep(Duration::from_millis(700)).await;
            }
        };
        in_time(standing_in).await;
    }

    fn is_covered(&self) -> bool {
        self.nodes[0].replicator.defers_snapshots(V)
    }

    async fn snapshot(&self) {
        for replica in &self.nodes[1..] {
            self.nodes[0].to(replica).await.expect("is sent");
        }
    }

    /// Ends the master, and makes a replica the next one, which first fetches from those that it asks.
    async fn fail_over(&mut self, to: usize, asks: &[usize]) -> PathBuf {
        self.shipper.shutdown().await;
        let others = Vec::from_iter(asks.iter().map(|other| self.nodes[*other].id));
        for other in &others {
            self.nodes[to].replicator.fetch(V, *other, PATIENCE).await.expect("is fetched");
        }
        self.nodes[to].replicator.gather_log(V, &others).await;
        self.nodes[to].lead(2)
    }
}

impl Node {
    fn shipments(&self, snapshot: Guid) -> usize {
        self.backend.shipped_log(V).unwrap().unwrap().run(snapshot).unwrap().len()
    }

    fn branched(&self) -> Vec<Option<u64>> {
        let branches = self.backend.branches(V).unwrap().into_iter();
        let snapshots = branches.flat_map(|branch| branch.snapshots);
        snapshots.map(|info| recovered(&*self.backend.open(V, info.guid).unwrap())).collect()
    }
}

fn found_in(live: &Path) -> Option<u64> {
    recovered(&FolderTree::new(live).unwrap())
}

/// The clock is paused, so this returns when all is shipped.
async fn commit(server: &mut FakePostgres, value: u64) {
    server.commit(value, 40_000).unwrap();
    sleep(Duration::from_secs(1)).await;
}

async fn started(backend: impl Fn(u8) -> Arc<dyn Backend>) -> (Cluster, FakePostgres) {
    let mut cluster = Cluster::new(backend);
    let mut server = FakePostgres::start(&cluster.live).unwrap();
    cluster.begin(|| server.commit(server.value() + 1, 70_000).unwrap()).await;
    (cluster, server)
}

/// The same in memory, with each node's storage.
async fn started_in_memory() -> (Cluster, FakePostgres, [Arc<MemoryBackend>; 3]) {
    let storage = [(); 3].map(|()| Arc::new(MemoryBackend::new().unwrap()));
    let backend = |number: u8| storage[usize::from(number) - 1].clone() as Arc<dyn Backend>;
    let (cluster, server) = started(backend).await;
    (cluster, server, storage)
}

/// The first replica has the commits up to 102, and the second a newer snapshot and those up to 101.
async fn with_uneven_replicas(backend: impl Fn(u8) -> Arc<dyn Backend>) -> Cluster {
    let (mut cluster, mut server) = started(backend).await;
    commit(&mut server, 100).await;
    cluster.nodes[0].to(&cluster.nodes[2]).await.expect("is sent");
    server.checkpoint().unwrap();
    commit(&mut server, 101).await;
    let away = cluster.net.nodes.lock().unwrap().remove(&cluster.nodes[2].id).unwrap();
    commit(&mut server, 102).await;
    cluster.shipper.shutdown().await;
    cluster.net.nodes.lock().unwrap().insert(cluster.nodes[2].id, away);
    cluster
}

/// A new master has the longest log that it can reach, and a longer one becomes a branch.
async fn fail_over_in_each_way(backend: impl Fn(u8) -> Arc<dyn Backend>) {
    for (round, to, asks, found, branched) in
        [(0, 1, &[2][..], 102, &[][..]), (10, 2, &[1], 102, &[]), (20, 2, &[], 101, &[Some(102)])]
    {
        let mut cluster = with_uneven_replicas(|number| backend(round + number)).await;
        let live = cluster.fail_over(to, asks).await;
        assert_eq!(found_in(&live), Some(found), "round {round}");
        let (master, replica) = (&cluster.nodes[to], &cluster.nodes[3 - to]);
        let base = *replica.guids().last().unwrap();
        master.to(replica).await.expect("is sent");
        assert_eq!(replica.branched(), branched, "round {round}");
        assert_eq!([master, replica].map(|node| node.shipments(base)), [0, 0]);
    }
}

fn memory(_number: u8) -> Arc<dyn Backend> {
    Arc::new(MemoryBackend::new().unwrap())
}

fn on(disk: &Disk) -> impl Fn(u8) -> Arc<dyn Backend> {
    move |number| Arc::new(disk.backend(&number.to_string())) as Arc<dyn Backend>
}

#[tokio::test(start_paused = true)]
async fn failovers_in_memory_keep_the_shipped_log() {
    fail_over_in_each_way(memory).await;
}

#[tokio::test(start_paused = true)]
async fn failovers_on_btrfs_keep_the_shipped_log_as_root() {
    let disk = Disk::new(512);
    fail_over_in_each_way(on(&disk)).await;
}

#[tokio::test(start_paused = true)]
async fn the_log_continues_a_replicas_old_snapshot_until_the_next_one_supersedes_it() {
    let (mut cluster, mut server) = started(memory).await;
    let [master, current, behind] = &cluster.nodes;
    let old = *current.guids().last().unwrap();
    commit(&mut server, 100).await;
    master.to(current).await.expect("is sent");
    assert_eq!(current.shipments(old), 0);
    commit(&mut server, 101).await;
    assert_eq!(behind.guids().last(), Some(&old));
    for replica in [1, 2] {
        assert_eq!(found_in(&cluster.fail_over(replica, &[]).await), Some(101));
    }
}

#[tokio::test(start_paused = true)]
async fn an_uncovered_change_stops_the_log_until_a_snapshot_has_it() {
    let (mut cluster, mut server) = started(memory).await;
    commit(&mut server, 100).await;
    put(&cluster.live, "pg_hba.conf", "reject");
    commit(&mut server, 101).await;
    commit(&mut server, 102).await;
    assert!(!cluster.is_covered());
    cluster.nodes[0].to(&cluster.nodes[1]).await.expect("is sent");
    commit(&mut server, 103).await;
    assert_eq!(found_in(&cluster.fail_over(1, &[]).await), Some(103));
    assert_eq!(found_in(&cluster.fail_over(2, &[]).await), Some(100));
}

#[tokio::test(start_paused = true)]
async fn no_log_passes_either_fence() {
    let (mut cluster, mut server) = started(memory).await;
    commit(&mut server, 100).await;
    cluster.nodes[1].fence.see(2);
    commit(&mut server, 101).await;
    cluster.nodes[0].fence.lose();
    commit(&mut server, 102).await;
    assert_eq!(found_in(&cluster.fail_over(1, &[]).await), Some(100));
    assert_eq!(found_in(&cluster.fail_over(2, &[]).await), Some(101));
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_was_away_gets_the_log_that_it_has_missed() {
    let (mut cluster, mut server) = started(memory).await;
    let away = cluster.net.nodes.lock().unwrap().remove(&cluster.nodes[1].id).unwrap();
    for value in 100..110 {
        commit(&mut server, value).await;
    }
    cluster.net.nodes.lock().unwrap().insert(cluster.nodes[1].id, away);
    commit(&mut server, 110).await;
    assert_eq!(found_in(&cluster.fail_over(1, &[]).await), Some(110));
}

#[tokio::test(start_paused = true)]
async fn the_first_snapshot_after_a_restart_of_the_server_is_a_base() {
    let (mut cluster, _crashed) = started(memory).await;
    let mut server = FakePostgres::start(&cluster.live).unwrap();
    sleep(Duration::from_millis(1100)).await;
    cluster.snapshot().await;
    commit(&mut server, 100).await;
    assert_eq!(found_in(&cluster.fail_over(1, &[]).await), Some(100));
}

#[tokio::test(start_paused = true)]
async fn an_idle_log_is_not_read_until_a_write_is_reported() {
    let (cluster, mut server, storage) = started_in_memory().await;
    let [master, replica, _] = &cluster.nodes;
    master.replicator.inner.watch(V).await;
    sleep(Duration::from_secs(2)).await;
    let base = *replica.guids().last().unwrap();
    let before = replica.shipments(base);
    commit(&mut server, 100).await;
    assert_eq!(replica.shipments(base), before);
    storage[0].report_write(V);
    sleep(Duration::from_millis(1)).await;
    assert_eq!(replica.shipments(base), before + 1);
}

#[tokio::test(start_paused = true)]
async fn a_replica_without_room_for_its_log_does_not_claim_to_recover() {
    let (cluster, mut server, storage) = started_in_memory().await;
    let replica = &cluster.nodes[1];
    let cover = || cluster.nodes[0].replicator.inner.cover(V);
    commit(&mut server, 100).await;
    let before = cover().complete_at;
    storage[1].set_space(PoolSpace { used_bytes: 1 << 30, free_bytes: 1 << 20 });
    commit(&mut server, 101).await;
    assert_eq!(cover().complete_at, before);
    assert_eq!(replica.replicator.gather_log(V, &[]).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_log_that_does_not_fit_is_left_out_and_becomes_a_branch_later_as_root() {
    let disk = Disk::new(512);
    let (mut cluster, mut server) = started(on(&disk)).await;
    commit(&mut server, 100).await;
    let storage = Arc::clone(&cluster.nodes[1].backend);
    let filler = tempfile::tempfile_in(disk.path()).unwrap();
    while storage.pool_space().unwrap().unwrap().free_bytes > 56 << 20 {
        let end = filler.metadata().unwrap().len();
        rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), end, 1 << 20).unwrap();
    }
    let live = cluster.fail_over(1, &[]).await;
    assert!(found_in(&live).unwrap() < 100);

    let master = &cluster.nodes[1];
    let base = *master.guids().last().unwrap();
    master.replicator.snapshot_as_is(V).await.unwrap();
    assert!(!master.replicator.remove(V, base).await.unwrap(), "the log needs it");
    drop(filler);
    storage.reclaim().unwrap();
    assert!(master.replicator.remove(V, base).await.unwrap());
    assert_eq!(master.branched(), [Some(100)]);
}

#[tokio::test(start_paused = true)]
async fn a_log_beyond_the_volumes_size_lets_its_server_start_as_root() {
    let disk = Disk::new(512);
    let (mut cluster, mut server) = started(on(&disk)).await;
    // The pool keeps accounts from the first limit of a writable volume on.
    cluster.nodes[0].backend.limit(V, Some(1 << 30)).unwrap();
    cluster.nodes[1].backend.limit(V, Some(4 << 20)).unwrap();
    server.commit(100, 6 << 20).unwrap();
    commit(&mut server, 101).await;
    let live = cluster.fail_over(1, &[]).await;
    cluster.nodes[1].backend.reclaim().unwrap();
    assert_eq!(FakePostgres::start(&live).unwrap().value(), 101);
}

/// A replica is deleted with its log only if the master has that.
async fn delete_replicas(backend: impl Fn(u8) -> Arc<dyn Backend>) {
    for (round, leads_in, has_snapshot, branched) in
        [(0, 1, false, None), (10, 2, true, None), (20, 2, false, Some(vec![Some(100)]))]
    {
        let (mut cluster, mut server) = started(|number| backend(round + number)).await;
        commit(&mut server, 100).await;
        cluster.shipper.shutdown().await;
        let [master, replica, _] = &cluster.nodes;
        if has_snapshot {
            master.replicator.snapshot_as_is(V).await.unwrap();
        }
        let lineage = master.backend.lineage(V).unwrap();
        let logs = replica.replicator.logs_of_master(V, lineage, Some(epoch(leads_in))).await;
        let elsewhere = [master.guids(), logs.unwrap()].concat();
        let refused = replica.backend.destroy(V, &Destroy::OnlyIfHeldElsewhere(elsewhere)).err();
        assert_eq!(refused.map(|_unique| replica.branched()), branched, "round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_deletion_in_memory_keeps_log_that_the_master_lacks() {
    delete_replicas(memory).await;
}

#[tokio::test(start_paused = true)]
async fn a_deletion_on_btrfs_keeps_log_that_the_master_lacks_as_root() {
    delete_replicas(on(&Disk::new(512))).await;
}

#[tokio::test(start_paused = true)]
async fn a_replicas_export_has_its_shipped_log() {
    let (cluster, mut server) = started(memory).await;
    commit(&mut server, 100).await;
    let replica = &cluster.nodes[1];
    let folder = tempfile::tempdir().unwrap();
    let into = folder.path().join("export");
    replica.replicator.export(V, *replica.guids().last().unwrap(), into.clone()).await.unwrap();
    assert_eq!(found_in(&into), Some(100));
}
