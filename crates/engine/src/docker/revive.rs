//! Starts containers again that Docker gave up because it found no volume for them. When a machine boots, Docker starts
//! those that are always to run before the agent is there to give it their volumes, and never tries again.

use std::collections::HashMap;
use std::path::Path;

use bollard::models::{ContainerInspectResponse, RestartPolicyNameEnum};
use bollard::query_parameters::{InspectContainerOptions, ListContainersOptions};

use super::{connect, no_docker, words};

/// Starts those whose volume `driver` was to give, as far as they are always to run. Answers their names.
///
/// # Errors
/// If Docker does not answer. What it says of one container alone is logged.
pub async fn revive(socket: &Path, driver: &str) -> Result<Vec<String>, String> {
    let client = connect(socket).await?;
    let filters = HashMap::from([("status".to_owned(), vec!["exited".to_owned()])]);
    let options = ListContainersOptions { all: true, filters: Some(filters), ..Default::default() };
    let ended = client.list_containers(Some(options)).await;
    let mut revived = Vec::new();
    for container in ended.map_err(|error| no_docker(socket, &error))? {
        let Some(id) = container.id else { continue };
        let Ok(found) = client.inspect_container(&id, None::<InspectContainerOptions>).await else {
            // It was removed just now.
            continue;
        };
        if !was_given_up(&found, driver) {
            continue;
        }
        let name = found.name.unwrap_or(id.clone()).trim_start_matches('/').to_owned();
        match client.start_container(&id, None).await {
            Ok(_) => revived.push(name),
            Err(error) => {
                tracing::info!(name, error = words(&error), "its volume is not available yet");
            }
        }
    }
    Ok(revived)
}

/// Whether it ran before, is to run until somebody stops it, and could not for want of this driver's volume.
fn was_given_up(found: &ContainerInspectResponse, driver: &str) -> bool {
    let policy = found.host_config.as_ref().and_then(|host| host.restart_policy.as_ref()?.name);
    let lasts = matches!(
        policy,
        Some(RestartPolicyNameEnum::ALWAYS | RestartPolicyNameEnum::UNLESS_STOPPED)
    );
    let uses = found.mounts.iter().flatten().any(|mount| mount.driver.as_deref() == Some(driver));
    let state = found.state.as_ref();
    let ran = state
        .and_then(|state| state.started_at.as_deref())
        .is_some_and(|at| !at.starts_with("0001"));
    let failed =
        state.and_then(|state| state.error.as_deref()).is_some_and(|why| why.contains("volume"));
    lasts && uses && ran && failed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_those_that_lack_a_volume_and_are_always_to_run_are_started() {
        let found =
            |policy: &str, error: &str, driver: &str, started: &str| -> ContainerInspectResponse {
                serde_json::from_value(serde_json::json!({
                    "State": {"Error": error, "StartedAt": started},
                    "HostConfig": {"RestartPolicy": {"Name": policy}},
                    "Mounts": [{"Type": "volume", "Driver": driver}],
                }))
                .expect("as Docker says it")
            };
        let (error, ran) = (
            "error looking up volume plugin flocker: plugin \"flocker\" not found",
            "2026-12-01T10:00:00Z",
        );
        let never = "0001-01-01T00:00:00Z";
        for (policy, error, driver, started, expected) in [
            ("always", error, "flocker", ran, true),
            ("unless-stopped", error, "flocker", ran, true),
            ("no", error, "flocker", ran, false),
            ("always", "", "flocker", ran, false),
            ("always", error, "local", ran, false),
            ("always", error, "flocker", never, false),
        ] {
            let found = found(policy, error, driver, started);
            assert_eq!(
                was_given_up(&found, "flocker"),
                expected,
                "{policy} {error} {driver} {started}"
            );
        }
    }
}
