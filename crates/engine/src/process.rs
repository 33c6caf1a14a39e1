//! The engine that runs services as processes, each in a session of its own. A container is attended
//! by such a process, see [`super::docker`].
//!
//! A service outlives the agent: its next start finds the records and adopts what is proven to
//! be its own. It must never signal anything else, and never run a command before the record is
//! durable and the gate has admitted it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flocker_base::sync::locked as lock;
use flocker_base::{Clock, Private, ServiceId, WallTime};
use tokio::sync::{Notify, OwnedMutexGuard, broadcast, mpsc, oneshot, watch};
use tokio::task::JoinSet;

use super::cgroup::{self, Cgroup, Cgroups};
use super::docker::attachment::ContainerNetwork;
use super::docker::gc::Collector;
use super::docker::{self, layer_usage};
use super::exec::{Overrides, Process, Session};
use super::layer::Layers;
use super::log::{self, Journal};
use super::record::{Marker, Record, boot_id};
use super::secrets::Secrets;
use super::server::Server;
use super::watch::Running;
use super::{
    Activity, Attached, CheckState, Engine, EngineError, Exit, Hold, Instance, Launch, LaunchGate,
    LogQuery, Order, Stats, Stop, withheld,
};

mod activity;
mod adopt;
mod attach;
mod config;
mod containment;
mod cut_off;
mod docker_stops;
mod erasure;
mod exec;
mod layers;
mod logs;
mod ready;
mod servers;
mod standby;
mod start;
mod start_timeout;
mod stats;

pub use config::ProcessConfig;

/// Exits told and not yet taken, at most.
const EXITS_QUEUED: usize = 256;
/// Pieces of a log that wait to be taken.
const PIECES_QUEUED: usize = 4;
/// A killed group is gone after this, or hangs in the kernel.
const KILL_LIMIT: Duration = Duration::from_secs(5);

/// See the module.
#[derive(Clone)]
pub struct ProcessEngine {
    inner: Arc<Inner>,
    /// The watchers' owner. They hold `inner`, never this.
    tasks: Arc<Mutex<JoinSet<()>>>,
}

/// What the watchers share with the engine.
pub(super) struct Inner {
    pub(super) config: ProcessConfig,
    pub(super) clock: Arc<dyn Clock>,
    gate: Option<Arc<dyn LaunchGate>>,
    network: OnceLock<Arc<dyn ContainerNetwork>>,
    boot: String,
    cgroups: Option<Cgroups>,
    secrets: Secrets,
    services: Mutex<BTreeMap<ServiceId, Slot>>,
    standing: standby::Standing,
    staging: layers::Staging,
    journals: Mutex<BTreeMap<ServiceId, Arc<Journal>>>,
    exits: broadcast::Sender<Exit>,
    docker_stops: watch::Sender<BTreeSet<ServiceId>>,
    /// Told when a container may have left something behind.
    remains: Arc<Notify>,
}

enum Slot {
    /// The port is promised already.
    Starting(Option<u16>),
    Running(Arc<Running>),
}

impl std::fmt::Debug for ProcessEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProcessEngine").field("config", &self.inner.config).finish_non_exhaustive()
    }
}

impl ProcessEngine {
    /// Opens the engine and adopts what an earlier agent started and still runs. Needs a tokio
    /// runtime. With a gate, every command waits for its word; adopted services are not asked
    /// for: [`Engine::instances`] tells them.
    ///
    /// # Errors
    /// [`EngineError::Open`] for an unfit configuration, unreadable folders or a damaged record.
    pub fn open(
        config: ProcessConfig,
        clock: Arc<dyn Clock>,
        gate: Option<Arc<dyn LaunchGate>>,
    ) -> Result<Self, EngineError> {
        config.validate().map_err(EngineError::Open)?;
        let unusable = |path: &Path, e: io::Error| {
            EngineError::Open(format!("cannot use {}: {e}", path.display()))
        };
        for folder in [config.records(), config.logs()] {
            std::fs::create_dir_all(&folder).map_err(|e| unusable(&folder, e))?;
        }
        let boot = boot_id().map_err(|e| unusable(Path::new("/proc"), e))?;
        let records = Record::load_all(&config.records()).map_err(EngineError::Open)?;
        let cgroups = Cgroups::open(&config.guard_dir).filter(|_| config.enclose);
        let secrets = Secrets::new(&cgroup::stem(&config.guard_dir), &config.state_dir);
        let inner = Arc::new(Inner {
            config,
            clock,
            gate,
            network: OnceLock::new(),
            boot,
            cgroups,
            secrets,
            services: Mutex::default(),
            standing: standby::Standing::default(),
            staging: layers::Staging::default(),
            journals: Mutex::default(),
            exits: broadcast::channel(EXITS_QUEUED).0,
            docker_stops: watch::Sender::default(),
            remains: Arc::default(),
        });
        let engine = Self { inner, tasks: Arc::default() };
        for record in records {
            engine.adopt(record);
        }
        let runs: Vec<String> = engine.inner.slots().keys().map(ToString::to_string).collect();
        engine.inner.secrets.keep_only(|service| runs.iter().any(|it| it == service));
        if let Some(collector) = Collector::new(&engine.inner.config, engine.inner.cgroups.clone())
        {
            engine.carry(docker_stops::serve(Arc::clone(&engine.inner)));
            engine.carry(collector.run(Arc::clone(&engine.inner.remains)));
        }
        engine.carry(logs::rotate(Arc::clone(&engine.inner)));
        Ok(engine)
    }

    /// Where this service's output is.
    #[must_use]
    pub fn log_path(&self, service: ServiceId) -> PathBuf {
        self.inner.config.log(service)
    }

    /// From here on the service is seen by every call, and its end noticed.
    fn watch(&self, running: Arc<Running>) {
        let service = running.record.launch.service;
        if running.record.launch.container.is_some() {
            crate::oom::protect(running.record.pid, crate::oom::SHIM).ok();
        }
        self.inner.docker_stops.send_if_modified(|stops| stops.remove(&service));
        self.inner.slots().insert(service, Slot::Running(Arc::clone(&running)));
        if let Some(check) = running.record.check().cloned() {
            self.carry(ready::test(Arc::clone(&self.inner), Arc::clone(&running), check));
        }
        self.carry(super::watch::until_gone(Arc::clone(&self.inner), running));
    }

    /// Has the engine's own tasks do it.
    fn carry(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = lock(&self.tasks);
        while tasks.try_join_next().is_some() {}
        tasks.spawn(work);
    }

    async fn end(&self, running: &Running) -> Result<Exit, EngineError> {
        running.asked.store(true, Ordering::Release);
        running.kill("kill")?;
        self.inner.kill_enclosed(running);
        running.ended(KILL_LIMIT).await.ok_or(EngineError::Stuck {
            service: running.record.launch.service,
            pid: running.record.pid,
            action: "die",
            within: KILL_LIMIT,
        })
    }
}

impl Inner {
    fn slots(&self) -> MutexGuard<'_, BTreeMap<ServiceId, Slot>> {
        lock(&self.services)
    }

    fn running(&self, service: ServiceId) -> Result<Arc<Running>, EngineError> {
        match self.slots().get(&service) {
            Some(Slot::Running(running)) => Ok(Arc::clone(running)),
            _ => Err(EngineError::NotHere { service }),
        }
    }

    /// The service's log.
    pub(super) fn journal(&self, service: ServiceId) -> Arc<Journal> {
        let mut journals = lock(&self.journals);
        let journal = journals
            .entry(service)
            .or_insert_with(|| Arc::new(Journal::new(self.config.log(service), self.clock.wall())));
        Arc::clone(journal)
    }

    /// The service, unless it is frozen: then nothing can be run in its place.
    fn in_place_of(&self, service: ServiceId) -> Result<Arc<Running>, EngineError> {
        let running = self.running(service)?;
        if running.instance().frozen || self.cgroup(&running).is_some_and(|c| c.is_frozen()) {
            return Err(EngineError::Frozen { service });
        }
        Ok(running)
    }

    /// Nothing of the service is left: says so, in the order in which it is true.
    pub(super) fn has_ended(&self, running: &Running, exit: Exit) {
        if let (Some(cgroups), Some(cgroup)) = (&self.cgroups, self.cgroup(running)) {
            cgroup.remove();
            cgroups.close();
        }
        if running.record.launch.container.is_some() {
            self.remains.notify_one();
        }
        *lock(&running.is_recorded) = false;
        self.forget(exit.service);
        self.slots().remove(&exit.service);
        tracing::info!(service = %exit.service, pid = exit.pid, how = %exit.how, asked = exit.asked, "service exited");
        // Who listens from after a call's return on hears of nothing that was before.
        self.exits.send(exit.clone()).ok();
        running.exit.send_replace(Some(exit));
    }

    fn forget(&self, service: ServiceId) {
        if let Err(e) = Record::remove(&self.config.records(), service) {
            tracing::warn!(%service, "cannot remove the record of an exited service: {e}");
        }
        self.secrets.forget(service);
    }
}

#[async_trait]
impl Engine for ProcessEngine {
    async fn start(&self, launch: &Launch) -> Result<Instance, EngineError> {
        start::spawn(self, launch, None).await
    }

    async fn prepare(&self, launch: &Launch) -> Result<(), EngineError> {
        let (reply, prepared) = oneshot::channel();
        let (engine, launch) = (self.clone(), launch.clone());
        self.carry(async move {
            reply.send(standby::prepare(&engine, &launch).await).ok();
        });
        prepared.await.unwrap_or(Ok(()))
    }

    fn set_network(&self, network: Arc<dyn ContainerNetwork>) {
        self.inner.network.get_or_init(|| network);
    }

    async fn instances(&self) -> Vec<Instance> {
        let running: Vec<Arc<Running>> = {
            let slots = self.inner.slots();
            let all = slots.values().filter_map(|slot| match slot {
                Slot::Running(running) => Some(Arc::clone(running)),
                Slot::Starting(_) => None,
            });
            all.collect()
        };
        let instance = |running: &Arc<Running>| {
            let mut instance = running.instance();
            let unsure = running.is_fenced() && !instance.frozen;
            instance.frozen |= unsure && self.inner.cgroup(running).is_some_and(|c| c.is_frozen());
            instance
        };
        running.iter().map(instance).collect()
    }

    fn freeze(&self, service: ServiceId, hold: Hold) -> Result<(), EngineError> {
        let inner = &self.inner;
        inner.running(service)?.freeze(hold, inner.config.freeze_limit, &*inner.clock)
    }

    fn thaw(&self, service: ServiceId, hold: Hold) -> Result<(), EngineError> {
        self.inner.running(service)?.thaw(hold)
    }

    fn hand_over(&self, service: ServiceId) -> Result<(), EngineError> {
        self.inner.running(service)?.hand_over();
        Ok(())
    }

    fn resumed(&self, service: ServiceId, stop: Stop) -> Result<(), EngineError> {
        self.inner.running(service)?.resumed(stop);
        Ok(())
    }

    async fn stop(&self, service: ServiceId, grace: Duration) -> Result<Exit, EngineError> {
        let running = self.inner.running(service)?;
        if running.ask_to_end()?
            && let Some(exit) = running.ended(grace).await
        {
            return Ok(exit);
        }
        self.end(&running).await
    }

    async fn until_still(&self, service: ServiceId) {
        match self.inner.running(service) {
            Ok(running) => running.until_still().await,
            Err(_) => std::future::pending().await,
        }
    }

    fn is_still(&self, service: ServiceId) -> bool {
        match self.inner.running(service) {
            Ok(running) => running.is_still(),
            // One that is being started may run already.
            Err(_) => !self.inner.slots().contains_key(&service),
        }
    }

    async fn kill(&self, service: ServiceId) -> Result<Exit, EngineError> {
        self.end(&*self.inner.running(service)?).await
    }

    fn launch_of(&self, service: ServiceId) -> Option<Launch> {
        Some(self.inner.running(service).ok()?.record.launch.clone())
    }

    async fn cut_off(&self, service: ServiceId) -> Result<(), EngineError> {
        let running = self.inner.running(service)?;
        let cgroup = self.inner.cgroup(&running).filter(Cgroup::has_container_box);
        let records = self.inner.config.records();
        let cutting = tokio::task::spawn_blocking(move || {
            let cgroup = cgroup.ok_or_else(|| io::Error::other("it is not a container"))?;
            // A full disk is no reason to lose the service's memory.
            if let Err(error) = running.record.mark(&records, Marker::CutOff) {
                tracing::warn!(%service, %error, "cannot record that a service is cut off");
            }
            cut_off::cut_off(&cgroup, running.record.pid)?;
            // A repeated signal makes many servers exit without saving.
            if !running.asked.swap(true, Ordering::AcqRel) {
                running.record.group().signal(rustix::process::Signal::TERM)?;
            }
            Ok(())
        });
        let outcome = cutting.await.map_err(io::Error::other).flatten();
        outcome.map_err(|source| EngineError::System { action: "cut off", service, source })
    }

    async fn servers(&self, service: ServiceId, programs: &[&str]) -> Vec<Arc<dyn Server>> {
        let Ok(running) = self.inner.running(service) else { return Vec::new() };
        servers::find(&self.inner, &running, programs).await
    }

    async fn ready(&self, service: ServiceId, deadline: Duration) -> Result<(), EngineError> {
        ready::ready(self, service, deadline).await
    }

    fn has_been_ready(&self, service: ServiceId) -> bool {
        self.inner.running(service).is_ok_and(|it| it.has_been_ready.load(Ordering::Relaxed))
    }

    fn check(&self, service: ServiceId) -> CheckState {
        self.inner.running(service).map_or(CheckState::Starting, |running| ready::check(&running))
    }

    async fn passes(&self, id: ServiceId, command: &[String], timeout: Duration) -> Option<bool> {
        ready::command_passes(&self.inner, id, command, timeout).await
    }

    async fn listens(&self, service: ServiceId) -> Option<bool> {
        ready::listens(&*self.inner.running(service).ok()?).await
    }

    fn layer_usage(&self, service: ServiceId) -> Option<docker::LayerUsage> {
        let cgroup = self.inner.container_box(&self.inner.running(service).ok()?.record)?;
        layer_usage::of_process(*cgroup.pids().ok()?.first()?)
    }

    fn layers(&self) -> Option<&dyn Layers> {
        Some(self)
    }

    async fn run(
        &self,
        service: ServiceId,
        command: &[String],
        deadline: Duration,
    ) -> Result<(), EngineError> {
        let (inner, running) = (&self.inner, self.inner.in_place_of(service)?);
        let ran = match (&running.record.launch.container, &inner.config.docker) {
            (None, _) => exec::run(inner, &running, command, deadline).await,
            (Some(_), None) => Err("this node does not run containers".to_owned()),
            (Some(_), Some(docker)) => {
                let place = inner.container_place(&running);
                exec::in_container(&docker.socket, &place, command, deadline).await
            }
        };
        ran.map_err(|reason| {
            let (command, log) = (Private::new(command.join(" ")), self.log_path(service));
            EngineError::Command { command, reason, log }
        })
    }

    async fn attach(&self, service: ServiceId, order: &Order) -> Result<Attached, EngineError> {
        self.session(service, &Session::Exec(order.clone(), Overrides::default())).await
    }

    async fn session(&self, service: ServiceId, what: &Session) -> Result<Attached, EngineError> {
        attach::open(self, service, what).await
    }

    async fn processes(&self, service: ServiceId) -> Vec<Process> {
        let Ok(running) = self.inner.running(service) else { return Vec::new() };
        stats::processes(&self.inner, &running).await.unwrap_or_default()
    }

    async fn logs(&self, service: ServiceId, query: LogQuery) -> mpsc::Receiver<io::Result<Bytes>> {
        let (pieces, reader) = mpsc::channel(PIECES_QUEUED);
        let (journal, now) = (self.inner.journal(service), self.inner.clock.wall());
        self.carry(log::send(journal, (query, false), now, pieces, |piece| piece));
        reader
    }

    fn withhold(&self, service: ServiceId, step: &str, output: &Private<String>) -> String {
        match log::open(&self.log_path(service)) {
            Ok(mut file) => withheld::log(step, output, &mut file),
            Err(_) => withheld::log(step, output, &mut io::sink()),
        }
    }

    fn remove_logs(&self, known: &BTreeSet<ServiceId>, now: WallTime) {
        if let Err(error) = logs::remove(&self.inner, known, now) {
            tracing::warn!("cannot remove the logs of deleted services: {error}");
        }
    }

    async fn erase(&self) -> Result<(), String> {
        Box::pin(erasure::erase(&self.inner)).await
    }

    async fn activity(&self, service: ServiceId) -> Result<Activity, EngineError> {
        let running = self.inner.running(service)?;
        let activity = activity::of(&self.inner, &running).await;
        activity.map_err(|source| EngineError::System { action: "measure", service, source })
    }

    async fn pause_checks(&self, service: ServiceId) -> Option<OwnedMutexGuard<()>> {
        let checking = Arc::clone(&self.inner.running(service).ok()?.checking);
        Some(checking.lock_owned().await)
    }

    async fn disk_bytes(&self, service: ServiceId) -> u64 {
        let Ok(running) = self.inner.running(service) else { return 0 };
        stats::disk_bytes(&self.inner, &running).await.unwrap_or(0)
    }

    async fn stats(&self, service: ServiceId) -> Result<Stats, EngineError> {
        let running = self.inner.running(service)?;
        let stats = stats::of(&self.inner, &running).await;
        stats.map_err(|source| EngineError::System { action: "measure", service, source })
    }

    fn docker_stops(&self) -> watch::Receiver<BTreeSet<ServiceId>> {
        self.inner.docker_stops.subscribe()
    }

    fn exits(&self) -> broadcast::Receiver<Exit> {
        self.inner.exits.subscribe()
    }
}
