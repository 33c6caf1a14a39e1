//! What a project's current release means for the records that exist now. Pure.

use flocker_base::{Name, ServiceId};
use flocker_gossip::map::MapView;
use flocker_gossip::map::typed::Typed as _;
use flocker_manifest::route::rules::has_own_rule;
use flocker_model::{ServiceSpec, VolumeSpec};
use flocker_records::lifecycle::{self, Phase};
use flocker_records::view::is_from_file;
use flocker_records::{trials, updates};

use crate::definitions::{Definitions, Route, essence};
use crate::{Body, Release, origins, passes, rivals, whole};

/// The current release, extended to undo its rivals.
#[derive(Debug)]
pub struct Target {
    pub release: Release,
    pub body: Body,
    /// The volumes that only rivals have. They are kept.
    pub strays: Vec<VolumeSpec>,
}

impl Target {
    pub fn read(view: &MapView, project: &Name) -> Option<Self> {
        let mut target = Self::against_rivals(view, project, &whole(view, project))?;
        target.body.definitions.change_ids(|spec| living_id(view, spec.id));
        Some(target)
    }

    /// What a pass writes. It respects the services that were removed or added without a release.
    pub fn to_apply(view: &MapView, project: &Name) -> Option<Self> {
        let all = whole(view, project);
        let mut target = Self::against_rivals(view, project, &all)?;
        let wanted = &mut target.body.definitions;
        let removed = removed_by_operator(view, wanted, &all);
        wanted.services.retain(|name, _| !removed.contains(name));
        wanted.routes.retain(|_, route| !removed.contains(&route.service));
        wanted.free_unused_names();
        wanted.change_ids(|spec| living_id(view, spec.id));

        let mut found = Definitions::read(view, project);
        let added = found
            .specs()
            .filter(|spec| !wanted.has(spec.id) && !target.body.removed.contains(&spec.id));
        let volumes = Vec::from_iter(added.filter_map(|spec| view.volume(&spec.volume_id()?)));
        found.project.volumes.retain(|_, name| volumes.iter().any(|volume| volume.name == *name));
        wanted.keep_volumes(&found.project);
        Some(target)
    }

    /// The first of these releases, with the ids that it has recorded.
    fn against_rivals(view: &MapView, project: &Name, all: &[Release]) -> Option<Self> {
        let release = all.first()?.clone();
        let mut body = release.body(view, project)?;
        let mut strays: Vec<VolumeSpec> = Vec::new();
        for rival in rivals(all).filter_map(|rival| rival.body(view, project)) {
            let mut lost = rival.definitions;
            // A route that depends on a rule goes with the release that has that rule, whoever wrote it.
            lost.routes.retain(|_, Route { spec, is_from_file, .. }| {
                *is_from_file || has_own_rule(&spec.key)
            });
            body.replaced.extend(lost.fingerprints());
            body.removed.extend(lost.specs().map(|spec| living_id(view, spec.id)));
            for (name, volume) in lost.volumes {
                let own = body.definitions.volumes.get(&name).map(|own| own.id);
                if own.is_some_and(|own| own != volume.id) {
                    lost.project.volumes.retain(|_, other| *other != name);
                }
                if own != Some(volume.id) && strays.iter().all(|known| known.id != volume.id) {
                    strays.push(volume);
                }
            }
            body.definitions.keep_volumes(&lost.project);
        }
        Some(Self { release, body, strays })
    }

    /// The services that have yet to be removed. One that may be another project's is left to that.
    pub fn surplus(&self, view: &MapView) -> Vec<ServiceSpec> {
        let wanted = &self.body.definitions;
        let is_foreign =
            |service: &ServiceSpec| origins::is_foreign(view, &wanted.project.name, service);
        let found = self.body.removed.iter().filter_map(|id| view.service(id));
        let found = found.filter(|service| !wanted.has(service.id) && !is_foreign(service));
        found.map(|service| service.written()).collect()
    }

    /// Whether services were changed or removed without a release, other than by an automatic rollback.
    pub fn is_modified(&self, view: &MapView) -> bool {
        let wanted = &self.body.definitions;
        let found = Definitions::read(view, &wanted.project.name);
        !found
            .regular_specs()
            .map(|spec| &spec.name)
            .eq(wanted.regular_specs().map(|spec| &spec.name))
            || found.regular_specs().zip(wanted.regular_specs()).any(|(found, wanted)| {
                essence(found) != essence(wanted) && updates::rolled_back(view, found).is_none()
            })
    }

    /// The services that have exited with an error, or whose update has failed.
    pub fn failed(&self, view: &MapView) -> Vec<Name> {
        let has_failed = |service: &ServiceSpec| {
            updates::rolled_back(view, service).is_some()
                || updates::pending(view, service).is_some_and(|update| update.failure.is_some())
                || matches!(lifecycle::phase(view, service), Phase::Exited(code) if code != 0)
        };
        let found = self.body.definitions.specs().filter_map(|spec| view.service(&spec.id));
        found.filter(|service| has_failed(service)).map(|service| service.name.clone()).collect()
    }

    /// Whether a new version has started on a volume and has not been ready, so that the data may be half converted.
    pub fn is_converting(&self, view: &MapView) -> bool {
        let mut found = self.body.definitions.specs().filter_map(|spec| view.service(&spec.id));
        found.any(|service| {
            updates::pending(view, service).is_some()
                && trials::undecided(view, service).is_some_and(|trial| !trial.was_ready)
        })
    }
}

/// The current release's services that `service rm`, or a node of 0.3.0, has deleted.
fn removed_by_operator(view: &MapView, wanted: &Definitions, all: &[Release]) -> Vec<Name> {
    let (removed, others): (Vec<_>, Vec<_>) = wanted.specs().partition(|spec| {
        is_deleted(view, spec.id)
            && view.service(&living_id(view, spec.id)).is_none()
            && !is_removed_by_release(view, &wanted.project.name, all, spec)
    });
    // After a `down`, the services that were still waiting to be created stay away too.
    let is_down = !removed.is_empty()
        && others.iter().all(|spec| !is_deleted(view, spec.id) && view.service(&spec.id).is_none());
    removed.iter().chain(others.iter().filter(|_| is_down)).map(|spec| spec.name.clone()).collect()
}

/// Whether another release accounts for the deletion of a service, or has defined it again since.
fn is_removed_by_release(
    view: &MapView,
    project: &Name,
    all: &[Release],
    service: &ServiceSpec,
) -> bool {
    let next = living_id(view, service.id);
    (1..all.len()).any(|index| {
        let Some(Target { release, body, .. }) =
            Target::against_rivals(view, project, &all[index..])
        else {
            return false;
        };
        match body.definitions.services.get(&service.name) {
            Some(own) if living_id(view, own.spec.id) == next => false,
            Some(_) if !all[0].succeeds(release.id) => true,
            _ => body.removed.iter().any(|id| *id == next || successor(*id) == next),
        }
    })
}

fn is_deleted(view: &MapView, id: ServiceId) -> bool {
    view.deleted(&ServiceSpec::key_of(&id)).is_some()
}

/// The id under which a deleted service returns. All nodes derive the same.
fn successor(id: ServiceId) -> ServiceId {
    let mut bytes = *id.as_bytes();
    // The first bytes are a time and a version, and the last three give the service's address.
    bytes[9..13].copy_from_slice(&blake3::hash(id.as_bytes()).as_bytes()[..4]);
    ServiceId::from_bytes(bytes)
}

/// The id of a service, or if that was deleted, the one under which it returns.
pub fn living_id(view: &MapView, mut id: ServiceId) -> ServiceId {
    while is_deleted(view, id) {
        id = successor(id);
    }
    id
}

/// A project as it will be once its current release is applied. The next release starts from this.
pub fn present(view: &MapView, project: &Name) -> Definitions {
    let mut found = Definitions::read(view, project);
    let Some(target) = Target::to_apply(view, project) else { return found };
    let wanted = &target.body.definitions;
    let work = passes::unfinished(view, project);
    if let Some(work) = &work {
        let surplus = target.surplus(view);
        found.services.retain(|_, own| surplus.iter().all(|gone| gone.id != own.spec.id));
        let services = wanted.services.clone().into_iter();
        found.services.extend(services.filter(|(name, _)| work.has_service(name)));
        let volumes = wanted.volumes.clone().into_iter();
        found.volumes.extend(volumes.filter(|(_, volume)| work.has_volume(volume.id)));
        found.routes.retain(|_, route| found.services.contains_key(&route.service));
        found.project.services.extend(wanted.project.services.clone());
        found.project.endpoints.extend(wanted.project.endpoints.clone());
    }
    for (address, route) in &wanted.routes {
        let is_due = work.as_ref().is_some_and(|work| work.has_service(&route.service));
        let is_dormant = !wanted.services.contains_key(&route.service)
            && !found.services.contains_key(&route.service);
        if let Some(own) = found.routes.get_mut(address) {
            own.is_from_file = is_from_file(view, &route.spec.key).unwrap_or(route.is_from_file);
        } else if is_due || is_dormant {
            found.routes.insert(address.clone(), route.clone());
        }
    }
    found.complete(view);
    found
}
