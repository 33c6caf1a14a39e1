//! Removes everything of a project. It never removes what another project uses. The record and the releases, which
//! say what is the project's, go in the last write, so an interrupted purge can be repeated.

use std::collections::BTreeSet;
use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::context::barrier::{catch_up, reaches_half};
use flocker_agent::context::error::of_map;
use flocker_agent::context::operation::Operation;
use flocker_api::{ApiError, ChangedRecord, DeployReply, DownRequest, ErrorCode};
use flocker_base::Name;
use flocker_gossip::map::Edit;
use flocker_gossip::model::ProjectSpec;
use flocker_records::annotations::{ROUTE_RULE, SECRET_GENERATION};
use flocker_records::groups;
use flocker_releases_core::purge::{References, closed_paths, forget_past, forget_record};
use flocker_routes::acme::records::host_secret;
use flocker_routes::annotations::{MAINTENANCE, MAINTENANCE_PAGE};

use super::{own_record, removal, remove_in, remove_volume};
use crate::context::ReleaseContext;
use crate::deployment::converge;
use crate::deployment::projects::mesh;
use crate::deployment::release::after_change;

pub(super) async fn run(
    cx: &Arc<ReleaseContext>,
    op: &Operation,
    project: &Name,
) -> Result<DeployReply, ApiError> {
    require_half(cx, project).await?;
    // An interrupted first deployment may have a release, and no record yet.
    converge::before_release(cx, project).await;
    let mut reply = DeployReply { changes: Vec::new(), warnings: Vec::new() };
    let mut record = ProjectSpec::new(project.clone());
    let mut keeps_record = false;
    if cx.map_view().project(project).is_some() {
        let down = DownRequest { project: project.clone(), volumes: false, purge: true };
        reply = Box::pin(remove_in(cx, op, down, None)).await?;
        op.step("volumes").await.map_err(after_change)?;
        record = own_record(&cx.map_view(), &mesh(cx, |_| true).projects, project)?;
        let removed = Box::pin(remove_volumes(cx, &record, &mut reply)).await;
        keeps_record = removed.map_err(after_change)?;
    }
    forget(cx, &record, keeps_record, &mut reply).map_err(after_change)?;
    // A node that learns of these removals one by one could take an earlier release for the current one.
    catch_up(cx).await;
    cx.wake.for_all();
    Ok(reply)
}

/// The smaller side of a partition may not know the project, or who else uses its secrets. These have no trash.
async fn require_half(cx: &Context, project: &Name) -> Result<(), ApiError> {
    if Box::pin(reaches_half(cx)).await {
        return Ok(());
    }
    let text = format!(
        "project {project} was not purged, because {} reaches fewer than half of the nodes",
        cx.name
    );
    Err(ApiError::new(ErrorCode::Busy, text).hint("see flocker status, and repeat this command"))
}

/// Returns whether a volume stays that others find through the project's record.
async fn remove_volumes(
    cx: &Arc<ReleaseContext>,
    record: &ProjectSpec,
    reply: &mut DeployReply,
) -> Result<bool, ApiError> {
    let view = cx.map_view();
    let others = References::of_others(&view, &record.name);
    let mut keeps_record = false;
    for name in BTreeSet::from_iter(record.volumes.values()) {
        let listed = view.volume_named(name).filter(|own| own.spec.policy.trash.is_none());
        let Some(volume) = listed else { continue };
        let is_external = record
            .volume_details
            .iter()
            .any(|(key, details)| details.external && record.volumes.get(key) == Some(name));
        if is_external && groups::members_in(&view, record, name).is_empty() {
            continue;
        }
        if others.volumes.contains(name) {
            reply.warnings.push(format!("volume {name} is kept, because others use it"));
            keeps_record = true;
            continue;
        }
        remove_volume(cx, record, &volume.spec, true, reply).await?;
        let now = cx.map_view();
        if is_external {
            reply.warnings.push(format!("volume {name} is kept, because a part of it is external"));
            keeps_record = true;
        } else if now.volume(&volume.spec.id).is_some_and(|own| own.spec.policy.trash.is_none()) {
            let text =
                format!("volume {name} is not removed yet, because its master has not answered");
            return Err(ApiError::new(ErrorCode::TimedOut, text)
                .hint("see flocker status, and repeat this command"));
        }
    }
    Ok(keeps_record)
}

/// Removes the rest in one write.
fn forget(
    cx: &Context,
    record: &ProjectSpec,
    mut keeps_record: bool,
    reply: &mut DeployReply,
) -> Result<(), ApiError> {
    let view = cx.map_view();
    let project = &record.name;
    let others = References::of_others(&view, project);
    let mut edits = Vec::new();
    let mut annotations = forget_past(&view, project);
    annotations.extend([MAINTENANCE.remove(project), MAINTENANCE_PAGE.remove(project)]);
    for (url, is_shared) in closed_paths(&view, project, &others.hosts) {
        if is_shared {
            reply.warnings.push(format!("{url} stays closed, because others use its host"));
        } else {
            annotations.push(ROUTE_RULE.remove(&url));
        }
    }
    let hosts = References::of_releases(&view, project).hosts;
    let mut secrets =
        BTreeSet::from_iter(hosts.difference(&others.hosts).filter_map(|host| host_secret(host)));
    secrets.extend(record.secrets.values().cloned());
    for name in &secrets {
        let exists = view.secret(name).is_some();
        if exists && others.secrets.contains(name) {
            reply.warnings.push(format!("secret {name} is kept, because others use it"));
            keeps_record = true;
            continue;
        }
        annotations.push(SECRET_GENERATION.remove(name));
        if exists {
            edits.push(Edit::DeleteSecret(name.clone()));
            reply.changes.push(removal(ChangedRecord::Secret, name.to_string()));
        }
    }
    if keeps_record {
        reply.warnings.push(format!("project {project} stays listed for what is kept"));
    } else {
        edits.extend(view.project(project).map(|_| Edit::DeleteProject(project.clone())));
        annotations.extend(forget_record(&view, project));
    }
    cx.map.edit_annotated(&edits, &annotations).map_err(|error| of_map(&error))
}
