//! Writes the definitions of a restore once its data is back. Each project gets a release.

use std::sync::Arc;

use flocker_agent::context::error::of_map;
use flocker_agent::context::operation::{self, Operation};
use flocker_agent::context::{Context, edits};
use flocker_agent::network::range;
use flocker_agent::secrets;
use flocker_agent::volume::pending_edits::{amend_service, waits};
use flocker_api::{ApiError, NotifyRequest};
use flocker_base::{Name, ServiceId};
use flocker_gossip::map::{Amendment, Edit};
use flocker_gossip::model::{
    RevisionSnapshot, RouteSpec, SecretName, SecretSpec, ServiceProgress, Update,
};
use flocker_protocol::backup::Action;
use flocker_records::annotations::{BACKUP_RESTORE, ROUTE_FROM_FILE, ROUTE_RULE};
use flocker_records::restores;
use flocker_records::route_changes::{Authority, RouteChange};
use flocker_records::view::is_from_file;
use flocker_releases::context::ReleaseContext;
use flocker_releases::deployment::{late_members, projects, replacement, secret_updates};
use flocker_releases_core::definitions::Service;

use super::{Task, checks, data};
use crate::plan::Plan;
use crate::saved::{Definitions, SavedProject, SavedReceiver, SavedService};

/// Returns warnings. `shown` gets the definitions as they were written.
pub(super) async fn write(
    cx: &Arc<ReleaseContext>,
    op: &Operation,
    task: &Task,
    shown: &mut Plan,
) -> Result<Vec<String>, ApiError> {
    let names = operation::lock_names(cx).await?;
    let plan = checks::make_plan(cx, task)?;
    let view = cx.map_view();
    plan.volumes.iter().try_for_each(|volume| data::create_volume(cx, volume))?;
    let rules = plan.records.route_rules.iter().map(|(url, stored)| ROUTE_RULE.set(url, stored));
    let origins = plan.records.route_origins.iter();
    let origins = origins.map(|(url, is_from_file)| ROUTE_FROM_FILE.set(url, is_from_file));
    edits::store(cx, rules.chain(origins).collect()).await?;
    for project in &plan.records.projects {
        if view.project(&project.spec.name).is_none() {
            // This claims its names.
            projects::write(cx, &project.spec, project.history.as_ref()).await?;
        }
    }
    drop(names);
    let mut warnings = write_cluster_settings(cx, &plan.records, shown).await;
    warnings.extend(Box::pin(write_unowned(cx, &plan.records)).await?);

    // After one member of a group, the others may still await their data.
    let is_member = task.request.member.is_some() && task.request.rename.is_none();
    let (mut filled, mut finished) = (Vec::new(), Vec::new());
    for (volume, item) in plan.volumes.iter().zip(&plan.report.items) {
        let awaits = restores::awaits_restore(&cx.map_view(), volume.id);
        if awaits && (is_member || item.action == Action::Keep) {
            continue;
        }
        let received = item.backup.as_ref().map(|backup| backup.id.clone()).unwrap_or_default();
        filled.extend(awaits.then(|| BACKUP_RESTORE.set(&volume.id, &Some(received))));
        finished.push(restores::end_restore(volume.id));
    }
    edits::store(cx, filled).await?;
    for project in &plan.records.projects {
        warnings
            .extend(Box::pin(replacement::restore(cx, op, of_project(cx, &plan, project)?)).await?);
    }
    edits::store(cx, finished).await?;
    cx.wake.for_all();
    let restored = Vec::from_iter(plan.records.project_specs().map(|project| &project.name));
    warnings.extend(late_members::start(cx, op, &restored).await?);
    shown.records = plan.records;
    shown.exit_codes = plan.exit_codes;
    Ok(warnings)
}

/// The applications come back even if these cannot, so a failure is a warning.
async fn write_cluster_settings(
    cx: &Context,
    records: &Definitions,
    shown: &mut Plan,
) -> Vec<String> {
    let mut outcomes = Vec::new();
    if let Some(range) = &records.network_range {
        outcomes.push(("network", range.clone(), range::set(cx, range, false)));
    }
    for SavedReceiver { name, kind, url } in records.receivers.clone() {
        let request = NotifyRequest::Add { name: name.clone(), kind: Some(kind), url };
        outcomes.push((
            "receiver",
            name.to_string(),
            Box::pin(flocker_notifications::handle(cx, request)).await.map(drop),
        ));
    }
    let mut warnings = Vec::new();
    for (kind, name, outcome) in outcomes {
        if let Err(error) = outcome {
            shown.report.items.retain(|item| item.kind != kind || item.name != name);
            warnings.push(format!("{kind} {name} is not restored: {error}"));
        }
    }
    warnings
}

fn owned_by(records: &Definitions, owner: Option<&Name>) -> (Vec<SavedService>, Vec<RouteSpec>) {
    let mut services = records.services.clone();
    services.retain(|service| records.service_owner(&service.spec) == owner);
    let mut routes = records.routes.clone();
    routes.retain(|route| services.iter().any(|service| service.spec.id == route.service));
    (services, routes)
}

pub(super) fn seal(
    cx: &Context,
    records: &Definitions,
    is_wanted: impl Fn(&SecretName) -> bool,
) -> Result<Vec<SecretSpec>, ApiError> {
    let mut sealed = Vec::new();
    for (name, value) in records.secrets.iter().filter(|(name, _)| is_wanted(name)) {
        sealed.extend(secrets::set(cx, &cx.map_view(), name, value)?.0);
    }
    Ok(sealed)
}

pub(super) fn of_project(
    cx: &Context,
    plan: &Plan,
    project: &SavedProject,
) -> Result<replacement::Restored, ApiError> {
    let records = &plan.records;
    let owner = Some(&project.spec.name);
    let (services, routes) = owned_by(records, owner);
    let used = records.secrets_of(|service| records.service_owner(service) == owner);
    Ok(replacement::Restored {
        project: project.spec.clone(),
        history: project.history.clone(),
        late: services
            .iter()
            .map(|service| service.spec.id)
            .filter(|id| plan.late.contains(id))
            .collect(),
        services: services
            .into_iter()
            .map(|SavedService { spec, rules, updates }| Service {
                spec,
                rules,
                updates: updates.unwrap_or_default(),
            })
            .collect(),
        exit_codes: plan.exit_codes.clone(),
        routes,
        secrets: seal(cx, records, |name| used.contains(name))?,
    })
}

/// Writes the services and secrets of no project, which have no releases.
async fn write_unowned(cx: &Arc<Context>, records: &Definitions) -> Result<Vec<String>, ApiError> {
    let view = cx.map_view();
    let (services, routes) = owned_by(records, None);
    let owned = records.secrets_of(|service| records.service_owner(service).is_some());
    let sealed = seal(cx, records, |name| !owned.contains(name))?;
    let existing = services
        .iter()
        .filter_map(|new| Some((&view.service(&new.spec.id)?.spec, &new.spec)))
        .collect();
    secret_updates::prepare(cx, sealed, existing).await.write(cx)?;
    // The routes of the backup's file replace those of the present one.
    let ended = Vec::from_iter(view.routes().map(|route| &route.spec).filter(|old| {
        is_from_file(&view, &old.key) == Some(true)
            && services.iter().any(|service| service.spec.id == old.service)
            && routes.iter().all(|new| new.key != old.key)
    }));
    let removals = Vec::from_iter(ended.iter().map(|old| Edit::DeleteRoute(old.key.clone())));
    let change = RouteChange {
        removed: ended,
        services: services.iter().map(|service| &service.spec).collect(),
        written: routes.iter().collect(),
        ..RouteChange::new(Authority::GoingBack)
    };
    let reviewed = change.review(&view);
    edits::store(cx, reviewed.annotations).await?;
    let (mut edits, mut warnings) = (Vec::new(), reviewed.warnings);
    for SavedService { spec, rules, updates } in &services {
        match view.service(&spec.id) {
            None => edits.push(Edit::PutService(spec.clone())),
            Some(old) if old.spec == *spec => {}
            Some(old) => {
                let outcome = amend_service(cx, old, Amendment::to(old, spec)).await?;
                cx.until_map(|map| map.service(&spec.id).is_none_or(|now| now.spec == *spec)).await;
                warnings.extend(waits(outcome, &format!("service {}", spec.name)));
            }
        }
        let progress = ServiceProgress {
            rules: Some(rules.clone()),
            policy: *updates,
            ..irreversible(cx, spec.id)
        };
        edits.push(Edit::PutProgress(Box::new(progress)));
    }
    edits.extend(removals);
    edits.extend(routes.into_iter().map(Edit::PutRoute));
    cx.map.edit_annotated(&edits, &[]).map_err(|error| of_map(&error))?;
    Ok(warnings)
}

/// A rollback would run the newer definition on the restored data. Its own data is in a branch.
fn irreversible(cx: &Context, service: ServiceId) -> ServiceProgress {
    let empty = ServiceProgress::new(service);
    let Some(ServiceProgress { update, mut history, .. }) =
        cx.map_view().progress(&service).map(|listed| listed.spec.clone())
    else {
        return empty;
    };
    for revision in
        history.iter_mut().flatten().filter(|revision| revision.snapshot == RevisionSnapshot::Due)
    {
        revision.snapshot = RevisionSnapshot::None;
    }
    ServiceProgress {
        update: update.map(|update| Update { reversible: false, ..update }),
        history,
        ..empty
    }
}
