//! Tells the guard how long each service may run. A service with a volume and a singleton never start without a
//! lease, none starts without the guard, and no deadline exceeds the lease, except that of a container
//! which has been cut off from everything but its volume (`volume::deposed`).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::sync::locked;
use flocker_base::{BootTime, Clock, Epoch, VolumeId};
use flocker_engine::guard::{ClientConfig, Guard, GuardError, Protected};
use flocker_engine::process::ProcessEngine;
use flocker_engine::{Engine, Launch, LaunchGate, ProcessGroup};
use flocker_gossip::lease::{LeaseConfig, Leases};
use flocker_protocol::config::UpOptions;
use flocker_records::singletons;
use flocker_tasks::supervisor::Supervisor;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::node::control_plane::ControlPlane;
use crate::node::state_dir::{StateDir, engine_config};
use crate::service::stateless::singleton;
use crate::state::quiesce::Renewal;
use crate::state::readiness::Admitted;

/// Time between two looks at the leases.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// A service is not started under a lease that ends sooner than this: it would be frozen before
/// it is up.
const ROOM_TO_START: Duration = Duration::from_millis(300);

/// The times of a lease that the guard works by.
#[derive(Clone, Copy, Debug)]
pub struct Fencing {
    /// How long before its lease's end a service is frozen.
    pub freeze_lead: Duration,
    /// How long it may then stand still, in case the lease is renewed after all.
    pub(crate) frozen_limit: Duration,
}

impl Fencing {
    pub const fn of(leases: &LeaseConfig) -> Self {
        Self { freeze_lead: leases.freeze_lead, frozen_limit: leases.frozen_limit }
    }
}

/// Lets services with volumes and singletons start under a lease alone, and puts them under the guard before their first
/// instruction.
pub(crate) struct LeaseGate {
    pub(crate) leases: Leases,
    pub(crate) guard: Guard,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) freeze_lead: Duration,
    pub(crate) admitted: Admitted,
}

#[async_trait]
impl LaunchGate for LeaseGate {
    async fn admit(&self, launch: &Launch, group: ProcessGroup) -> std::result::Result<(), String> {
        let is_singleton = singletons::is_lease(launch.volume);
        if launch.one_of.is_some() && !is_singleton {
            // It has no data that another node could write to: it runs on while its agent is away.
            let (epoch, freeze_at, deadline) = (launch.epoch, BootTime::NEVER, BootTime::NEVER);
            let protected = Protected { group, epoch, freeze_at, deadline };
            return self.guard.protect(protected).await.map_err(|e| e.to_string());
        }
        let now = self.clock.boot();
        // A singleton is launched under epoch zero, whichever its lease has.
        let held = self.leases.held(launch.volume, now).filter(|_| is_singleton);
        let until = lease_end(&self.leases, launch.volume, held.unwrap_or(launch.epoch), now)
            .ok_or("this node no longer holds its lease")?;
        let freeze_at = until.saturating_sub(self.freeze_lead);
        if until != BootTime::NEVER && freeze_at < now + ROOM_TO_START {
            return Err("its lease is about to expire".to_owned());
        }
        let freeze_at = if until == BootTime::NEVER { until } else { freeze_at };
        let protected = Protected { group, epoch: launch.epoch, freeze_at, deadline: until };
        self.guard.protect(protected).await.map_err(|e| e.to_string())?;
        if !is_singleton {
            locked(&self.admitted).insert(launch.service, (launch.volume, launch.epoch));
        }
        Ok(())
    }
}

/// Says so if the guard's watchdog would reset the machine only after its leases have expired.
pub fn slow_watchdog(options: &UpOptions, state_dir: &StateDir) -> Option<String> {
    let device = options.watchdog.as_ref()?;
    let timeout =
        flocker_engine::guard::watchdog_timeout(&engine_config(&state_dir.folder).ok()?.guard_dir);
    watchdog_warning(device, timeout, options.lease)
}

fn watchdog_warning(
    device: &std::path::Path,
    timeout: Option<Duration>,
    lease: Duration,
) -> Option<String> {
    let when = match timeout {
        Some(timeout) if timeout < lease => return None,
        Some(timeout) => format!("only after {timeout:?}"),
        None => "after an unknown time".to_owned(),
    };
    Some(format!(
        "its watchdog {} resets the machine {when}, but its leases last {lease:?}, so a hung service could \
         outlive a failover: use the kernel's softdog, or a longer --lease",
        device.display()
    ))
}

/// Starts the guard, or finds the one that is there, and opens the engine under it.
pub async fn engine_and_guard(
    options: &UpOptions,
    state_dir: &StateDir,
    plane: &ControlPlane,
    supervisor: &Supervisor,
    clock: &Arc<dyn Clock>,
    substitute: Option<&OpenEngine>,
    fencing: Fencing,
) -> Result<(Arc<dyn Engine>, Guard, Admitted)> {
    let mut engine = engine_config(&state_dir.folder)?;
    let incarnation = state_dir.db.incarnation();
    let mut config = ClientConfig::new(engine.exe.clone(), engine.guard_dir.clone(), incarnation);
    config.frozen_limit = fencing.frozen_limit;
    config.watchdog = match &options.watchdog {
        Some(device) => {
            Some(std::path::absolute(device).context("cannot resolve the watchdog device path")?)
        }
        None => None,
    };
    let (guard, link) = Guard::connect_or_spawn(config).await.map_err(|error| match error {
        GuardError::Refused(why) => ApiError::new(ErrorCode::Usage, why)
            .hint("specify a watchdog device that no other process uses, or omit --watchdog")
            .into(),
        other => anyhow::Error::from(other),
    })?;
    let link = Arc::new(Mutex::new(Some(link)));
    supervisor.spawn("guard link", move |stop| {
        let link = locked(&link).take();
        async move {
            match link {
                Some(link) => Ok(link.run(stop).await?),
                // It ended for good: the agent stops for it, see `wait`.
                None => Ok(()),
            }
        }
    });
    let admitted = Admitted::default();
    let gate = LeaseGate {
        admitted: Arc::clone(&admitted),
        leases: plane.leases.clone(),
        guard: guard.clone(),
        clock: Arc::clone(clock),
        freeze_lead: fencing.freeze_lead,
    };
    engine.docker = Some(plane.containers.config(state_dir));
    let (containers, asked_by) = (Arc::clone(&plane.containers), Arc::clone(clock));
    supervisor.spawn("docker", move |stop| {
        let (containers, clock) = (Arc::clone(&containers), Arc::clone(&asked_by));
        async move { containers.run(clock, stop).await }
    });
    if let Some(open) = substitute {
        return Ok((open(Arc::new(gate)), guard, admitted));
    }
    let engine = ProcessEngine::open(engine, Arc::clone(clock), Some(Arc::new(gate)))?;
    Ok((Arc::new(engine), guard, admitted))
}

fn lease_end(leases: &Leases, volume: VolumeId, epoch: Epoch, now: BootTime) -> Option<BootTime> {
    leases.holds(volume, epoch, now)
}

/// Moves the guard's deadlines along with the leases, until told to stop.
pub async fn run(
    cx: Arc<Context>,
    guard: Guard,
    fencing: Fencing,
    stop: CancellationToken,
) -> Result<()> {
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(LOOK_EVERY) => {}
        }
        match renewal(&cx, fencing).tell(&guard, &*cx.engine).await {
            Ok(unmoved) => {
                locked(&cx.volumes.admitted).retain(|service, _| !unmoved.contains(service));
                for service in unmoved {
                    tracing::debug!(
                        %service,
                        "the guard has no deadline to extend for the service"
                    );
                }
            }
            // The old deadlines stand, and the guard freezes what it holds in time.
            Err(error) => tracing::warn!(%error, "cannot extend the guard's deadlines"),
        }
    }
}

/// Until when what runs or is being started here may run, by the leases as they are now.
fn renewal(cx: &Context, fencing: Fencing) -> Renewal {
    let now = cx.now();
    let singletons = singleton::deadlines(cx, now).into_iter();
    let singletons = singletons.map(|(instance, until)| (instance, Epoch::ZERO, Some(until), None));
    let instances = locked(&cx.services.instances);
    let mut admitted = locked(&cx.volumes.admitted);
    admitted.retain(|service, _| instances.iter().all(|i| i.service != *service));
    let starting = admitted.iter().map(|(service, (volume, epoch))| {
        (*service, *epoch, lease_end(&cx.leases, *volume, *epoch, now), None)
    });
    let running = instances.iter().map(|own| {
        let grace_end = cx.services.runs.grace_periods.end_of(own);
        let until = lease_end(&cx.leases, own.volume, own.epoch, now)
            .or(grace_end.map(|end| end + fencing.freeze_lead));
        (own.service, own.epoch, until, own.to_resume)
    });
    let mut renewal = Renewal::default();
    for (service, epoch, until, stop) in running.chain(starting).chain(singletons) {
        let Some(until) = until else { continue };
        let never = until == BootTime::NEVER;
        let freeze_at = if never { until } else { until.saturating_sub(fencing.freeze_lead) };
        renewal.add((service, epoch), (freeze_at, until), stop, &cx.volumes.snapshotting);
    }
    renewal
}

/// Opens an engine that asks the gate before each start.
pub type OpenEngine = Box<dyn Fn(Arc<dyn LaunchGate>) -> Arc<dyn Engine> + Send + Sync>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watchdog_that_outlasts_the_lease_is_reported() {
        let warning = |seconds: Option<u64>| {
            watchdog_warning(
                "/dev/watchdog".as_ref(),
                seconds.map(Duration::from_secs),
                Duration::from_secs(4),
            )
        };
        assert_eq!(
            [Some(3), Some(30), None].map(|own| warning(own).is_some()),
            [false, true, true]
        );
    }
}
