//! Which containers have a notable amount of data outside their volumes. Each node says so of its own,
//! in annotations of the map. Pure.

use flocker_base::{ServiceId, StoreId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;

use crate::api::LocalData;

pub(crate) const PREFIX: &str = "local-data/";
/// The amount that is notable.
pub(crate) const MIN_MIB: u64 = 16;

pub(crate) fn key(service: ServiceId, node: StoreId) -> String {
    format!("{PREFIX}{service}/{node}")
}

/// Where the service's container on this node has such data.
pub(crate) fn path(view: &MapView, service: ServiceId, node: StoreId) -> Option<&str> {
    str::from_utf8(view.annotation(&key(service, node))?).ok()
}

/// All such containers, each with its service and node.
pub(crate) fn all(view: &MapView) -> impl Iterator<Item = (&ServiceSpec, StoreId, LocalData)> {
    view.annotations(PREFIX.to_owned()).filter_map(|(key, path)| {
        let (service, node) = key.split_once('/')?;
        let service = &view.service(&service.parse().ok()?)?.spec;
        let node = &view.node(&node.parse().ok()?).filter(|node| !node.spec.removed)?.spec;
        let path = String::from_utf8_lossy(path).into_owned();
        let mut data = LocalData::new(service.name.clone(), node.name.clone(), path, MIN_MIB << 20);
        let group = service.volume_id().into_iter().flat_map(|volume| view.services_with(volume));
        data.group = group.map(|member| member.spec.name.clone()).collect();
        Some((service, node.store, data))
    })
}
