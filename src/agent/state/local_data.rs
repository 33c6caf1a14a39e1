//! Which containers have data outside their volumes. Each node says so of its own, in annotations of the
//! map. Any amount is named before a move. Notable data is also a warning, and keeps its container in place. Pure.

use flocker_base::{ServiceId, StoreId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;

use crate::api::LocalData;

/// The directory with a container's notable data.
pub(crate) const PREFIX: &str = "local-data/";
/// Follows that directory if the data is notable as a database's, and not for its size.
pub(crate) const SMALL: &str = "/*";
/// All places with a container's files, separated by NUL.
pub(crate) const FILES: &str = "local-files/";
/// The amount that is notable.
pub(crate) const MIN_MIB: u64 = 16;

pub(crate) fn key(service: ServiceId, node: StoreId) -> String {
    format!("{PREFIX}{service}/{node}")
}

pub(crate) fn files_key(service: ServiceId, node: StoreId) -> String {
    format!("{FILES}{service}/{node}")
}

/// Where the service's container on this node has notable data.
pub(crate) fn path(view: &MapView, service: ServiceId, node: StoreId) -> Option<&str> {
    str::from_utf8(view.annotation(&key(service, node))?).ok()
}

/// The containers with notable data, each with its service and node.
pub(crate) fn all(view: &MapView) -> impl Iterator<Item = (&ServiceSpec, StoreId, LocalData)> {
    view.annotations(PREFIX.to_owned()).filter_map(|(key, path)| {
        let path = str::from_utf8(path).ok()?;
        match path.strip_suffix(SMALL) {
            Some(path) => entry(view, key, path, 1),
            None => entry(view, key, path, MIN_MIB << 20),
        }
    })
}

/// The containers with any files outside their volumes, and all places of those.
pub(crate) fn listed(view: &MapView) -> impl Iterator<Item = (&ServiceSpec, StoreId, LocalData)> {
    let small = view.annotations(FILES.to_owned()).filter_map(|(key, paths)| {
        let first = str::from_utf8(paths).ok()?.split('\0').next()?;
        entry(view, key, first, 1)
            .filter(|(service, node, _)| path(view, service.id, *node).is_none())
    });
    all(view).chain(small).map(|(service, node, mut data)| {
        let paths = String::from_utf8_lossy(
            view.annotation(&files_key(service.id, node)).unwrap_or_default(),
        );
        let others = paths.split_terminator('\0').filter(|path| *path != data.path);
        data.other_paths = others.map(str::to_owned).collect();
        (service, node, data)
    })
}

fn entry<'a>(
    view: &'a MapView,
    key: &str,
    path: &str,
    min_bytes: u64,
) -> Option<(&'a ServiceSpec, StoreId, LocalData)> {
    let (service, node) = key.split_once('/')?;
    let service = &view.service(&service.parse().ok()?)?.spec;
    let node = &view.node(&node.parse().ok()?).filter(|node| !node.spec.removed)?.spec;
    let mut data =
        LocalData::new(service.name.clone(), node.name.clone(), path.to_owned(), min_bytes);
    let group = service.volume_id().into_iter().flat_map(|volume| view.services_with(volume));
    data.group = group.map(|member| member.spec.name.clone()).collect();
    Some((service, node.store, data))
}
