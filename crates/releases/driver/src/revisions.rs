//! What the API does about updates: it stores their policies, waits for their outcome, lists a service's
//! revisions and returns to one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::catalog::selector;
use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{self, Capability};
use flocker_agent::context::error::of_map;
use flocker_agent::context::lookup::{find_service, require_member};
use flocker_agent::service::gate;
use flocker_agent::service::updates::failure;
use flocker_agent::volume::pending_edits::{self, NotMade, waits};
use flocker_api::{
    ApiError, ErrorCode, FieldChange, Progress, RevisionEntry, RevisionList, RollbackRequest,
    ServiceChanged,
};
use flocker_base::{Name, VolumeId, WallTime};
use flocker_gossip::map::{Amendment, Edit, MapView};
use flocker_gossip::model::{
    Revision, SecretSpec, ServiceProgress, ServiceSpec, UpdateOutcome, UpdatePolicy,
};
use flocker_manifest::Deployment;
use flocker_plan::deploy::project::unit;
use flocker_plan::model::Decode as _;
use flocker_records::{ensembles, groups, lifecycle, saved_secrets, updates};
use flocker_releases_core::spec_diff::{changes, of_service};
use flocker_snapshots::context::SnapshotContext;
use flocker_snapshots::volumes;
use tokio::sync::mpsc;

use crate::deployment::secret_updates;
use crate::{rollout, services};

/// Time for a service to be stopped, or to be healthy after a rollback.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(600);

/// Before a deployment without a project changes its services: resets their update policies, and dismisses
/// the failures of their earlier updates.
pub(crate) fn prepare(cx: &Context, deployment: &Deployment) -> Result<(), ApiError> {
    let view = cx.map_view();
    let is_deployed = |it: &&ServiceSpec| deployment.services.iter().any(|d| d.name == *unit(it));
    let record = |service: &ServiceSpec| {
        let policy = UpdatePolicy::default();
        let policy = (policy != updates::policy(&view, service.id)).then_some(policy);
        let outcome = updates::rolled_back(&view, service).map(|(update, _)| UpdateOutcome {
            update: update.id,
            failure: None,
            instance: None,
        });
        let empty = ServiceProgress::new(service.id);
        (policy.is_some() || outcome.is_some())
            .then_some(Edit::PutProgress(Box::new(ServiceProgress { policy, outcome, ..empty })))
    };
    let edits: Vec<_> =
        view.services().map(|it| &it.spec).filter(is_deployed).filter_map(record).collect();
    if edits.is_empty() { Ok(()) } else { cx.map.edit(edits).map_err(|it| of_map(&it)) }
}

/// The error for a service whose update has failed.
pub fn failed(view: &MapView, service: &ServiceSpec) -> Option<ApiError> {
    let (name, current) = (&service.name, &view.service(&service.id)?.spec);
    let is_paused = updates::pending(view, current).is_some_and(|it| it.failure.is_some());
    let has_snapshot =
        || updates::history(view, service.id).last().is_some_and(|it| it.snapshot.id().is_some());
    let next = match updates::rolled_back(view, current) {
        None if is_paused => format!("; to roll back: flocker rollback {name}"),
        None => return None,
        // The member would forget writes and votes that the others count on.
        Some(_)
            if current.volume_id().and_then(|id| ensembles::member_with(view, id)).is_some() =>
        {
            String::new()
        }
        Some(_)
            if has_snapshot() && updates::ends_with_retry(updates::history(view, service.id)) =>
        {
            format!(
                "; to find its data from before the first attempt: flocker rollback {name} --list"
            )
        }
        Some(_) if has_snapshot() => {
            format!("; to roll its data back too: flocker rollback {name} --data")
        }
        Some(_) => String::new(),
    };
    let hint = format!("see why: flocker service logs {name}{next}");
    Some(ApiError::internal(failure(view, service.id)?).hint(hint))
}

pub fn list(cx: &Context, name: &Name) -> Result<RevisionList, ApiError> {
    let (service, view) = (find_service(cx, name)?, cx.map_view());
    let lines = |spec: &ServiceSpec| {
        let volume = spec.volume_id().and_then(|id| view.volume(&id));
        let spec = ServiceSpec { instances: service.instances, ..spec.clone() };
        of_service(&spec, volume.map_or("?", |it| it.spec.name.as_str()))
    };
    let secret = |secret: SecretSpec| FieldChange {
        field: format!("secret {}", secret.name),
        before: Some("its present value".to_owned()),
        after: Some("its earlier value".to_owned()),
    };
    let entry = |revision: &Revision| {
        let spec = groups::restorable(&view, &revision.spec, &service);
        let mut changes =
            changes(&lines(&service), &lines(spec.as_ref().unwrap_or(&revision.spec)));
        changes.extend(
            saved_secrets::to_restore(&view, revision, cx.clock.wall()).into_iter().map(secret),
        );
        let snapshot = revision.snapshot.id().map(|_| updates::snapshot_name(&service, revision));
        RevisionEntry { number: revision.number, replaced: revision.replaced, snapshot, changes }
    };
    let revisions = updates::history(&view, service.id).iter().rev().map(entry).collect();
    Ok(RevisionList { service: service.name.clone(), revisions })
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

/// The data that a rollback restores: what the revision could write to.
struct Data {
    volume: Name,
    /// Empty for a plain volume.
    members: Vec<Name>,
    snapshot: String,
}

impl Data {
    fn of(view: &MapView, revision: &Revision) -> Option<Self> {
        let volume = view.volume(&revision.spec.volume_id()?)?.spec.name.clone();
        let writable = groups::mounted_by(&revision.spec).filter(|(_, read_only)| !read_only);
        let members: BTreeSet<Name> = writable.map(|(member, _)| member.clone()).collect();
        let snapshot = selector::id(&revision.snapshot.id()?);
        Some(Self { volume, members: members.into_iter().collect(), snapshot })
    }

    async fn restore(
        &self,
        cx: &Arc<SnapshotContext>,
        dry_run: bool,
        progress: &mpsc::Sender<Progress>,
    ) -> Result<String, ApiError> {
        let Self { volume, members, snapshot } = self;
        let done =
            volumes::rollback_members(cx, volume, members.clone(), snapshot, dry_run, progress);
        Ok(Box::pin(done).await?.text)
    }
}

pub async fn rollback(
    cx: &Arc<SnapshotContext>,
    request: &RollbackRequest,
    progress: &mpsc::Sender<Progress>,
) -> Result<ServiceChanged, ApiError> {
    require_member(cx)?;
    let (service, view) = (find_service(cx, &request.service)?, cx.map_view());
    let (name, revision) = (&service.name, target(&view, &service, request)?);
    if revision.spec.volume_id() != service.volume_id() {
        capabilities::require(cx, Capability::VolumeChanges)?;
    }
    let data = Data::of(&view, &revision).filter(|_| request.data);
    if let Some(data) = &data {
        let is_group =
            revision.spec.volume_id().is_some_and(|id| !groups::members(&view, id).is_empty());
        if is_group && data.members.is_empty() {
            let text =
                format!("revision {} of service {name} writes to no volume", revision.number);
            return Err(ApiError::new(ErrorCode::Usage, text).hint("omit --data"));
        }
        // A dry run: nothing is changed if the master does not have the snapshot.
        data.restore(cx, true, progress).await?;
        if let Some(volume) = revision.spec.volume_id() {
            // Once it is stopped below, a member needs no turn.
            gate::ask_ahead(cx, volume, true).await?;
        }
    }
    let secrets = saved_secrets::to_restore(&view, &revision, cx.clock.wall());
    let mut text = format!("service {name} was rolled back to revision {}", revision.number);
    text.extend(
        secrets.iter().map(|secret| format!("; secret {} has its earlier value", secret.name)),
    );
    if revision.spec.options().policy() != service.options().policy()
        || revision.spec.stop_grace != service.stop_grace
    {
        text.push_str("; its policy is also that of this revision");
    }
    let (instances, stopped) = (service.instances, service.stopped);
    let wanted = ServiceSpec { name: name.clone(), instances, stopped, ..revision.spec };
    let mut record = lifecycle::without_waiting(&wanted);
    record.outcome = updates::rolled_back(&view, &service).map(|(update, _)| UpdateOutcome {
        update: update.id,
        failure: None,
        instance: None,
    });
    cx.map.edit([Edit::PutProgress(Box::new(record))]).map_err(|it| of_map(&it))?;
    // Neither definition may run on the other's data.
    let first = ServiceSpec { stopped: stopped || data.is_some(), ..wanted.clone() };
    let secrets = secret_updates::prepare(cx, secrets, vec![(&service, &first)]).await;
    if let Some(data) = &data {
        stop_as(cx, &first, revision.number).await?;
        let restored = async {
            rollout::wait(cx, &[first], ROLLBACK_TIMEOUT, progress).await?;
            secrets.write(cx)?;
            data.restore(cx, false, progress).await
        };
        let hint = format!(
            "service {name} is stopped: repeat the rollback with --to {}, then: flocker service start {name}",
            revision.number
        );
        text = format!("{text}; {}", restored.await.map_err(|it| it.hint(hint))?);
        if !stopped {
            services::amend(cx, &wanted).await.map_err(|error| after_change(&text, error))?;
        }
    } else {
        secrets.write(cx)?;
        change(cx, &wanted).await?;
    }
    let waited = rollout::wait_for_updates(cx, &[wanted], ROLLBACK_TIMEOUT, progress).await;
    waited.map_err(|error| after_change(&text, error))?;
    Ok(ServiceChanged { services: vec![name.clone()], text })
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
/// the rollback has given up, and nothing would restore the data or start the service again.
async fn stop_as(cx: &Context, stopped: &ServiceSpec, revision: u32) -> Result<(), ApiError> {
    let (volume, amendment) = amendment_to(&cx.map_view(), stopped)?;
    pending_edits::amend_without_queue(cx, volume, amendment).await.map_err(
        |error| match error {
            NotMade::Refused(why) => pending_edits::refusal(why),
            NotMade::Later(why) => {
                let name = &stopped.name;
                let text = format!("service {name} may not have been stopped: {why}");
                ApiError::new(ErrorCode::TimedOut, text).hint(format!(
                    "repeat the rollback with --to {revision}, then: flocker service start {name}"
                ))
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
