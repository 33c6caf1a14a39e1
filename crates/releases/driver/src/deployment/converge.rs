//! Brings the map's ordinary records to a project's current release. Any agent can repeat a pass. No edit is
//! queued for an absent master, so nothing of a release is written once another has replaced it.

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::barrier::catch_up;
use flocker_agent::context::error::of_map;
use flocker_agent::context::{Context, operation};
use flocker_agent::service::resizing;
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_agent::volume::pending_edits::master_of;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, VolumeId};
use flocker_gossip::map::MapView;
use flocker_records::nodes::is_removed;
use flocker_releases_core::origins;
use flocker_releases_core::passes::{self, Work};
use flocker_releases_core::target::Target;
use futures_util::future::BoxFuture;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::projects;

mod pass;

/// How long a command waits for a live master that is still taking its volume over.
const MASTER_TIMEOUT: Duration = Duration::from_secs(3);
const MASTER_INTERVAL: Duration = Duration::from_millis(250);
/// The pauses between the attempts of the background task.
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(8);

/// Finishes the releases that their commands could not, until the shutdown.
pub async fn watch(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let mut map = cx.map.watch();
    let mut pause = MIN_PAUSE;
    let work = async {
        loop {
            let view = Arc::clone(&map.borrow_and_update());
            let mut due = flocker_releases_core::projects(&view);
            due.retain(|project| {
                !flocker_releases_core::is_applied(&view, project) && !cx.removed.is_set()
            });
            if due.is_empty() {
                pause = MIN_PAUSE;
                sleep(MIN_PAUSE).await;
                map.changed().await?;
                continue;
            }
            // Nodes take turns, so that usually only one tries.
            let rank = cx.live_peers().into_iter().filter(|peer| *peer < cx.me).count();
            sleep(pause * u32::try_from(rank + 1).unwrap_or(1)).await;
            for project in due {
                let work = passes::unfinished(&cx.map_view(), &project);
                if let Some(work) = work
                    && may_advance(&cx, &work)
                    && !only_members_wait(&cx, &work).await
                {
                    pause = MAX_PAUSE.min(pause * 2);
                    if let Err(error) = finish(&cx, &project).await {
                        tracing::debug!(%project, %error, "the release is not applied yet");
                    }
                }
            }
        }
    };
    stop.run_until_cancelled(Box::pin(work)).await.unwrap_or(Ok(()))
}

async fn finish(cx: &Arc<Context>, project: &Name) -> Result<(), ApiError> {
    let subject = Subject::Project(project.clone());
    let op = operation::begin(cx, subject, Kind::Edit, "flocker deploy").await?;
    let result = run(cx, project, false).await;
    op.end(result).await
}

fn may_advance(cx: &Context, work: &Work) -> bool {
    let answers = |volume: &VolumeId| {
        master_of(cx, *volume)
            .is_none_or(|master| cx.is_live(master) || is_removed(&cx.map_view(), master))
    };
    work.left
        .as_ref()
        .is_none_or(|left| left.volumes.is_empty() || left.volumes.iter().any(answers))
}

/// Whether all that is left is to remove members that are still needed.
async fn only_members_wait(cx: &Context, work: &Work) -> bool {
    let Some(left) = &work.left else { return false };
    for service in &left.services {
        if !resizing::is_needed(cx, service).await {
            return false;
        }
    }
    left.volumes.len() == left.services.len()
}

/// Why the current release is not fully applied, if it is not.
pub(super) fn delay(view: &MapView, project: &Name) -> Option<String> {
    let reason = passes::unfinished(view, project)?.left.map(|left| format!(": {}", left.reason));
    let number = flocker_releases_core::current(view, project)?.id.number;
    Some(format!(
        "release {number} is recorded, and the rest of it is applied as soon as possible{}",
        reason.unwrap_or_default()
    ))
}

/// Tries to finish the current release, and to return the services that the project's record has lost. A
/// release that cannot be applied must not block the one that replaces it.
pub(super) async fn before_release(cx: &Arc<Context>, project: &Name) {
    if let Err(error) = run(cx, project, false).await {
        tracing::warn!(%project, %error, "the previous release cannot be applied");
    }
    let repaired = origins::repaired_record(&cx.map_view(), project);
    if let Some(record) = repaired
        && let Err(error) = Box::pin(projects::write(cx, &record, None)).await
    {
        tracing::warn!(%project, %error, "cannot return its services to the project");
    }
}

/// Whether no pass over the current release has reached its end. One that only waits for a master has.
pub(super) fn lacks_pass(view: &MapView, project: &Name) -> bool {
    passes::unfinished(view, project).is_some_and(|work| work == Work::default())
}

/// Writes definitions that no release records, so no agent continues with what is left.
pub(super) async fn once(cx: &Arc<Context>, target: &Target) -> Result<(), ApiError> {
    let left = pass::run(cx, target, &Work::default(), true).await?;
    cx.wake.for_all();
    left.map_or(Ok(()), |left| {
        Err(ApiError::new(ErrorCode::Fenced, left.reason).hint("see flocker status"))
    })
}

/// Applies what it can of the current release. The caller has an operation on the project. `is_author` says
/// that this operation has committed the release, so that no edit can be newer.
pub fn run<'a>(
    cx: &'a Arc<Context>,
    project: &'a Name,
    is_author: bool,
) -> BoxFuture<'a, Result<(), ApiError>> {
    Box::pin(async move {
        let deadline = cx.now() + MASTER_TIMEOUT;
        loop {
            let view = cx.map_view();
            let Some(work) = passes::unfinished(&view, project) else { return Ok(()) };
            let Some(target) = Target::to_apply(&view, project) else { return Ok(()) };
            let left = pass::run(cx, &target, &work, is_author).await?;
            let rest = left.map(|left| Work { left: Some(left), ..work.clone() });
            if rest.as_ref() != Some(&work) {
                // Whoever sees the pass must have its edits.
                catch_up(cx).await;
                let record = passes::record(&view, project, cx.me, target.release.id, rest.clone());
                cx.map.edit_annotated(&[], &[record]).map_err(|error| of_map(&error))?;
                cx.wake.for_all();
            }
            if !is_author || cx.now() >= deadline || !rest.is_some_and(|own| may_advance(cx, &own))
            {
                return Ok(());
            }
            sleep(MASTER_INTERVAL).await;
        }
    })
}
