//! What is done to an instance: started, watched, and stopped once nobody is sent there any more. Each step may be
//! cut short and repeated.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{Epoch, ServiceId, VolumeId};
use flocker_gossip::model::ServiceSpec;
use tokio::task::JoinSet;

use crate::agent::config::LONGEST_GRACE;
use crate::agent::context::Parts;
use crate::agent::context::error::StepError;
use crate::agent::service::secrets;
use crate::agent::state::stateless::{Own, definition, place_of};
use crate::engine::{Container, EngineError, Launch, OneOf};

/// Time between two looks at an instance that answers.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// An instance that does not answer for so long is left out.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);
/// Time for peers to hear that an instance ends.
const TOLD_WITHIN: Duration = Duration::from_secs(1);
/// Then requests may still be on their way to it for so long.
const ON_THE_WAY: Duration = Duration::from_millis(200);
/// Time for requests in flight to finish before an instance is stopped.
const DRAIN_DEADLINE: Duration = Duration::from_secs(10);
/// The grace of an instance whose service was removed.
const STOP_GRACE: Duration = Duration::from_secs(10);
/// Time for others to serve in place of a node that stops.
const REPLACED_WITHIN: Duration = Duration::from_secs(6);

/// Starts an instance; it may not answer yet.
pub(super) async fn start(
    parts: &Parts,
    id: ServiceId,
    service: ServiceSpec,
) -> Result<(), StepError> {
    let folder = parts.spread.folder.join(id.to_string());
    let made = folder.clone();
    tokio::task::spawn_blocking(move || make_empty(&made)).await??;
    let view = parts.map_view();
    let secrets = secrets::files(parts, &view, &service).map_err(StepError::Secrets)?;
    let one_of = Some(OneOf { service: service.id, definition: definition(&view, &service) });
    let container = service.engine.container();
    let launch = Launch {
        service: id,
        name: service.name.clone(),
        volume: VolumeId::from_bytes(*id.as_bytes()),
        epoch: Epoch::ZERO,
        container: container
            .map(|spec| Container { spec: spec.clone(), volume_path: String::new() }),
        command: service.command,
        environment: service.environment,
        folder,
        host: parts.host,
        health_path: service.health_path,
        stop_grace: service.stop_grace,
        one_of,
        wanted_as: None,
        secrets,
    };
    let instance = parts.engine.start(&launch).await?;
    if let Some(own) = locked(&parts.spread.state).own.get_mut(&id) {
        (own.place, own.pid, own.since) = (Some(place_of(&instance)), instance.pid, parts.now());
    }
    tracing::info!(service = %launch.name, pid = instance.pid, address = %instance.address, "started an instance");
    Ok(())
}

fn make_empty(folder: &Path) -> std::io::Result<()> {
    remove_folder(folder)?;
    std::fs::create_dir_all(folder)
}

fn remove_folder(folder: &Path) -> std::io::Result<()> {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Notes whether an instance answers, until it has ended; gives its id back.
pub(super) async fn watch(parts: Arc<Parts>, id: ServiceId) -> ServiceId {
    loop {
        let ready = match parts.engine.ready(id, ANSWERS_WITHIN).await {
            Ok(()) => true,
            Err(EngineError::NotReady { .. }) => false,
            Err(_ended) => return id,
        };
        if parts.spread.answers(id, ready, parts.now()) {
            parts.refresh_routes();
            parts.spread.wake();
        }
        if ready {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

/// Stops an instance that was marked to end: peers hear of it first, then it finishes what it has.
pub(super) async fn stop(parts: &Parts, id: ServiceId) -> Result<(), StepError> {
    let Some(own) = own(parts, id) else { return Ok(()) };
    if own.ready {
        parts.spread.until_told(&parts.live_peers(), TOLD_WITHIN).await;
        tokio::time::sleep(ON_THE_WAY).await;
    }
    if let Some(own) = locked(&parts.spread.state).own.get_mut(&id) {
        own.left = true;
    }
    parts.refresh_routes();
    if let Some(place) = own.place {
        let left = parts.proxy.left(own.service, place, DRAIN_DEADLINE).await;
        if left > 0 {
            tracing::warn!(service = %own.service, left, "requests are cut off");
        }
    }
    end(parts, id, grace(parts, Some(own))).await
}

fn grace(parts: &Parts, own: Option<Own>) -> Duration {
    let (view, service) = (parts.map_view(), own.map(|own| own.service));
    let service = service.and_then(|service| view.service(&service).map(|it| it.spec.stop_grace));
    service.unwrap_or(STOP_GRACE)
}

fn own(parts: &Parts, id: ServiceId) -> Option<Own> {
    locked(&parts.spread.state).own.get(&id).copied()
}

async fn end(parts: &Parts, id: ServiceId, grace: Duration) -> Result<(), StepError> {
    match parts.engine.stop(id, grace).await {
        Ok(_) | Err(EngineError::NotHere { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    locked(&parts.spread.state).own.remove(&id);
    let folder = parts.spread.folder.join(id.to_string());
    tokio::task::spawn_blocking(move || remove_folder(&folder)).await??;
    Ok(())
}

/// What an agent does with its instances before it ends by wish. If others can, they serve first.
pub(crate) async fn leave(parts: &Arc<Parts>, hand_over: bool) {
    parts.spread.wake();
    if hand_over && !parts.live_peers().is_empty() {
        let replaced = async {
            while !locked(&parts.spread.state).own.is_empty() {
                tokio::time::sleep(ON_THE_WAY / 4).await;
            }
        };
        if tokio::time::timeout(REPLACED_WITHIN, replaced).await.is_ok() {
            return;
        }
        tracing::warn!("instances end before others serve in their place");
    }
    let left: Vec<ServiceId> = locked(&parts.spread.state).own.keys().copied().collect();
    let mut ending = JoinSet::new();
    for id in left {
        let parts = Arc::clone(parts);
        let grace = grace(&parts, own(&parts, id)).min(LONGEST_GRACE);
        ending.spawn(async move {
            if let Err(error) = end(&parts, id, grace).await {
                tracing::warn!(%error, "an instance does not end");
            }
        });
    }
    ending.join_all().await;
}
