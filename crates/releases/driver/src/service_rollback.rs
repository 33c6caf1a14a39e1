//! Takes one service back to an earlier revision, with or without its data.
//!
//! With data it is a recorded operation, which another agent can continue. The service is stopped meanwhile, so
//! that neither definition runs on the other's data.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{self, Capability};
use flocker_agent::context::error::of_map;
use flocker_agent::context::lookup::{find_service, require_member};
use flocker_agent::context::master_loss::{MasterWatch, unless_stranded};
use flocker_agent::context::operation::{self, Operation};
use flocker_agent::prediction::{Assumption, Prediction};
use flocker_agent::service::gate;
use flocker_agent::state::operation_records::{self, Kind, Subject};
use flocker_agent::volume::pending_edits::{self, NotMade, waits};
use flocker_api::{
    ApiError, ContainerChange, ErrorCode, Progress, RollbackRequest, ServiceChanged,
};
use flocker_base::{Name, ServiceId, VolumeId, WallTime};
use flocker_gossip::map::{Amendment, Edit, MapView};
use flocker_gossip::model::{Revision, ServiceProgress, ServiceSpec, UpdateOutcome};
use flocker_plan::model::Decode as _;
use flocker_protocol::releases::ServicePlan;
use flocker_records::{groups, lifecycle, saved_secrets, updates};
use flocker_releases_core::{summary, unfinished};
use flocker_snapshots::context::SnapshotContext;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::deployment::replacement;
use crate::deployment::secret_updates::{self, SecretUpdate};
use crate::restore_point::set_back::DataPlan;
use crate::{revisions, rollout, services};

/// Time for a service to be stopped, or to be healthy after a rollback.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(600);
const DATA: &str = "data of a service";
const START: &str = "start of a service";

/// What another agent, or a repeated command, needs to continue.
#[derive(Serialize, Deserialize)]
struct Parameters {
    service: ServiceId,
    revision: u32,
    /// Whether the service ran before the first attempt.
    was_running: bool,
}

/// A rollback that has been checked.
struct Plan {
    service: ServiceSpec,
    revision: Revision,
    data: Option<DataPlan>,
}

impl Plan {
    async fn new(cx: &Arc<SnapshotContext>, request: &RollbackRequest) -> Result<Self, ApiError> {
        require_member(cx)?;
        let (service, view) = (find_service(cx, &request.service)?, cx.map_view());
        let revision = target(&view, &service, request)?;
        if revision.spec.volume_id() != service.volume_id() {
            capabilities::require(cx, Capability::VolumeChanges)?;
        }
        let volume = revision.spec.volume_id().and_then(|id| view.volume(&id));
        let Some((volume, snapshot)) = volume.zip(revision.snapshot.id()).filter(|_| request.data)
        else {
            return Ok(Self { service, revision, data: None });
        };
        if let Subject::Project(project) = Subject::of_service(&view, &service.name) {
            unfinished::require_none(&view, &project)?;
        }
        let writable = groups::mounted_by(&revision.spec).filter(|(_, read_only)| !read_only);
        let members = Vec::from_iter(BTreeSet::from_iter(writable.map(|it| it.0.clone())));
        if members.is_empty() && !groups::members(&view, volume.id).is_empty() {
            let Revision { number, .. } = revision;
            let text = format!("revision {number} of service {} writes to no volume", service.name);
            return Err(ApiError::new(ErrorCode::Usage, text).hint("omit --data"));
        }
        let data = Box::pin(DataPlan::of_snapshot(cx, &volume.name, snapshot, &members)).await?;
        // Once it is stopped, a member needs no turn.
        gate::ask_ahead(cx, volume.id, true).await?;
        Ok(Self { service, revision, data: Some(data) })
    }

    fn wanted(&self, stopped: bool) -> ServiceSpec {
        let (name, instances) = (self.service.name.clone(), self.service.instances);
        ServiceSpec { name, instances, stopped, ..self.revision.spec.clone() }
    }

    /// `runs` says whether the service is to run afterwards.
    async fn containers(&self, cx: &Context, runs: bool) -> Vec<ContainerChange> {
        let mut prediction = Prediction::new(cx).await;
        let set_back = Vec::from_iter(self.data.iter().flat_map(DataPlan::volumes));
        if self.data.is_some() {
            prediction.define_at_once(self.wanted(true));
            prediction.settle();
        }
        for secret in saved_secrets::to_restore(&cx.map_view(), &self.revision, cx.clock.wall()) {
            prediction.assume(Assumption::Secret(secret));
        }
        set_back.iter().for_each(|volume| prediction.restart_users(*volume));
        prediction.define_at_once(self.wanted(!runs));
        prediction.settle();
        set_back.iter().for_each(|volume| prediction.restart_dependants(*volume));
        prediction.containers()
    }

    fn text(&self, cx: &Context) -> String {
        let Self { service, revision, .. } = self;
        let mut text =
            format!("service {} was rolled back to revision {}", service.name, revision.number);
        for secret in saved_secrets::to_restore(&cx.map_view(), revision, cx.clock.wall()) {
            text = format!("{text}; secret {} has its earlier value", secret.name);
        }
        if revision.spec.options().policy() != service.options().policy()
            || revision.spec.stop_grace != service.stop_grace
        {
            text.push_str("; its policy is also that of this revision");
        }
        text
    }

    /// Lets the revision start without waiting for its dependencies, and returns the change of its secrets.
    async fn prepare(
        &self,
        cx: &Arc<Context>,
        next: &ServiceSpec,
    ) -> Result<SecretUpdate, ApiError> {
        let view = cx.map_view();
        let secrets = saved_secrets::to_restore(&view, &self.revision, cx.clock.wall());
        let outcome = updates::rolled_back(&view, &self.service).map(|(update, _)| UpdateOutcome {
            update: update.id,
            failure: None,
            instance: None,
        });
        let record = ServiceProgress { outcome, ..lifecycle::without_waiting(next) };
        cx.map.edit([Edit::PutProgress(Box::new(record))]).map_err(|error| of_map(&error))?;
        Ok(secret_updates::prepare(cx, secrets, vec![(&self.service, next)]).await)
    }
}

/// The revision that a request means, if the service can return to it. Its definition is the one to deploy.
fn target(
    view: &MapView,
    service: &ServiceSpec,
    request: &RollbackRequest,
) -> Result<Revision, ApiError> {
    let name = &service.name;
    let list = format!("list its revisions: flocker rollback {name} --list");
    let restorable = |revision: &Revision| groups::restorable(view, &revision.spec, service);
    let differs = |revision: &Revision| {
        restorable(revision).is_none_or(|spec| !updates::is_same(&spec, service))
            || !saved_secrets::to_restore(view, revision, WallTime::default()).is_empty()
    };
    let is_meant = |revision: &&Revision| match request.to {
        Some(number) => revision.number == number,
        None => request.data || differs(revision),
    };
    let Some(found) = updates::history(view, service.id).iter().rfind(is_meant) else {
        let which = request.to.map_or("earlier revision".to_owned(), |it| format!("revision {it}"));
        return Err(ApiError::not_found(format!("service {name} has no {which}")).hint(list));
    };
    let has_members = |spec: &ServiceSpec| {
        let members = spec.volume_id().map(|id| groups::members(view, id)).unwrap_or_default();
        members.is_empty()
            || groups::mounted_by(spec).all(|(member, _)| members.contains_key(member))
    };
    let lost_secret = found.spec.secrets.iter().find(|it| view.secret(&it.secret).is_none());
    let problem = match (restorable(found).filter(has_members), lost_secret) {
        (None, _) => "mounts a volume that was removed".to_owned(),
        (_, Some(secret)) => format!("reads the secret {}, which was removed", secret.secret),
        _ if request.data && found.snapshot.id().is_none() => "has no snapshot".to_owned(),
        (Some(spec), _) => return Ok(Revision { spec, ..found.clone() }),
    };
    let text = format!("revision {} of service {name} {problem}", found.number);
    Err(ApiError::new(ErrorCode::Usage, text).hint(list))
}

/// Checks a rollback, and changes nothing.
pub async fn plan(
    cx: &Arc<SnapshotContext>,
    request: &RollbackRequest,
) -> Result<ServicePlan, ApiError> {
    let (request, runs) = continued(cx, request)?;
    let plan = Box::pin(Plan::new(cx, &request)).await?;
    let containers = Box::pin(plan.containers(cx, runs)).await;
    let Plan { service, revision, data } = plan;
    let listed = revisions::list(cx, &service.name)?.revisions.into_iter();
    let changes = listed.filter(|entry| entry.number == revision.number).flat_map(|it| it.changes);
    Ok(ServicePlan {
        service: service.name,
        revision: revision.number,
        changes: summary::phrases(&Vec::from_iter(changes)),
        volumes: data.map(|data| data.fates).unwrap_or_default(),
        containers,
    })
}

/// A request without a target continues an interrupted attempt. Also returns whether the service is to run afterwards.
fn continued(cx: &Context, request: &RollbackRequest) -> Result<(RollbackRequest, bool), ApiError> {
    let service = find_service(cx, &request.service)?;
    let records = operation_records::all(&cx.map_view()).into_iter();
    let mut all =
        records.filter_map(|stored| Parameters::deserialize(stored.record.parameters).ok());
    let earlier = all.find(|it| it.service == service.id && service.stopped && request.data);
    let to = request.to.or(earlier.as_ref().map(|earlier| earlier.revision));
    let is_held = request.data && replacement::is_held(&cx.map_view(), &service.name);
    let runs = earlier.map_or(!service.stopped || is_held, |earlier| earlier.was_running);
    Ok((RollbackRequest { service: service.name, to, data: request.data }, runs))
}

/// Rolls a service back, and waits until it runs.
pub async fn run(
    cx: &Arc<SnapshotContext>,
    request: &RollbackRequest,
    progress: &mpsc::Sender<Progress>,
) -> Result<ServiceChanged, ApiError> {
    require_member(cx)?;
    let (request, was_running) = continued(cx, request)?;
    let plan = Box::pin(Plan::new(cx, &request)).await?;
    let containers = Box::pin(plan.containers(cx, was_running)).await;
    let (mut text, wanted) = (plan.text(cx), plan.wanted(!was_running));
    if plan.data.is_some() {
        let (name, revision) = (&wanted.name, plan.revision.number);
        let command = format!("flocker rollback /{name} --to {revision} --data");
        let subject = Subject::of_service(&cx.map_view(), name);
        let op = operation::begin(cx, subject, Kind::Rollback, command.clone()).await?;
        // Another operation may have come first.
        let request = RollbackRequest { to: Some(revision), ..request };
        let plan = Box::pin(Plan::new(cx, &request)).await?;
        op.set_parameters(&Parameters { service: wanted.id, revision, was_running })?;
        op.step(DATA).await?;
        let done = match Box::pin(replace(cx, &op, plan, was_running, progress)).await {
            Err(error) if op.current_step() == DATA && is_refusal(cx, &wanted.name, &error) => {
                replacement::unhold(cx, &wanted.name).await.ok();
                op.end(Err(error)).await
            }
            done => op.end_or_stand(done).await.map_err(|error| {
                let error = crate::deployment::release::after_change(error);
                flocker_protocol::with_hint(error, &format!("to continue: {command}"))
            }),
        };
        text.extend(done?.into_iter().map(|sentence| format!("; {sentence}")));
    } else {
        plan.prepare(cx, &wanted).await?.write(cx)?;
        change(cx, &wanted).await?;
    }
    let name = wanted.name.clone();
    let wanted = [wanted];
    let within = ROLLBACK_TIMEOUT + rollout::longest_monitor(&cx.map_view(), &wanted);
    let waited = rollout::wait_for_updates(cx, &wanted, within, progress).await;
    waited.map_err(|error| after_change(&text, error))?;
    Ok(ServiceChanged { services: vec![name], text, containers })
}

/// Whether the master has refused to stop the service, so that there is nothing to continue.
fn is_refusal(cx: &Context, service: &Name, error: &ApiError) -> bool {
    error.code == ErrorCode::Busy && find_service(cx, service).is_ok_and(|now| !now.stopped)
}

/// A stopped service of this volume that has an earlier definition, and may still have the later data.
pub(crate) fn half_done(view: &MapView, volume: VolumeId) -> Option<Name> {
    let records = operation_records::all(view).into_iter().map(|stored| stored.record);
    records.filter(|record| record.step.as_deref() == Some(DATA)).find_map(|record| {
        let service = view.service(&Parameters::deserialize(record.parameters).ok()?.service)?;
        (service.stopped && service.volume_id() == Some(volume)).then(|| service.name.clone())
    })
}

/// Whether this rollback is of one service.
pub(crate) fn is_own(op: &Operation) -> bool {
    [DATA, START].contains(&op.current_step().as_str())
}

pub(crate) async fn resume(cx: &Arc<SnapshotContext>, op: &Operation) -> Result<(), ApiError> {
    let Parameters { service, revision, was_running } = op.parameters()?;
    let Some(service) = cx.map_view().service(&service).map(|listed| listed.spec.clone()) else {
        return Ok(());
    };
    if op.current_step() == START {
        return start(cx, service).await;
    }
    let request = RollbackRequest { service: service.name, to: Some(revision), data: true };
    let plan = Box::pin(Plan::new(cx, &request)).await?;
    Box::pin(replace(cx, op, plan, was_running, &mpsc::channel(1).0)).await.map(drop)
}

/// Stops the service, sets its data back, and starts it once a replica has that. Returns sentences about the data.
async fn replace(
    cx: &Arc<SnapshotContext>,
    op: &Operation,
    mut plan: Plan,
    was_running: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<Vec<String>, ApiError> {
    let stopped = plan.wanted(true);
    let volumes = plan.service.volume_id().into_iter().chain(stopped.volume_id());
    let mut masters = MasterWatch::new(cx, volumes.collect());
    if was_running {
        replacement::hold_one(cx, &stopped.name).await?;
    }
    let done = loop {
        match Box::pin(stop_and_set_back(cx, &mut plan, &stopped, progress)).await {
            Ok(done) => break done,
            Err(error) => Box::pin(masters.recover(cx, op, error)).await?,
        }
    };
    if was_running {
        op.step(START).await?;
        start(cx, stopped).await?;
    }
    Ok(done)
}

/// It can be repeated at another master.
async fn stop_and_set_back(
    cx: &Arc<SnapshotContext>,
    plan: &mut Plan,
    stopped: &ServiceSpec,
    progress: &mpsc::Sender<Progress>,
) -> Result<Vec<String>, ApiError> {
    let secrets = plan.prepare(cx, stopped).await?;
    stop_as(cx, stopped).await?;
    let volume = stopped.volume_id();
    let stopping = rollout::wait(cx, std::slice::from_ref(stopped), ROLLBACK_TIMEOUT, progress);
    unless_stranded(cx, volume.as_slice(), Box::pin(stopping)).await?;
    secrets.write(cx)?;
    let data = plan.data.get_or_insert_default();
    let mut done = data.carry_out(cx).await?;
    done.extend(data.warnings.iter().map(|warning| format!("warning: {warning}")));
    Ok(done)
}

async fn start(cx: &Arc<Context>, service: ServiceSpec) -> Result<(), ApiError> {
    let started = ServiceSpec { stopped: false, ..service };
    services::amend(cx, &started).await?;
    replacement::unhold(cx, &started.name).await
}

/// A deployment may remove the service meanwhile. "Not found" would tell the user that nothing was rolled back.
fn after_change(done: &str, error: ApiError) -> ApiError {
    if error.code == ErrorCode::NotFound {
        return ApiError::internal(format!("{done}; but {error}"));
    }
    error
}

/// The edit that gives a service this definition, and the volume whose master makes it.
fn amendment_to(
    view: &MapView,
    wanted: &ServiceSpec,
) -> Result<(Option<VolumeId>, Amendment), ApiError> {
    let listed = view
        .service(&wanted.id)
        .ok_or_else(|| ApiError::not_found(format!("{} no longer exists", wanted.name)))?;
    Ok((listed.volume_id(), Amendment::to(listed, wanted)))
}

/// Gives a service a stopped definition. The edit is not queued, because it would stop the service after
/// the rollback has given up.
async fn stop_as(cx: &Context, stopped: &ServiceSpec) -> Result<(), ApiError> {
    let (volume, amendment) = amendment_to(&cx.map_view(), stopped)?;
    pending_edits::amend_without_queue(cx, volume, amendment).await.map_err(
        |error| match error {
            NotMade::Refused(why) => pending_edits::refusal(why),
            NotMade::Later(why) => {
                let text = format!("service {} may not have been stopped: {why}", stopped.name);
                ApiError::new(ErrorCode::TimedOut, text)
            }
        },
    )?;
    cx.until_map(|map| map.service(&stopped.id).is_none_or(|it| it.spec == *stopped)).await;
    Ok(())
}

async fn change(cx: &Context, wanted: &ServiceSpec) -> Result<(), ApiError> {
    let (volume, amendment) = amendment_to(&cx.map_view(), wanted)?;
    let outcome = pending_edits::amend_or_queue(cx, volume, amendment).await?;
    if let Some(text) = waits(outcome, &format!("service {}", wanted.name)) {
        return Err(ApiError::new(ErrorCode::TimedOut, text));
    }
    cx.until_map(|map| map.service(&wanted.id).is_none_or(|it| it.spec == *wanted)).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_after_the_rollback_is_not_reported_as_a_refusal() {
        let error = after_change("it was rolled back", ApiError::not_found("it is gone"));
        assert_eq!(error, ApiError::internal("it was rolled back; but it is gone"));
    }
}
