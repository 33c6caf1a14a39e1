//! What a server holds in memory reaches snapshots, restore points and branches.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use flocker_base::{VolumeId, durable};
use flocker_engine::fake::redis::{FakeRedis, Memory, Settings};
use flocker_replicate::Guid;
use tokio::time::sleep;

use crate::agent::wiring::testing::{TestCluster, TestNode, eventually};
use crate::api::{Operations as _, VolumeStatus};

const DUMP: &str = "dump.rdb";

/// A server's data: a number of jobs.
#[derive(Default)]
struct Jobs {
    directory: PathBuf,
    count: AtomicU64,
    saved: AtomicU64,
    cannot_save: AtomicBool,
}

struct Shared(Arc<Jobs>);

impl Memory for Shared {
    fn changes(&self) -> Option<u64> {
        Some(self.0.count.load(Relaxed) - self.0.saved.load(Relaxed))
    }

    fn save(&self) -> bool {
        if self.0.cannot_save.load(Relaxed) {
            return false;
        }
        let count = self.0.count.load(Relaxed);
        self.0.saved.store(count, Relaxed);
        durable::write_plain(&self.0.directory.join(DUMP), count.to_string().as_bytes(), 0o600)
            .is_ok()
    }
}

async fn deploy<'a>(
    cluster: &'a TestCluster,
    service: &str,
    volume: &str,
) -> (&'a TestNode, VolumeId) {
    let file = format!(
        "services: {{db: {{image: db, expose: [1], volumes: ['data:/data'], {service}}}}}
volumes: {{data: {{x-flocker: {{{volume}}}}}}}"
    );
    cluster.up(&file).await;
    cluster.settle().await;
    let (master, instance) = cluster.running("db").await;
    (master, instance.volume)
}

/// Starts a server in the service, and waits until the agent has noticed it.
async fn serve(master: &TestNode, volume: VolumeId, settings: Settings) -> Arc<Jobs> {
    let jobs = Arc::new(Jobs { directory: master.live(volume).unwrap(), ..Jobs::default() });
    let server = FakeRedis::new(settings, Shared(Arc::clone(&jobs)));
    master.engine.add_server(master.service("db").id, server);
    sleep(Duration::from_secs(40)).await;
    jobs
}

fn read(node: &TestNode, volume: VolumeId, snapshot: Guid) -> Option<String> {
    let mut content = Vec::new();
    node.cx.backend.open(volume, snapshot).unwrap().read(DUMP.as_bytes(), 0, &mut content).ok()?;
    String::from_utf8(content).ok()
}

fn newest(node: &TestNode, volume: VolumeId) -> Option<String> {
    read(node, volume, node.cx.backend.list(volume).unwrap().pop()?.guid)
}

async fn status(node: &TestNode) -> VolumeStatus {
    node.api.status().await.unwrap().volumes.remove(0)
}

fn words(command: &str) -> Vec<String> {
    command.split(' ').map(str::to_owned).collect()
}

#[tokio::test]
async fn changes_reach_a_replica_within_seconds() {
    let hardened = Settings {
        command: words(
            "redis-server --requirepass secret --rename-command BGSAVE keep --rename-command CONFIG ",
        ),
        password: Some("secret".to_owned()),
        renamed: vec![("BGSAVE", "keep"), ("CONFIG", "")],
        ..Settings::default()
    };
    for settings in [Settings::default(), hardened] {
        let cluster = TestCluster::with_containers(2).await;
        let (master, volume) = deploy(&cluster, "", "").await;
        let replica = cluster.nodes.iter().find(|node| node.cx.me != master.cx.me).unwrap();
        let jobs = serve(master, volume, settings).await;
        for count in 1..=30 {
            jobs.count.store(count, Relaxed);
            sleep(Duration::from_secs(1)).await;
            let replicated: u64 = newest(replica, volume).map_or(0, |text| text.parse().unwrap());
            assert!(count - replicated <= 6, "the replica has {replicated} of {count} jobs");
        }
        sleep(Duration::from_secs(10)).await;
        assert_eq!(newest(replica, volume).as_deref(), Some("30"));
        assert_eq!(status(replica).await.unsaved, None);
    }
}

#[tokio::test]
async fn a_cache_and_a_server_with_an_append_only_file_are_left_alone() {
    let locked_cache = Settings {
        command: words("redis-server --save "),
        password: Some("unknown".to_owned()),
        ..Settings::default()
    };
    for settings in [
        Settings { is_cache: true, ..Settings::default() },
        Settings { appends: true, ..Settings::default() },
        locked_cache,
    ] {
        let cluster = TestCluster::with_containers(1).await;
        let (master, volume) = deploy(&cluster, "", "").await;
        let jobs = serve(master, volume, settings).await;
        jobs.count.store(1, Relaxed);
        sleep(Duration::from_secs(60)).await;
        master.run("flocker snapshot create data").await.unwrap();
        assert_eq!(jobs.saved.load(Relaxed), 0);
        assert_eq!(status(master).await.unsaved, None);
    }
}

#[tokio::test]
async fn snapshots_on_request_and_restore_points_have_everything() {
    let cluster = TestCluster::with_containers(1).await;
    let (master, volume) = deploy(&cluster, "", "snapshot-every: never").await;
    let jobs = serve(master, volume, Settings::default()).await;
    for (count, command) in
        [(1, "snapshot create data"), (2, "-p test snapshot create --all --name mine")]
    {
        jobs.count.store(count, Relaxed);
        sleep(Duration::from_secs(20)).await;
        let unsaved = status(master).await.unsaved.unwrap();
        assert!(unsaved.age_ms >= Some(20_000) && unsaved.error.is_none(), "{unsaved:?}");
        master.run(&format!("flocker {command}")).await.unwrap();
        assert_eq!(newest(master, volume), Some(count.to_string()), "{command}");
    }
}

#[tokio::test]
async fn status_says_why_a_server_does_not_save() {
    for (settings, reason) in [
        (Settings::default(), "its last save has failed"),
        (Settings { password: Some("unknown".to_owned()), ..Settings::default() }, "no password"),
        (
            Settings { renamed: vec![("BGSAVE", "")], ..Settings::default() },
            "does not allow BGSAVE",
        ),
    ] {
        let cluster = TestCluster::with_containers(2).await;
        let (master, volume) = deploy(&cluster, "", "").await;
        let other = cluster.nodes.iter().find(|node| node.cx.me != master.cx.me).unwrap();
        let jobs = serve(master, volume, settings).await;
        jobs.cannot_save.store(true, Relaxed);
        jobs.count.store(1, Relaxed);
        sleep(Duration::from_secs(10)).await;
        let warnings = other.api.status().await.unwrap().attention;
        assert!(warnings.iter().any(|entry| entry.text.contains(reason)), "{warnings:#?}");
        master.run("flocker snapshot create data").await.unwrap();
        assert!(master.event_kinds().await.contains(&"snapshot.not-readied".to_owned()));
    }
}

#[tokio::test]
async fn what_a_deposed_service_saves_on_exit_is_in_the_branch() {
    for (service, seconds, is_saved) in
        [("", 45, true), ("", 300, true), ("privileged: true", 45, false)]
    {
        let cluster = TestCluster::with_containers(3).await;
        let (master, volume) = deploy(&cluster, service, "replicas: 2, remote-replicas: 0").await;
        sleep(Duration::from_secs(10)).await;
        let db = master.service("db");
        master.engine.save_on_exit(db.id, master.live(volume).unwrap().join(DUMP));
        cluster
            .isolate(cluster.nodes.iter().position(|node| node.cx.me == master.cx.me).unwrap())
            .await;
        sleep(Duration::from_secs(seconds)).await;
        // The guard would kill it after a minute.
        assert_eq!(master.instance(&db).await.is_some(), seconds < 60);
        cluster.heal().await;
        let is_replica = async || master.cx.volumes.promoted.epoch(volume).is_none().then_some(());
        eventually("the old master is a replica", is_replica).await;
        let branches = master.cx.backend.branches(volume).unwrap();
        let mut snapshots = branches.iter().flat_map(|branch| &branch.snapshots);
        assert_eq!(
            snapshots.any(|tip| read(master, volume, tip.guid).is_some()),
            is_saved,
            "{service}"
        );
    }
}
