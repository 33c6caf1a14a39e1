//! Writes the records of a restore into the map.

use std::sync::Arc;

use flocker_base::ServiceId;
use flocker_gossip::map::{Amendment, Edit};
use flocker_gossip::model::{RevisionSnapshot, ServiceProgress, Update};

use crate::agent::context::Context;
use crate::agent::context::error::of_map;
use crate::agent::backup::saved::SavedService;
use crate::agent::backup::plan::{Plan, PlannedVolume};
use crate::agent::operations::deployment::{projects, secret_updates};
use crate::agent::operations::secrets;
use crate::agent::state::annotations::BACKUP_POLICY;
use crate::agent::state::backups;
use crate::agent::volume::pending_edits::{amend_service, waits};
use crate::api::ApiError;
use crate::transfer::backup::{Action, Policy};

/// Creates a volume that awaits its data, unless it exists.
pub(super) fn create_volume(cx: &Context, volume: &PlannedVolume) -> Result<(), ApiError> {
    let Some((spec, policy)) = &volume.new else { return Ok(()) };
    let mut annotations = vec![backups::begin_restore(spec.id)];
    annotations.extend((*policy != Policy::default()).then(|| BACKUP_POLICY.set(&spec.id, policy)));
    cx.map
        .edit_annotated(&[Edit::PutVolume(spec.clone())], &annotations)
        .map_err(|error| of_map(&error))?;
    cx.wake.for_all();
    Ok(())
}

/// Returns a warning for each edit that waits for a volume's master.
pub(super) async fn write(cx: &Arc<Context>, plan: &Plan) -> Result<Vec<String>, ApiError> {
    let (view, records) = (cx.map_view(), &plan.records);
    let mut sealed = Vec::new();
    for (name, value) in &records.secrets {
        sealed.extend(secrets::set(cx, &view, name, value)?.0);
    }
    plan.volumes.iter().try_for_each(|volume| create_volume(cx, volume))?;
    for project in &records.projects {
        projects::write(cx, &project.spec, project.history.as_ref()).await?;
    }
    let existing = records
        .service_specs()
        .filter_map(|new| Some((&view.service(&new.id)?.spec, new)))
        .collect();
    secret_updates::prepare(cx, sealed, existing).await.write(cx)?;
    let (mut edits, mut warnings) = (Vec::new(), Vec::new());
    for SavedService { spec, rules, updates } in &records.services {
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
    edits.extend(records.routes.iter().cloned().map(Edit::PutRoute));
    let whole = plan.volumes.iter().zip(&plan.report.items).filter(|(volume, item)| {
        item.action == Action::Create
            || (item.action == Action::Keep && !backups::awaits_restore(&view, volume.id))
    });
    let finished = Vec::from_iter(whole.map(|(volume, _)| backups::end_restore(volume.id)));
    cx.map.edit_annotated(&edits, &finished).map_err(|error| of_map(&error))?;
    cx.wake.for_all();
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
