//! Each thing that a node can lose, on each storage, for a master and a replica, while the cluster runs and while it is off.
//!
//! The service must continue with all its data. The node must then have a whole replica again, or status must name
//! a problem. A split log needs a container, so `scripts/checks/log-directory` has its loss.

use flocker::api::Severity;
use flocker_chaos::workload::http::HttpClient;

use super::*;

const ANSWER: Duration = Duration::from_secs(3);
/// A disk that takes no writes is given up after 20 s.
const RECOVERY: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Storage {
    Dir,
    Btrfs,
    Zfs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    LiveData,
    /// An empty directory has taken its place.
    ReplacedLiveData,
    Snapshots,
    Record,
    Pool,
    StateDirectory,
}

/// The shell command for a loss, in the state directory, with the volume's id in `$id`.
const fn command(storage: Storage, loss: Loss) -> &'static str {
    match (storage, loss) {
        (Storage::Dir, Loss::LiveData) => "rm -r volumes/volumes/$id/live",
        (Storage::Dir, Loss::ReplacedLiveData) => "cd volumes/volumes/$id; rm -r live; mkdir live",
        (Storage::Dir, Loss::Snapshots) => "rm volumes/volumes/$id/packs/*",
        (Storage::Dir, Loss::Record) => "rm volumes/volumes/$id/state",
        (Storage::Dir, Loss::Pool) => "mv volumes ../gone",
        (Storage::Btrfs, Loss::LiveData) => "cd pool/flocker/volumes/$id; rm -rf live receiving",
        (Storage::Btrfs, Loss::ReplacedLiveData) => {
            "cd pool/flocker/volumes/$id; if [ -e live ]; then rm -r live; mkdir live; else rm -r receiving; fi"
        }
        (Storage::Btrfs, Loss::Snapshots) => {
            "btrfs subvolume delete pool/flocker/volumes/$id/snapshots/*"
        }
        (Storage::Btrfs, Loss::Record) => "rm pool/flocker/volumes/$id/state",
        (Storage::Btrfs, Loss::Pool) => "rm pool.btrfs",
        (Storage::Zfs, Loss::LiveData | Loss::ReplacedLiveData) => {
            "for old in $(zfs list -H -o name -t snapshot -r tank/flocker/$id); do zfs release flocker $old || true; done; \
             for set in $(zfs list -H -o name -r tank/flocker/$id | tail -n +2); do \
               for try in $(seq 50); do zfs destroy -r $set && continue 2; sleep 0.1; done; exit 1; done"
        }
        (Storage::Zfs, Loss::Snapshots) => {
            "for old in $(zfs list -H -o name -t snapshot -r tank/flocker/$id); do \
               zfs release flocker $old || true; \
               zfs destroy $old; done"
        }
        (Storage::Zfs, Loss::Record) => "rm zfs/records/$id",
        // The pool is busy until ZFS has closed the files of the processes that were just killed.
        (Storage::Zfs, Loss::Pool) => {
            "for try in $(seq 50); do zpool destroy -f tank && exit; sleep 0.1; done; false"
        }
        (_, Loss::StateDirectory) => "mv $PWD $PWD.gone",
    }
}

struct Cluster {
    /// Dropped first, so that the mesh can remove its directory.
    _mounted: Mounted,
    mesh: Mesh,
    storage: Storage,
    zfs: Option<(Zfs, Network)>,
    lines: Vec<String>,
}

impl Cluster {
    async fn start(storage: Storage, size: usize) -> Result<Self> {
        let (mesh, zfs) = match storage {
            Storage::Dir => (Mesh::start_with(&NODES[..size], &["--storage", "dir"]).await?, None),
            Storage::Btrfs => (Mesh::start_with(&NODES[..size], &STORAGE).await?, None),
            Storage::Zfs => {
                let network = Network::claim(3)?;
                let (mesh, zfs) = on_zfs(&network, size).await?;
                (mesh, Some((zfs, network)))
            }
        };
        let homes = mesh.nodes().iter().map(Node::state_dir);
        let pools =
            homes.flat_map(|home| [home.join("pool"), home.with_extension("gone").join("pool")]);
        let mounted = Mounted(pools.collect());
        mesh.deploy(SNAPSHOT_EVERY).await?;
        let mut cluster = Self { mesh, storage, zfs, _mounted: mounted, lines: Vec::new() };
        cluster.write("january").await?;
        Ok(cluster)
    }

    async fn append(&mut self, through: usize, line: &str) -> Result<()> {
        let mut client = HttpClient::new(self.mesh.nodes()[through].http(), HOST);
        client.post(line, PATIENCE).await.map_err(|why| anyhow::anyhow!("cannot write: {why}"))?;
        self.lines.push(line.to_owned());
        Ok(())
    }

    /// Returns once every replica has the line.
    async fn write(&mut self, line: &str) -> Result<()> {
        self.append(0, line).await?;
        self.mesh.nodes()[0].run(&["snapshot", "create", VOLUME]).await?;
        let copies = self.mesh.nodes().len();
        self.mesh
            .until(0, PATIENCE, "all have it", |status| settled(status, copies))
            .await
            .map(drop)
    }

    /// Runs a command in a node's state directory. On btrfs, the pool of a stopped node is mounted meanwhile.
    fn shell(&self, node: usize, id: &str, command: &str) -> Result<()> {
        let home = self.mesh.nodes()[node].state_dir();
        let is_unmounted = self.storage == Storage::Btrfs && !home.join("pool/flocker").exists();
        let command = if is_unmounted && command.contains("pool/") {
            format!("mount -o loop pool.btrfs pool; trap 'umount pool' EXIT; ({command})")
        } else {
            command.to_owned()
        };
        let script = format!("set -e; cd {}; id={id}; {command}", home.display());
        let launcher = self.zfs.iter().flat_map(|(zfs, _)| zfs.0[node].launcher());
        let mut words = launcher.chain(["sh", "-c", &script].map(str::to_owned));
        let output = Command::new(words.next().context("no program")?).args(words).output()?;
        ensure!(output.status.success(), "{script}: {output:?}");
        Ok(())
    }

    /// Cuts the power of all nodes at once, so that the volume stays where it is.
    async fn switch_off(&mut self, service: u32) -> Result<()> {
        for node in 0..self.mesh.nodes().len() {
            self.mesh.node_mut(node)?.kill().await?;
        }
        processes::kill_group(service)?;
        if self.storage == Storage::Btrfs {
            for node in 0..self.mesh.nodes().len() {
                self.shell(
                    node,
                    "",
                    "for try in $(seq 50); do umount -R pool && exit; sleep 0.1; done; false",
                )?;
            }
        }
        Ok(())
    }

    async fn switch_on(&mut self, nodes: &[usize]) -> Result<()> {
        for node in nodes {
            self.mesh.node_mut(*node)?.start(None)?;
        }
        for node in nodes {
            self.mesh.node_mut(*node)?.wait_until_up().await?;
        }
        Ok(())
    }

    /// Fails at once if the service answers with anything but its data.
    async fn await_service(&self, through: usize) -> Result<()> {
        let began = SystemClock.boot();
        loop {
            let node = &self.mesh.nodes()[through];
            if let Ok(body) = HttpClient::new(node.http(), HOST).get("/entries", ANSWER).await {
                let text = String::from_utf8_lossy(&body);
                ensure!(text.lines().eq(&self.lines), "the service has {text:?}");
                return Ok(());
            }
            let status = self.mesh.status(through).await?;
            ensure!(
                since(began) < millis(RECOVERY),
                "the service is down: {:#?}",
                status.attention
            );
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }

    async fn await_copy_or_problem(&self, victim: usize, through: usize) -> Result<String> {
        let began = SystemClock.boot();
        loop {
            let mut problems = self.mesh.status(through).await?.attention;
            // This machine's own disk may be short of space.
            problems.retain(|problem| !problem.text.contains("MiB free of"));
            if evidence::in_copy(&self.mesh, victim).await.is_ok_and(|lines| lines == self.lines) {
                return Ok("it has a whole copy".to_owned());
            }
            // The node needs a moment to get a copy, and status lists what has just happened.
            if let Some(problem) = problems.first().filter(|_| since(began) > 15_000) {
                return Ok(problem.text.clone());
            }
            ensure!(
                since(began) < millis(RECOVERY),
                "it has no whole copy, and there is no problem"
            );
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    async fn service_and_volume(&self) -> Result<(u32, String)> {
        let status = self.mesh.status(0).await?;
        Ok((status.services[0].pid.context("no process")?, status.volumes[0].id.to_string()))
    }

    async fn lose(&mut self, loss: Loss, is_master: bool, is_running: bool) -> Result<String> {
        self.write("february").await?;
        let master = self.mesh.master(0).await?;
        let victim = if is_master { master } else { (master + 1) % NODES.len() };
        let through = (victim + 1) % NODES.len();
        let (service, id) = self.service_and_volume().await?;
        let command = command(self.storage, loss);
        if is_running {
            // ZFS destroys no dataset that is in use.
            let is_busy = self.storage == Storage::Zfs
                && is_master
                && matches!(loss, Loss::LiveData | Loss::Pool);
            if is_busy {
                self.mesh.node_mut(victim)?.pause()?;
                processes::kill_group(service)?;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            self.shell(victim, &id, command)?;
            if is_busy {
                self.mesh.node_mut(victim)?.resume()?;
            } else {
                // A running service may not notice, so it has to start again.
                processes::kill_group(service)?;
            }
        } else {
            self.switch_off(service).await?;
            self.shell(victim, &id, command)?;
            let is_lost = |node: &usize| *node == victim && loss == Loss::StateDirectory;
            self.switch_on(&Vec::from_iter((0..NODES.len()).filter(|node| !is_lost(node)))).await?;
        }
        self.await_service(through).await?;
        if (self.storage, loss) == (Storage::Zfs, Loss::Snapshots) && is_master && is_running {
            // The dataset may have been rolled back. A failover after the next write would lose that write.
            let status = self.mesh.status(through).await?;
            let has_left = running_on(&status).is_none_or(|node| node != NODES[victim].0);
            ensure!(has_left, "the service has started on a dataset without its snapshots");
        }
        self.append(through, "march").await?;
        let outcome = self.await_copy_or_problem(victim, through).await?;
        self.await_service(through).await?;
        self.mesh.judge_logs()?;
        Ok(outcome)
    }

    fn conclude<T>(&mut self, outcome: Result<T>, what: &str) -> T {
        outcome.unwrap_or_else(|error| {
            self.mesh.keep();
            panic!("{what}: {error:#}\nlogs and state are in {}", self.mesh.folder().display())
        })
    }

    /// Returns the command that status gives for the problem.
    async fn await_critical(&self, through: usize, text: &str) -> Result<Option<String>> {
        let find = |status: &Status| {
            let mut all = status.attention.iter();
            all.find(|entry| entry.severity == Severity::Critical && entry.text.contains(text))
                .cloned()
        };
        let status =
            self.mesh.until(through, PATIENCE, text, |status| find(status).is_some()).await?;
        Ok(find(&status).and_then(|entry| entry.command))
    }

    async fn replace_pool(&self, node: usize, through: usize) -> Result<()> {
        self.await_critical(through, "'flocker repair pool'").await?;
        let node = &self.mesh.nodes()[node];
        let home = node.state_dir().display().to_string();
        node.run(&["repair", "pool", "--yes", "--state-dir", &home]).await?;
        let is_well = |status: &Status| settled(status, 3) && status.attention.is_empty();
        self.mesh.until(through, RECOVERY, "the node has a new pool", is_well).await?;
        let again = node.run(&["repair", "pool", "--yes", "--state-dir", &home]).await;
        ensure!(again.is_err(), "a pool that is there is replaced");
        Ok(())
    }
}

async fn row(storage: Storage, loss: Loss) {
    for (is_master, is_running) in [(true, true), (true, false), (false, true), (false, false)] {
        let role = if is_master { "master" } else { "replica" };
        let state = if is_running { "running" } else { "stopped" };
        let cell = format!("{loss:?} on {storage:?}, {state} {role}");
        let mut cluster = Cluster::start(storage, NODES.len()).await.expect("a cluster");
        let outcome = cluster.lose(loss, is_master, is_running).await;
        say(&format!("{cell}: {}", cluster.conclude(outcome, &cell)));
    }
}

macro_rules! table {
    ($($name:ident: $storage:ident, $loss:ident;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            Box::pin(row(Storage::$storage, Loss::$loss)).await;
        }
    )*};
}

table! {
    live_data_on_dir: Dir, LiveData;
    replaced_live_data_on_dir: Dir, ReplacedLiveData;
    snapshots_on_dir: Dir, Snapshots;
    the_record_on_dir: Dir, Record;
    the_pool_on_dir: Dir, Pool;
    the_state_directory_on_dir: Dir, StateDirectory;
    live_data_on_btrfs: Btrfs, LiveData;
    replaced_live_data_on_btrfs: Btrfs, ReplacedLiveData;
    snapshots_on_btrfs: Btrfs, Snapshots;
    the_record_on_btrfs: Btrfs, Record;
    the_pool_on_btrfs: Btrfs, Pool;
    the_state_directory_on_btrfs: Btrfs, StateDirectory;
    live_data_on_zfs: Zfs, LiveData;
    snapshots_on_zfs: Zfs, Snapshots;
    the_record_on_zfs: Zfs, Record;
    the_pool_on_zfs: Zfs, Pool;
    the_state_directory_on_zfs: Zfs, StateDirectory;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_leave_a_pool_whose_file_is_replaced_and_the_node_gets_a_new_one() {
    let mut cluster = Cluster::start(Storage::Btrfs, 3).await.expect("a cluster");
    let scenario = async {
        let master = cluster.mesh.master(0).await?;
        let other = (master + 1) % NODES.len();
        cluster.shell(master, "", "rm pool.btrfs; touch pool.btrfs")?;
        cluster.await_critical(other, "was deleted or replaced").await?;
        let has_left =
            |status: &Status| running_on(status).is_some_and(|node| node != NODES[master].0);
        cluster.mesh.until(other, PATIENCE, "the service has moved", has_left).await?;
        has_told(&cluster.mesh.nodes()[master], "placement.moved").await?;
        cluster.replace_pool(master, other).await?;
        cluster.await_service(other).await
    };
    let outcome = scenario.await;
    cluster.conclude(outcome, "a deleted pool file");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_starts_without_its_pool_and_gets_a_new_one() {
    let mut cluster = Cluster::start(Storage::Btrfs, 3).await.expect("a cluster");
    let scenario = async {
        let master = cluster.mesh.master(0).await?;
        cluster.switch_off(cluster.service_and_volume().await?.0).await?;
        cluster.shell(master, "", "rm pool.btrfs")?;
        cluster.switch_on(&[0, 1, 2]).await?;
        cluster.await_service(master).await?;
        cluster.replace_pool(master, (master + 1) % NODES.len()).await
    };
    let outcome = scenario.await;
    cluster.conclude(outcome, "a missing pool");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_serves_a_pool_that_returns_but_an_older_one_only_on_request() {
    let mut cluster = Cluster::start(Storage::Btrfs, 1).await.expect("a cluster");
    let scenario = async {
        cluster.switch_off(cluster.service_and_volume().await?.0).await?;
        cluster.shell(0, "", "cp --sparse=always pool.btrfs older; mv pool.btrfs away")?;
        cluster.switch_on(&[0]).await?;
        cluster.await_critical(0, "is missing").await?;
        cluster.shell(0, "", "mv away pool.btrfs")?;
        let node = &cluster.mesh.nodes()[0];
        let began = SystemClock.boot();
        while !node.client().status().await.is_ok_and(|status| settled(&status, 1)) {
            ensure!(since(began) < millis(PATIENCE), "the pool is not opened");
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        cluster.write("february").await?;

        let heads = cluster.mesh.nodes()[0].state_dir().join("heads");
        let before = fs::read(&heads).ok();
        cluster.write("march").await?;
        cluster
            .mesh
            .until(0, PATIENCE, "it is recorded", |_| fs::read(&heads).ok() != before)
            .await?;
        cluster.switch_off(cluster.service_and_volume().await?.0).await?;
        cluster.shell(0, "", "mv older pool.btrfs")?;
        cluster.switch_on(&[0]).await?;
        let command = cluster.await_critical(0, "has gone back").await?.context("no advice")?;
        ensure!(running_on(&cluster.mesh.status(0).await?).is_none(), "it runs on older data");
        cluster.mesh.nodes()[0]
            .run(&Vec::from_iter(command.split(' ').skip(1).chain(["--yes"])))
            .await?;
        cluster.lines.truncate(1);
        cluster.await_service(0).await
    };
    let outcome = scenario.await;
    cluster.conclude(outcome, "an older pool");
}
