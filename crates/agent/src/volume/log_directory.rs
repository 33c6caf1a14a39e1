//! Decides when a volume's `log-directory` is split off to the node's own file system, and when it joins the
//! pool again. Both happen only while no container has it mounted. Neither stops a service, and a service
//! starts wherever its log is.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::VolumeId;
use flocker_base::sync::locked;
use flocker_gossip::map::MapView;
use flocker_gossip::model::{ContainerOptions, ServiceSpec, VolumeSpec};
use flocker_manifest::Deployment;
use flocker_manifest::log_directory::LogDirectory;
use flocker_plan::model::Decode as _;
use flocker_replicate::BackendError;
use flocker_tasks::spawn_blocking;

use crate::context::Context;
use crate::context::capabilities::{self, Capability};
use crate::context::error::StepError;
use crate::state::events::About;

/// The target of each mount of a volume, with its path in the volume. `whole` is that of a plain mount.
fn mounts<'a>(
    options: &'a ContainerOptions,
    whole: &'a str,
) -> impl Iterator<Item = (&'a str, PathBuf)> {
    let parts = options.mounts.iter().filter_map(|mount| {
        let part = mount.part()?;
        let member = Path::new(part.member.as_ref().map_or("", |member| member.as_str()));
        Some((mount.target.as_str(), member.join(&part.subpath)))
    });
    parts.chain((!whole.is_empty()).then(|| (whole, PathBuf::new())))
}

fn plain_mount(service: &ServiceSpec) -> &str {
    service.volume.as_ref().map_or("", |mount| &mount.path)
}

fn path_in_volume(options: &ContainerOptions, whole: &str) -> Option<PathBuf> {
    let directory = options.log_directory().filter(|_| !options.job)?;
    mounts(options, whole)
        .find(|(target, _)| Path::new(target) == Path::new(&directory.mount))
        .map(|(_, source)| source.join(&directory.path))
}

/// The path in its volume that a service wants split off while it runs.
pub(crate) fn of_service(service: &ServiceSpec) -> Option<PathBuf> {
    path_in_volume(service.options(), plain_mount(service))
}

/// Gives an earlier definition the log directory that its volume has under these users.
pub fn inherit(service: &mut ServiceSpec, users: &[ServiceSpec]) {
    let path = users.iter().filter_map(of_service).min();
    if of_service(service) == path {
        return;
    }
    let label = path.and_then(|path| label_for(service, &path));
    if let Some(options) = service.engine.options_mut() {
        options.set_label(LogDirectory::LABEL, label);
    }
}

/// The label for a path in a service's volume, if the service may have one and can write there.
fn label_for(service: &ServiceSpec, path: &Path) -> Option<String> {
    let options = service.options();
    if may_replace_data(options) {
        return None;
    }
    let is_writable = |target: &str| {
        options.mounts.iter().all(|mount| mount.target != target || !mount.read_only)
    };
    mounts(options, plain_mount(service)).find_map(|(target, source)| {
        let below = path.strip_prefix(source).ok()?.to_str()?;
        (is_writable(target) && !below.is_empty())
            .then(|| serde_json::json!({"mount": target, "path": below}).to_string())
    })
}

fn may_replace_data(options: &ContainerOptions) -> bool {
    options.ensemble().is_some() && options.fixed_primary() != Some(true)
}

/// The directory that is to be split off now. A volume whose services are stopped is whole in the pool.
pub(crate) fn wanted(view: &MapView, volume: VolumeId) -> Option<PathBuf> {
    let services = view.services_with(volume).filter(|service| !service.stopped);
    services.filter_map(|service| of_service(service)).min()
}

/// Refuses a key that would not be followed, or would do harm.
pub fn check(cx: &Context, deployment: &Deployment) -> Result<(), ApiError> {
    let is_plain = |options: &ContainerOptions| options.setup().plain_directory == Some(true);
    let plain = deployment.services.iter().filter(|service| is_plain(service.engine.options()));
    let plain: BTreeSet<_> = plain.map(|service| &service.volume).collect();
    let mut chosen = BTreeMap::new();
    for service in &deployment.services {
        let options = service.engine.options();
        let Some(path) = path_in_volume(options, &service.volume_path) else { continue };
        capabilities::require(cx, Capability::LogDirectory)?;
        let why = if may_replace_data(options) {
            "as a member, it may have to replace its data directory"
        } else if plain.contains(&service.volume) {
            "its volume is in a group with 'storage: dir'"
        } else if *chosen.entry(&service.volume).or_insert_with(|| path.clone()) != path {
            "its volume is in a group that has another one"
        } else {
            continue;
        };
        let text = format!("{} cannot have a 'log-directory': {why}", service.name);
        return Err(ApiError::new(ErrorCode::BadManifest, text).hint("remove the key"));
    }
    Ok(())
}

/// Whether the key would take effect on every node that can hold a volume.
pub fn is_available(cx: &Context) -> bool {
    let view = cx.map_view();
    cx.members.borrow().nodes.iter().all(|(store, member)| {
        let has_btrfs = member.facts.storage.as_ref().is_some_and(|kind| kind.as_str() == "btrfs");
        view.node(store).is_some_and(|node| node.spec.removed || node.spec.witness)
            || (has_btrfs && Capability::LogDirectory.is_in(&member.facts.version))
    })
}

/// The directory that is split off on this node.
pub async fn split_off(cx: &Context, volume: VolumeId) -> Option<PathBuf> {
    let backend = Arc::clone(&cx.backend);
    spawn_blocking(move || backend.log_directory(volume).ok()?).await.ok()?
}

/// Makes the log an ordinary directory, which can be renamed and deleted. No container may have it mounted.
pub async fn join(cx: &Context, volume: VolumeId) -> Result<(), StepError> {
    if split_off(cx, volume).await.is_some() {
        let backend = Arc::clone(&cx.backend);
        spawn_blocking(move || backend.join_log(volume)).await??;
    }
    Ok(())
}

/// Splits or joins as the volume's services want, if that is possible now. It must run within a step of the
/// volume, so that nothing starts meanwhile. It fails only if the volume is left unfit to start on.
pub(super) async fn reconcile(cx: &Context, spec: &VolumeSpec) -> Result<(), StepError> {
    let volume = spec.id;
    let wanted = wanted(&cx.map_view(), volume);
    let present = split_off(cx, volume).await;
    let earlier = locked(&cx.health.log_obstacles).remove(&volume);
    if wanted.is_none() && present.is_none() {
        return Ok(());
    }
    // The storage is asked even then: it returns a log whose disk is full to the pool.
    let is_in_place = wanted == present;
    let (kind, place) = match wanted {
        Some(_) => ("volume.log-split", "on the file system"),
        None => ("volume.log-joined", "in the pool"),
    };
    let paths: Vec<_> = wanted.iter().cloned().chain(present).collect();
    let obstacle = if is_mounted(cx, volume, &paths).await {
        earlier.or_else(|| (!is_in_place).then(|| "a running container had it mounted".to_owned()))
    } else {
        change(cx, volume, wanted).await?
    };
    if let Some(why) = obstacle {
        tracing::info!(volume = %spec.name, why, "the log directory cannot be where it is wanted");
        locked(&cx.health.log_obstacles).insert(volume, why);
    } else if !is_in_place {
        let text = format!("the log directory of {} is now {place} of {}", spec.name, cx.name);
        cx.events.add(cx.clock.wall(), kind, About::Volume(spec.name.as_str()), text);
    }
    Ok(())
}

/// Returns why nothing was changed, if so.
async fn change(
    cx: &Context,
    volume: VolumeId,
    wanted: Option<PathBuf>,
) -> Result<Option<String>, StepError> {
    let backend = Arc::clone(&cx.backend);
    let changing = spawn_blocking(move || {
        let changed = match wanted {
            Some(path) => backend.split_log(volume, &path),
            None => backend.join_log(volume).map(|()| true),
        };
        // This fails unless the log is in place.
        backend.live(volume).map(|_| changed)
    });
    Ok(match changing.await?? {
        Ok(true) => None,
        Ok(false) => Some("it had no files at the last start, as in a new database".to_owned()),
        Err(BackendError::Unsupported { what, .. }) => Some(what),
        Err(error) => Some(error.to_string()),
    })
}

/// Whether a service mounts this path of its volume, or a part of it.
pub(crate) fn is_visible(service: &ServiceSpec, path: &Path) -> bool {
    mounts(service.options(), plain_mount(service))
        .any(|(_, source)| path.starts_with(&source) || source.starts_with(path))
}

/// Whether a container may see one of these paths. What an outdated or one-off container mounts is not known.
async fn is_mounted(cx: &Context, volume: VolumeId, paths: &[PathBuf]) -> bool {
    let mut running = cx.engine.instances().await;
    let may_run = |id| !cx.engine.is_still(id) || cx.engine.is_docker_stopped(id);
    running.retain(|instance| instance.volume == volume && may_run(instance.service));
    let services = cx.services_of(volume);
    running.iter().any(|instance| {
        services.iter().find(|service| service.id == instance.service).is_none_or(|service| {
            !cx.is_current(service) || paths.iter().any(|path| is_visible(service, path))
        })
    })
}
