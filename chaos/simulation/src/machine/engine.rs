//! One agent's view of its machine's containers.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flocker::agent::Admission;
use flocker::engine::exec::Output;
use flocker::engine::layer::Layers;
use flocker::engine::server::Server;
use flocker::engine::{
    Activity, Attached, CheckState, Ended, Engine, EngineError, Exit, Hold, Instance, Launch,
    LaunchGate, LogQuery, Order, ProcessGroup, Session, Stats, Stop,
};
use flocker::guard::table::Event;
use flocker_base::ServiceId;
use flocker_simulator::now;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::{sleep, timeout};

use super::Machine;
use super::containers::{Container, KILLED};
use super::startup::Bug;
use crate::checks;
use crate::random::{chance, millis, seconds, within};

/// Above every pid that Linux gives out.
const FIRST_PID: u32 = 1 << 23;

#[derive(Clone)]
struct SimulatedEngine {
    machine: &'static Machine,
    gate: Arc<dyn LaunchGate>,
    admission: Arc<OnceLock<Arc<dyn Admission>>>,
}

/// Adopts what an earlier agent has started.
pub(super) fn open(
    machine: &'static Machine,
    gate: Arc<dyn LaunchGate>,
    admission: Arc<OnceLock<Arc<dyn Admission>>>,
) -> Arc<dyn Engine> {
    let mut containers = machine.containers();
    for group in std::mem::take(&mut containers.starting).into_values() {
        containers.step_guard(Event::Gone(group));
    }
    for container in containers.running.values_mut() {
        container.is_held_for_lease = container.is_frozen;
        container.to_resume = Some(Stop(0));
    }
    Arc::new(SimulatedEngine { machine, gate, admission })
}

fn hold_for_lease(container: &mut Container) {
    container.is_held_for_lease = true;
    container.to_resume = Some(Stop(now().as_micros().try_into().unwrap_or(u64::MAX)));
}

impl SimulatedEngine {
    fn with<T>(
        &self,
        service: ServiceId,
        work: impl FnOnce(&mut Container) -> T,
    ) -> Result<T, EngineError> {
        self.machine
            .containers()
            .running
            .get_mut(&service)
            .map(work)
            .ok_or(EngineError::NotHere { service })
    }

    async fn create(
        self,
        launch: Launch,
        client: Option<mpsc::Sender<Output>>,
    ) -> Result<Instance, EngineError> {
        let service = launch.service;
        if let Ok(pid) = self.with(service, |container| container.group.leader) {
            return Err(EngineError::AlreadyRuns { service, pid });
        }
        let group =
            ProcessGroup { service, leader: within(FIRST_PID..FIRST_PID * 2), start_ticks: 1 };
        if *self.machine.containers().starting.entry(service).or_insert(group) != group {
            return Err(EngineError::Starting { service });
        }
        let mut outcome = self.gate.admit(&launch, group).await;
        if outcome.is_ok() {
            let delay = self.machine.state().docker_delay;
            sleep(delay + millis(100..600)).await;
            let image = launch.container.as_ref().expect("it is a container").spec.pinned_image();
            outcome = self
                .machine
                .state()
                .images
                .find(&image)
                .map(drop)
                .ok_or(format!("no such image: {image}"));
        }
        if launch.one_of.is_none() && !launch.folder.exists() {
            outcome = Err("the source of a bind mount does not exist".to_owned());
        }
        let mut containers = self.machine.containers();
        if containers.starting.remove(&service) != Some(group) {
            outcome = Err("it was killed".to_owned());
        }
        if let Err(reason) = outcome {
            containers.step_guard(Event::Gone(group));
            return Err(EngineError::Start { name: launch.name, reason });
        }
        let container = containers.start(launch, group);
        container.client = client;
        Ok(container.instance())
    }

    /// A client connects to a server that has become ready, and waits for admission as in the proxy.
    async fn connect(self, instance: Instance) {
        sleep(millis(10..150)).await;
        let Some(admission) = self.admission.get() else { return };
        admission.admit(instance.address).await;
        let serve = |container: &mut Container| {
            if container.group.leader == instance.pid && container.serves() {
                container.note("serves a client");
                container.has_client = true;
            }
        };
        self.with(instance.service, serve).ok();
    }

    async fn end(&self, service: ServiceId, grace: Duration) -> Result<Exit, EngineError> {
        let mut exits = self.exits();
        let can_run = self.with(service, |container| {
            if !std::mem::replace(&mut container.is_stopping, true) {
                container.note(if grace.is_zero() { "is killed" } else { "is stopped" });
                container.exit = Some((now() + seconds(0.05..1.5), Ended::Code(143)));
            }
            container.is_frozen = false;
            !container.is_held_for_lease
        })?;
        let exit = async {
            loop {
                if let Some(exit) = exits.recv().await.ok().filter(|exit| exit.service == service) {
                    return exit;
                }
            }
        };
        let mut exit = std::pin::pin!(exit);
        if can_run
            && !grace.is_zero()
            && let Ok(exit) = timeout(grace, &mut exit).await
        {
            return Ok(exit);
        }
        self.machine.containers().end(service, KILLED);
        Ok(exit.await)
    }
}

#[async_trait]
impl Engine for SimulatedEngine {
    async fn start(&self, launch: &Launch) -> Result<Instance, EngineError> {
        tokio::spawn(self.clone().create(launch.clone(), None)).await.expect("it ends")
    }

    async fn prepare(&self, _: &Launch) -> Result<(), EngineError> {
        Ok(())
    }

    fn layers(&self) -> Option<&dyn Layers> {
        Some(checks::layers::of(self.machine.index))
    }

    async fn instances(&self) -> Vec<Instance> {
        self.machine.containers().running.values().map(Container::instance).collect()
    }

    fn freeze(&self, service: ServiceId, hold: Hold) -> Result<(), EngineError> {
        self.with(service, |container| {
            container.is_frozen = true;
            if hold == Hold::Lease {
                hold_for_lease(container);
            }
        })
    }

    fn thaw(&self, service: ServiceId, hold: Hold) -> Result<(), EngineError> {
        self.with(service, |container| {
            if hold == Hold::Lease {
                container.is_held_for_lease = false;
                container.to_resume = None;
            } else if container.is_held_for_lease {
                hold_for_lease(container);
            }
            container.is_frozen &= container.is_held_for_lease;
        })
    }

    fn hand_over(&self, service: ServiceId) -> Result<(), EngineError> {
        self.with(service, hold_for_lease)
    }

    fn resumed(&self, service: ServiceId, stop: Stop) -> Result<(), EngineError> {
        self.with(service, |container| {
            if container.to_resume.take_if(|own| *own == stop).is_some() {
                container.is_held_for_lease = false;
            }
        })
    }

    async fn stop(&self, service: ServiceId, grace: Duration) -> Result<Exit, EngineError> {
        checks::members::on_stop(&self.with(service, |container| container.clone())?);
        self.end(service, grace).await
    }

    async fn until_still(&self, _: ServiceId) {
        std::future::pending::<()>().await;
    }

    fn is_still(&self, service: ServiceId) -> bool {
        self.with(service, |container| container.is_docker_stopped).unwrap_or(true)
    }

    async fn kill(&self, service: ServiceId) -> Result<Exit, EngineError> {
        self.end(service, Duration::ZERO).await
    }

    fn launch_of(&self, service: ServiceId) -> Option<Launch> {
        self.with(service, |container| Launch::clone(&container.launch)).ok()
    }

    async fn cut_off(&self, service: ServiceId) -> Result<(), EngineError> {
        self.with(service, |container| {
            if container.is_docker_stopped {
                let source = io::Error::other("its container is not running");
                return Err(EngineError::System { action: "cut off", service, source });
            }
            container.note("is cut off");
            container.is_cut_off = true;
            container.is_stopping = true;
            container.exit = Some((now() + seconds(0.05..1.5), Ended::Code(143)));
            Ok(())
        })?
    }

    async fn servers(&self, service: ServiceId, _: &[&str]) -> Vec<Arc<dyn Server>> {
        self.with(service, Container::server).into_iter().flatten().collect()
    }

    async fn ready(&self, service: ServiceId, waited: Duration) -> Result<(), EngineError> {
        let mut changed = self.machine.containers().changed.subscribe();
        let exit = self.with(service, |container| container.exit)?;
        let how = exit.map_or(KILLED, |(_, how)| how);
        let probe = |container: &mut Container| {
            let answers = container.is_ready && !container.is_fenced && !container.is_frozen;
            // Only the fate of a version that fails depends on its clients.
            let may_get_client =
                container.bug() == Some(Bug::Crashes) && container.service.volume().is_some();
            if answers && !container.has_been_ready && may_get_client && chance(0.6) {
                tokio::spawn(self.clone().connect(container.instance()));
            }
            container.has_been_ready |= answers;
            answers
        };
        let waiting = async {
            while !self.with(service, probe).or(Err(EngineError::Ended {
                service,
                how,
                log: PathBuf::new(),
            }))? {
                changed.changed().await.ok();
            }
            Ok(())
        };
        let reason = "its port is closed".to_owned();
        timeout(waited, waiting).await.unwrap_or(Err(EngineError::NotReady {
            service,
            waited,
            reason,
            log: PathBuf::new(),
        }))
    }

    fn has_been_ready(&self, service: ServiceId) -> bool {
        self.with(service, |container| container.has_been_ready).unwrap_or(false)
    }

    fn check(&self, service: ServiceId) -> CheckState {
        match self.with(service, |own| (own.is_unhealthy(), own.is_converting())) {
            Ok((true, _)) => CheckState::Failing("its health check failed".to_owned()),
            Ok((_, true)) => CheckState::Starting,
            _ => CheckState::Passing,
        }
    }

    async fn listens(&self, service: ServiceId) -> Option<bool> {
        let listens = |own: &mut Container| {
            !own.service.is_singleton() && (own.is_unhealthy() || own.is_converting())
        };
        self.with(service, listens).ok()?.then_some(true)
    }

    async fn run(&self, service: ServiceId, _: &[String], _: Duration) -> Result<(), EngineError> {
        self.with(service, |_| ())
    }

    async fn attach(&self, service: ServiceId, _: &Order) -> Result<Attached, EngineError> {
        let (client, output) = mpsc::channel(1);
        client.try_send(Output::Ended(Ended::Code(0))).ok();
        self.with(service, |_| Attached { input: mpsc::channel(1).0, output })
    }

    async fn session(&self, service: ServiceId, what: &Session) -> Result<Attached, EngineError> {
        match what {
            Session::Exec(order, _) => self.attach(service, order).await,
            Session::Start(launch, _) => {
                let (client, output) = mpsc::channel(1);
                tokio::spawn(self.clone().create(Launch::clone(launch), Some(client)))
                    .await
                    .expect("it ends")?;
                Ok(Attached { input: mpsc::channel(1).0, output })
            }
            _ => Err(EngineError::NotHere { service }),
        }
    }

    async fn logs(&self, _: ServiceId, _: LogQuery) -> mpsc::Receiver<io::Result<Bytes>> {
        mpsc::channel(1).1
    }

    async fn stats(&self, service: ServiceId) -> Result<Stats, EngineError> {
        self.with(service, |_| Stats::default())
    }

    async fn activity(&self, service: ServiceId) -> Result<Activity, EngineError> {
        self.with(service, |container| container.activity)
    }

    fn docker_stops(&self) -> watch::Receiver<BTreeSet<ServiceId>> {
        self.machine.containers().docker_stops.subscribe()
    }

    fn exits(&self) -> broadcast::Receiver<Exit> {
        self.machine.containers().exits.subscribe()
    }
}
