//! Carries out what [`flocker_records::trials`] decides, so that old code never starts on half-converted data.
//!
//! ```text
//!   start ─▶ closed ─▶ first client ─▶ open
//!              └─▶ failure ─▶ stop ─▶ going back ─▶ a replica has the data ─▶ the previous definition is stored
//! ```
//!
//! Whatever changes a volume's files here runs as a step of that volume, so nothing starts on it meanwhile.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{Head, ServiceId, VolumeId};
use flocker_gossip::model::{FailureAction, ServiceSpec};
use flocker_plan::model::Decode as _;
use flocker_records::trials::{self, Parts, Stage, Trial, Verdict};
use flocker_records::updates::{history, pending};
use flocker_tasks::supervisor::Supervisor;
use flocker_tasks::{SpawnBoxed as _, spawn_blocking};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

mod data;

use super::services;
use crate::context::Context;
use crate::context::error::StepError;
use crate::context::trials::{admission, amend, store, synchronise};
use crate::service::updates;
use crate::state::gate::{Permit, Unconditional};
use crate::state::runs::one_off::belongs_to;
use crate::state::trials::Request;

/// The pause after a first client could not be recorded.
const RETRY: Duration = Duration::from_millis(200);

pub fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    cx.proxy.set_admission(admission(cx));
    let cx = Arc::clone(cx);
    supervisor.spawn("trials", move |stop| run(Arc::clone(&cx), stop));
}

async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let mut requests = cx.services.trials.requests.subscribe();
    let mut started = BTreeSet::new();
    let mut tasks = JoinSet::<Request>::new();
    loop {
        let all = requests.borrow_and_update().clone();
        for request in all {
            if started.insert(request.clone()) {
                tasks.spawn_boxed(serve(Arc::clone(&cx), request));
            }
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = requests.changed() => changed?,
            Some(done) = tasks.join_next() => {
                let done = done?;
                started.remove(&done);
                cx.services.trials.requests.send_if_modified(|all| all.remove(&done));
            }
        }
    }
}

async fn serve(cx: Arc<Context>, request: Request) -> Request {
    let served = match &request {
        Request::Admit(service) => open(&cx, *service).await,
        Request::Judge { service, update, why } => {
            Box::pin(judge(&cx, *service, *update, why)).await
        }
    };
    if let Err(error) = served {
        tracing::warn!(%error, "cannot record how far an update has come");
        tokio::time::sleep(RETRY).await;
    }
    request
}

/// The service as the map defines it, with its volume.
fn find(cx: &Context, id: ServiceId) -> Option<(ServiceSpec, VolumeId)> {
    let service = cx.map_view().service(&id)?.spec.clone();
    service.volume_id().map(|volume| (service, volume))
}

fn defined_with(cx: &Context, volume: VolumeId) -> Vec<ServiceSpec> {
    cx.map_view().services_with(volume).map(|listed| listed.spec.clone()).collect()
}

fn newest_head(cx: &Context, volume: VolumeId) -> Head {
    cx.replicator.head(volume).map(|(head, _)| head).unwrap_or_default()
}

/// Records that the service has clients.
async fn open(cx: &Context, id: ServiceId) -> Result<(), StepError> {
    let Some((service, volume)) = find(cx, id) else { return Ok(()) };
    let after = newest_head(cx, volume);
    amend(cx, &service, |trial| {
        if trial.stage == Stage::Closed {
            trial.stage = Stage::Open { after };
        }
    })?;
    synchronise(cx, volume).await
}

/// Deals with the data of a failed update, and only then rolls its definition back, or pauses it.
async fn judge(cx: &Context, id: ServiceId, update: u64, why: &str) -> Result<(), StepError> {
    let Some((_, volume)) = find(cx, id) else { return Ok(()) };
    let locks = &cx.volumes.locks;
    let begin_step = || if locks.is_paused(volume) { None } else { locks.begin_step(volume) };
    let _step = cx.local_changes().wait_for(begin_step).await;
    let Some((service, _)) = find(cx, id).filter(|(_, own)| *own == volume) else { return Ok(()) };
    let failed = pending(&cx.map_view(), &service)
        .filter(|it| it.update.id == update && it.policy.failure_action == FailureAction::Rollback)
        .map(|it| it.update);
    let Some(failed) = failed else { return Ok(()) };
    take_over(cx, &service, volume).await?;
    if trials::undecided(&cx.map_view(), &service).is_some() {
        amend(cx, &service, |trial| trial.update = update)?;
        let decided = Box::pin(decide(cx, &service, volume)).await;
        let pause = match decided {
            Ok(obstacle) => obstacle.map(str::to_owned),
            Err(error @ (StepError::LeaseEnded(_) | StepError::Map(_))) => return Err(error),
            Err(error) => Some(format!("{:.200}", error.to_string())),
        };
        amend(cx, &service, |trial| trial.pause = pause)?;
    }
    if let Err(error) = Box::pin(data::go_back_if_due(cx, &service, volume)).await {
        // The next start tries again, and reports the error.
        tracing::warn!(service = %service.name, %error, "cannot set the data back yet");
    }
    updates::conclude(cx, id, failed, Some(why.to_owned()));
    Ok(())
}

/// Stops a version that has failed or was given up, and records the verdict on its data. Returns why the previous
/// version must not start, if so.
async fn decide(
    cx: &Context,
    service: &ServiceSpec,
    volume: VolumeId,
) -> Result<Option<&'static str>, StepError> {
    let unserved = || {
        let newest = trials::newest(&cx.map_view(), service).map(|(_, trial)| trial);
        newest.filter(|trial| trial.is_undecided() && !trial.has_served())
    };
    if unserved().is_none() {
        return Ok(None);
    }
    let failed_at = cx.clock.wall();
    cx.refresh_instances().await;
    Box::pin(services::stop(cx, service.id, &Permit::always(Unconditional::Unwanted))).await?;
    // Its first client may have come meanwhile.
    let Some(trial) = unserved() else { return Ok(None) };
    let change = data::compare(cx, volume, &trial).await?;
    let stage = match trial.verdict(service.options().ensemble().is_some(), change, failed_at) {
        Verdict::Keep => Stage::Intact,
        Verdict::GoBack => Stage::GoingBack,
        Verdict::Pause(why) => return Ok(Some(why)),
    };
    amend(cx, service, |trial| trial.stage = stage)?;
    Ok(None)
}

/// Brings a record from an earlier epoch in line with the data that this node has.
async fn take_over(cx: &Context, service: &ServiceSpec, volume: VolumeId) -> Result<(), StepError> {
    let epoch = cx.holds(volume).ok_or(StepError::LeaseEnded(volume))?;
    let is_at_risk = |trial: &Trial| matches!(trial.stage, Stage::Closed | Stage::GoingBack);
    let is_new_master = cx.placement(volume).is_some_and(|last| last.holder != cx.me);
    let is_updating = pending(&cx.map_view(), service).is_some();
    // Any other start, as after a failover, waits for no peer.
    if (is_new_master && is_updating)
        || inherit(cx, service, volume).await?.is_some_and(|(_, trial)| is_at_risk(&trial))
    {
        synchronise(cx, volume).await?;
    }
    let Some((known, trial)) = inherit(cx, service, volume).await? else { return Ok(()) };
    if is_at_risk(&trial) || trial != known {
        store(cx, service, |newest| newest.filter(|it| it.epoch < epoch).map(|_| trial))?;
        synchronise(cx, volume).await?;
    }
    Ok(())
}

/// The newest record if it is from an earlier epoch, and what it means here.
async fn inherit(
    cx: &Context,
    service: &ServiceSpec,
    volume: VolumeId,
) -> Result<Option<(Trial, Trial)>, StepError> {
    let epoch = cx.holds(volume).ok_or(StepError::LeaseEnded(volume))?;
    let newest = trials::newest(&cx.map_view(), service);
    let Some((node, known)) = newest.filter(|(_, it)| it.epoch < epoch && it.needs_base()) else {
        return Ok(None);
    };
    // The node that wrote the record also has what is in no snapshot.
    let mut inherited = None;
    if node != cx.me {
        let backend = Arc::clone(&cx.backend);
        let lineage = spawn_blocking(move || backend.lineage(volume)).await??;
        inherited = lineage.iter().map(|ancestor| ancestor.head).rfind(|head| head.epoch < epoch);
    }
    Ok(Some((known.clone(), known.taken_over(inherited))))
}

/// Must succeed before anything starts on a volume. Returns whether files have gone back.
pub(super) async fn settle(cx: &Context, volume: VolumeId) -> Result<bool, StepError> {
    let mut has_gone_back = false;
    for service in defined_with(cx, volume) {
        take_over(cx, &service, volume).await?;
        let Some((service, _)) = find(cx, service.id) else { continue };
        let view = cx.map_view();
        let given_up =
            trials::newest(&view, &service).filter(|(_, trial)| trial.is_given_up(&view, &service));
        if let Some((_, trial)) = given_up {
            // If the data cannot go back, the user has chosen to run the previous version on it.
            if trial.pause.is_some() || Box::pin(decide(cx, &service, volume)).await?.is_some() {
                amend(cx, &service, Trial::end)?;
            }
        }
        has_gone_back |= Box::pin(data::go_back_if_due(cx, &service, volume)).await?;
    }
    Ok(has_gone_back)
}

/// Records that a container of this service is about to start, in each trial whose data it can write to.
pub(super) async fn note_writer(
    cx: &Context,
    writer: &ServiceSpec,
    is_one_off: bool,
) -> Result<(), StepError> {
    let Some(volume) = writer.volume_id() else { return Ok(()) };
    for service in defined_with(cx, volume) {
        let is_concerned = (is_one_off || service.id != writer.id)
            && trials::undecided(&cx.map_view(), &service)
                .is_some_and(|trial| trial.parts.are_written_by(writer));
        if is_concerned && amend(cx, &service, |trial| trial.is_shared = true)? {
            synchronise(cx, volume).await?;
        }
    }
    Ok(())
}

/// Begins the trial of a new version that is about to start, unless that goes on.
pub(super) async fn begin(
    cx: &Context,
    service: &ServiceSpec,
    volume: VolumeId,
) -> Result<(), StepError> {
    let view = cx.map_view();
    let next = pending(&view, service).filter(|next| next.update.reversible);
    let earlier = history(&view, service.id).last().filter(|last| last.snapshot.id().is_some());
    let (Some(next), Some(earlier), Some(parts)) = (next, earlier, Parts::of(service)) else {
        return Ok(());
    };
    let update = next.update.id;
    let trial = match trials::undecided(&view, service) {
        Some(known) if known.update == update => return Ok(()),
        // It replaces a version that may have converted half of the data, so the base stays.
        Some(known) if !known.has_served() => {
            Trial { update, was_ready: false, pause: None, ..known }
        }
        _ => {
            let is_shared = has_other_writer(cx, service, volume, &parts).await;
            let (base, base_head) = match data::snapshot(cx, volume).await {
                Ok(base) => base,
                Err(error) if next.policy.failure_action == FailureAction::Rollback => {
                    let why = format!("the snapshot before its update failed: {error}");
                    return Err(StepError::Unfit(why));
                }
                // Without a rollback the service would stay down.
                Err(_) => return Ok(()),
            };
            Trial {
                update,
                revision: earlier.number,
                epoch: base_head.epoch,
                is_portable: false,
                base,
                base_head,
                began: cx.clock.wall(),
                parts,
                is_shared,
                was_ready: false,
                stage: Stage::Closed,
                pause: None,
            }
        }
    };
    let is_unseen = trial.stage == Stage::Closed && trials::has_unseen_clients(&view, service);
    let after = trial.base_head;
    let trial = if is_unseen { Trial { stage: Stage::Open { after }, ..trial } } else { trial };
    store(cx, service, |_| Some(trial))?;
    updates::keep_snapshots(cx, &cx.map_view());
    synchronise(cx, volume).await
}

/// What a container of a removed service can write to is not known.
async fn has_other_writer(
    cx: &Context,
    service: &ServiceSpec,
    volume: VolumeId,
    parts: &Parts,
) -> bool {
    let mut running = cx.engine.instances().await;
    running.retain(|instance| instance.volume == volume && instance.service != service.id);
    let services = cx.services_of(volume);
    running.iter().any(|instance| {
        let id = instance.service;
        let owner = services.iter().find(|other| other.id == id || belongs_to(id, other.id));
        owner.is_none_or(|other| parts.are_written_by(other))
    })
}

/// A command has replaced the volume's data, so no trial may set it back.
pub(super) async fn end_all(cx: &Context, volume: VolumeId) -> Result<(), StepError> {
    for service in defined_with(cx, volume) {
        if amend(cx, &service, Trial::end)? {
            synchronise(cx, volume).await?;
        }
    }
    Ok(())
}
