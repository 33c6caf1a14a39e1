//! What the API does about updates: it stores their policies, waits for their outcome, lists a service's
//! revisions and returns to one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::Name;
use flocker_gossip::map::{Amendment, Edit, MapView};
use flocker_gossip::model::{Revision, ServiceProgress, ServiceSpec, UpdateOutcome, UpdatePolicy};
use tokio::sync::mpsc;

use super::spec_diff::{changes, of_service};
use super::{rollout, services, volumes};
use crate::agent::catalog::selector;
use crate::agent::context::Context;
use crate::agent::context::error::of_map;
use crate::agent::context::lookup::{find_service, require_member};
use crate::agent::deploy::project::unit;
use crate::agent::service::updates::{all_failures, failure};
use crate::agent::state::{lifecycle, updates};
use crate::agent::volume::pending_edits::{self, waits};
use crate::api::{
    ApiError, Attention, ErrorCode, Progress, RevisionEntry, RevisionList, RollbackRequest,
    ServiceChanged, Severity, Status,
};
use crate::manifest::Deployment;

/// Time for a service to be stopped, or to be healthy after a rollback.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(600);

/// Before a deployment changes its services: stores their update policies, and dismisses the failures of
/// their earlier updates.
pub(super) fn prepare(
    cx: &Context,
    deployment: &Deployment,
    policies: &BTreeMap<Name, UpdatePolicy>,
) -> Result<(), ApiError> {
    let view = cx.map_view();
    let is_deployed = |it: &&ServiceSpec| deployment.services.iter().any(|d| d.name == *unit(it));
    let record = |service: &ServiceSpec| {
        let policy = policies.get(unit(service)).copied().unwrap_or_default();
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

pub(super) fn annotate_status(cx: &Context, status: &mut Status) {
    for (service, text) in all_failures(&cx.map_view()) {
        let command = Some(format!("flocker service logs {}", service.name));
        status.attention.push(Attention { severity: Severity::Warning, text, command });
    }
}

/// The error for a service whose update has failed.
pub(super) fn failed(view: &MapView, service: &ServiceSpec) -> Option<ApiError> {
    let (name, current) = (&service.name, &view.service(&service.id)?.spec);
    let is_paused = updates::pending(view, current).is_some_and(|it| it.failure.is_some());
    let has_snapshot =
        || updates::history(view, service.id).last().is_some_and(|it| it.snapshot.id().is_some());
    let next = match updates::rolled_back(view, current) {
        None if is_paused => format!("; to roll back: flocker rollback {name}"),
        None => return None,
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

pub(super) fn list(cx: &Context, name: &Name) -> Result<RevisionList, ApiError> {
    let (service, view) = (find_service(cx, name)?, cx.map_view());
    let lines = |spec: &ServiceSpec| {
        let volume = spec.volume_id().and_then(|id| view.volume(&id));
        let spec = ServiceSpec { instances: service.instances, ..spec.clone() };
        of_service(&spec, volume.map_or("?", |it| it.spec.name.as_str()))
    };
    let entry = |it: &Revision| RevisionEntry {
        number: it.number,
        replaced: it.replaced,
        snapshot: it.snapshot.id().map(|_| updates::snapshot_name(&service, it)),
        changes: changes(&lines(&service), &lines(&it.spec)),
    };
    let revisions = updates::history(&view, service.id).iter().rev().map(entry).collect();
    Ok(RevisionList { service: service.name.clone(), revisions })
}

/// The revision that a request means, if the service can return to it.
fn target(
    view: &MapView,
    service: &ServiceSpec,
    request: &RollbackRequest,
) -> Result<Revision, ApiError> {
    let name = &service.name;
    let list = format!("list its revisions: flocker rollback {name} --list");
    let is_meant = |it: &&Revision| match request.to {
        Some(number) => it.number == number,
        None => request.data || !updates::is_same(&it.spec, service),
    };
    let Some(found) = updates::history(view, service.id).iter().rfind(is_meant) else {
        let which = request.to.map_or("earlier revision".to_owned(), |it| format!("revision {it}"));
        return Err(ApiError::not_found(format!("service {name} has no {which}")).hint(list));
    };
    let lost_secret = found.spec.secrets.iter().find(|it| view.secret(&it.secret).is_none());
    let problem = if !lifecycle::same_data(&found.spec, service) {
        "stored its data differently".to_owned()
    } else if let Some(secret) = lost_secret {
        format!("reads the secret {}, which was removed", secret.secret)
    } else if request.data && found.snapshot.id().is_none() {
        "has no snapshot".to_owned()
    } else {
        return Ok(found.clone());
    };
    let text = format!("revision {} of service {name} {problem}", found.number);
    Err(ApiError::new(ErrorCode::Usage, text).hint(list))
}

pub(super) async fn rollback(
    cx: &Arc<Context>,
    request: &RollbackRequest,
    progress: &mpsc::Sender<Progress>,
) -> Result<ServiceChanged, ApiError> {
    require_member(cx)?;
    let (service, view) = (find_service(cx, &request.service)?, cx.map_view());
    let (name, revision) = (&service.name, target(&view, &service, request)?);
    let volume = service.volume_id().and_then(|id| view.volume(&id)).map(|it| it.spec.name.clone());
    let data =
        volume.zip(revision.snapshot.id().as_ref().map(selector::id)).filter(|_| request.data);
    if let Some((volume, snapshot)) = &data {
        // A dry run: nothing is changed if the master does not have the snapshot.
        volumes::rollback(cx, volume, snapshot, true, progress).await?;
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
    let mut text = format!("service {name} was rolled back to revision {}", revision.number);
    if let Some((volume, snapshot)) = &data {
        // Neither definition may run on the other's data.
        let paused = ServiceSpec { stopped: true, ..wanted.clone() };
        change(cx, &paused).await?;
        let restored = async {
            rollout::wait(cx, &[paused], ROLLBACK_TIMEOUT, progress).await?;
            volumes::rollback(cx, volume, snapshot, false, progress).await
        };
        let hint = format!(
            "service {name} is stopped: repeat the rollback with --to {}, then: flocker service start {name}",
            revision.number
        );
        text = format!("{text}; {}", restored.await.map_err(|it| it.hint(hint))?.text);
        if !stopped {
            services::amend(cx, &wanted).await?;
        }
    } else {
        change(cx, &wanted).await?;
    }
    rollout::wait_for_updates(cx, &[wanted], ROLLBACK_TIMEOUT, progress).await?;
    Ok(ServiceChanged { services: vec![name.clone()], text })
}

async fn change(cx: &Context, wanted: &ServiceSpec) -> Result<(), ApiError> {
    let (view, name) = (cx.map_view(), &wanted.name);
    let listed = view
        .service(&wanted.id)
        .ok_or_else(|| ApiError::not_found(format!("{name} no longer exists")))?;
    let outcome = pending_edits::amend_service(cx, wanted, Amendment::to(listed, wanted)).await?;
    if let Some(text) = waits(outcome, &format!("service {name}")) {
        return Err(ApiError::new(ErrorCode::TimedOut, text));
    }
    cx.until_map(|map| map.service(&wanted.id).is_none_or(|it| it.spec == *wanted)).await;
    Ok(())
}
