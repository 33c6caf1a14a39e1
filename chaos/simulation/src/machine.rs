//! A server: its disks, its Docker and guard, and the agent's process, which is restarted when it ends.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use flocker::agent::config::UpOptions;
use flocker::agent::config::storage::StorageChoice;
use flocker::agent::{Platform, RouteLookup};
use flocker::api::client::Client;
use flocker_base::sync::locked;
use flocker_base::{BootTime, Clock as _, Name};
use flocker_gossip::map::free_space::Disk;
use flocker_replicate::backend::memory::{MemoryBackend, Operation};
use flocker_replicate::{DualBackend, PoolSpace};
use flocker_simulator::{Host, Process, guard, now};
use tokio_util::sync::CancellationToken;

pub(crate) mod containers;
pub(crate) mod docker;
mod engine;
pub(crate) mod memory;
mod restic;
pub(crate) mod startup;

use crate::history::history;
use crate::random::{pick, within};
use containers::Containers;

const RESTART_DELAY: Duration = Duration::from_secs(2);

pub(crate) struct Machine {
    pub(crate) index: usize,
    pub(crate) name: String,
    /// The size of its disk, and how much of that is taken while it is not full.
    disk: PoolSpace,
    pub(crate) host: &'static Host,
    /// Its agent's state directory.
    pub(crate) directory: PathBuf,
    /// The pool, and the plain directories.
    pub(crate) storage: [Arc<MemoryBackend>; 2],
    state: Mutex<State>,
    containers: Mutex<Containers>,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) agent: Option<Agent>,
    /// The agent is not started before this.
    pub(crate) down_until: Duration,
    /// It has the floating address before this.
    pub(crate) address_until: BootTime,
    pub(crate) address: Option<Ipv4Addr>,
    /// The token with which its agent is started.
    pub(crate) join: Option<String>,
    pub(crate) shortage: Option<Shortage>,
    /// Added to each answer of Docker.
    pub(crate) docker_delay: Duration,
    pub(crate) is_registry_down: bool,
    pub(crate) images: docker::Images,
}

/// What a disk has run out of.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shortage {
    Bytes,
    /// Writes fail as on a full disk, although bytes are free.
    Inodes,
}

#[derive(Clone)]
pub(crate) struct Agent {
    pub(crate) process: Process,
    pub(crate) shutdown: CancellationToken,
    route_lookup: Arc<OnceLock<RouteLookup>>,
    has_ended: bool,
}

impl Machine {
    pub(crate) fn create(index: u8, join: Option<String>) -> &'static Self {
        let name = format!("n{}", index + 1);
        let directory = std::path::absolute(&name).expect("there is a working directory");
        let address = Ipv4Addr::new(192, 0, 2, index + 1);
        let machine: &Self = Box::leak(Box::new(Self {
            index: index.into(),
            name,
            disk: choose_disk(),
            host: Host::new(address, directory.clone()),
            directory,
            storage: [(); 2].map(|()| Arc::new(MemoryBackend::new().expect("it is created"))),
            state: Mutex::new(State { address: Some(address), join, ..State::default() }),
            containers: Mutex::new(Containers::new(index.into())),
        }));
        machine.reboot();
        machine.set_shortage(None);
        let guard = guard::serve(&machine.directory, |agent, request| {
            machine.containers().ask_guard(agent, request)
        });
        tokio::spawn(guard.expect("it listens"));
        tokio::spawn(docker::serve(machine, &machine.options().docker));
        machine
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    pub(crate) fn containers(&self) -> MutexGuard<'_, Containers> {
        locked(&self.containers)
    }

    pub(crate) fn address(&self) -> Ipv4Addr {
        self.state().address.expect("it has one from the start")
    }

    /// Whether it has the floating address.
    pub(crate) fn has_address(&self) -> bool {
        let now = self.containers().clock.boot();
        now < self.state().address_until
    }

    /// Leaves it the addresses of its peers alone, as if its join line had named a host that is gone.
    pub(crate) fn forget_seeds(&self) {
        self.state().join = None;
        drop(fs::remove_file(self.directory.join("seeds")));
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.directory.join("api.sock")
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(self.socket(), Duration::from_secs(10))
    }

    /// The routes of its proxy, while its agent runs.
    pub(crate) fn route_lookup(&self) -> Option<RouteLookup> {
        self.state().agent.as_ref()?.route_lookup.get().cloned()
    }

    pub(crate) fn set_shortage(&self, shortage: Option<Shortage>) {
        self.state().shortage = shortage;
        let full =
            PoolSpace { used_bytes: self.disk.used_bytes + self.disk.free_bytes, free_bytes: 0 };
        for backend in &self.storage {
            backend.set_space(if shortage == Some(Shortage::Bytes) { full } else { self.disk });
            for operation in [Operation::Snapshot, Operation::Receive] {
                backend.fail(operation, if shortage.is_some() { u32::MAX } else { 0 });
            }
        }
    }

    pub(crate) fn kill_agent(&self) {
        if let Some(agent) = self.state().agent.take() {
            agent.process.kill();
        }
        self.containers().end_pauses();
        fs::remove_file(self.socket()).ok();
    }

    /// Ends all that runs. What has been written stays.
    pub(crate) fn reboot(&self) {
        self.kill_agent();
        self.state().address_until = BootTime::ZERO;
        *self.containers() = Containers::new(self.index);
        let directory = self.directory.join("proc/sys/kernel/random");
        let id = format!("{:08x}-0000-4000-8000-000000000000\n", rand::random::<u32>());
        fs::create_dir_all(&directory)
            .and_then(|()| fs::write(directory.join("boot_id"), id))
            .expect("it is written");
    }

    pub(crate) fn tick(&'static self) {
        let mut state = self.state();
        self.containers().tick(state.shortage.is_some());
        if state.agent.as_ref().is_some_and(|agent| agent.has_ended) {
            state.down_until = state.down_until.max(now() + RESTART_DELAY);
            drop(state);
            self.kill_agent();
        } else if state.agent.is_none() && now() >= state.down_until {
            let shutdown = CancellationToken::new();
            let signal = shutdown.clone();
            let route_lookup = Arc::new(OnceLock::new());
            let slot = Arc::clone(&route_lookup);
            let process = self.host.spawn(&self.name, || self.run_agent(signal, slot));
            state.agent = Some(Agent { process, shutdown, route_lookup, has_ended: false });
        }
    }

    fn run_agent(
        &'static self,
        shutdown: CancellationToken,
        route_lookup: Arc<OnceLock<RouteLookup>>,
    ) {
        let [pool, plain] = self.storage.clone();
        let mut platform = Platform::default();
        platform.clock = Arc::new(self.containers().clock);
        platform.backend = Some(Arc::new(DualBackend::new(pool, plain).expect("it opens")));
        let admission = Arc::new(OnceLock::new());
        platform.admission = Some(Arc::clone(&admission));
        platform.engine =
            Some(Box::new(move |gate| engine::open(self, gate, Arc::clone(&admission))));
        platform.state_disk = Some(Arc::new(StateDisk(self.index)));
        platform.backup_store = Some(Arc::new(restic::Restic));
        platform.programs = Some(Arc::new(crate::programs::Programs(self.index)));
        platform.interfaces = Some(Arc::new(crate::checks::floating::Guard(self)));
        platform.route_lookup = Some(route_lookup);
        platform.shutdown = shutdown;
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("it starts");
        if let Err(error) = runtime.block_on(flocker::agent::run_on(self.options(), platform)) {
            history().note("", &format!("{}: the agent failed: {error:#}", self.name));
        }
        self.state().agent.as_mut().expect("this is it").has_ended = true;
    }

    fn options(&self) -> UpOptions {
        let join = self.state().join.clone();
        UpOptions {
            join,
            name: None,
            default_name: Name::new(self.name.clone()).expect("a valid name"),
            region: None,
            zone: None,
            witness: false,
            state_dir: self.directory.clone(),
            storage: StorageChoice::Auto,
            pool_bytes: None,
            socket: self.socket(),
            bind: self.address().into(),
            control_port: 4523,
            data_port: 4524,
            http: None,
            https_port: 443,
            ftp_ports: 50_000..=50_999,
            metrics: None,
            proxy_protocol_from: Vec::new(),
            forwarded_from: Vec::new(),
            client_connections: 0,
            max_body: None,
            response_timeout: Duration::from_secs(60),
            advertise: None,
            public: None,
            lease: Duration::from_secs(3),
            replace_after: Duration::from_secs(600),
            docker: self.directory.join("docker.sock"),
            plugin: None,
            bandwidth: Vec::new(),
            watchdog: None,
            quarantine_after: Duration::from_secs(7 * 24 * 3600),
            seeds: Vec::new(),
            outside: None,
            exit_with_parent: false,
            style: flocker::style::Style::default(),
        }
    }
}

fn choose_disk() -> PoolSpace {
    let bytes: u64 = pick([8, 100, 100, 2000]) << 30;
    let used_bytes = bytes / 100 * within(5..70);
    PoolSpace { used_bytes, free_bytes: bytes - used_bytes }
}

#[derive(Debug)]
struct StateDisk(usize);

impl Disk for StateDisk {
    fn free_bytes(&self) -> Option<u64> {
        let shortage = crate::cluster::machines()[self.0].state().shortage;
        (shortage == Some(Shortage::Bytes)).then_some(0)
    }

    fn free_inodes(&self) -> Option<u64> {
        let shortage = crate::cluster::machines()[self.0].state().shortage;
        (shortage == Some(Shortage::Inodes)).then_some(0)
    }
}
