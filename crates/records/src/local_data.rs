//! Which containers have data outside their volumes. Each node says so of its own, in annotations of the
//! map. Notable data is a warning, and keeps its container in place. Pure.

use std::collections::BTreeMap;

use flocker_base::{ServiceId, StoreId};
use flocker_documents::LocalData;
use flocker_gossip::map::{Annotation, MapView};
use flocker_model::ServiceSpec;

use crate::annotations::{LOCAL_DATA, LOCAL_FILES};

/// Follows a directory whose data is notable as a database's, and not for its size.
pub const SMALL: &str = "/*";
/// The amount that is notable.
pub const MIN_MIB: u64 = 16;

/// The changes that store a node's measurements, which name their annotations by path.
pub fn updates(view: &MapView, found: &BTreeMap<String, String>) -> Vec<Annotation> {
    let update = |(path, value): (&String, &String)| {
        let families = [LOCAL_DATA, LOCAL_FILES];
        families.iter().find_map(|family| family.update(view, &family.key_of(path)?, value))
    };
    found.iter().filter_map(update).collect()
}

/// Where the service's container on this node has notable data.
pub fn path(view: &MapView, service: ServiceId, node: StoreId) -> Option<String> {
    LOCAL_DATA.readable(view, &(service, node))
}

/// The containers with notable data, each with its service and node.
pub fn all(view: &MapView) -> impl Iterator<Item = (&ServiceSpec, StoreId, LocalData)> {
    LOCAL_DATA.all(view).filter_map(|(key, path)| match path.strip_suffix(SMALL) {
        Some(path) => entry(view, key, path, 1),
        None => entry(view, key, &path, MIN_MIB << 20),
    })
}

/// The containers with any files outside their volumes, and all places of those.
pub fn listed(view: &MapView) -> impl Iterator<Item = (&ServiceSpec, StoreId, LocalData)> {
    let small = LOCAL_FILES.all(view).filter_map(|(key, paths)| {
        let first = paths.split('\0').next()?;
        entry(view, key, first, 1)
            .filter(|(service, node, _)| path(view, service.id, *node).is_none())
    });
    all(view).chain(small).map(|(service, node, mut data)| {
        let paths = LOCAL_FILES.readable(view, &(service.id, node)).unwrap_or_default();
        let others = paths.split_terminator('\0').filter(|path| *path != data.path);
        data.other_paths = others.map(str::to_owned).collect();
        (service, node, data)
    })
}

fn entry<'a>(
    view: &'a MapView,
    (service, node): (ServiceId, StoreId),
    path: &str,
    min_bytes: u64,
) -> Option<(&'a ServiceSpec, StoreId, LocalData)> {
    let service = &view.service(&service)?.spec;
    let node = &view.node(&node).filter(|node| !node.spec.removed)?.spec;
    let mut data =
        LocalData::new(service.name.clone(), node.name.clone(), path.to_owned(), min_bytes);
    let group = service.volume_id().into_iter().flat_map(|volume| view.services_with(volume));
    data.group = group.map(|member| member.spec.name.clone()).collect();
    Some((service, node.store, data))
}
