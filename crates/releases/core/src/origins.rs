//! Finds the service of a Compose file that a service was created for, whatever its name is now. Pure.
//!
//! A project's record refers to services by name. The two sides of a partition can give one service two
//! names, or two services one name, and then only the ids in the releases tell them apart.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::{Name, ServiceId, VolumeId};
use flocker_gossip::map::{Listed, MapView};
use flocker_model::{ProjectSpec, ServiceSpec};
use flocker_plan::deploy::project::unit;

use crate::definitions::{Definitions, owns};
use crate::target::living_id;
use crate::{Cause, projects, whole};

/// What the newest release with a service says of it.
struct Origin {
    /// Its name in the file.
    key: Name,
    /// Its name in the cluster.
    name: Name,
}

/// Newest first. A release that was only found has looked its records up by name, so it proves nothing.
fn released(view: &MapView, project: &Name) -> Vec<Definitions> {
    let all = whole(view, project).into_iter().filter(|release| release.cause != Cause::Found);
    all.filter_map(|release| Some(release.body(view, project)?.definitions)).collect()
}

fn origins(view: &MapView, project: &Name) -> BTreeMap<ServiceId, Origin> {
    let mut found = BTreeMap::new();
    for definitions in released(view, project) {
        for (key, name) in &definitions.project.services {
            for spec in definitions.specs().filter(|spec| unit(spec) == name) {
                let origin = Origin { key: key.clone(), name: spec.name.clone() };
                found.entry(living_id(view, spec.id)).or_insert(origin);
            }
        }
    }
    found
}

/// Whether one service was created twice, as these two.
pub fn are_duplicates(
    view: &MapView,
    one: &Listed<ServiceSpec>,
    other: &Listed<ServiceSpec>,
) -> bool {
    if one.id == other.id {
        return false;
    }
    if one.written().name == other.written().name {
        return true;
    }
    // The usual case, which needs no release to be decoded.
    if view.projects().any(|project| owns(project, one) && owns(project, other)) {
        return false;
    }
    projects(view).iter().any(|project| {
        let origins = origins(view, project);
        origins.get(&one.id).zip(origins.get(&other.id)).is_some_and(|(a, b)| a.key == b.key)
    })
}

/// The services that have left a project's record by losing their names, each with its name in the file.
pub fn renamed(view: &MapView, project: &Name) -> Vec<(Name, ServiceSpec)> {
    let owned: BTreeSet<&Name> = view.projects().flat_map(|own| own.services.values()).collect();
    let unowned = Vec::from_iter(view.services().filter(|own| !owned.contains(unit(own))));
    if unowned.is_empty() {
        return Vec::new();
    }
    let mut origins = origins(view, project);
    let renamed = unowned.into_iter().filter_map(|service| {
        let origin = origins.remove(&service.id)?;
        (origin.name != service.name).then(|| (origin.key, service.spec.clone()))
    });
    renamed.collect()
}

/// A project's record with the services of its newest release that exist, but that no record lists. `None`
/// if there are none.
///
/// The list of services is one value in the map. A `service rm` on the other side of a partition writes all
/// of it without a release, and can so drop the services that a release has added meanwhile.
pub fn repaired_record(view: &MapView, project: &Name) -> Option<ProjectSpec> {
    let listed = &view.project(project)?.spec;
    let newest = released(view, project).into_iter().next()?;
    let is_unlisted = |spec: &ServiceSpec| {
        view.service(&living_id(view, spec.id)).is_some_and(|found| {
            found.name == spec.name && !view.projects().any(|any| owns(any, found))
        })
    };
    let mut record = listed.clone();
    for (key, name) in &newest.project.services {
        if record.services.contains_key(key)
            || !newest.specs().any(|spec| unit(spec) == name && is_unlisted(spec))
        {
            continue;
        }
        record.services.insert(key.clone(), name.clone());
        if let Some(mut endpoints) = newest.project.endpoints.get(key).cloned() {
            // Its ports have been free for others to publish.
            let all = view.projects().flat_map(|any| any.spec.endpoints.values());
            let taken: Vec<_> = all.flat_map(|other| &other.ports).collect();
            endpoints.ports.retain(|port| !taken.iter().any(|other| other.overlaps(port)));
            record.endpoints.entry(key.clone()).or_insert(endpoints);
        }
    }
    (record != *listed).then_some(record)
}

/// Whether another project claims a service too, and the releases do not show that it is this one's.
pub fn is_foreign(view: &MapView, project: &Name, service: &ServiceSpec) -> bool {
    let has = |project: &Name| origins(view, project).contains_key(&service.id);
    let mut rivals = view.projects().filter(|other| other.name != *project && owns(other, service));
    rivals.any(|rival| has(&rival.name) || !has(project))
}

/// Whether the releases show that a service is another project's. Unlike [`is_foreign`], it is false in doubt.
pub fn belongs_to_rival(view: &MapView, project: &Name, service: &ServiceSpec) -> bool {
    let mut rivals = view.projects().filter(|other| other.name != *project && owns(other, service));
    rivals.any(|rival| !is_foreign(view, &rival.name, service))
}

/// Whether the first project's releases have a volume, and the second's do not.
pub fn has_volume_alone(view: &MapView, projects: [&Name; 2], volume: VolumeId) -> bool {
    let has = |project| {
        released(view, project).iter().any(|own| own.volumes.values().any(|own| own.id == volume))
    };
    projects.map(has) == [true, false]
}
