//! Ends the services that have lost their lease.
//!
//! A kill would lose what they hold in memory. So a container is cut off from the network, and may then run until it
//! has exited. What it saves stays in this node's copy, which becomes a branch if another node has taken over. No
//! client sees any of it, so the volume still has one master. Whatever could reach anything else is killed frozen.

use std::path::Path;
use std::time::Duration;

use flocker_base::VolumeId;
use flocker_engine::{Instance, Launch};
use flocker_model::shared::Shared;
use flocker_records::isolation;
use flocker_tasks::spawn_blocking;
use futures_util::future::join_all;
use serde_json::Value;
use tokio::time::timeout;

use super::services;
use crate::context::Context;
use crate::context::error::StepError;
use crate::state::runs::one_off::is_one_off;

/// How long a service waits for its lease. The guard kills what has been frozen for a minute, which loses its memory.
pub(super) const MAX_WAIT_FOR_LEASE: Duration = Duration::from_secs(55);
/// The longest grace period. The volume can be neither a replica nor served here meanwhile.
const MAX_GRACE: Duration = Duration::from_secs(120);
/// A host path or the state directory may be on a disk that does not answer.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(10);
/// With one of these, a container could enable its interfaces again, or open files outside its mounts.
const ESCAPING_CAPABILITIES: [&str; 4] = ["NET_ADMIN", "DAC_READ_SEARCH", "BPF", "SYS_BOOT"];

/// Returns once nothing runs with the volume.
pub(super) async fn end_all(cx: &Context, volume: VolumeId) -> Result<(), StepError> {
    let instances = cx.instances_of(volume);
    // Services of one volume can talk through it, so none resumes before the others are cut off or dead.
    let outcomes = join_all(instances.iter().map(|own| cut_off_or_kill(cx, own))).await;
    let Ok(cut_off) = outcomes.into_iter().collect::<Result<Vec<_>, _>>() else {
        // A service without a network must not be left to resume with the lease.
        return services::kill_all(cx, volume).await.into_iter().collect();
    };
    join_all(cut_off.into_iter().flatten().map(|own| let_exit(cx, own))).await.into_iter().collect()
}

/// Returns the instance if it has been cut off.
async fn cut_off_or_kill<'a>(
    cx: &Context,
    instance: &'a Instance,
) -> Result<Option<&'a Instance>, StepError> {
    cx.services.readiness.forget(instance.service);
    let Some(launch) = cx.engine.launch_of(instance.service) else { return Ok(None) };
    let name = launch.name.clone();
    let attempt = async {
        match spawn_blocking(move || obstacle(&launch, Path::is_file)).await {
            Ok(None) => {
                cx.engine.cut_off(instance.service).await.map_err(|error| error.to_string())
            }
            Ok(Some(reason)) => Err(reason),
            Err(error) => Err(error.to_string()),
        }
    };
    let reason = match timeout(CUT_OFF_TIMEOUT, attempt).await {
        Ok(Ok(())) => return Ok(Some(instance)),
        Ok(Err(reason)) => reason,
        Err(_elapsed) => "a disk does not answer".to_owned(),
    };
    tracing::warn!(service = %name, reason, "killing a service that cannot be cut off");
    services::kill(cx, instance.service).await.map(|()| None)
}

async fn let_exit(cx: &Context, instance: &Instance) -> Result<(), StepError> {
    let grace = services::grace(cx, instance.service).min(MAX_GRACE);
    let periods = &cx.services.runs.grace_periods;
    let mut exits = cx.engine.exits();
    periods.begin(instance, cx.now() + grace);
    let exited = async {
        while cx.engine.launch_of(instance.service).is_some() {
            drop(exits.recv().await);
        }
    };
    if timeout(grace, exited).await.is_err() {
        tracing::warn!(service = %instance.service, ?grace, "killing a service that did not exit in time");
    }
    periods.forget(instance);
    services::kill(cx, instance.service).await
}

/// Why a service could still affect anything but its volume once it has no network. Pure apart from `is_file`.
fn obstacle(launch: &Launch, is_file: impl Fn(&Path) -> bool) -> Option<String> {
    let Some(container) = &launch.container else {
        return Some("it uses its node's network".to_owned());
    };
    let options = &container.spec.options;
    let setting = |name: &str| options.host_config.get(name);
    let list = |name: &str| setting(name).and_then(Value::as_array).into_iter().flatten();
    let texts = |name: &str| list(name).filter_map(Value::as_str);
    let is_joined =
        |name: &str| setting(name).and_then(Value::as_str).is_some_and(|mode| mode.contains(':'));
    let can_escape = |name: &str| {
        ESCAPING_CAPABILITIES.contains(&name.to_uppercase().trim_start_matches("CAP_"))
    };
    let reason = if options.job || is_one_off(launch.service) {
        "its output and exit code would be taken for a result"
    } else if !Shared::of(options).is_some_and(|shared| shared.is_empty()) {
        "it has shared storage"
    } else if let Some(reason) = isolation::obstacle(&container.spec) {
        return Some(reason);
    } else if texts("CapAdd").any(can_escape)
        || texts("SecurityOpt").any(|option| !option.starts_with("no-new-privileges"))
        || list("DeviceRequests").next().is_some()
        || setting("Runtime").is_some_and(|runtime| runtime != "runc")
    {
        "it is not confined as containers are by default"
    } else if is_joined("PidMode") || is_joined("IpcMode") {
        "it shares a namespace with another container"
    } else {
        // Even a read-only directory may have a socket in it.
        let mut sources = texts("Binds").filter_map(|bind| bind.split(':').next());
        let source =
            sources.find(|source| !source.starts_with('/') || !is_file(Path::new(source)))?;
        return Some(format!("it mounts {source}"));
    };
    Some(reason.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::volume::reconcile::tests::{service, volume};

    fn reason(options: Option<Value>) -> Option<String> {
        let volume = volume();
        let service = service(&volume);
        let container =
            options.map(|options| json!({"spec": {"options": options}, "volume_path": "/data"}));
        let launch = json!({
            "service": service.id, "name": service.name, "volume": volume.id, "epoch": flocker_base::Epoch::ZERO,
            "command": [], "environment": {}, "folder": "/live", "host": "127.0.0.1",
            "stop_grace": service.stop_grace, "container": container,
        });
        obstacle(&serde_json::from_value(launch).unwrap(), |path| {
            path.extension().is_some_and(|it| it == "conf")
        })
    }

    #[test]
    fn an_ordinary_container_may_exit_by_itself() {
        for options in [
            json!({}),
            json!({"network_mode": "none"}),
            json!({"host_config": {"Binds": ["/etc/redis.conf:/redis.conf:ro"], "CapAdd": ["IPC_LOCK"]}}),
            json!({"host_config": {"SecurityOpt": ["no-new-privileges:true"], "IpcMode": "shareable"}}),
        ] {
            assert_eq!(reason(Some(options.clone())), None, "{options}");
        }
    }

    #[test]
    fn whatever_could_reach_beyond_its_volume_is_killed() {
        assert!(reason(None).is_some(), "a plain process");
        let shared = |label: &str| json!({"config": {"Labels": {Shared::LABEL: label}}});
        let settings = [
            json!({"Binds": ["/etc/redis.conf:/redis.conf"]}),
            json!({"Binds": ["/srv/sockets:/sockets:ro"]}),
            json!({"Binds": ["/var/run/docker.sock:/var/run/docker.sock:ro"]}),
            json!({"Binds": ["plugin.conf:/other:ro"]}),
            json!({"Privileged": true}),
            json!({"CapAdd": ["cap_net_admin"]}),
            json!({"Devices": [{"PathOnHost": "/dev/sdb"}]}),
            json!({"PidMode": "host"}),
            json!({"IpcMode": "container:other"}),
            json!({"SecurityOpt": ["seccomp=unconfined"]}),
            json!({"Runtime": "kata"}),
        ];
        let others = [
            json!({"network_mode": "host"}),
            json!({"job": true}),
            shared(r#"{"paths": {"/mnt/nfs": false}}"#),
            shared("damaged"),
        ];
        for options in settings.map(|own| json!({"host_config": own})).into_iter().chain(others) {
            assert!(reason(Some(options.clone())).is_some(), "{options}");
        }
    }
}
