//! Keeps each volume's `storage` and `log-directory` through a rollback. They are the volume's settings, but are
//! stored in the definitions of its services. Pure.

use std::collections::BTreeSet;

use flocker_agent::volume::log_directory;
use flocker_base::{Name, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_plan::model::Decode as _;
use flocker_records::{groups, lifecycle};
use flocker_releases_core::definitions::Definitions;
use flocker_releases_core::{has_lost, whole};

/// Gives earlier definitions the present settings. Their mounts must already fit the volumes as they are now.
pub(super) fn keep(view: &MapView, wanted: &mut Definitions) {
    for volume in BTreeSet::from_iter(wanted.specs().filter_map(ServiceSpec::volume_id)) {
        let users = last_users(view, &wanted.project.name, volume);
        if users.is_empty() {
            continue;
        }
        let mut specs = Vec::from_iter(wanted.services.values_mut().map(|own| &mut own.spec));
        specs.retain(|spec| spec.volume_id() == Some(volume));
        // In a group, only some services have the setting. The others need it only if none of those stays.
        let is_carried = users.iter().any(|user| {
            storage_of(user).is_some() && specs.iter().any(|spec| spec.name == user.name)
        });
        for spec in specs {
            let own = users.iter().find(|user| is_carried && user.name == spec.name);
            let storage = own.map_or_else(|| users.iter().find_map(storage_of), storage_of);
            if storage != storage_of(spec)
                && let Some(options) = spec.engine.options_mut()
            {
                options.change_behaviour(|behaviour| behaviour.plain_directory = storage);
            }
            log_directory::inherit(spec, &users);
        }
    }
}

fn storage_of(service: &ServiceSpec) -> Option<bool> {
    service.options().setup().plain_directory
}

/// The definitions that use a volume now, or else those of the last release in which any did.
fn last_users(view: &MapView, project: &Name, volume: VolumeId) -> Vec<ServiceSpec> {
    let present = view.services_with(volume).map(|own| lifecycle::effective(view, &own.spec));
    let present = Vec::from_iter(present);
    if !present.is_empty() {
        return present;
    }
    let all = whole(view, project);
    let standing = all.iter().filter(|release| !has_lost(&all, release.id));
    let mut earlier = standing.filter_map(|release| release.body(view, project)).map(|body| {
        let users = body.definitions.specs().filter(|spec| spec.volume_id() == Some(volume));
        Vec::from_iter(users.filter_map(|spec| groups::restorable(view, spec, spec)))
    });
    earlier.find(|users| !users.is_empty()).unwrap_or_default()
}
