//! Replaces the advice to repeat a rollback whose snapshots are gone. It asks the nodes, because the map does not say.

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::{Context, lookup};
use flocker_base::{Name, VolumeId};
use flocker_documents::finding::{Finding, Kind};
use flocker_records::updates;
use flocker_releases_core::{held, restore_points};
use flocker_replicate::Guid;
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::deployment::replacement;
use crate::restore_point::requests::held_snapshots;

/// Status waits so long for the nodes, and only while a rollback is unfinished.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// What takes the place of a rollback that cannot be repeated.
enum Instead {
    Run(String),
    /// It has left nothing to repair.
    Nothing,
}

/// The advice stays as it is if the nodes do not answer in time.
pub async fn review(cx: &Arc<Context>, found: &mut Vec<Finding>) {
    let reviews = join_all(found.iter().map(|finding| Box::pin(instead_of(cx, finding))));
    let Ok(reviews) = timeout(ANSWER_TIMEOUT, reviews).await else { return };
    for (finding, review) in std::mem::take(found).into_iter().zip(reviews) {
        match review {
            None => found.push(finding),
            Some(Instead::Run(command)) => {
                found.push(finding.detail("; no live node has its snapshots").command(command));
            }
            Some(Instead::Nothing) => {}
        }
    }
}

/// The map keeps a rollback's target as the command that repeats it.
async fn instead_of(cx: &Arc<Context>, finding: &Finding) -> Option<Instead> {
    if finding.id.kind != Kind::OperationInterrupted {
        return None;
    }
    let arguments = finding.command.as_deref()?.strip_prefix("flocker rollback ")?;
    let words: Vec<&str> = arguments.split(' ').collect();
    match words[..] {
        ["--all", "-p", project, "--point", point, "--data"] => {
            for_project(cx, &Name::new(project).ok()?, point).await
        }
        [service, "--to", revision, "--data"] => {
            let service = Name::new(service.strip_prefix('/')?).ok()?;
            for_service(cx, &service, revision.parse().ok()?).await
        }
        _ => None,
    }
}

async fn for_project(cx: &Arc<Context>, project: &Name, point: &str) -> Option<Instead> {
    if !is_point_gone(cx, project, point).await {
        return None;
    }
    let view = cx.map_view();
    if let Some(undo) = replacement::way_back(&view, project) {
        let is_gone = is_point_gone(cx, project, undo.point.as_deref()?).await;
        let command =
            if is_gone { format!("flocker history -p {project}") } else { undo.command() };
        return Some(Instead::Run(command));
    }
    // No data has been replaced, or services have been started on it since.
    let mut stopped = held(&view, project);
    stopped.retain(|name| view.service_named(name).is_some_and(|service| service.stopped));
    if stopped.is_empty() {
        return Some(Instead::Nothing);
    }
    let mut command = format!("flocker start -p {project}");
    command.extend(stopped.iter().map(|name| format!(" /{name}")));
    Some(Instead::Run(command))
}

/// Nobody knows which revision fits the data that the service has now, so the choice is the user's.
async fn for_service(cx: &Arc<Context>, name: &Name, number: u32) -> Option<Instead> {
    let view = cx.map_view();
    let service = &view.service_named(name)?.spec;
    let revision = updates::history(&view, service.id).iter().rfind(|it| it.number == number);
    let saved = revision.and_then(|it| it.spec.volume_id().zip(it.snapshot.id()));
    if let Some((volume, snapshot)) = saved
        && !are_gone(cx, volume, vec![snapshot]).await
    {
        return None;
    }
    let list = format!("flocker rollback /{name} --list");
    Some(if service.stopped { Instead::Run(list) } else { Instead::Nothing })
}

/// A rollback does without the volumes that no service mounts.
async fn is_point_gone(cx: &Arc<Context>, project: &Name, point: &str) -> bool {
    let Some(point) = restore_points::find(&cx.map_view(), project, point) else { return true };
    let mut checks = Vec::new();
    for saved in &point.volumes {
        if cx.service_of(saved.id).is_some() {
            checks.push(are_gone(cx, saved.id, saved.snapshots().collect()));
        }
    }
    join_all(checks).await.contains(&true)
}

/// A volume without a master may get its snapshots back with that, and no other rollback works before.
async fn are_gone(cx: &Arc<Context>, volume: VolumeId, snapshots: Vec<Guid>) -> bool {
    if lookup::master(cx, volume).is_err() {
        return false;
    }
    let present = held_snapshots(cx, volume).await;
    present.is_some_and(|present| !snapshots.iter().any(|snapshot| present.contains(snapshot)))
}
