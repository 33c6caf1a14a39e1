//! What volumes ask of this node's disk over time: how long snapshots stay, size limits, and the end
//! of a volume's time in the trash; and whether the disks themselves are well.
//!
//! A volume goes for good in three steps, none of which rests on one clock or on the map alone. Its
//! master, under its lease, asks the nodes with copies whether the time is past by their clocks too;
//! then it deletes the record; then every node whose copy's master had announced the trash removes
//! its copy.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_base::sync::locked;
use flocker_base::{Epoch, VolumeId};
use flocker_gossip::map::{Amendment, Edit, MapView};
use flocker_gossip::model::{PlacementState, VolumeSpec};
use flocker_replicate::{BackendError, Destroy, Scale};
use tokio_util::sync::CancellationToken;

mod clock_drift;
mod disk_health;
pub(crate) mod node_removal;
mod wall_clock;

use crate::agent::context::Parts;
use crate::agent::context::rpc_client::ask;
use crate::agent::rpc::{Reply, Request};
use crate::agent::snapshot::clone;
use crate::supervisor::Supervisor;
use wall_clock::Wall;

/// Time between two looks.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How many looks at the volumes there are to one at the disks below them.
const DISKS_EVERY: u32 = 30;
/// Time for a node to say what time it is.
const ASK_WITHIN: Duration = Duration::from_secs(2);

/// The size limits that were handed to the storage.
type Limits = HashMap<VolumeId, (Option<u64>, Option<Epoch>)>;

/// Has the node see to it for as long as the agent runs.
pub(crate) fn spawn(supervisor: &Supervisor, parts: &Arc<Parts>) {
    let [one, disk, clock] = [0; 3].map(|_| Arc::clone(parts));
    supervisor.spawn("upkeep", move |stop| run(Arc::clone(&one), stop));
    supervisor.spawn("disk", move |stop| disk_health::watch_disk(Arc::clone(&disk), stop));
    supervisor.spawn("clock", move |stop| clock_drift::watch(Arc::clone(&clock), stop));
}

async fn run(parts: Arc<Parts>, stop: CancellationToken) -> Result<()> {
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut limits, mut wall) = (Limits::new(), Wall::default());
    let mut disks = (0..DISKS_EVERY).cycle();
    clone::clear_unborn(&parts).await;
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            _ = looks.tick() => look(&parts, &mut limits, &mut wall).await,
        }
        if disks.next() == Some(0) {
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                () = async { tokio::join!(look_at_disks(&parts), clear_logs(&parts)); } => {}
            }
        }
    }
}

/// Has the logs go of services that were removed long ago.
async fn clear_logs(parts: &Arc<Parts>) {
    let known = parts.map_view().services().map(|service| service.spec.id).collect();
    let (engine, now) = (Arc::clone(&parts.engine), parts.clock.wall());
    let cleared = tokio::task::spawn_blocking(move || engine.remove_logs(&known, now)).await;
    if let Err(error) = cleared {
        tracing::warn!(%error, "old logs are not looked through");
    }
}

/// Finds out whether the disks below the volumes need a person, for the status to say so.
async fn look_at_disks(parts: &Arc<Parts>) {
    let backend = Arc::clone(&parts.backend);
    let trouble = match tokio::task::spawn_blocking(move || backend.trouble()).await {
        Ok(Ok(trouble)) => trouble,
        Ok(Err(error)) => Some(error.to_string()),
        Err(error) => return tracing::warn!(%error, "the disks cannot be looked at"),
    };
    let before = std::mem::replace(&mut *locked(&parts.fitness.trouble), trouble.clone());
    if let Some(trouble) = trouble.filter(|trouble| before.as_ref() != Some(trouble)) {
        tracing::warn!(trouble, "the storage needs someone");
    }
}

async fn look(parts: &Arc<Parts>, limits: &mut Limits, wall: &mut Wall) {
    if parts.removed.is_set() {
        return;
    }
    let view = parts.map_view();
    parts.replicator.set_scales(scales(&view));
    wall.look(parts).await;
    for volume in view.volumes() {
        limit(parts, &volume.spec, limits).await;
        expire(parts, &volume.spec).await;
    }
    limits.retain(|volume, _| view.volume(volume).is_some());
    sweep(parts, &view).await;
}

fn scales(view: &MapView) -> BTreeMap<VolumeId, Scale> {
    let scale = |spec: &VolumeSpec| {
        let keep = spec.policy.keep;
        Scale { all: keep.all, hourly: keep.hourly, daily: keep.daily }
    };
    let all = view.volumes().map(|volume| (volume.spec.id, scale(&volume.spec)));
    all.filter(|(_, scale)| *scale != Scale::default()).collect()
}

/// Tells the storage of a volume's size limit once it is held here, and again when it changes.
async fn limit(parts: &Arc<Parts>, spec: &VolumeSpec, limits: &mut Limits) {
    let (id, wanted) = (spec.id, spec.policy.size_limit);
    let known = limits.get(&id).copied();
    // A copy may be made anew between two looks: one that becomes writable is told again.
    let writable = parts.promoted.epoch(id);
    let held = parts.replicator.head(id).is_some() || writable.is_some();
    // Nothing was ever said of a volume without a limit, unless an earlier agent did.
    if !held {
        // A copy that is made again knows nothing of what this one was told.
        limits.remove(&id);
    }
    if !held || known == Some((wanted, writable)) {
        return;
    }
    let backend = Arc::clone(&parts.backend);
    let told = tokio::task::spawn_blocking(move || {
        if backend.usage(id)?.limit_bytes == wanted { Ok(()) } else { backend.limit(id, wanted) }
    });
    match told.await {
        Ok(Ok(())) => drop(limits.insert(id, (wanted, writable))),
        Ok(Err(BackendError::NoVolume(_))) => {}
        Ok(Err(error)) => tracing::warn!(volume = %spec.name, %error, "its size is not limited"),
        Err(error) => tracing::warn!(volume = %spec.name, %error, "its size is not limited"),
    }
}

/// Whether there are other nodes in the cluster, live or not.
fn has_peers(parts: &Parts) -> bool {
    parts.map_view().nodes().any(|n| n.spec.store != parts.me && n.spec.removal.is_none())
}

/// Ends a volume's time in the trash, if this node leads it and other clocks agree.
async fn expire(parts: &Arc<Parts>, spec: &VolumeSpec) {
    let Some(trash) = spec.policy.trash.filter(|trash| trash.until <= parts.clock.wall()) else {
        return;
    };
    let placement = parts.placement(spec.id).filter(|p| p.state == PlacementState::Deleted);
    let leads = parts.holds(spec.id);
    let Some(placement) = placement.filter(|p| leads == Some(p.epoch)) else { return };
    if parts.service_of(spec.id).is_some() {
        return;
    }
    let copies = placement.replicas.iter().copied().filter(|store| *store != parts.me);
    let mut others: Vec<_> = copies.filter(|store| parts.lives(*store)).collect();
    if others.is_empty() {
        others = parts.live_peers().into_iter().take(1).collect();
    }
    if others.is_empty() && has_peers(parts) {
        // One clock alone destroys nothing.
        return;
    }
    for store in others {
        let request = Request::IsPast { time: trash.until };
        match ask(parts, store, &request, ASK_WITHIN).await {
            Ok(Reply::Done) => {}
            other => {
                tracing::warn!(
                    volume = %spec.name, node = %parts.name_of(store), ?other,
                    "it stays in the trash: another node's clock does not say that its time is over"
                );
                return;
            }
        }
    }
    // Someone may have taken it out meanwhile, or do so at this moment: then the map refuses what follows.
    let view = parts.map_view();
    let Some(listed) = view.volume(&spec.id).filter(|v| v.spec.policy.trash == Some(trash)) else {
        return;
    };
    if parts.holds(spec.id) != leads || parts.plugin.has_mounted(spec.id) {
        return;
    }
    let map = parts.map.clone();
    let edit = Edit::Amend(Amendment::deletion(&listed.written()));
    match tokio::task::spawn_blocking(move || map.edit([edit])).await {
        Ok(Ok(())) => {
            let text = format!("volume {} is gone: its time in the trash is over", spec.name);
            tracing::info!(volume = %spec.name, "{text}");
            parts.events.add(parts.clock.wall(), "volume.expired", spec.name.as_str(), text);
        }
        other => tracing::warn!(volume = %spec.name, ?other, "it stays in the trash"),
    }
}

/// Removes copies of volumes that went out of the trash for good.
async fn sweep(parts: &Arc<Parts>, view: &MapView) {
    let backend = Arc::clone(&parts.backend);
    let Ok(Ok(held)) = tokio::task::spawn_blocking(move || backend.volumes()).await else { return };
    for id in held.into_iter().filter(|id| view.volume(id).is_none()) {
        // A record that went otherwise, out of the quarantine for example, leaves its copies.
        let announced = view.placement(&id).filter(|p| p.state == PlacementState::Deleted);
        let Some(placement) = announced.filter(|_| view.is_volume_deleted(&id)) else { continue };
        if parts.leases.floor(id) > placement.epoch {
            continue;
        }
        let backend = Arc::clone(&parts.backend);
        let gone =
            tokio::task::spawn_blocking(move || backend.destroy(id, &Destroy::Everything)).await;
        match gone {
            Ok(Ok(())) => {
                tracing::info!(volume = %id, "its copy here is removed: it went out of the trash");
                if let Err(error) = parts.promoted.clear(id) {
                    tracing::warn!(volume = %id, %error, "a note of it stays");
                }
                drop(parts.replicator.refresh(id).await);
            }
            other => tracing::warn!(volume = %id, ?other, "its copy here cannot be removed"),
        }
    }
}
