//! Which nodes lack a service's shared storage, as each has published in the map. Pure. This only guides
//! placement: the engine checks again before every start.

use flocker_base::{StoreId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_model::shared::Shared;
use flocker_model::{NodeMatch, ServiceSpec};

use crate::annotations::SHARED_STORAGE;

/// What each node has found missing. The text is empty if nothing is.
pub fn reports(view: &MapView, service: &ServiceSpec) -> Vec<(StoreId, String)> {
    if service.stopped || service.options().label(Shared::LABEL).is_none() {
        return Vec::new();
    }
    let all = SHARED_STORAGE.under(view, &service.id).filter_map(|(node, why)| Some((node, why?)));
    all.filter(|(node, _)| view.node(node).is_some_and(|listed| !listed.spec.removed)).collect()
}

/// Why a node cannot start one of a volume's services.
pub fn missing(view: &MapView, volume: VolumeId, node: StoreId) -> Option<String> {
    view.services_with(volume).find_map(|service| missing_for(view, &service.spec, node))
}

/// Why it cannot start this service.
pub fn missing_for(view: &MapView, service: &ServiceSpec, node: StoreId) -> Option<String> {
    service.options().label(Shared::LABEL).filter(|_| !service.stopped)?;
    SHARED_STORAGE.readable(view, &(service.id, node)).filter(|why| !why.is_empty())
}

/// The constraints that keep a service off those nodes. There are none while no node has the storage, so
/// that the service stays where it is and its failure is reported.
pub fn exclusions(view: &MapView, service: &ServiceSpec) -> Vec<NodeMatch> {
    let reports = reports(view, service);
    let has_choice = reports.iter().any(|(_, why)| why.is_empty());
    let lacking = reports.iter().filter(|(_, why)| has_choice && !why.is_empty());
    let names = lacking.filter_map(|(node, _)| Some(&view.node(node)?.spec.name));
    names.filter_map(|name| format!("node.hostname != {name}").parse().ok()).collect()
}
