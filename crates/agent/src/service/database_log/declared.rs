//! A volume's key `log-directory`, which its services' definitions carry.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use flocker_api::{ApiError, ErrorCode};
use flocker_base::VolumeId;
use flocker_gossip::map::MapView;
use flocker_gossip::model::{ContainerOptions, ServiceSpec};
use flocker_manifest::Deployment;
use flocker_manifest::log_directory::LogDirectory;
use flocker_plan::model::Decode as _;

use super::mounts::{self, plain_mount};
use crate::context::Context;
use crate::context::capabilities::{self, Capability};

fn path_in_volume(options: &ContainerOptions, whole: &str) -> Option<PathBuf> {
    let directory = options.log_directory().filter(|_| !options.job)?;
    mounts::all(options, whole)
        .find(|(target, _)| Path::new(target) == Path::new(&directory.mount))
        .map(|(_, source)| source.join(&directory.path))
}

/// The path in its volume that a service wants split off while it runs.
pub(crate) fn of_service(service: &ServiceSpec) -> Option<PathBuf> {
    path_in_volume(service.options(), plain_mount(service))
}

/// Whether a service has the key, with a path or with `false`.
pub(crate) fn has_key(service: &ServiceSpec) -> bool {
    service.options().label(LogDirectory::LABEL).is_some()
}

/// Whether the key names a path in this volume.
pub(crate) fn has_path(view: &MapView, volume: VolumeId) -> bool {
    view.services_with(volume).any(|service| of_service(service).is_some())
}

/// That path, unless its services are stopped.
pub(crate) fn wanted(view: &MapView, volume: VolumeId) -> Option<PathBuf> {
    let services = view.services_with(volume).filter(|service| !service.stopped);
    services.filter_map(|service| of_service(service)).min()
}

/// Gives an earlier definition the key that its volume has under these users.
pub fn inherit(service: &mut ServiceSpec, users: &[ServiceSpec]) {
    let is_off = |spec: &ServiceSpec| LogDirectory::is_off(spec.options());
    let path = users.iter().filter_map(of_service).min();
    let label = if users.iter().any(|user| user.name == service.name && is_off(user)) {
        Some(LogDirectory::OFF.to_owned())
    } else if of_service(service) == path && !is_off(service) {
        return;
    } else {
        path.and_then(|path| label_for(service, &path))
    };
    if let Some(options) = service.engine.options_mut() {
        options.set_label(LogDirectory::LABEL, label);
    }
}

/// The label for a path in a service's volume, if the service may have one and can write there.
fn label_for(service: &ServiceSpec, path: &Path) -> Option<String> {
    let (target, below) = mounts::writable_at(service, path)?;
    (!may_replace_data(service.options()))
        .then(|| serde_json::json!({"mount": target, "path": below}).to_string())
}

pub(crate) fn may_replace_data(options: &ContainerOptions) -> bool {
    options.ensemble().is_some() && options.fixed_primary() != Some(true)
}

/// Refuses a key that would not be followed, or would do harm.
pub fn check(cx: &Context, deployment: &Deployment) -> Result<(), ApiError> {
    let is_plain = |options: &ContainerOptions| options.setup().plain_directory == Some(true);
    let plain = deployment.services.iter().filter(|service| is_plain(service.engine.options()));
    let plain: BTreeSet<_> = plain.map(|service| &service.volume).collect();
    let mut chosen = BTreeMap::new();
    for service in &deployment.services {
        let options = service.engine.options();
        if LogDirectory::is_off(options) && capabilities::require(cx, Capability::Keeping).is_err()
        {
            let text = "cannot use 'log-directory: false' while a node runs an earlier release";
            let hint = "remove the key until all nodes are upgraded: no log is split without it";
            return Err(ApiError::new(ErrorCode::Usage, text).hint(hint));
        }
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
