//! Looks after what containers write outside their volumes: publishes where that is, and deletes the
//! files of exited containers that will not be restarted here. Its modules take such files along in a move.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_access::annotations::TRASHED_FROM;
use flocker_api::ApiError;
use flocker_base::sync::locked;
use flocker_base::{BootTime, Name, ServiceId, StoreId};
use flocker_engine::Instance;
use flocker_engine::docker::LayerUsage;
use flocker_gossip::model::RebalanceMode;
use flocker_records::annotations::{
    DEFAULT_LOG, FILES_KEPT, LOCAL_DATA, LOCAL_FILES, PENDING_STOP, REWIND, START_EMPTY, STARTS,
    STARTUP, STARTUP_REQUESTS, UNHEALTHY,
};
use flocker_records::{lifecycle, local_data};
use flocker_tasks::spawn_blocking;
use tokio_util::sync::CancellationToken;

pub mod carrier;
pub mod transfer;

use crate::context::Context;
use crate::context::capabilities::{self, Capability};
use crate::service::stateless::{self, handover, layout};

/// Nothing announces what containers write.
const INTERVAL: Duration = Duration::from_secs(10);
/// A container is measured again after this many times as long as its measurement took.
const PAUSE_FACTOR: u32 = 2000;
const MAX_PAUSE: Duration = Duration::from_secs(600);
/// The longest path that is published, in characters.
const MAX_PATH: usize = 200;
/// The most places that are published for one container.
const MAX_PATHS: usize = 12;

/// For each instance's process, when to measure again and its annotations.
pub type Measured = HashMap<u32, (BootTime, Vec<(String, String)>)>;

pub async fn run(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let mut measured = Measured::new();
    find_idle_layers(&cx).await?;
    while stop.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
        delete_unwanted_layers(&cx).await?;
        Box::pin(layout::files::find_all(&cx)).await;
        let (cx, instances) = (Arc::clone(&cx), cx.engine.instances().await);
        let looked = spawn_blocking(move || {
            publish(&cx, &measure(&cx, &instances, &mut measured));
            measured
        });
        measured = looked.await?;
    }
    Ok(())
}

/// Deletes the layers on which no container will start, here or elsewhere.
pub async fn delete_unwanted_layers(cx: &Arc<Context>) -> Result<()> {
    // A removed node has erased its services' records, and may have the only copy of their files.
    if cx.removed.is_set() {
        return Ok(());
    }
    locked(&cx.services.kept_layers).retain(|_, until| cx.now() < *until);
    let idle = Vec::from_iter(locked(&cx.services.stateless.state).idle_layers.keys().copied());
    for service in idle.into_iter().filter(|service| !is_kept(cx, *service)) {
        if let Err(error) = Box::pin(handover::discard_spare(cx, service)).await {
            tracing::debug!(%service, %error, "cannot discard the files of a removed instance");
        }
    }
    let own = Arc::clone(cx);
    let retain = move || {
        if let Some(layers) = own.engine.layers() {
            layers.retain(&|service| wanted_layers(&own, service));
        }
    };
    spawn_blocking(retain).await?;
    find_idle_layers(cx).await
}

async fn find_idle_layers(cx: &Arc<Context>) -> Result<()> {
    let began = cx.now();
    let own = Arc::clone(cx);
    let found = spawn_blocking(move || own.engine.layers().map(|it| it.services_with_idle()));
    let mut found = found.await?.unwrap_or_default();
    let view = cx.map_view();
    found.retain(|id| view.service(id).is_some_and(|service| handover::applies(&service.spec)));
    cx.services.stateless.set_idle_layers(&found, began);
    Ok(())
}

fn is_kept(cx: &Context, service: ServiceId) -> bool {
    locked(&cx.services.kept_layers).contains_key(&service)
}

/// The services that cannot leave this node because of their files outside volumes, each with the reason.
pub async fn immovable(cx: &Context) -> Vec<(Name, ApiError)> {
    let view = cx.map_view();
    let mut found = Vec::new();
    let services: Vec<_> =
        view.services().map(|listed| lifecycle::effective(&view, &listed.spec)).collect();
    for service in services {
        let checked = match service.volume_id() {
            Some(volume) if cx.holds(volume).is_some() => {
                carrier::check_service(cx, &service).await
            }
            None if handover::applies(&service) => handover::check(cx, &service).await,
            _ => Ok(()),
        };
        found.extend(checked.err().map(|error| (service.name, error)));
    }
    found
}

/// Measures every container now, and returns the annotations that say what was found.
pub async fn refresh(cx: &Arc<Context>) -> Option<BTreeMap<String, String>> {
    let instances = cx.engine.instances().await;
    let cx = Arc::clone(cx);
    let measuring = spawn_blocking(move || {
        let found = measure(&cx, &instances, &mut Measured::new());
        publish(&cx, &found);
        found
    });
    measuring.await.ok()
}

/// What is published about one container.
pub fn annotations(service: ServiceId, node: StoreId, usage: LayerUsage) -> Vec<(String, String)> {
    let text = |path: &Path| path.to_string_lossy().chars().take(MAX_PATH).collect::<String>();
    let notable = if usage.bytes >= local_data::MIN_MIB << 20 {
        Some(text(&usage.directory))
    } else {
        usage.database.map(|path| text(&path) + local_data::SMALL)
    };
    let mut paths = usage.paths;
    // Too many places are named by their parents.
    while paths.len() > MAX_PATHS {
        let depth = paths.iter().map(|path| path.components().count()).max().unwrap_or(1);
        paths = paths
            .iter()
            .map(|path| path.components().take(depth - 1).collect::<PathBuf>())
            .collect();
        paths.dedup();
    }
    paths.sort_by_key(|path| !usage.directory.starts_with(path));
    let paths: Vec<_> = paths.iter().map(|path| text(path)).collect();
    let files = (!paths.is_empty()).then(|| (LOCAL_FILES.path(&(service, node)), paths.join("\0")));
    notable.map(|path| (LOCAL_DATA.path(&(service, node)), path)).into_iter().chain(files).collect()
}

/// The keys of the layers that a service may start on here. `None` if it has been removed.
fn wanted_layers(cx: &Context, id: ServiceId) -> Option<Vec<String>> {
    let view = cx.map_view();
    let service = &view.service(&id)?.spec;
    let has_left = match service.volume_id() {
        // A move can be undone until the new master has announced itself.
        Some(volume) => {
            cx.volumes.masters.of(volume).is_some_and(|(_, master)| master != cx.me)
                && view.placement(&volume).is_none_or(|placement| placement.holder != cx.me)
                && !cx.volumes.locks.is_locked(volume)
        }
        None => {
            let is_awaited = handover::applies(service)
                && cx.services.stateless.share(id).is_none_or(|share| share.is_awaited);
            let is_in_transit = cx.services.stateless.layer_lock(id).try_lock().is_err()
                || locked(&cx.services.stateless.state).own.values().any(|own| own.service == id);
            !cx.services.stateless.wants(id)
                && !is_awaited
                && !is_in_transit
                && stateless::has_healthy_instance(cx, id)
                && !service.stopped
        }
    };
    let keys = || {
        [service, &lifecycle::effective(&view, service)]
            .map(|spec| lifecycle::layer_key(&view, spec))
    };
    Some(if has_left && !is_kept(cx, id) { Vec::new() } else { keys().into() })
}

/// The annotations for this node's containers. `rebalance: auto` declares that their files may be lost.
pub fn measure(
    cx: &Context,
    instances: &[Instance],
    measured: &mut Measured,
) -> BTreeMap<String, String> {
    let (view, mut before) = (cx.map_view(), std::mem::take(measured));
    let mut found = BTreeMap::new();
    for instance in instances {
        let id = instance.one_of.map_or(instance.service, |one_of| one_of.service);
        let rules = view.progress(&id).and_then(|record| record.spec.rules.as_ref());
        let is_job = view.service(&id).is_none_or(|listed| listed.spec.options().job);
        if is_job || rules.is_some_and(|rules| rules.rebalance == Some(RebalanceMode::Auto)) {
            continue;
        }
        let began = cx.now();
        let recent = before.remove(&instance.pid).filter(|(next, _)| began < *next);
        let (next, own) = recent.unwrap_or_else(|| {
            let own =
                annotations(id, cx.me, cx.engine.layer_usage(instance.service).unwrap_or_default());
            (began + ((cx.now() - began) * PAUSE_FACTOR).min(MAX_PAUSE), own)
        });
        found.extend(own.clone());
        measured.insert(instance.pid, (next, own));
    }
    // A stopped container keeps its files.
    for (service, ..) in local_data::listed(&view).filter(|(_, node, _)| *node == cx.me) {
        let runs = instances.iter().any(|instance| {
            instance.one_of.map_or(instance.service, |one_of| one_of.service) == service.id
        });
        let stays = match service.volume_id() {
            Some(volume) => cx.volumes.masters.of(volume).is_none_or(|(_, master)| master == cx.me),
            None => service.stopped || cx.services.stateless.wants(service.id),
        };
        if !runs && stays {
            let key = (service.id, cx.me);
            for family in [LOCAL_DATA, LOCAL_FILES] {
                found.extend(family.readable(&view, &key).map(|value| (family.path(&key), value)));
            }
        }
    }
    found
}

/// Also removes the annotations of services and volumes that no longer exist.
pub fn publish(cx: &Context, found: &BTreeMap<String, String>) {
    let view = cx.map_view();
    let mut changes = local_data::updates(&view, found);
    let is_gone = |id: &ServiceId| view.service(id).is_none();
    changes.extend(UNHEALTHY.keys(&view).filter(is_gone).map(|id| UNHEALTHY.remove(&id)));
    changes.extend(STARTUP.keys(&view).filter(is_gone).map(|id| STARTUP.remove(&id)));
    // A node of 0.5 would store them again.
    let is_unused = |_: &ServiceId| capabilities::require(cx, Capability::Keeping).is_ok();
    let paths = STARTUP_REQUESTS.keys(&view).filter(is_unused);
    changes.extend(paths.map(|id| STARTUP_REQUESTS.remove(&id)));
    let rewound = REWIND.keys(&view).filter(|volume| view.is_volume_deleted(volume));
    changes.extend(rewound.map(|volume| REWIND.remove(&volume)));
    let purged = TRASHED_FROM.keys(&view).filter(|volume| view.is_volume_deleted(volume));
    changes.extend(purged.map(|volume| TRASHED_FROM.remove(&volume)));
    let logs = DEFAULT_LOG.keys(&view).filter(|volume| view.is_volume_deleted(volume));
    changes.extend(logs.map(|volume| DEFAULT_LOG.remove(&volume)));
    let kept = FILES_KEPT.keys(&view).filter(|(volume, _)| view.is_volume_deleted(volume));
    changes.extend(kept.map(|key| FILES_KEPT.remove(&key)));
    let is_obsolete = |(id, node): &(ServiceId, StoreId)| *node == cx.me && is_gone(id);
    changes.extend(STARTS.keys(&view).filter(is_obsolete).map(|key| STARTS.remove(&key)));
    changes
        .extend(PENDING_STOP.keys(&view).filter(is_obsolete).map(|key| PENDING_STOP.remove(&key)));
    let is_void = |id: &ServiceId| is_gone(id) && START_EMPTY.get(&view, id).is_err();
    changes.extend(START_EMPTY.keys(&view).filter(is_void).map(|id| START_EMPTY.remove(&id)));
    for family in [LOCAL_DATA, LOCAL_FILES] {
        for key @ (service, node) in family.keys(&view) {
            if is_gone(&service) || (node == cx.me && !found.contains_key(&family.path(&key))) {
                changes.push(family.remove(&key));
            }
        }
    }
    if !changes.is_empty()
        && let Err(error) = cx.map.edit_annotated(&[], &changes)
    {
        tracing::warn!(%error, "cannot record which containers have data outside their volumes");
    }
}
