//! What the API does about updates: it stores their policies, reports their failures and lists a service's revisions.

use flocker_agent::context::Context;
use flocker_agent::context::error::of_map;
use flocker_agent::context::lookup::find_service;
use flocker_agent::service::updates::{choices, failure};
use flocker_api::{ApiError, FieldChange, RevisionEntry, RevisionList};
use flocker_base::Name;
use flocker_gossip::map::{Edit, MapView};
use flocker_gossip::model::{
    Revision, SecretSpec, ServiceProgress, ServiceSpec, UpdateOutcome, UpdatePolicy,
};
use flocker_manifest::Deployment;
use flocker_plan::deploy::project::unit;
use flocker_records::{ensembles, groups, saved_secrets, trials, updates};
use flocker_releases_core::spec_diff::{changes, of_service};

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
    let history = updates::history(view, service.id);
    let trial = trials::of_failure(view, current);
    let mut next = choices(view, current).map(|choices| format!("; {choices}")).unwrap_or_default();
    if updates::rolled_back(view, current).is_some() {
        // A member would forget writes and votes that the others count on.
        let can_go_back = history.last().is_some_and(|it| it.snapshot.id().is_some())
            && current.volume_id().and_then(|id| ensembles::member_with(view, id)).is_none();
        if can_go_back && updates::ends_with_retry(history) {
            next = format!(
                "{next}; to find its data from before the first attempt: flocker rollback {name} --list"
            );
        } else if can_go_back && trial.is_none() {
            next = format!("; to roll its data back too: flocker rollback {name} --data");
        }
    } else if !is_paused {
        return None;
    } else if next.is_empty() {
        next = format!("; to roll back: flocker rollback {name}");
    }
    if updates::stays_ended(view, current) {
        next = format!("{next}; to run the previous version: flocker service restart {name}");
    }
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
