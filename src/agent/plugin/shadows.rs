//! Reports that a container has mounted a local Docker volume that shadows an [alias](super::aliases), such as the empty one that
//! Docker creates while the agent is down. Docker does not ask the plugin then. The volume is the user's, and is never changed.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_base::sync::locked;
use flocker_base::{Name, WallTime};
use flocker_documents::finding::{Finding, Kind};
use flocker_protocol::compose::normalized;
use flocker_records::lifecycle::named;

use super::aliases;
use crate::engine::docker::inventory::{Container, Daemon, DaemonError};

/// How long a mount is reported: until after the next nightly backup.
const REPORT_PERIOD: Duration = Duration::from_secs(25 * 3600);

pub(super) struct Shadows {
    /// Docker's events have been read up to this time.
    read_until: WallTime,
    /// When each volume was last mounted.
    mounted: BTreeMap<String, WallTime>,
}

impl Shadows {
    pub(super) const fn new(now: WallTime) -> Self {
        Self { read_until: now, mounted: BTreeMap::new() }
    }

    /// Reads Docker's new events, and updates the node's findings.
    pub(super) async fn poll(&mut self, cx: &Context) -> Result<(), DaemonError> {
        let now = cx.clock.wall();
        let since = std::mem::replace(&mut self.read_until, now);
        let mut findings = Vec::new();
        if cx.map_view().projects().any(|project| !project.spec.volumes.is_empty()) {
            let docker = Daemon::connect(&cx.docker_volumes.docker).await?;
            for (volume, container) in docker.local_mounts(since, now).await? {
                if let Some(project) = deployed_project(cx, &volume)
                    && !is_intended(&docker.containers().await?, &container, &project)
                {
                    self.mounted.insert(volume, now);
                }
            }
            self.mounted.retain(|_, at| now.saturating_since(*at) < REPORT_PERIOD);
            for volume in self.mounted.clone().into_keys() {
                let all = docker.volumes().await?;
                let is_local = all.iter().any(|own| own.name == volume && own.path.is_some());
                match deployed_project(cx, &volume).filter(|_| is_local) {
                    Some(project) => findings.push(finding(&cx.name, &volume, &project)),
                    None => drop(self.mounted.remove(&volume)),
                }
            }
        }
        *locked(&cx.health.shadowed_volumes) = findings;
        Ok(())
    }
}

/// The project with this alias, unless it is down: that may be the way back to Docker Compose.
fn deployed_project(cx: &Context, alias: &str) -> Option<Name> {
    let view = cx.map_view();
    let project = aliases::find(&view, alias).pop()?.project;
    let mut services = view.project(&project)?.spec.services.values();
    services.any(|service| !named(&view, service).is_empty()).then(|| project.clone())
}

/// Whether Docker Compose uses the volume for its own project of that name.
fn is_intended(containers: &[Container], mounted_by: &str, project: &Name) -> bool {
    let mut composes = containers.iter().filter(|own| normalized(&own.project) == project.as_str());
    composes.any(|own| own.is_running || own.id == mounted_by)
}

fn finding(node: &Name, volume: &str, project: &Name) -> Finding {
    let text = format!(
        "a container on {node} mounted Docker's own volume {volume}, which does not have the \
         current data of project {project}. Backups by that name are outdated or empty until you \
         remove it from Docker, with the containers that refer to it"
    );
    Finding::warning(Kind::VolumeShadowed.of_node(node).item(volume), text)
        .command(format!("docker ps --all --filter volume={volume}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_mount_is_intended_only_while_compose_uses_its_project() {
        let containers: Vec<Container> = serde_json::from_value(json!([
            {"id": "retired", "project": "my_shop"},
            {"id": "backup", "project": "tools", "is_running": true},
        ]))
        .unwrap();
        for (by, project, expected) in [
            ("removed", "my-shop", false),
            ("backup", "my-shop", false),
            ("retired", "my-shop", true),
            ("removed", "tools", true),
        ] {
            assert_eq!(
                is_intended(&containers, by, &Name::new(project).unwrap()),
                expected,
                "{by}"
            );
        }
    }
}
