//! One-off containers: those of `flocker run`, and the runs of scheduled jobs.
//!
//! One that has a volume is an instance of that volume under an id of its own. So it starts only under the
//! lease, is fenced and frozen with the volume's services, and is stopped before a last snapshot.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::sync::locked;
use flocker_base::{Epoch, Name, ServiceId, StoreId, VolumeId};
use flocker_engine::docker::label;
use flocker_engine::{Attached, Ended, Exit, Instance, Launch, OneOf, Session};
use flocker_gossip::model::{HealthCheck, RestartPolicy, ServiceSpec};
use flocker_manifest::policy::NEVER_MS;
use flocker_model::exec::Window;
use flocker_placement::instances::{Site, spread};
use flocker_records::instance::limits::STOP_GRACE;
use flocker_records::lifecycle::{naming, schedule};
use flocker_records::{ensembles, restores};
use flocker_tasks::supervisor::Supervisor;
use flocker_tasks::{SpawnBoxed as _, spawn_blocking};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

pub mod exchange;
pub(super) mod quiesce;
mod scheduler;

use super::{log_directory, members, services, staging, trials};
use crate::context::placement::hosts;
use crate::context::{Context, colocation, lookup};
use crate::service::{bundles, images, progress, stateless};
use crate::state::gate::{Permit, Unconditional};
use crate::state::locks::StepGuard;
use crate::state::runs::one_off::{
    MAX_SESSIONS, SCHEDULED, belongs_to, id_of, is_detached, is_one_off,
};

/// How long a start waits for a volume that is moving, failing over or busy.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval of schedules, and of the search for abandoned containers: nothing announces that one has started.
const TICK: Duration = Duration::from_secs(1);
/// The description of a session that lasts as long as its container runs.
const DETACHED: &str = "'flocker compose run -d'";

pub fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let (first, second) = (Arc::clone(cx), Arc::clone(cx));
    supervisor.spawn("one-off containers", move |stop| watch(Arc::clone(&first), stop));
    supervisor.spawn("scheduled jobs", move |stop| scheduler::run(Arc::clone(&second), stop));
}

/// Stops the one-off containers that have lost their session or their service, and counts the others' restarts.
async fn watch(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let (mut exits, mut stops, mut stopping) = (cx.engine.exits(), JoinSet::new(), BTreeSet::new());
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = sleep(TICK) => {}
            Some(id) = stops.join_next() => drop(stopping.remove(&id?)),
            Ok(exit) = exits.recv() => if exit.asked || is_one_off(exit.service) {
                locked(&cx.services.runs.restarts).remove(&exit.service);
            } else {
                *locked(&cx.services.runs.restarts).entry(exit.service).or_default() += 1;
            },
        }
        let (running, view) = (cx.engine.instances().await, cx.map_view());
        track_detached(&cx, &running);
        for id in running.iter().map(|one| one.service).filter(|id| is_one_off(*id)) {
            let service = view.services().map(|it| &it.spec).find(|spec| belongs_to(id, spec.id));
            let is_wanted = service.is_some_and(|spec| match id == id_of(spec.id, SCHEDULED) {
                true => schedule::of(&view, spec).is_some(),
                false => is_detached(id) || locked(&cx.services.runs.one_offs.0).contains_key(&id),
            });
            if !is_wanted && stopping.insert(id) {
                let engine = cx.engine.clone();
                let grace = service.map_or(STOP_GRACE, |spec| spec.stop_grace);
                let permit = Permit::always(Unconditional::Unwanted);
                stops.spawn_boxed(async move { (engine.stop(id, grace, &permit).await, id).1 });
            }
        }
    }
}

/// Gives each detached container a session, also after the agent's restart, and ends that with it.
fn track_detached(cx: &Context, running: &[Instance]) {
    let mut sessions = locked(&cx.services.runs.one_offs.0);
    sessions.retain(|id, (volume, what)| {
        let has_ended = what == DETACHED && running.iter().all(|one| one.service != *id);
        if let Some(volume) = volume.filter(|_| has_ended) {
            cx.wake.for_volume(volume);
        }
        !has_ended
    });
    for one in running.iter().filter(|one| is_detached(one.service)) {
        sessions.entry(one.service).or_insert_with(|| (Some(one.volume), DETACHED.to_owned()));
    }
}

/// The epoch under which this node's copy is writable, unless it is being handed over or replaced.
fn writable(cx: &Context, volume: VolumeId) -> Option<Epoch> {
    let is_free = !cx.volumes.locks.is_paused(volume) && !cx.shutting_down.load(Relaxed);
    let handed_over = ensembles::handover(&cx.map_view(), volume).map(|(epoch, _)| epoch);
    cx.writable_epoch(volume).filter(|epoch| is_free && handed_over != Some(*epoch))
}

/// Waits for a condition on a volume's master, lease or locks.
async fn until_available<T>(
    cx: &Context,
    condition: impl FnMut() -> Option<T>,
) -> Result<T, ApiError> {
    let mut changes = cx.local_changes().and(cx.members.clone());
    changes.until(VOLUME_TIMEOUT, condition).await.ok_or_else(unavailable)
}

fn unavailable() -> ApiError {
    ApiError::new(ErrorCode::Busy, "the volume is busy, moving or without a master")
        .hint("see 'flocker status', and try again")
}

fn failed(cause: impl std::fmt::Display) -> ApiError {
    ApiError::internal(format!("{cause}"))
}

/// The volume's master, after any move or failover that is in progress.
pub async fn master(cx: &Context, volume: VolumeId) -> Result<StoreId, ApiError> {
    until_available(cx, || {
        lookup::master(cx, volume)
            .ok()
            .filter(|node| *node != cx.me || writable(cx, volume).is_some())
    })
    .await
}

/// The node for a one-off container without a volume: one that runs the service, or else could.
pub fn node_for(cx: &Context, service: &ServiceSpec) -> Result<StoreId, ApiError> {
    let eligible = || {
        let live = hosts(cx, |_| false)
            .into_iter()
            .filter(|host| host.obstacle.is_none() && !host.candidate.witness);
        let sites: Vec<_> = live.map(Site::new).collect();
        spread(service.id, 1, colocation::all(cx).needs(&cx.map_view(), service), &sites)
            .into_keys()
            .next()
    };
    stateless::nodes_of(cx, service.id).first().copied().or_else(eligible).ok_or_else(|| {
        ApiError::new(ErrorCode::CannotPlace, format!("no node can run {}", service.name))
            .hint(format!("see why: flocker service show {}", service.name))
    })
}

/// The right to run one container of a service here. While it exists, only a forced move takes the volume away.
pub struct Slot {
    cx: Arc<Context>,
    pub id: ServiceId,
    service: ServiceSpec,
    lease: Option<(VolumeId, Epoch)>,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut sessions = locked(&self.cx.services.runs.one_offs.0);
        if let Some((volume, _)) = sessions.remove(&self.id).filter(|_| is_detached(self.id)) {
            sessions.insert(self.id, (volume, DETACHED.to_owned()));
        }
        drop(sessions);
        if let Some((volume, _)) = self.lease {
            self.cx.wake.for_volume(volume);
        }
    }
}

impl Slot {
    pub async fn for_command(
        cx: &Arc<Context>,
        service: &ServiceSpec,
        command: &str,
    ) -> Result<Arc<Self>, ApiError> {
        let running: Vec<_> = cx.engine.instances().await.iter().map(|one| one.service).collect();
        let what = format!("'flocker {command}' of {}", service.name);
        Self::take(cx, service, (1..=MAX_SESSIONS, &running), what).map(Arc::new)
    }

    fn take(
        cx: &Arc<Context>,
        service: &ServiceSpec,
        (slots, taken): (RangeInclusive<u8>, &[ServiceId]),
        what: String,
    ) -> Result<Self, ApiError> {
        // A move pauses the volume before it looks at the sessions, so one of the two sees the other.
        let mut sessions = locked(&cx.services.runs.one_offs.0);
        let lease =
            service.volume_id().map(|id| Some(id).zip(writable(cx, id)).ok_or_else(unavailable));
        let (lease, mut ids) = (lease.transpose()?, slots.map(|slot| id_of(service.id, slot)));
        let id =
            ids.find(|id| !sessions.contains_key(id) && !taken.contains(id)).ok_or_else(|| {
                let text =
                    format!("{} is at its limit of {MAX_SESSIONS} runs and copies", service.name);
                ApiError::new(ErrorCode::Busy, text).hint("wait for one to finish")
            })?;
        sessions.insert(id, (service.volume_id(), what));
        Ok(Self { cx: Arc::clone(cx), id, service: service.clone(), lease })
    }

    /// Starts the container, which is stopped once the slot is dropped.
    pub async fn start_attached(
        self: &Arc<Self>,
        terminal: Option<Window>,
        adjust: impl FnOnce(&mut Launch) + Send + 'static,
    ) -> Result<Attached, ApiError> {
        self.fetch().await?;
        let slot = Arc::clone(self);
        // If the client goes away, the volume must still wait until the container is known.
        let starting = self.cx.tasks.spawn(Box::pin(async move {
            let (mut launch, _exclusive) = slot.prepare().await?;
            adjust(&mut launch);
            let started =
                slot.cx.engine.session(slot.id, &Session::Start(Box::new(launch), terminal)).await;
            slot.cx.refresh_instances().await;
            started.map_err(failed)
        }));
        starting.await.map_err(failed)?
    }

    /// Starts a container that runs until it exits, or its service is removed.
    pub async fn start_detached(
        cx: &Arc<Context>,
        service: &ServiceSpec,
        adjust: impl FnOnce(&mut Launch) + Send + 'static,
    ) -> Result<(), ApiError> {
        let running: Vec<_> = cx.engine.instances().await.iter().map(|one| one.service).collect();
        let slots = MAX_SESSIONS + 1..=2 * MAX_SESSIONS;
        let slot =
            Self::take(cx, service, (slots, &running), format!("{DETACHED} of {}", service.name))?;
        slot.fetch().await?;
        let starting = cx.tasks.spawn(Box::pin(async move {
            let (mut launch, _exclusive) = slot.prepare().await?;
            adjust(&mut launch);
            let started = slot.cx.engine.start(&launch).await;
            slot.cx.refresh_instances().await;
            started.map(drop).map_err(failed)
        }));
        starting.await.map_err(failed)?
    }

    async fn fetch(&self) -> Result<(), ApiError> {
        let Self { cx, service, .. } = self;
        if let Some(image) = service.engine.container().map(|container| container.pinned_image()) {
            Box::pin(images::have(cx, service.volume_id(), &image)).await.map_err(failed)?;
        }
        bundles::unpack_for(cx, service).await.map_err(failed)
    }

    /// The guard keeps the volume's controller and operations waiting until the container has started.
    async fn prepare(&self) -> Result<(Launch, Option<StepGuard>), ApiError> {
        let (cx, id) = (&*self.cx, self.id);
        let (under, folder, guard) = match self.lease {
            Some((volume, epoch)) => {
                let guard = exclusive(cx, (volume, epoch)).await?;
                ((volume, epoch), Box::pin(self.directory(volume)).await?, Some(guard))
            }
            None => ((VolumeId::from_bytes(*id.as_bytes()), Epoch::ZERO), "/".into(), None),
        };
        let mut launch =
            services::launch(cx, self.service.clone(), under, folder).map_err(failed)?;
        launch.name = Name::new(format!("{:.59}-run", launch.name.as_str())).map_err(failed)?;
        (launch.service, launch.health_path, launch.wanted_as) = (id, None, None);
        launch.one_of = self.lease.is_none().then_some(OneOf { service: id, definition: 0 });
        if let Some(spec) = launch.container.as_mut().map(|container| &mut container.spec) {
            let (interval, timeout, retries, start_period) = Default::default();
            let test = vec!["NONE".to_owned()];
            spec.check = Some(HealthCheck { test, interval, timeout, retries, start_period });
            spec.options.restart = RestartPolicy::Never;
            // The service's own container keeps its files and its host name.
            spec.options.set_label(label::LAYER, None);
            naming::mark_one_off(&mut spec.options, id);
            if !self.service.options().config.contains_key("Hostname") {
                spec.options.config.remove("Hostname");
            }
        }
        Ok((launch, guard))
    }

    async fn directory(&self, volume: VolumeId) -> Result<PathBuf, ApiError> {
        let (cx, view) = (&self.cx, self.cx.map_view());
        let spec = &view.volume(&volume).ok_or_else(unavailable)?.spec;
        cx.docker_volumes.unused(&cx.name, spec)?;
        Box::pin(trials::settle(cx, volume)).await.map_err(failed)?;
        Box::pin(trials::note_writer(cx, &self.service, true)).await.map_err(failed)?;
        let root = live_root(cx, volume).await?;
        members::prepare(cx, spec, &self.service, &root).await.map_err(failed)?;
        log_directory::before_one_off(cx, spec).await.map_err(failed)?;
        Ok(root)
    }

    /// Waits for the container's exit, and commits its writes. `exits` is from before its start.
    pub async fn exit_code(&self, mut exits: Receiver<Exit>) -> Result<u8, ApiError> {
        let ended = loop {
            match exits.recv().await {
                Ok(exit) if exit.service == self.id => break (exit.how, exit.asked),
                Ok(_) => {}
                Err(RecvError::Lagged(_)) if !self.cx.engine.is_still(self.id) => {}
                Err(_) => break (Ended::Unknown, false),
            }
        };
        let node = &self.cx.name;
        match ended {
            (_, true) => {
                Err(failed(format!("the container was stopped on {node} before it finished")))
            }
            (Ended::Code(code), _) => {
                self.commit().await.map(|()| u8::try_from(code).unwrap_or(u8::MAX))
            }
            _ => self.commit().await.and(Err(failed(format!(
                "the container ended on {node} with an unknown exit code"
            )))),
        }
    }

    pub async fn commit(&self) -> Result<(), ApiError> {
        let Some(lease) = self.lease else { return Ok(()) };
        commit(&self.cx, lease).await
    }
}

/// Keeps the volume's controller and operations waiting, if the volume is still writable under this epoch.
async fn exclusive(
    cx: &Context,
    (volume, epoch): (VolumeId, Epoch),
) -> Result<StepGuard, ApiError> {
    let locks = &cx.volumes.locks;
    let guard = until_available(cx, || {
        // Dropping a guard wakes the reconcile loop, and so this wait: none is taken during a pause.
        if locks.is_paused(volume) {
            return None;
        }
        locks.begin_step(volume).filter(|_| !locks.is_paused(volume))
    })
    .await?;
    writable(cx, volume).filter(|now| *now == epoch).map(|_| guard).ok_or_else(unavailable)
}

async fn live_root(cx: &Context, volume: VolumeId) -> Result<PathBuf, ApiError> {
    let view = cx.map_view();
    let spec = &view.volume(&volume).ok_or_else(unavailable)?.spec;
    let backend = Arc::clone(&cx.backend);
    let live = spawn_blocking(move || {
        backend.live(volume).map(|live| live.filter(|root| !staging::is_incomplete(root)))
    });
    let live = live.await.map_err(failed)?.map_err(failed)?;
    let Some(root) = live.filter(|_| !restores::awaits_restore(&view, volume)) else {
        let text = format!("the import or restore of volume {} is unfinished", spec.name);
        return Err(ApiError::new(ErrorCode::Busy, text));
    };
    Ok(root)
}

/// Sends what was written to the live replicas. Fails if the volume may have moved on without it.
async fn commit(cx: &Context, (volume, epoch): (VolumeId, Epoch)) -> Result<(), ApiError> {
    let has_left = || cx.volumes.masters.of(volume).is_some_and(|(newest, _)| newest > epoch);
    let settled_epoch = || if has_left() { Some(None) } else { writable(cx, volume).map(Some) };
    let kept = until_available(cx, settled_epoch).await;
    if kept == Ok(Some(epoch)) {
        // A volume without periodic snapshots must not be frozen for one.
        let interval = cx.map_view().volume(&volume).map(|it| it.spec.policy.snapshot_interval);
        if interval != Some(Duration::from_millis(NEVER_MS)) {
            progress::replicate(cx, volume).await;
        }
        if cx.holds(volume) == Some(epoch) {
            return Ok(());
        }
    }
    let text = format!("{} lost the volume meanwhile, so the last writes may be missing", cx.name);
    Err(ApiError::new(ErrorCode::Fenced, text))
}
