//! Which containers see a path of their volume.

use std::path::{Path, PathBuf};

use flocker_base::{ServiceId, VolumeId};
use flocker_gossip::model::{ContainerOptions, ServiceSpec};

use crate::context::Context;

/// The target of each mount of a volume, with its path in the volume. `whole` is that of a plain mount.
pub(crate) fn all<'a>(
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

pub(crate) fn plain_mount(service: &ServiceSpec) -> &str {
    service.volume.as_ref().map_or("", |mount| &mount.path)
}

/// The paths of its volume that a service mounts.
pub(crate) fn sources(service: &ServiceSpec) -> Vec<PathBuf> {
    let mounts = all(service.options(), plain_mount(service));
    // An empty subpath leaves a final slash.
    mounts.map(|(_, source)| source.components().collect()).collect()
}

/// The target of a mount through which a service can write to this path, and the path below that.
pub(crate) fn writable_at<'a>(
    service: &'a ServiceSpec,
    path: &'a Path,
) -> Option<(&'a str, &'a str)> {
    let options = service.options();
    let is_writable = |target: &str| {
        options.mounts.iter().all(|mount| mount.target != target || !mount.read_only)
    };
    all(options, plain_mount(service)).find_map(|(target, source)| {
        let below = path.strip_prefix(source).ok()?.to_str()?;
        (is_writable(target) && !below.is_empty()).then_some((target, below))
    })
}

/// Whether a service mounts this path of its volume, or a part of it.
pub(crate) fn is_visible(service: &ServiceSpec, path: &Path) -> bool {
    sources(service).iter().any(|source| path.starts_with(source) || source.starts_with(path))
}

/// Whether a container may see one of these paths. What an outdated or one-off container mounts is not known.
pub(crate) async fn is_mounted(
    cx: &Context,
    volume: VolumeId,
    paths: &[PathBuf],
    except: Option<ServiceId>,
) -> bool {
    let mut running = cx.engine.instances().await;
    let may_run = |id| !cx.engine.is_still(id) || cx.engine.is_docker_stopped(id);
    running.retain(|instance| instance.volume == volume && may_run(instance.service));
    running.retain(|instance| Some(instance.service) != except);
    let services = cx.services_of(volume);
    running.iter().any(|instance| {
        services.iter().find(|service| service.id == instance.service).is_none_or(|service| {
            !cx.is_current(service) || paths.iter().any(|path| is_visible(service, path))
        })
    })
}
