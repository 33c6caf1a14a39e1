//! What a project's current release means for the records that exist now. Pure.

use flocker_base::{Name, ServiceId};
use flocker_gossip::map::MapView;
use flocker_gossip::map::typed::Typed as _;
use flocker_gossip::model::{ServiceSpec, VolumeSpec};

use super::definitions::{Definitions, essence, owns};
use super::{Body, Release, passes, rivals, whole};
use crate::agent::state::lifecycle::{self, Phase};
use crate::agent::state::updates;

/// The current release, extended to undo its rivals.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) release: Release,
    pub(crate) body: Body,
    /// The volumes that only rivals have. They are kept.
    pub(crate) strays: Vec<VolumeSpec>,
}

impl Target {
    pub(crate) fn read(view: &MapView, project: &Name) -> Option<Self> {
        let all = whole(view, project);
        let release = all.first()?.clone();
        let mut body = release.body(view, project)?;
        let mut strays: Vec<VolumeSpec> = Vec::new();
        for rival in rivals(&all).filter_map(|rival| rival.body(view, project)) {
            let mut lost = rival.definitions;
            lost.routes.retain(|_, route| route.is_from_file);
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
        body.definitions.change_ids(|spec| living_id(view, spec.id));
        Some(Self { release, body, strays })
    }

    /// The services that have yet to be removed. One that another project claims is left to that.
    pub(crate) fn surplus(&self, view: &MapView) -> Vec<ServiceSpec> {
        let wanted = &self.body.definitions;
        let is_foreign = |service: &ServiceSpec| {
            view.projects().any(|other| other.name != wanted.project.name && owns(other, service))
        };
        let found = self.body.removed.iter().filter_map(|id| view.service(id));
        let found = found.filter(|service| !wanted.has(service.id) && !is_foreign(service));
        found.map(|service| service.written()).collect()
    }

    /// Whether services were changed or removed without a release, other than by an automatic rollback.
    pub(crate) fn is_modified(&self, view: &MapView) -> bool {
        let wanted = &self.body.definitions;
        let found = Definitions::read(view, &wanted.project.name);
        !found.services.keys().eq(wanted.services.keys())
            || found.specs().zip(wanted.specs()).any(|(found, wanted)| {
                essence(found) != essence(wanted) && updates::rolled_back(view, found).is_none()
            })
    }

    /// The services that have exited with an error, or whose update has failed.
    pub(crate) fn failed(&self, view: &MapView) -> Vec<Name> {
        let has_failed = |service: &ServiceSpec| {
            updates::rolled_back(view, service).is_some()
                || updates::pending(view, service).is_some_and(|update| update.failure.is_some())
                || matches!(lifecycle::phase(view, service), Phase::Exited(code) if code != 0)
        };
        let found = self.body.definitions.specs().filter_map(|spec| view.service(&spec.id));
        found.filter(|service| has_failed(service)).map(|service| service.name.clone()).collect()
    }
}

/// The id of a service, or if that was deleted, the one under which it returns. All nodes derive the same.
pub(crate) fn living_id(view: &MapView, mut id: ServiceId) -> ServiceId {
    while view.deleted(&ServiceSpec::key_of(&id)).is_some() {
        let mut bytes = *id.as_bytes();
        // The first bytes are a time and a version, and the last three give the service's address.
        bytes[9..13].copy_from_slice(&blake3::hash(id.as_bytes()).as_bytes()[..4]);
        id = ServiceId::from_bytes(bytes);
    }
    id
}

/// A project as it will be once its current release is applied. The next release starts from this.
pub(crate) fn present(view: &MapView, project: &Name) -> Definitions {
    let mut found = Definitions::read(view, project);
    let Some(target) = Target::read(view, project) else { return found };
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
            own.is_from_file = route.is_from_file;
        } else if is_due || is_dormant {
            found.routes.insert(address.clone(), route.clone());
        }
    }
    found.complete(view);
    found
}
