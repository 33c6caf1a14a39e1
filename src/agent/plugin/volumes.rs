//! What Docker's calls do. A volume that is mounted is one that this node leads; it is brought here first if nothing
//! uses it elsewhere. What Docker removes lies in the trash.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::placement::hosts_for_volumes;
use flocker_agent::context::{Context, lookup};
use flocker_agent::rpc::SnapshotCommand;
use flocker_agent::state::docker_volumes::names;
use flocker_agent::state::events::About;
use flocker_agent::volume::log_directory;
use flocker_base::{Name, VolumeId};
use flocker_gossip::map::{Edit, Listed, MapView};
use flocker_gossip::model::{Birth, Failover, VolumePolicy, VolumeSpec};
use flocker_placement::eligibility::{Host, Needs, Role, Tier, tier};
use flocker_plan::deploy::project::set_of;
use flocker_snapshots::context::SnapshotContext;
use flocker_snapshots::{operations, trash};
use flocker_tasks::spawn_blocking;
use tokio::sync::mpsc;

use super::options;
use super::protocol::{Call, Reply, Request, Volume};
use crate::api::{ApiError, ErrorCode};

/// Docker gives up on an answer after two minutes.
pub(super) const MOUNT_TIMEOUT: Duration = Duration::from_secs(100);
/// A new volume, or one whose master has just gone, has a master within this time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Time between two looks whether it has.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How long a removed volume lies in the trash, as with `flocker volume rm`.
const KEPT: Duration = Duration::from_secs(7 * 86_400);

/// Does what Docker asks.
pub(super) async fn answer(cx: &Arc<SnapshotContext>, call: Call, request: Request) -> Reply {
    let done = async {
        match call {
            Call::Activate => return Ok(activate(cx).await),
            Call::Capabilities => return Ok(Reply::capable()),
            _ => lookup::require_member(cx).map_err(|error| words(&error))?,
        }
        if call == Call::List {
            let volumes = list(cx).await;
            return Ok(Reply { volumes: Some(volumes), ..Reply::default() });
        }
        let name = names::of_docker(&request.name)?;
        let found = cx.map_view().volume_named(&name).cloned();
        match (call, found) {
            (Call::Create, Some(_)) => Ok(Reply::default()),
            (Call::Create, None) => create(cx, name, &request.opts.unwrap_or_default()),
            // What is gone is removed and unmounted.
            (Call::Remove | Call::Unmount, None) => Ok(Reply::default()),
            (Call::Remove, Some(volume)) => {
                if let Some(project) = owner(&cx.map_view(), &volume.spec) {
                    return Err(kept_for(project, &request.name));
                }
                let removed = trash::remove(cx, &name, KEPT, false).await;
                match removed.map_err(|error| words(&error))?.warnings.first() {
                    None => Ok(Reply::default()),
                    // Docker would take it for gone, and its master may know who uses it.
                    Some(waits) => Err(format!("{waits}; try again in a moment")),
                }
            }
            (_, None) => Err(format!("no such volume: {}", request.name)),
            (Call::Mount, Some(_)) => mount(cx, &name, request.id).await,
            (Call::Unmount, Some(volume)) => unmount(cx, volume.spec.id, request.id).await,
            (Call::Path, Some(volume)) => Ok(Reply::at(mountpoint(cx, volume.spec.id).await)),
            (_, Some(volume)) => {
                let shown = shown(cx, &volume).await;
                Ok(Reply { volume: Some(shown), ..Reply::default() })
            }
        }
    };
    done.await.unwrap_or_else(Reply::refused)
}

/// The project whose data Docker must not remove. A volume that Docker may have created or mounted stays Docker's.
fn owner<'a>(view: &'a MapView, volume: &VolumeSpec) -> Option<&'a Name> {
    let set = set_of(&volume.name).filter(|set| view.volume_named(set).is_none());
    let is_dockers = volume.policy.failover == Failover::Manual;
    let is_it = |name: &Name| Some(name) == set.as_ref() || (*name == volume.name && !is_dockers);
    let mut projects = view.projects().map(|project| &project.spec);
    projects.find(|project| project.volumes.values().any(is_it)).map(|project| &project.name)
}

/// Why Docker cannot remove a project's volume.
pub(super) fn kept_for(project: &Name, volume: &str) -> String {
    format!(
        "volume {volume} belongs to the Flocker project {project}: remove it with 'flocker volume rm'"
    )
}

/// Docker activates a plugin once after each start of its daemon.
async fn activate(cx: &Arc<Context>) -> Reply {
    let cx = Arc::clone(cx);
    let work = move || {
        let volumes = &cx.docker_volumes;
        volumes.mounts.forget_repeats()?;
        volumes.forget_lost_mounts(&*cx.backend, volumes.mounts.all())
    };
    if let Ok(Err(error)) = spawn_blocking(work).await {
        tracing::warn!(%error, "cannot update the list of Docker's mounts");
    }
    Reply::activated()
}

/// An error with what to do about it, on one line.
pub(super) fn words(error: &ApiError) -> String {
    if error.hint.is_empty() {
        error.message.clone()
    } else {
        format!("{}; {}", error.message, error.hint)
    }
}

async fn list(cx: &Arc<Context>) -> Vec<Volume> {
    let view = cx.map_view();
    let mut all = Vec::new();
    for volume in view.volumes().filter(|volume| volume.spec.policy.trash.is_none()) {
        all.push(shown(cx, volume).await);
    }
    all
}

async fn shown(cx: &Arc<Context>, volume: &Listed<VolumeSpec>) -> Volume {
    let spec = &volume.spec;
    let master = lookup::master(cx, spec.id).map(|store| cx.name_of(store).to_string());
    let mut status = BTreeMap::from([
        ("volume".to_owned(), spec.name.to_string()),
        ("master".to_owned(), master.unwrap_or_else(|_none| "none at the moment".to_owned())),
    ]);
    if let Some(service) = cx.service_of(spec.id) {
        status.insert("service".to_owned(), service.name.to_string());
    }
    Volume { name: names::to_docker(&spec.name), mountpoint: mountpoint(cx, spec.id).await, status }
}

/// The folder of a volume that is mounted here; else nothing.
async fn mountpoint(cx: &Arc<Context>, volume: VolumeId) -> String {
    if !cx.docker_volumes.has_mounted(volume) {
        return String::new();
    }
    let live = live(cx, volume).await.ok().flatten();
    live.map_or_else(String::new, |folder| folder.display().to_string())
}

async fn live(cx: &Arc<Context>, volume: VolumeId) -> Result<Option<PathBuf>, String> {
    let backend = Arc::clone(&cx.backend);
    let live = spawn_blocking(move || backend.live(volume)).await;
    live.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

/// Forgets a mount, durably.
async fn unmount(cx: &Arc<Context>, volume: VolumeId, id: String) -> Result<Reply, String> {
    let cx = Arc::clone(cx);
    let work = move || cx.docker_volumes.mounts.remove(volume, &id);
    let done = spawn_blocking(work).await.map_err(|error| error.to_string())?;
    done.map(|()| Reply::default()).map_err(|error| format!("{error:#}"))
}

/// Makes a volume on one node: its master adds the copies and votes that are asked for.
fn create(cx: &Context, name: Name, options: &BTreeMap<String, String>) -> Result<Reply, String> {
    let wanted = options::read(options)?;
    let region = wanted.region.as_ref().unwrap_or(&cx.node.region);
    let (hosts, needs) = (hosts_for_volumes(cx, |_| false), Needs::default());
    let tier = |it: &Host| tier(it, &needs, Role::Replica);
    let fit = hosts.iter().filter(|it| it.candidate.region == *region && tier(it) != Tier::Unable);
    // This node comes first even if it is marked: its container is about to mount the volume.
    let first = fit.min_by_key(|it| {
        (it.store() != cx.me, tier(it), !it.candidate.docker, it.candidate.load, it.store())
    });
    let first = first.ok_or_else(|| {
        format!("no live node in region {region} can store a volume; see 'flocker node ls'")
    })?;
    let id = VolumeId::new(cx.clock.wall(), cx.random10());
    let (master, replicas) = (first.store(), vec![first.store()]);
    let birth = Birth { master, replicas, voters: [master].into() };
    let spec = VolumeSpec { id, name, policy: wanted.policy, birth };
    cx.map.edit([Edit::PutVolume(spec)]).map_err(|error| error.to_string())?;
    cx.wake.for_all();
    Ok(Reply::default())
}

async fn mount(cx: &Arc<SnapshotContext>, name: &Name, id: String) -> Result<Reply, String> {
    let (began, shown) = (cx.now(), names::to_docker(name));
    loop {
        let found = cx.map_view().volume_named(name).cloned();
        let found = found.ok_or_else(|| format!("no such volume: {shown}"))?;
        let volume = &found.spec;
        if let Some(service) = cx.service_of(volume.id) {
            return Err(format!(
                "volume {name} belongs to the flocker service {0}: remove the service first \
                 (flocker service rm {0}), or mount a clone (flocker volume clone {name} NEW)",
                service.name
            ));
        }
        let waited = cx.now().saturating_since(began);
        if cx.instance_of(volume.id).is_some() {
            // Its service was removed a moment ago, and has its own time to end.
            if waited >= ELECTION_TIMEOUT {
                return Err(format!(
                    "the service that used volume {name} is still stopping: try again in a moment"
                ));
            }
        } else if leads(cx, volume.id) {
            log_directory::join(cx, volume.id).await.map_err(|error| error.to_string())?;
            if let Some(folder) = take(cx, volume, &id).await? {
                return Ok(Reply::at(folder.display().to_string()));
            }
        } else if let Some(master) =
            lookup::master(cx, volume.id).ok().filter(|store| *store != cx.me)
        {
            let (progress, _nobody_reads) = mpsc::channel(1);
            let order = SnapshotCommand::Lend { volume: volume.id, to: cx.me };
            let lent = operations::run_on(cx, master, order, &progress);
            match tokio::time::timeout(MOUNT_TIMEOUT.saturating_sub(waited), lent).await {
                // It may have had another master for a moment.
                Ok(Err(error)) if error.code == ErrorCode::Fenced && waited < ELECTION_TIMEOUT => {}
                Ok(lent) => drop(lent.map_err(|error| words(&error))?),
                Err(_late) => {
                    return Err(format!(
                        "volume {shown} is still being copied to {}: try again in a moment",
                        cx.name
                    ));
                }
            }
        } else if waited >= ELECTION_TIMEOUT {
            return Err(format!(
                "volume {name} currently has no master, and Docker volumes only fail over \
                 manually: if its node is lost, run 'flocker volume promote {name}'; see \
                 'flocker status'"
            ));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Whether this node may write to the volume, and nothing else has it in hand.
fn leads(cx: &Context, volume: VolumeId) -> bool {
    cx.writable_epoch(volume).is_some() && !cx.volumes.locks.is_paused(volume)
}

/// A mount that is counted, and is not if nobody comes to tell Docker of it.
struct Counted {
    cx: Arc<Context>,
    volume: VolumeId,
    id: Option<String>,
}

impl Drop for Counted {
    fn drop(&mut self) {
        if let Some(id) = self.id.take()
            && let Err(error) = self.cx.docker_volumes.mounts.remove(self.volume, &id)
        {
            tracing::warn!(
                volume = %self.volume,
                %error,
                "cannot remove the record of a failed mount"
            );
        }
    }
}

/// Mounts what this node leads. Nothing if it does so no longer.
async fn take(cx: &Arc<Context>, volume: &VolumeSpec, id: &str) -> Result<Option<PathBuf>, String> {
    if volume.policy.failover != Failover::Manual {
        by_hand_alone(cx, volume).await?;
    }
    // No service is started meanwhile, and none of this node's copies changes.
    let Some(_exclusive) = cx.volumes.locks.begin_step(volume.id) else { return Ok(None) };
    if cx.service_of(volume.id).is_some() || cx.instance_of(volume.id).is_some() {
        return Ok(None);
    }
    if !flocker_agent::volume::presence::check_before_start(cx, volume.id)
        .await
        .map_err(|error| error.to_string())?
    {
        return Err(format!(
            "{} has lost data of volume {}; see 'flocker status'",
            cx.name, volume.name
        ));
    }
    let (shared, volume, id) = (Arc::clone(cx), volume.id, id.to_owned());
    // Whoever waits for it may be gone when it is done.
    let counting = spawn_blocking(move || {
        shared.docker_volumes.mounts.add(volume, &id)?;
        anyhow::Ok(Counted { cx: shared, volume, id: Some(id) })
    });
    let counted = counting.await.map_err(|error| error.to_string())?;
    let mut counted = counted.map_err(|error| format!("{error:#}"))?;
    // Whoever is about to give the volume away, or to have it fail over, looks at the mounts after it has taken it in
    // hand.
    let by_hand = |map: &MapView| {
        map.volume(&volume).is_some_and(|it| it.spec.policy.failover == Failover::Manual)
    };
    let is_ours = leads(cx, volume) && by_hand(&cx.map_view());
    let folder = if is_ours { live(cx, volume).await? } else { None };
    if folder.is_some() {
        counted.id = None;
    }
    Ok(folder)
}

/// Nobody ends Docker's containers when a lease does: no other node may take their volume over by itself.
async fn by_hand_alone(cx: &Context, volume: &VolumeSpec) -> Result<(), String> {
    let Some(seen) = cx.map_view().volume(&volume.id).cloned() else { return Ok(()) };
    let policy = VolumePolicy { failover: Failover::Manual, ..volume.policy.clone() };
    let wanted = VolumeSpec { policy, ..volume.clone() };
    let text = format!(
        "volume {} now uses manual failover: containers started by Docker use it",
        volume.name
    );
    let changed = trash::amend(cx, &seen, &wanted, text.clone()).await;
    let changed = changed.map_err(|error| words(&error))?;
    if let Some(waits) = changed.warnings.first() {
        return Err(format!("{waits}; try again in a moment"));
    }
    cx.events.add(cx.clock.wall(), "volume.by-hand", About::Volume(volume.name.as_str()), text);
    Ok(())
}
