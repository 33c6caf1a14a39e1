//! The host paths that pin a volume's services to its master, and the nodes that lack those that services read.

use std::collections::BTreeMap;

use flocker_base::{StoreId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_model::ServiceSpec;
use flocker_placement::host_paths::read_only::Reports;
use flocker_plan::model::{Decode as _, host_paths_of};

use crate::annotations::HOST_FILES;
use crate::nodes::is_removed;

/// Sorted, and empty if no service of the volume is pinned.
pub fn of_volume(view: &MapView, volume: VolumeId) -> Vec<String> {
    host_paths_of(view.services_with(volume).map(|service| service.spec.options()))
}

/// What the nodes have reported of each host path that a service reads.
pub fn reports(view: &MapView, service: &ServiceSpec) -> Reports {
    let paths = service.options().read_only_paths();
    let paths = paths.into_iter().map(|path| (path, BTreeMap::new())).collect();
    let mut known = Reports { paths, is_global: service.options().global };
    if known.paths.is_empty() {
        return known;
    }
    for (node, own) in HOST_FILES.under(view, &service.id) {
        for (path, report) in own.unwrap_or_default() {
            let report = if is_removed(view, node) { report.removed() } else { report };
            known.paths.entry(path).and_modify(|nodes| {
                nodes.insert(node, report);
            });
        }
    }
    known
}

/// The nodes that cannot run a service, each with a path in which it has no files. A stopped service needs none.
pub fn lacking(view: &MapView, service: &ServiceSpec) -> BTreeMap<StoreId, String> {
    if service.stopped { BTreeMap::new() } else { reports(view, service).lacking() }
}

/// The same for all services of a volume.
pub fn lacking_for_volume(view: &MapView, volume: VolumeId) -> BTreeMap<StoreId, String> {
    view.services_with(volume).flat_map(|service| lacking(view, &service.spec)).collect()
}
