//! What the map says of the members of a volume group. Pure.

use std::collections::BTreeMap;

use flocker_base::{Name, VolumeId};
use flocker_gossip::map::MapView;
use flocker_model::{Mount, MountSource, ProjectSpec, ProjectVolume, ServiceSpec, VolumePart};
use flocker_plan::deploy::project::set_of;
use flocker_plan::model;

/// The members that a project records for a volume. A plain volume has none.
pub fn members_in<'a>(
    view: &MapView,
    project: &'a ProjectSpec,
    volume: &Name,
) -> BTreeMap<&'a Name, &'a ProjectVolume> {
    // The volumes of a set's members are recorded under the set's.
    let set = set_of(volume).filter(|set| view.volume_named(set).is_none());
    let is_in = |key: &Name| {
        project.volumes.get(key).is_some_and(|name| name == volume || Some(name) == set.as_ref())
    };
    project.volume_details.iter().filter(|(key, details)| details.is_member && is_in(key)).collect()
}

/// The members of a volume, in whichever project.
pub fn members(view: &MapView, volume: VolumeId) -> BTreeMap<&Name, &ProjectVolume> {
    let Some(volume) = view.volume(&volume) else { return BTreeMap::new() };
    view.projects().flat_map(|project| members_in(view, &project.spec, &volume.spec.name)).collect()
}

/// The member that was the whole volume, if a plain volume has become a group.
pub fn root_member(view: &MapView, volume: VolumeId) -> Option<Name> {
    let mut services = view.services_with(volume);
    services.find_map(|service| service.spec.options().root_member.clone()).or_else(|| {
        members(view, volume).into_iter().find(|(_, own)| own.was_root).map(|(key, _)| key.clone())
    })
}

/// The members that a service mounts, each with whether that mount is read-only.
pub fn mounted_by(service: &ServiceSpec) -> impl Iterator<Item = (&Name, bool)> {
    let mounts = service.options().mounts.iter();
    mounts.filter_map(|mount| Some((mount.part()?.member.as_ref()?, mount.read_only)))
}

/// An earlier definition of `current`, changed to find its data where that is now. `None` if its
/// volume is gone.
pub fn restorable(
    view: &MapView,
    earlier: &ServiceSpec,
    current: &ServiceSpec,
) -> Option<ServiceSpec> {
    let mut spec = earlier.clone();
    model::inherit_isolation(&mut spec, Some(current));
    model::inherit_route_rules(&mut spec, current);
    let Some(mount) = &spec.volume else { return Some(spec) };
    view.volume(&mount.volume).filter(|volume| volume.spec.policy.trash.is_none())?;
    let own =
        current.options().root_member.clone().filter(|_| current.volume_id() == Some(mount.volume));
    match own.or_else(|| root_member(view, mount.volume)) {
        Some(member) => in_group(spec, member),
        None => Some(spec),
    }
}

/// A definition from before its volume became this member of a group. `None` unless it is a container with a volume.
pub fn in_group(mut spec: ServiceSpec, member: Name) -> Option<ServiceSpec> {
    let target = std::mem::take(&mut spec.volume.as_mut()?.path);
    let options = spec.engine.options_mut()?;
    if !target.is_empty() {
        let source = MountSource::Volume(VolumePart::default());
        options.mounts.insert(0, Mount { source, target, read_only: false });
    }
    for mount in &mut options.mounts {
        if let MountSource::Volume(part) = &mut mount.source {
            part.member.get_or_insert_with(|| member.clone());
        }
    }
    options.root_member = Some(member);
    Some(spec)
}
