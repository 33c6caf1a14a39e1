//! Lists a project's releases and restore points. It shows no value of a variable or a secret.

use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_api::{ApiError, ProjectHistory, ReleaseEntry, RestorePointEntry};
use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_protocol::restore_points::PointEntry;
use flocker_releases_core::target::Target;
use flocker_releases_core::{Cause, Release};

use crate::restore_point::requests;

pub async fn list(cx: &Arc<Context>, project: &Name) -> Result<ProjectHistory, ApiError> {
    let view = cx.map_view();
    if view.project(project).is_none() {
        let text = format!("there is no project {project}");
        return Err(ApiError::not_found(text).hint("list them: flocker ls"));
    }
    let mut history = ProjectHistory::new(project.clone());
    let all = flocker_releases_core::kept(&view, project);
    history.releases = all.iter().map(|release| entry(&view, project, &all, release)).collect();
    let points = requests::entries(cx, project).await;
    history.restore_points = points.into_iter().map(point_entry).collect();
    Ok(history)
}

fn entry(view: &MapView, project: &Name, all: &[Release], release: &Release) -> ReleaseEntry {
    let mut entry = ReleaseEntry::default();
    entry.number = release.id.number;
    entry.created_unix_ms = release.created.as_millis();
    entry.by.clone_from(&release.by);
    entry.changes = release.body(view, project).map(|body| body.changes).unwrap_or_default();
    entry.cause.push_str(match release.cause {
        Cause::Deploy => "deploy",
        Cause::Down => "down",
        Cause::Rollback => "rollback",
        Cause::Restore => "restore",
        Cause::Found => "found",
        Cause::Other => "other",
    });
    let current = (all.first() == Some(release)).then(|| Target::read(view, project)).flatten();
    entry.failed = current.as_ref().map(|target| target.failed(view)).unwrap_or_default();
    let has_failed =
        all.iter().any(|next| next.parent == Some(release.id) && next.has_failed_parent);
    entry.state.push_str(match current {
        Some(_) if !flocker_releases_core::is_applied(view, project) => "applying",
        Some(_) if !entry.failed.is_empty() => "failed",
        Some(target) if target.is_modified(view) => "modified",
        Some(_) => "current",
        None if flocker_releases_core::has_lost(all, release.id) => "lost",
        None if has_failed => "failed",
        None => "replaced",
    });
    entry
}

fn point_entry(point: PointEntry) -> RestorePointEntry {
    let mut entry = RestorePointEntry::default();
    entry.name = point.name;
    entry.taken_unix_ms = point.taken_unix_ms;
    entry.by = point.by;
    entry.cause = point.cause;
    entry.release = point.release;
    entry.consistent = point.consistent;
    entry.reason = point.reason;
    entry.pause_us = point.pause_us;
    entry.volumes = point.volumes;
    entry.missing = point.missing;
    entry
}
