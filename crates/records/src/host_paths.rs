//! The host paths that pin a volume's services to its master.

use flocker_base::VolumeId;
use flocker_gossip::map::MapView;
use flocker_plan::model::host_paths_of;

/// Sorted, and empty if no service of the volume is pinned.
pub fn of_volume(view: &MapView, volume: VolumeId) -> Vec<String> {
    host_paths_of(view.services_with(volume).map(|service| service.spec.options()))
}
