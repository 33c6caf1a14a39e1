//! An engine that runs nothing, for the tests of those who use one. It keeps the rules of the
//! real one (the conformance suite runs on both) and fails when told to.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flocker_base::{Clock, ServiceId};
use tokio::sync::{broadcast, mpsc, watch};

use super::exec::Output;
use super::holds::Holds;
use super::layer::Layers;
use super::layer::fake::FakeLayers;
use super::server::Server;
use super::{
    Activity, Attached, CheckState, Ended, Engine, EngineError, Exit, Hold, Instance, Launch,
    LogQuery, Order, Stats, Stop,
};

pub mod redis;

/// What can be told to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Operation {
    /// [`Engine::start`].
    Start,
    /// [`Engine::freeze`].
    Freeze,
    /// [`Engine::thaw`].
    Thaw,
    /// [`Engine::stop`].
    Stop,
    /// [`Engine::kill`].
    Kill,
    /// [`Engine::ready`].
    Ready,
    /// [`Engine::run`].
    Run,
}

/// The command that a fake cannot run, as a real engine could not.
pub const NO_SUCH_PROGRAM: &str = "/no/such/program";
/// The command that runs and never serves.
pub const NEVER_READY: &str = "never-ready";

/// See the module.
#[derive(Debug)]
pub struct FakeEngine {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    exits: broadcast::Sender<Exit>,
    changed: watch::Sender<()>,
    layers: OnceLock<FakeLayers>,
    docker_stops: watch::Sender<BTreeSet<ServiceId>>,
}

#[derive(Debug, Default)]
struct State {
    services: BTreeMap<ServiceId, Faked>,
    failures: BTreeMap<Operation, u32>,
    started: u32,
    is_starting: bool,
    logs: BTreeMap<ServiceId, Vec<u8>>,
    /// Keeps the logs open that are followed.
    followers: Vec<mpsc::Sender<io::Result<Bytes>>>,
    saved_on_exit: BTreeMap<ServiceId, std::path::PathBuf>,
}

#[derive(Debug)]
struct Faked {
    launch: Launch,
    instance: Instance,
    holds: Holds,
    has_been_ready: bool,
    is_writing: bool,
    server: Option<Arc<redis::FakeRedis>>,
}

impl FakeEngine {
    /// An engine that runs nothing yet.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            state: Mutex::default(),
            exits: broadcast::channel(256).0,
            changed: watch::Sender::new(()),
            layers: OnceLock::new(),
            docker_stops: watch::Sender::default(),
        }
    }

    /// From now on each container that starts has a writable layer below this directory.
    pub fn keep_layers(&self, directory: std::path::PathBuf) {
        self.layers.get_or_init(|| FakeLayers::new(directory));
    }

    /// The writable layer of a running instance.
    #[must_use]
    pub fn layer_of(&self, instance: ServiceId) -> std::path::PathBuf {
        self.layers.get().and_then(|layers| layers.directory(instance)).expect("it has a layer")
    }

    /// The next `times` calls of this operation fail.
    pub fn fail_next(&self, operation: Operation, times: u32) {
        self.state().failures.insert(operation, times);
    }

    /// While this is set, services run and are not ready.
    pub fn set_starting(&self, is_starting: bool) {
        self.state().is_starting = is_starting;
        self.changed.send_replace(());
    }

    /// While this is set, the service's port is open and its health check fails.
    pub fn set_unhealthy(&self, service: ServiceId, is_unhealthy: bool) {
        if let Some(faked) = self.state().services.get_mut(&service) {
            faked.instance.unhealthy = is_unhealthy;
        }
        self.changed.send_replace(());
    }

    /// From now on the running instance changes its volume all the time.
    pub fn keep_writing(&self, service: ServiceId) {
        if let Some(faked) = self.state().services.get_mut(&service) {
            faked.is_writing = true;
        }
    }

    /// Adds to the service's log, which outlasts the service.
    pub fn print(&self, service: ServiceId, text: &str) {
        self.state().logs.entry(service).or_default().extend(text.bytes());
    }

    /// The service creates this file when it is next asked to stop.
    pub fn save_on_exit(&self, service: ServiceId, file: std::path::PathBuf) {
        self.state().saved_on_exit.insert(service, file);
    }

    /// Starts a server in the running service.
    pub fn add_server(&self, service: ServiceId, server: redis::FakeRedis) {
        if let Some(faked) = self.state().services.get_mut(&service) {
            faked.server = Some(Arc::new(server));
        }
    }

    /// The service ends by itself, by signal 9.
    pub fn crash(&self, service: ServiceId) {
        self.end(service, Ended::Signal(9), false).ok();
    }

    /// The service exits by itself with this code.
    pub fn exit(&self, service: ServiceId, code: i32) {
        self.end(service, Ended::Code(code), false).ok();
    }

    /// Its container is stopped through Docker.
    pub fn docker_stop(&self, service: ServiceId) {
        self.docker_stops.send_if_modified(|stops| stops.insert(service));
    }

    /// Its container is started again through Docker.
    pub fn docker_start(&self, service: ServiceId) {
        if let Some(faked) = self.state().services.get_mut(&service) {
            faked.instance.started = self.clock.boot();
        }
        self.docker_stops.send_if_modified(|stops| stops.remove(&service));
    }

    /// Whether the service is here and not frozen.
    #[must_use]
    pub fn is_running(&self, service: ServiceId) -> bool {
        self.state().services.get(&service).is_some_and(|f| !f.instance.frozen)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn inject(&self, operation: Operation, service: ServiceId) -> Result<(), EngineError> {
        let mut state = self.state();
        let left = state.failures.entry(operation).or_default();
        if *left == 0 {
            return Ok(());
        }
        *left -= 1;
        let source = io::Error::other(format!("told to fail at {operation:?}"));
        Err(EngineError::System { action: "act on", service, source })
    }

    fn end(&self, service: ServiceId, how: Ended, asked: bool) -> Result<Exit, EngineError> {
        let ended = self.state().services.remove(&service);
        if let Some(layers) = self.layers.get() {
            layers.exit(service);
        }
        let instance = ended.ok_or(EngineError::NotHere { service })?.instance;
        let (volume, epoch, pid) = (instance.volume, instance.epoch, instance.pid);
        let exit = Exit { service, volume, epoch, pid, how, asked };
        self.exits.send(exit.clone()).ok();
        self.changed.send_replace(());
        Ok(exit)
    }

    fn hold(&self, service: ServiceId, change: impl FnOnce(&mut Holds)) -> Result<(), EngineError> {
        let mut state = self.state();
        let faked = state.services.get_mut(&service).ok_or(EngineError::NotHere { service })?;
        change(&mut faked.holds);
        faked.instance.frozen = !faked.holds.are_none();
        faked.instance.to_resume = faked.holds.to_resume();
        drop(state);
        self.changed.send_replace(());
        Ok(())
    }

    /// What the service would say now: `None` while frozen or never ready.
    fn serves(&self, service: ServiceId) -> Result<bool, EngineError> {
        let state = &mut *self.state();
        let faked = state.services.get_mut(&service).ok_or(EngineError::NotHere { service })?;
        let never = faked.launch.command.first().is_some_and(|c| c == NEVER_READY);
        let serves =
            !never && !state.is_starting && !faked.instance.frozen && !faked.instance.unhealthy;
        faked.has_been_ready |= serves;
        Ok(serves)
    }
}

#[async_trait]
impl Engine for FakeEngine {
    async fn start(&self, launch: &Launch) -> Result<Instance, EngineError> {
        let service = launch.service;
        if let Some(faked) = self.state().services.get(&service) {
            return Err(EngineError::AlreadyRuns { service, pid: faked.instance.pid });
        }
        self.inject(Operation::Start, service)?;
        if launch.command.first().map_or(launch.container.is_none(), |c| c == NO_SUCH_PROGRAM) {
            let reason = "cannot run the program: no such file or directory".to_owned();
            return Err(EngineError::Start { name: launch.name.clone(), reason });
        }
        if let Some(layers) = self.layers.get() {
            layers.start(launch).expect("it creates a directory");
        }
        let mut state = self.state();
        state.started += 1;
        let port = u16::try_from(20_000 + state.started % 10_000).unwrap_or(20_000);
        let instance = Instance {
            service,
            volume: launch.volume,
            epoch: launch.epoch,
            pid: 1_000_000 + state.started,
            start_ticks: u64::from(state.started),
            address: SocketAddr::new(launch.host, port),
            started: self.clock.boot(),
            frozen: false,
            to_resume: None,
            one_of: launch.one_of,
            wanted_as: launch.wanted_as.clone(),
            unhealthy: false,
            may_take: Duration::ZERO,
        };
        let faked = Faked {
            launch: launch.clone(),
            instance: instance.clone(),
            holds: Holds::default(),
            has_been_ready: false,
            is_writing: false,
            server: None,
        };
        self.docker_stops.send_if_modified(|stops| stops.remove(&service));
        state.services.insert(service, faked);
        Ok(instance)
    }

    async fn prepare(&self, _launch: &Launch) -> Result<(), EngineError> {
        Ok(())
    }

    fn layers(&self) -> Option<&dyn Layers> {
        Some(self.layers.get()?)
    }

    async fn instances(&self) -> Vec<Instance> {
        self.state().services.values().map(|f| f.instance.clone()).collect()
    }

    fn freeze(&self, service: ServiceId, hold: Hold) -> Result<(), EngineError> {
        self.inject(Operation::Freeze, service)?;
        self.hold(service, |holds| holds.add(hold))
    }

    fn thaw(&self, service: ServiceId, hold: Hold) -> Result<(), EngineError> {
        self.inject(Operation::Thaw, service)?;
        self.hold(service, |holds| {
            holds.lift(hold);
        })
    }

    fn hand_over(&self, service: ServiceId) -> Result<(), EngineError> {
        self.hold(service, Holds::hand_over)
    }

    fn resumed(&self, service: ServiceId, stop: Stop) -> Result<(), EngineError> {
        self.hold(service, |holds| holds.resumed(stop))
    }

    async fn stop(&self, service: ServiceId, _grace: Duration) -> Result<Exit, EngineError> {
        self.inject(Operation::Stop, service)?;
        let held = self.state().services.get(&service).is_some_and(|f| f.holds.has(Hold::Lease));
        let how = if held { Ended::Signal(9) } else { Ended::Code(0) };
        let saved = self.state().saved_on_exit.remove(&service);
        if let Some(file) = saved.filter(|_| !held) {
            std::fs::File::create_new(file).expect("the file is new");
        }
        self.end(service, how, true)
    }

    async fn until_still(&self, _: ServiceId) {
        // Who stops it learns of it as soon.
        std::future::pending::<()>().await;
    }

    fn is_still(&self, service: ServiceId) -> bool {
        !self.state().services.contains_key(&service)
    }

    async fn kill(&self, service: ServiceId) -> Result<Exit, EngineError> {
        self.inject(Operation::Kill, service)?;
        self.end(service, Ended::Signal(9), true)
    }

    fn launch_of(&self, service: ServiceId) -> Option<Launch> {
        Some(self.state().services.get(&service)?.launch.clone())
    }

    /// No guard holds it, so it exits at once.
    async fn cut_off(&self, service: ServiceId) -> Result<(), EngineError> {
        self.thaw(service, Hold::Lease)?;
        self.stop(service, Duration::ZERO).await.map(drop)
    }

    async fn servers(&self, service: ServiceId, _: &[&str]) -> Vec<Arc<dyn Server>> {
        let server = self.state().services.get(&service).and_then(|faked| faked.server.clone());
        server.into_iter().map(|server| -> Arc<dyn Server> { server }).collect()
    }

    async fn ready(&self, service: ServiceId, deadline: Duration) -> Result<(), EngineError> {
        self.inject(Operation::Ready, service)?;
        let (log, mut changed) = (std::path::PathBuf::from("/dev/null"), self.changed.subscribe());
        if !self.state().services.contains_key(&service) {
            return Err(EngineError::NotHere { service });
        }
        let serving = async {
            loop {
                match self.serves(service) {
                    Ok(true) => return Ok(()),
                    Ok(false) => {}
                    Err(_) => {
                        let how = Ended::Unknown;
                        return Err(EngineError::Ended { service, how, log: log.clone() });
                    }
                }
                changed.changed().await.ok();
            }
        };
        let reason = || "it never answers".to_owned();
        tokio::time::timeout(deadline, serving).await.unwrap_or_else(|_| {
            Err(EngineError::NotReady { service, waited: deadline, reason: reason(), log })
        })
    }

    fn has_been_ready(&self, service: ServiceId) -> bool {
        self.state().services.get(&service).is_some_and(|it| it.has_been_ready)
    }

    fn check(&self, service: ServiceId) -> CheckState {
        match self.state().services.get(&service) {
            Some(faked) if faked.instance.unhealthy => {
                CheckState::Failing("its health check failed".to_owned())
            }
            _ => CheckState::Passing,
        }
    }

    async fn listens(&self, service: ServiceId) -> Option<bool> {
        self.state().services.get(&service)?.instance.unhealthy.then_some(true)
    }

    async fn run(
        &self,
        service: ServiceId,
        command: &[String],
        deadline: Duration,
    ) -> Result<(), EngineError> {
        self.inject(Operation::Run, service)?;
        let failed = |reason: String| {
            let (command, log) =
                (flocker_base::Private::new(command.join(" ")), "/dev/null".into());
            Err(EngineError::Command { command, reason, log })
        };
        match self.state().services.get(&service) {
            None => return Err(EngineError::NotHere { service }),
            Some(faked) if faked.instance.frozen => return Err(EngineError::Frozen { service }),
            Some(_) => {}
        }
        // What the conformance suite and agents run.
        match command.first().map(String::as_str) {
            Some("true" | "sh") => Ok(()),
            Some("sleep") => failed(format!("timed out after {deadline:?}")),
            Some("false") => failed(Ended::Code(1).to_string()),
            _ => failed("no such program".to_owned()),
        }
    }

    async fn attach(&self, service: ServiceId, order: &Order) -> Result<Attached, EngineError> {
        let how = match self.run(service, &order.command, Duration::ZERO).await {
            Ok(()) => Ended::Code(0),
            Err(EngineError::Command { reason, .. }) if reason == Ended::Code(1).to_string() => {
                Ended::Code(1)
            }
            Err(error) => return Err(error),
        };
        let (input, _nobody_listens) = mpsc::channel(1);
        let (said, output) = mpsc::channel(1);
        // There is room for it.
        drop(said.try_send(Output::Ended(how)));
        Ok(Attached { input, output })
    }

    async fn session(
        &self,
        service: ServiceId,
        what: &crate::Session,
    ) -> Result<Attached, EngineError> {
        let crate::Session::Start(launch, _) = what else {
            return Err(EngineError::NotHere { service });
        };
        self.start(launch).await?;
        Ok(Attached { input: mpsc::channel(1).0, output: mpsc::channel(1).1 })
    }

    async fn logs(&self, service: ServiceId, query: LogQuery) -> mpsc::Receiver<io::Result<Bytes>> {
        let (sender, receiver) = mpsc::channel(1);
        let log = self.state().logs.get(&service).cloned();
        if let Some(log) = log {
            sender.try_send(Ok(log.into())).ok();
        }
        self.state().followers.extend(query.follow.then_some(sender));
        receiver
    }

    async fn stats(&self, service: ServiceId) -> Result<Stats, EngineError> {
        let state = self.state();
        let faked = state.services.get(&service).ok_or(EngineError::NotHere { service })?;
        let cpu = self.clock.boot().saturating_since(faked.instance.started);
        Ok(Stats { cpu, memory: 1, network: None })
    }

    async fn activity(&self, service: ServiceId) -> Result<Activity, EngineError> {
        let activity = Activity::from(self.stats(service).await?);
        let is_writing = self.state().services.get(&service).is_some_and(|faked| faked.is_writing);
        let files = if is_writing { flocker_base::clock::millis(activity.cpu) } else { 0 };
        Ok(Activity { files, ..activity })
    }

    fn docker_stops(&self) -> watch::Receiver<BTreeSet<ServiceId>> {
        self.docker_stops.subscribe()
    }

    fn exits(&self) -> broadcast::Receiver<Exit> {
        self.exits.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::{BootTime, ManualClock, WallTime};

    use super::*;

    #[tokio::test]
    async fn it_fails_as_often_as_told_and_changes_nothing_then() {
        let clock = ManualClock::new(BootTime::ZERO, WallTime::from_millis(0));
        let engine = FakeEngine::new(Arc::new(clock));
        let service = ServiceId::from_bytes([1; 16]);
        engine.fail_next(Operation::Freeze, 2);
        for _ in 0..2 {
            let error = engine.freeze(service, Hold::Lease).expect_err("told to").to_string();
            assert!(error.contains("told to fail at Freeze"), "{error}");
        }
        assert!(matches!(engine.freeze(service, Hold::Lease), Err(EngineError::NotHere { .. })));
        assert!(engine.instances().await.is_empty());
    }
}
