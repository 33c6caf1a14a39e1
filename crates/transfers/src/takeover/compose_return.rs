//! Notices Docker Compose running a project that was taken over from this node. It stops nothing: the
//! user may be on the way back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_base::Name;
use flocker_base::sync::locked;
use flocker_documents::finding::{Finding, Kind};
use flocker_engine::docker::inventory::{Daemon, DaemonError};
use flocker_gossip::map::MapView;
use flocker_protocol::compose::normalized;
use flocker_records::annotations::TAKEN_OVER;
use flocker_records::lifecycle::named;
use tokio_util::sync::CancellationToken;

/// How often Docker is asked, once a project has been taken over.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The most containers that one finding names.
const MAX_NAMED: usize = 32;

pub async fn watch(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let has_work = |view: &MapView| {
        TAKEN_OVER.keys(view).next().is_some() || !locked(&cx.health.compose_returns).is_empty()
    };
    while stop.run_until_cancelled(cx.next_round(POLL_INTERVAL, has_work)).await.is_some() {
        let looking = tokio::time::timeout(POLL_INTERVAL, Box::pin(findings(&cx)));
        // A Docker that does not answer is a problem of its own.
        if let Some(Ok(Ok(found))) = stop.run_until_cancelled(looking).await {
            *locked(&cx.health.compose_returns) = found;
        }
    }
    Ok(())
}

pub async fn findings(cx: &Context) -> Result<Vec<Finding>, DaemonError> {
    let view = cx.map_view();
    let mut projects: BTreeMap<Name, String> = TAKEN_OVER.all(&view).collect();
    projects.retain(|name, _| {
        let mut services =
            view.project(name).into_iter().flat_map(|own| own.spec.services.values());
        services.any(|service| !named(&view, service).is_empty())
    });
    let mut found = Vec::new();
    if projects.is_empty() || !cx.docker.answers() {
        return Ok(found);
    }
    let docker = Daemon::connect(&cx.docker.socket).await?;
    let (containers, node) = (docker.containers().await?, cx.name_of(cx.me));
    for (project, daemon) in projects {
        let Some(listed) = view.project(&project) else { continue };
        let is_replaced = |key: String| listed.spec.services.keys().any(|own| own.as_str() == key);
        let names: Vec<&str> = containers
            .iter()
            .filter(|own| own.is_running && normalized(&own.project) == project.as_str())
            .filter(|own| is_replaced(normalized(&own.service)))
            .map(|own| own.name.as_str())
            .take(MAX_NAMED)
            .collect();
        if !names.is_empty() && docker.identity().await? == daemon {
            let text = format!(
                "Docker Compose runs project {project} again on {node} ({}), on its old data and its \
                 host paths: stop it there, and disable what started it",
                names.join(", ")
            );
            let id = Kind::ComposeRunning.of_node(&node).item(project.as_str());
            found.push(
                Finding::critical(id, text).command(format!("docker stop {}", names.join(" "))),
            );
        }
    }
    Ok(found)
}
