//! Which project each service, volume, secret and route belongs to.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::{Name, VolumeId};
use flocker_gossip::map::MapView;
use flocker_model::SecretName;
use flocker_plan::deploy::project::unit;

use crate::annotations::TRASHED_FROM;
use crate::references::{is_internal, own_volumes};

/// The project of each service, volume and secret, by its name in the cluster. One that two projects claim has none.
#[derive(Default)]
pub struct Owners {
    pub services: BTreeMap<Name, Name>,
    pub volumes: BTreeMap<Name, Name>,
    pub secrets: BTreeMap<SecretName, Name>,
    /// By URL.
    pub routes: BTreeMap<String, Name>,
    /// The name and the project of each volume in the trash. That name may be another project's by now.
    pub trash: BTreeMap<VolumeId, (Name, Option<Name>)>,
}

fn unique<K: Ord>(claims: impl IntoIterator<Item = (K, Name)>) -> BTreeMap<K, Name> {
    let mut all: BTreeMap<K, BTreeSet<Name>> = BTreeMap::new();
    for (key, project) in claims {
        all.entry(key).or_default().insert(project);
    }
    all.retain(|_, projects| projects.len() == 1);
    all.into_iter().filter_map(|(key, mut projects)| Some((key, projects.pop_first()?))).collect()
}

impl Owners {
    pub fn of(view: &MapView) -> Self {
        let mut services = Vec::new();
        let mut volumes = Vec::new();
        let mut secrets = Vec::new();
        for record in view.projects().map(|listed| &listed.spec) {
            let project = || record.name.clone();
            services.extend(record.services.values().map(|name| (name.clone(), project())));
            volumes.extend(own_volumes(view, record).into_iter().map(|name| (name, project())));
            let own = record.secrets.values().filter(|name| !is_internal(name));
            secrets.extend(own.map(|name| (name.clone(), project())));
        }
        let mut services = unique(services);
        // The members of a set belong to the set's project, whatever a record says of their own names.
        for member in view.services().filter(|service| service.member.is_some()) {
            match services.get(unit(member)).cloned() {
                Some(project) => services.insert(member.name.clone(), project),
                None => services.remove(&member.name),
            };
        }
        let routes = view.routes().filter_map(|route| {
            Some((
                route.spec.key.to_string(),
                services.get(&view.service(&route.spec.service)?.name)?.clone(),
            ))
        });
        let trash = view.volumes().filter(|volume| volume.policy.trash.is_some()).map(|volume| {
            let project = TRASHED_FROM.readable(view, &volume.id).map(|(project, _)| project);
            (volume.id, (volume.name.clone(), project))
        });
        Self {
            trash: trash.collect(),
            routes: routes.collect(),
            services,
            volumes: unique(volumes),
            secrets: unique(secrets),
        }
    }

    /// The project of a volume of which only the name is known. Those in the trash keep their names, so all must agree.
    pub fn of_volumes_named(&self, name: &Name) -> Option<&Name> {
        let project = self.volumes.get(name)?;
        let mut namesakes = self.trash.values().filter(|(own, _)| own == name);
        namesakes.all(|(_, owner)| owner.as_ref() == Some(project)).then_some(project)
    }
}
