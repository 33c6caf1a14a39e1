//! Watches the updates of services. The node that runs the first new instance decides whether an update
//! has succeeded, and rolls it back if it has failed. [`super::monitor`] judges the instance, and `volume::trials` its data.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, ServiceId, VolumeId};
use flocker_engine::{docker, stored_failure};
use flocker_gossip::map::{Amendment, Edit, MapView};
use flocker_gossip::model::{
    FailureAction, RevisionSnapshot, ServiceProgress, ServiceSpec, Update, UpdateOutcome,
};
use flocker_plan::model::Decode as _;
use flocker_records::lifecycle::tasks::is_declared;
use flocker_records::lifecycle::{self, Phase};
use flocker_records::trials::{self, Trial};
use flocker_records::updates::{self, Pending};
use flocker_records::{groups, saved_secrets};
use flocker_replicate::Guid;
use flocker_tasks::supervisor::Supervisor;
use tokio::net::UnixStream;
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::context::capabilities::{self, Capability};
use crate::context::error::StepError;
use crate::state::events::About;
use crate::state::stateless::{definition, id_of};
use crate::state::trials::Request;
use crate::state::{operation_records, snapshot_names};

/// The interval at which a pending update looks at Docker.
const DOCKER_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest time between two looks at the map.
const MAP_INTERVAL: Duration = Duration::from_millis(50);
/// A Docker that restarts ends containers and refuses starts. For so long afterwards that fails no update.
const DOCKER_RECOVERY: Duration = Duration::from_secs(15);
/// The longest reason that is stored, in characters.
const MAX_REASON: usize = 500;

pub(crate) fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let cx = Arc::clone(cx);
    supervisor.spawn("updates", move |stop| run(Arc::clone(&cx), stop));
}

async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let (mut map, mut tasks) = (cx.map.watch(), JoinSet::new());
    let mut monitors: HashMap<(ServiceId, u64), AbortHandle> = HashMap::new();
    let mut announced: HashSet<_> = failures(&cx.map_view()).map(|(key, ..)| key).collect();
    let work = async {
        loop {
            let view = map.borrow_and_update().clone();
            keep_snapshots(&cx, &view);
            announced = announce(&cx, &view, &announced);
            let key = |it: &ServiceSpec| Some((it.id, updates::pending(&view, it)?.update.id));
            let pending: HashSet<_> = view.services().filter_map(|it| key(&it.spec)).collect();
            for ((service, _), monitor) in monitors.extract_if(|key, _| !pending.contains(key)) {
                monitor.abort();
                cx.services.update_failures.forget(service);
            }
            for key in pending {
                monitors.entry(key).or_insert_with(|| tasks.spawn(monitor(Arc::clone(&cx), key)));
            }
            while tasks.try_join_next().is_some() {}
            tokio::time::sleep(MAP_INTERVAL).await;
            map.changed().await?;
        }
    };
    stop.run_until_cancelled(work).await.unwrap_or(Ok(()))
}

/// Keeps named snapshots, and those of restore points, from being thinned out.
pub fn keep_snapshots(cx: &Context, view: &MapView) {
    let mut kept: BTreeMap<VolumeId, Vec<_>> = BTreeMap::new();
    for (volume, _, id) in snapshot_names::all_given(view) {
        kept.entry(volume).or_default().push(id);
    }
    for revision in view.services().flat_map(|it| updates::history(view, it.spec.id)) {
        if let Some((volume, id)) = revision.spec.volume_id().zip(revision.snapshot.id()) {
            kept.entry(volume).or_default().push(id);
        }
    }
    for service in view.services().map(|listed| &listed.spec) {
        let trial = trials::newest(view, service).filter(|(_, trial)| trial.needs_base());
        if let Some((volume, (_, trial))) = service.volume_id().zip(trial) {
            let own = kept.entry(volume).or_default();
            if !own.contains(&trial.base) {
                own.push(trial.base);
            }
        }
    }
    let mut pins = locked(&cx.volumes.pins);
    // The caller's view may be older than the record that has replaced a pin.
    let newest = cx.map_view();
    pins.refresh(&newest, operation_records::rollback_targets(&newest), cx.now());
    for (volume, id) in pins.kept(cx.replicator.proven_time(), cx.health.space.pool()) {
        kept.entry(volume).or_default().push(id);
    }
    cx.replicator.set_named(kept);
}

/// Each failed update, with an event's kind and text.
fn failures(
    view: &MapView,
) -> impl Iterator<Item = ((ServiceId, u64), &ServiceSpec, (&'static str, String))> {
    view.services().map(|it| &it.spec).filter_map(|service| {
        let (update, kind, what, why) = match updates::rolled_back(view, service) {
            Some((update, why)) => (update, "service.rolled-back", "was rolled back", why),
            None => {
                let Pending { update, policy, failure } = updates::pending(view, service)?;
                // The outcome of a rollback may arrive before the restored definition.
                let failure = failure.filter(|_| policy.failure_action != FailureAction::Rollback);
                (update, "service.update-paused", "is paused", failure?)
            }
        };
        let why = stored_failure(why);
        let data = trials::of_failure(view, service).and_then(|trial| trial.describe());
        let data = data.map(|clause| format!("; {clause}")).unwrap_or_default();
        let task = if updates::stays_ended(view, service) {
            "; the previous version has no restart policy, and is not started again"
        } else {
            ""
        };
        let name = &service.name;
        let text = format!("the update of service {name} failed and {what}: {why}{data}{task}");
        Some(((service.id, update.id), service, (kind, text)))
    })
}

/// The failure of a service's update as a sentence, if it has one.
pub fn failure(view: &MapView, service: ServiceId) -> Option<String> {
    failures(view).find(|((id, _), ..)| *id == service).map(|(_, _, (_, text))| text)
}

/// The commands between which the user must choose after that failure, if there are any.
pub fn choices(view: &MapView, service: &ServiceSpec) -> Option<String> {
    let trial = trials::of_failure(view, service)?;
    let name = &service.name;
    if trial.pause.is_some() {
        let with_data = super::work::give_up_command(view, service)?;
        return Some(format!(
            "to run the previous version on the earlier data: {with_data}; \
             on the present data: flocker rollback /{name}"
        ));
    }
    (trial.has_served() && service.options().ensemble().is_none()).then(|| {
        format!(
            "to go on with the present data, repair the new version: flocker deploy; \
             to roll its data back too: flocker rollback {name} --data"
        )
    })
}

/// The sentences of all failed updates.
pub fn all_failures(view: &MapView) -> impl Iterator<Item = (&ServiceSpec, String)> {
    failures(view).map(|(_, service, (_, text))| (service, text))
}

/// Every node records the event, whichever decided.
fn announce(
    cx: &Context,
    view: &MapView,
    before: &HashSet<(ServiceId, u64)>,
) -> HashSet<(ServiceId, u64)> {
    let record = |(key, service, (kind, text)): (_, &ServiceSpec, (&str, String))| {
        if !before.contains(&key) {
            tracing::warn!("{text}");
            cx.events.add(cx.clock.wall(), kind, About::Service(service.name.as_str()), text);
        }
        key
    };
    failures(view).map(record).collect()
}

/// The id of this node's first instance of a new definition, even after it has exited: the first that no older one has.
fn new_instance_id(cx: &Context, view: &MapView, service: &ServiceSpec) -> ServiceId {
    let (definition, state) = (definition(view, service), locked(&cx.services.stateless.state));
    let mut ids = (0..u16::MAX).map(|place| id_of(cx.me, service.id, place));
    let is_new = |id: &ServiceId| state.own.get(id).is_none_or(|it| it.definition == definition);
    ids.find(is_new).unwrap_or(service.id)
}

/// Runs until the update is no longer pending.
async fn monitor(cx: Arc<Context>, (id, update): (ServiceId, u64)) {
    let mut docker_down_at: Option<BootTime> = None;
    loop {
        let noted = cx.services.update_failures.noted.notified();
        let view = cx.map_view();
        let service = view.service(&id).map(|it| &it.spec).filter(|it| !it.stopped);
        let pending = service.and_then(|it| Some((it, updates::pending(&view, it)?)));
        if let Some((service, pending)) = pending.filter(|(_, it)| it.update.id == update) {
            let failure = cx.services.update_failures.take(id, pending.update.revision);
            if service.engine.container().is_some() && is_docker_down(&cx, failure.is_some()).await
            {
                docker_down_at = Some(cx.now());
            }
            let is_docker_up = docker_down_at.is_none_or(|at| cx.now() - at >= DOCKER_RECOVERY);
            if let Some(why) = failure.filter(|_| is_docker_up) {
                let has_run =
                    trials::newest(&cx.map_view(), service).is_some_and(|(_, it)| it.needs_base());
                if has_run && pending.policy.failure_action == FailureAction::Rollback {
                    cx.services.trials.request(Request::Judge { service: id, update, why });
                } else {
                    conclude(&cx, id, pending.update, Some(why));
                }
            }
        }
        drop(tokio::time::timeout(DOCKER_INTERVAL, noted).await);
    }
}

/// An instance of this definition has stayed healthy for long enough, or has done its task.
pub(super) fn pass(cx: &Context, service: &ServiceSpec) {
    if let Some(pending) = updates::pending(&cx.map_view(), service) {
        crate::context::trials::note(cx, service, Trial::end);
        conclude(cx, service.id, pending.update, None);
    }
}

/// Only `thoroughly` does it send Docker a request.
async fn is_docker_down(cx: &Context, thoroughly: bool) -> bool {
    let socket = &cx.docker.socket;
    // A Docker that is starting accepts connections long before it answers.
    if !cx.docker.answered_last() {
        return true;
    }
    if thoroughly {
        !docker::answers(socket).await
    } else {
        UnixStream::connect(socket).await.is_err()
    }
}

/// Records a verdict. A rollback is part of the same write.
pub(crate) fn conclude(cx: &Context, id: ServiceId, update: Update, failure: Option<String>) {
    let view = cx.map_view();
    let Some(listed) = view.service(&id) else { return };
    let service = &listed.spec;
    let pending = updates::pending(&view, service).filter(|it| it.update == update);
    // Only a volume's master changes its services.
    let Some(pending) =
        pending.filter(|_| service.volume_id().is_none_or(|it| cx.holds(it).is_some()))
    else {
        return;
    };
    let failure = match (failure, pending.policy.failure_action) {
        (None, _) => None,
        (Some(_), FailureAction::Continue) => return,
        (Some(_), FailureAction::Pause) if pending.failure.is_some() => return,
        (Some(why), _) => {
            Some(format!("on {}: {why}", cx.name).chars().take(MAX_REASON).collect::<String>())
        }
    };
    let rolls_back = failure.is_some() && pending.policy.failure_action == FailureAction::Rollback;
    let (mut record, mut edits) = (ServiceProgress::new(id), Vec::new());
    let is_stateless_failure = failure.is_some() && service.volume.is_none();
    let instance = is_stateless_failure.then(|| (cx.me, new_instance_id(cx, &view, service)));
    record.outcome = Some(UpdateOutcome { update: update.id, failure, instance });
    let mut annotations = Vec::new();
    if let Some(revision) = updates::history(&view, id).last().filter(|_| rolls_back)
        && let Some(previous) = groups::restorable(&view, &revision.spec, service)
    {
        let (name, stopped) = (service.name.clone(), service.stopped);
        let previous = ServiceSpec { name, stopped, ..previous };
        record.fallback = lifecycle::without_waiting(&previous).fallback;
        let secrets = saved_secrets::to_restore(&view, revision, cx.clock.wall());
        edits.extend(secrets.into_iter().map(Edit::PutSecret));
        edits.push(Edit::Amend(Amendment::to(listed, &previous)));
        let saved = saved_secrets::of(&view, id).filter(|saved| saved.revision == revision.number);
        annotations.extend(saved.map(|saved| saved.removal()));
        annotations.extend(updates::marks_for_rollback(&view, (&previous, service), cx.me));
    }
    edits.push(Edit::PutProgress(Box::new(record)));
    if let Err(error) = cx.map.edit_annotated(&edits, &annotations) {
        return tracing::warn!(service = %service.name, %error, "cannot record the result of the update");
    }
    cx.services.update_failures.forget(id);
    cx.wake.for_all();
}

/// The record to write together with this amendment, if it updates a service. The node that makes an
/// amendment is the one that knows whether the service works.
pub fn record_for(cx: &Context, amendment: &Amendment) -> Option<Edit> {
    let (view, new) = (cx.map_view(), amendment.wanted::<ServiceSpec>()?);
    let old = &view.service(&new.id)?.spec;
    let is_down = if old.volume.is_some() {
        // One that is only starting, as after a failover, is presumed to work.
        let is_ready = |it: &flocker_engine::Instance| {
            cx.services.readiness.condition(it.service, it.epoch).is_healthy()
        };
        let instances = locked(&cx.services.instances).clone();
        !instances.iter().any(|it| it.service == old.id && is_ready(it))
            && (cx.services.readiness.failures(old.id) > 0 || cx.events.has_fault(old.id))
    } else {
        !super::stateless::has_healthy_instance(cx, old.id)
    };
    let can_return = old.volume_id() == new.volume_id()
        || capabilities::require(cx, Capability::VolumeChanges).is_ok();
    // A declared task keeps what its new version has done, like a job.
    let works =
        !is_down && cx.phase(old) == Phase::Active && can_return && !is_declared(&view, old);
    updates::begin(&view, (old, &new), works, cx.clock.wall())
        .map(|it| Edit::PutProgress(Box::new(it)))
}

/// The snapshot with a volume's present state. It takes one if the volume has changed.
pub(crate) async fn snapshot_present(
    cx: &Context,
    volume: VolumeId,
) -> Result<Option<Guid>, StepError> {
    Ok(cx.replicator.snapshot_as_is(volume).await?.present.map(|present| present.guid))
}

/// Takes the snapshot that precedes a service's update, unless it has been taken. The service must not be
/// running.
pub async fn snapshot_if_due(cx: &Context, service: &ServiceSpec) -> Result<(), StepError> {
    let is_due = updates::is_snapshot_due(&cx.map_view(), service);
    let Some(volume) = service.volume_id().filter(|_| is_due) else { return Ok(()) };
    let (taken, view) = (Box::pin(snapshot_present(cx, volume)).await, cx.map_view());
    let snapshot = match taken {
        Ok(newest) => newest.map_or(RevisionSnapshot::None, RevisionSnapshot::Taken),
        Err(error) => {
            let cause = match error {
                StepError::Replicate(error) => error.to_string(),
                other => other.to_string(),
            };
            let why = format!("the snapshot before its update failed: {cause}");
            let action = updates::pending(&view, service).map(|it| it.policy.failure_action);
            // Without a rollback the service would stay down.
            if action == Some(FailureAction::Rollback) {
                return Err(StepError::Unfit(why));
            }
            cx.events.failed(cx.clock.wall(), &cx.name, service, &why);
            RevisionSnapshot::None
        }
    };
    let mut history = updates::history(&view, service.id).to_vec();
    if let Some(last) = history.last_mut().filter(|it| it.snapshot == RevisionSnapshot::Due) {
        last.snapshot = snapshot;
        let record = ServiceProgress { history: Some(history), ..ServiceProgress::new(service.id) };
        cx.map.edit([Edit::PutProgress(Box::new(record))])?;
        keep_snapshots(cx, &cx.map_view());
    }
    Ok(())
}
