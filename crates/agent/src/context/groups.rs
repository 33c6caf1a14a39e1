//! The services that use one volume, and the order in which they start and stop.

use std::collections::BTreeMap;

use flocker_base::sync::locked;
use flocker_base::{Name, VolumeId};
use flocker_engine::Instance;
use flocker_gossip::model::ServiceSpec;
use flocker_plan::deploy::project::unit;
use flocker_records::lifecycle::{self, Phase};

use super::Context;

impl Context {
    /// The services of a volume as they are to run now, each after those that it depends on.
    pub fn services_of(&self, volume: VolumeId) -> Vec<ServiceSpec> {
        self.layers_of(volume).concat()
    }

    /// The same in layers: no service depends on one of its own layer or a later one.
    pub fn layers_of(&self, volume: VolumeId) -> Vec<Vec<ServiceSpec>> {
        let view = self.map_view();
        let services: Vec<ServiceSpec> =
            view.services_with(volume).map(|it| lifecycle::effective(&view, &it.spec)).collect();
        if services.len() < 2 {
            return vec![services];
        }
        layers(services, |service| lifecycle::is_public(&view, service))
    }

    /// The services of a volume that are to run now.
    pub fn active_with(&self, volume: VolumeId) -> Vec<ServiceSpec> {
        let mut services = self.services_of(volume);
        services.retain(|service| self.is_active(service));
        services
    }

    /// Whether a service is neither stopped, nor waiting for a dependency, nor done.
    pub fn is_active(&self, service: &ServiceSpec) -> bool {
        !service.stopped && self.phase(service) == Phase::Active
    }

    pub fn phase(&self, service: &ServiceSpec) -> Phase {
        lifecycle::phase(&self.map_view(), service)
    }

    /// What runs here with a volume.
    pub fn instances_of(&self, volume: VolumeId) -> Vec<Instance> {
        locked(&self.services.instances).iter().filter(|it| it.volume == volume).cloned().collect()
    }

    /// The service that ties a volume to its node, if one does.
    pub fn pinned_by(&self, volume: VolumeId) -> Option<Name> {
        let view = self.map_view();
        view.services_with(volume)
            .find(|it| it.spec.options().pinned)
            .map(|it| it.spec.name.clone())
    }
}

/// Orders services by `depends_on`. Where that says nothing, one that takes requests from outside is assumed to
/// use the others.
fn layers(
    services: Vec<ServiceSpec>,
    is_public: impl Fn(&ServiceSpec) -> bool,
) -> Vec<Vec<ServiceSpec>> {
    let mut depths: BTreeMap<&Name, usize> = services.iter().map(|it| (unit(it), 0)).collect();
    // No chain is longer than that, and a cycle ends there.
    for _ in 0..services.len() {
        let before = depths.clone();
        for service in &services {
            let below =
                service.options().depends_on.iter().filter_map(|it| before.get(&it.service));
            depths.insert(unit(service), below.max().map_or(0, |depth| depth + 1));
        }
        if before == depths {
            break;
        }
    }
    let keys: Vec<_> = services.iter().map(|it| (depths[unit(it)], is_public(it))).collect();
    let mut layers: BTreeMap<_, Vec<ServiceSpec>> = BTreeMap::new();
    for (key, service) in keys.into_iter().zip(services) {
        layers.entry(key).or_default().push(service);
    }
    layers.into_values().collect()
}
