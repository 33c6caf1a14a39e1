//! Starts the members whose restored data may be older than their siblings', so that none overwrites the newest.
//!
//! They start one at a time, so that they cannot form a majority by themselves. A fixed primary leads whatever
//! its data, so its newer replicas are stopped instead.

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::operation::Operation;
use flocker_agent::context::{Context, lookup};
use flocker_agent::state::events::About;
use flocker_agent::state::pairs::Pair;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_records::ensembles;
use flocker_releases_core::held;
use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::release::after_change;
use super::waiting::startable;
use super::{converge, replacement};
use crate::{lifecycle, rollout, services};

/// A member that has run so long without becoming ready may need the next one for a quorum.
const HEAD_START: Duration = Duration::from_secs(60);
/// Time for a member to pull its image and start.
const START_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The last step of a restore or rollback. Returns a warning for each member that stays stopped.
pub async fn start(
    cx: &Arc<Context>,
    op: &Operation,
    projects: &[&Name],
) -> Result<Vec<String>, ApiError> {
    let mut warnings = Vec::new();
    for outcome in
        join_all(projects.iter().map(|project| Box::pin(start_project(cx, op, project)))).await
    {
        warnings.extend(outcome.map_err(after_change)?);
    }
    Ok(warnings)
}

async fn start_project(
    cx: &Arc<Context>,
    op: &Operation,
    project: &Name,
) -> Result<Vec<String>, ApiError> {
    let mut warnings = Vec::new();
    op.unless_preempted(start_each(cx, project, &mut warnings)).await.transpose()?;
    for member in held(&cx.map_view(), project) {
        warnings.push(format!(
            "member {member} stays stopped, because its data may be older: once the others run, \
             flocker service start /{member}"
        ));
    }
    // The command may be gone.
    for text in &warnings {
        cx.events.add(
            cx.clock.wall(),
            "member.left-stopped",
            About::Project(project.as_str()),
            text.clone(),
        );
    }
    Ok(warnings)
}

async fn start_each(
    cx: &Arc<Context>,
    project: &Name,
    warnings: &mut Vec<String>,
) -> Result<(), ApiError> {
    let view = cx.map_view();
    let mut late = Vec::from_iter(held(&view, project));
    if let Some(delay) = converge::delay(&view, project).filter(|_| !late.is_empty()) {
        return Err(ApiError::new(ErrorCode::TimedOut, delay));
    }
    late.sort_by_key(|member| replicas_of(&view, member).is_empty());
    for member in &late {
        let mut newer = replicas_of(&view, member);
        newer.retain(|replica| !late.contains(replica));
        Box::pin(lifecycle::set_stopped(cx, &newer, true, &mpsc::channel(1).0)).await?;
        for replica in newer {
            warnings.push(format!(
                "replica {replica} stays stopped, because its data may be newer than that of its \
                 primary {member}, which could overwrite it"
            ));
        }
        if timeout(START_TIMEOUT, until_siblings_run(cx, project, member)).await.is_err() {
            break;
        }
        if let Ok(spec) = lookup::find_service(cx, member) {
            services::amend(cx, &ServiceSpec { stopped: false, ..spec }).await?;
        }
        replacement::unhold(cx, member).await?;
    }
    Ok(())
}

/// Empty unless this is a fixed primary.
fn replicas_of(view: &MapView, member: &Name) -> Vec<Name> {
    let pair = view.service_named(member).and_then(|listed| Pair::of(view, &listed.spec));
    let own = pair.filter(|pair| pair.primary.name == *member);
    own.iter().flat_map(|pair| &pair.replicas).map(|replica| replica.name.clone()).collect()
}

/// The other members that are meant to run now.
fn started_siblings(view: &MapView, project: &Name, member: &Name) -> Vec<ServiceSpec> {
    let siblings = view
        .service_named(member)
        .map(|listed| ensembles::siblings(view, &listed.spec))
        .unwrap_or_default();
    let mut all = startable(view, project);
    all.retain(|other| !other.stopped && other.name != *member && siblings.contains(&other));
    all
}

async fn until_siblings_run(cx: &Context, project: &Name, member: &Name) {
    loop {
        let siblings = started_siblings(&cx.map_view(), project, member);
        if !join_all(siblings.iter().map(|sibling| has_head_start(cx, sibling)))
            .await
            .contains(&false)
        {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn has_head_start(cx: &Context, member: &ServiceSpec) -> bool {
    let Some(volume) = member.volume_id() else { return true };
    let Ok(master) = lookup::master(cx, volume) else { return false };
    let reports = rollout::with(cx, master, &[member.id]).await.unwrap_or_default();
    let mut running = reports.iter().filter_map(|report| report.runs);
    running.any(|runs| runs.ready || Duration::from_millis(runs.for_ms) >= HEAD_START)
}
