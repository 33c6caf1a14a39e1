//! Periodic background work: snapshot retention, size limits, purging the trash, and health checks
//! of the disks, the clock, services and peers.
//!
//! A volume is purged in three steps, so that neither one clock nor the map alone can destroy it.
//! Its master asks the replicas whether the retention period has expired by their clocks too; it
//! then deletes the record; each node then removes its replica, if the master had announced the
//! deletion.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_agent::catalog::selector::scale_of;
use flocker_agent::context::Context;
use flocker_agent::context::capabilities::Capability;
use flocker_agent::context::rpc_client::call_peer;
use flocker_agent::rpc::{Reply, Request};
use flocker_agent::service::updates::keep_snapshots;
use flocker_agent::state::events::About;
use flocker_base::sync::locked;
use flocker_base::{Epoch, VolumeId};
use flocker_gossip::map::{Amendment, Edit, MapView};
use flocker_gossip::model::{PlacementState, VolumeSpec};
use flocker_replicate::{BackendError, Destroy, Scale};
use flocker_snapshots::clone;
use flocker_tasks::spawn_blocking;
use tokio_util::sync::CancellationToken;

pub(crate) mod clock_drift;
pub(crate) mod disk_health;
pub(crate) mod erasure;
pub(crate) mod event_history;
#[cfg(target_env = "gnu")]
pub(crate) mod heap;
pub(crate) mod node_removal;
pub(crate) mod pairs;
pub(crate) mod pool;
pub(crate) mod pool_loss;
pub(crate) mod reachability;
pub(crate) mod service_health;
pub(crate) mod shared_storage;
pub(crate) mod space;
pub(crate) mod wall_clock;

use wall_clock::WallClockCheck;

/// Time between two looks.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How many looks at the volumes there are to one at the disks below them.
const DISKS_EVERY: u32 = 30;
/// Time for a node to say what time it is.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// The size limits that were handed to the storage.
type Limits = HashMap<VolumeId, (Option<u64>, Option<Epoch>)>;

/// Applies retention and size limits, and purges the trash.
pub(crate) async fn run(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut limits, mut wall) = (Limits::new(), WallClockCheck::default());
    let mut disks = (0..DISKS_EVERY).cycle();
    clone::clear_unborn(&cx).await;
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            _ = looks.tick() => look(&cx, &mut limits, &mut wall).await,
        }
        if disks.next() == Some(0) {
            // Restore points expire without a change of the map.
            keep_snapshots(&cx, &cx.map_view());
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                () = async { tokio::join!(look_at_disks(&cx), clear_logs(&cx)); } => {}
            }
        }
    }
}

/// Has the logs go of services that were removed long ago.
async fn clear_logs(cx: &Arc<Context>) {
    // A removed node has erased its services' records, and keeps their logs.
    if cx.removed.is_set() {
        return;
    }
    let known = cx.map_view().services().map(|service| service.spec.id).collect();
    let (engine, now) = (cx.engine.clone(), cx.clock.wall());
    let cleared = spawn_blocking(move || engine.remove_logs(&known, now)).await;
    if let Err(error) = cleared {
        tracing::warn!(%error, "cannot clean up old logs");
    }
}

/// Finds out whether the disks below the volumes need a person, for the status to say so.
async fn look_at_disks(cx: &Arc<Context>) {
    let backend = Arc::clone(&cx.backend);
    let trouble = match spawn_blocking(move || backend.trouble()).await {
        Ok(Ok(trouble)) => trouble,
        Ok(Err(error)) => Some(error.to_string()),
        Err(error) => return tracing::warn!(%error, "cannot check the disks"),
    };
    let before = std::mem::replace(&mut *locked(&cx.health.trouble), trouble.clone());
    if let Some(trouble) = trouble.filter(|trouble| before.as_ref() != Some(trouble)) {
        tracing::warn!(trouble, "the storage needs attention");
    }
}

async fn look(cx: &Arc<Context>, limits: &mut Limits, wall: &mut WallClockCheck) {
    if cx.removed.is_set() {
        return;
    }
    let view = cx.map_view();
    cx.replicator.set_scales(scales(&view));
    enable_current_format(cx, &view).await;
    wall.look(cx).await;
    for volume in view.volumes() {
        limit(cx, &volume.spec, limits).await;
        if wall.is_steady(cx) {
            expire(cx, &volume.spec).await;
        }
    }
    limits.retain(|volume, _| view.volume(volume).is_some());
    sweep(cx, &view).await;
}

/// Lets the backend use its current snapshot format once no node of release 0.1 is left.
async fn enable_current_format(cx: &Context, view: &MapView) {
    let members = cx.members.borrow().clone();
    let is_upgraded = |store| {
        members.nodes.get(&store).is_some_and(|it| Capability::Format2.is_in(&it.facts.version))
    };
    let mut nodes = view.nodes().filter(|it| it.spec.removal.is_none() && !it.spec.witness);
    if nodes.all(|node| is_upgraded(node.spec.store)) {
        let backend = Arc::clone(&cx.backend);
        drop(spawn_blocking(move || backend.enable_current_format()).await);
    }
}

fn scales(view: &MapView) -> BTreeMap<VolumeId, Scale> {
    let all = view.volumes().map(|volume| (volume.spec.id, scale_of(&volume.spec)));
    all.filter(|(_, scale)| *scale != Scale::default()).collect()
}

/// Tells the storage of a volume's size limit once it is held here, and again when it changes.
async fn limit(cx: &Arc<Context>, spec: &VolumeSpec, limits: &mut Limits) {
    let (id, wanted) = (spec.id, spec.policy.size_limit);
    let known = limits.get(&id).copied();
    // A copy may be made anew between two looks: one that becomes writable is told again.
    let writable = cx.volumes.promoted.epoch(id);
    let held = cx.replicator.head(id).is_some() || writable.is_some();
    // Nothing was ever said of a volume without a limit, unless an earlier agent did.
    if !held {
        // A copy that is made again knows nothing of what this one was told.
        limits.remove(&id);
    }
    if !held || known == Some((wanted, writable)) {
        return;
    }
    let backend = Arc::clone(&cx.backend);
    let told = spawn_blocking(move || {
        if backend.usage(id)?.limit_bytes == wanted { Ok(()) } else { backend.limit(id, wanted) }
    });
    match told.await {
        Ok(Ok(())) => drop(limits.insert(id, (wanted, writable))),
        Ok(Err(BackendError::NoVolume(_))) => {}
        Ok(Err(error)) => {
            tracing::warn!(volume = %spec.name, %error, "cannot set the volume's size limit");
        }
        Err(error) => {
            tracing::warn!(volume = %spec.name, %error, "cannot set the volume's size limit");
        }
    }
}

/// Whether there are other nodes in the cluster, live or not.
fn has_peers(cx: &Context) -> bool {
    cx.map_view().nodes().any(|n| n.spec.store != cx.me && n.spec.removal.is_none())
}

/// Ends a volume's time in the trash, if this node leads it and other clocks agree.
async fn expire(cx: &Arc<Context>, spec: &VolumeSpec) {
    let Some(trash) = spec.policy.trash.filter(|trash| trash.until <= cx.clock.wall()) else {
        return;
    };
    let placement = cx.placement(spec.id).filter(|p| p.state == PlacementState::Deleted);
    let leads = cx.holds(spec.id);
    let Some(placement) = placement.filter(|p| leads == Some(p.epoch)) else { return };
    if cx.service_of(spec.id).is_some() {
        return;
    }
    let copies = placement.replicas.iter().copied().filter(|store| *store != cx.me);
    let mut others: Vec<_> = copies.filter(|store| cx.is_live(*store)).collect();
    if others.is_empty() {
        others = cx.live_peers().into_iter().take(1).collect();
    }
    if others.is_empty() && has_peers(cx) {
        // One clock alone destroys nothing.
        return;
    }
    for store in others {
        let request = Request::IsPast { time: trash.until };
        match call_peer(cx, store, &request, RPC_TIMEOUT).await {
            Ok(Reply::Done) => {}
            other => {
                tracing::warn!(
                    volume = %spec.name, node = %cx.name_of(store), ?other,
                    "volume not purged yet: no peer has confirmed that its retention period has \
                     expired"
                );
                return;
            }
        }
    }
    // Someone may have taken it out meanwhile, or do so at this moment: then the map refuses what follows.
    let view = cx.map_view();
    let Some(listed) = view.volume(&spec.id).filter(|v| v.spec.policy.trash == Some(trash)) else {
        return;
    };
    if cx.holds(spec.id) != leads || cx.docker_volumes.has_mounted(spec.id) {
        return;
    }
    let map = cx.map.clone();
    let edit = Edit::Amend(Amendment::deletion(&listed.written()));
    match spawn_blocking(move || map.edit([edit])).await {
        Ok(Ok(())) => {
            let text = format!(
                "volume {} was purged from the trash: its retention period expired",
                spec.name
            );
            tracing::info!(volume = %spec.name, "{text}");
            cx.events.add(
                cx.clock.wall(),
                "volume.expired",
                About::Cluster(spec.name.as_str()),
                text,
            );
        }
        other => {
            tracing::warn!(volume = %spec.name, ?other, "cannot purge the volume from the trash");
        }
    }
}

/// Removes copies of volumes that went out of the trash for good.
async fn sweep(cx: &Arc<Context>, view: &MapView) {
    let backend = Arc::clone(&cx.backend);
    let Ok(Ok(held)) = spawn_blocking(move || backend.volumes()).await else { return };
    for id in held.into_iter().filter(|id| view.volume(id).is_none()) {
        // A record that went otherwise, out of the quarantine for example, leaves its copies.
        let announced = view.placement(&id).filter(|p| p.state == PlacementState::Deleted);
        let Some(placement) = announced.filter(|_| view.is_volume_deleted(&id)) else { continue };
        if cx.leases.floor(id) > placement.epoch {
            continue;
        }
        let backend = Arc::clone(&cx.backend);
        let gone = spawn_blocking(move || backend.destroy(id, &Destroy::Everything)).await;
        match gone {
            Ok(Ok(())) => {
                tracing::info!(volume = %id, "removed the local replica of a purged volume");
                if let Err(error) = cx.volumes.promoted.clear(id) {
                    tracing::warn!(
                        volume = %id,
                        %error,
                        "cannot remove the volume's promotion record"
                    );
                }
                drop(cx.replicator.refresh(id).await);
            }
            other => {
                tracing::warn!(
                    volume = %id,
                    ?other,
                    "cannot remove the local replica of a purged volume"
                );
            }
        }
    }
}
