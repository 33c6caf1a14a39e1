//! A cluster's definitions as a backup stores them. They name no node and no storage backend. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::{Name, VolumeId};
use flocker_gossip::model::{
    BundleId, PlacementRules, ProjectSpec, RouteSpec, SecretName, ServiceSpec, UpdatePolicy,
    VolumePolicy,
};
use serde::{Deserialize, Serialize};

use crate::agent::deploy::project::history::History;
use crate::agent::deploy::project::{set_of, unit};
use crate::manifest::SecretValue;
use crate::transfer::backup::{Attachments, Policy};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Definitions {
    pub(crate) projects: Vec<SavedProject>,
    pub(crate) services: Vec<SavedService>,
    pub(crate) volumes: Vec<SavedVolume>,
    pub(crate) routes: Vec<RouteSpec>,
    /// Decrypted, because another cluster has another key.
    pub(crate) secrets: BTreeMap<SecretName, SecretValue>,
    /// Those of removed volumes too: restic cannot list a location.
    pub(crate) repositories: BTreeMap<VolumeId, Repository>,
    pub(crate) attachments: Attachments,
    /// The secrets, images and files that could not be saved, a sentence each.
    pub(crate) gaps: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedProject {
    pub(crate) spec: ProjectSpec,
    pub(crate) history: Option<History>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedService {
    pub(crate) spec: ServiceSpec,
    pub(crate) rules: PlacementRules,
    pub(crate) updates: Option<UpdatePolicy>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedVolume {
    pub(crate) id: VolumeId,
    pub(crate) name: Name,
    pub(crate) policy: VolumePolicy,
    pub(crate) backups: Policy,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Repository {
    pub(crate) name: String,
    pub(crate) volume: Name,
    pub(crate) project: Option<Name>,
}

impl Definitions {
    pub(crate) fn project_specs(&self) -> impl Iterator<Item = &ProjectSpec> {
        self.projects.iter().map(|project| &project.spec)
    }

    pub(crate) fn service_specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.services.iter().map(|service| &service.spec)
    }

    pub(crate) fn service_owner(&self, service: &ServiceSpec) -> Option<&Name> {
        let mut all = self.project_specs();
        all.find(|project| project.services.values().any(|own| own == unit(service)))
            .map(|project| &project.name)
    }

    pub(crate) fn bundles(&self) -> BTreeSet<&BundleId> {
        self.service_specs()
            .flat_map(|service| &service.options().mounts)
            .filter_map(|mount| mount.bundle())
            .collect()
    }

    /// The secrets that these services read, or that their routes use.
    pub(super) fn secrets_of(
        &self,
        is_wanted: impl Fn(&ServiceSpec) -> bool,
    ) -> BTreeSet<SecretName> {
        let used = self.service_specs().filter(|service| is_wanted(service)).flat_map(|service| {
            let routes = self.routes.iter().filter(|route| route.service == service.id);
            service
                .secrets
                .iter()
                .map(|used| &used.secret)
                .chain(routes.flat_map(|route| &route.certificate))
        });
        used.cloned().collect()
    }
}

/// The project that has this volume, or else the set that it belongs to.
pub(crate) fn volume_owner<'a>(
    projects: impl Iterator<Item = &'a ProjectSpec>,
    volume: &Name,
) -> Option<&'a Name> {
    let (projects, set) = (Vec::from_iter(projects), set_of(volume));
    [volume].into_iter().chain(&set).find_map(|name| {
        let owns = |project: &&&ProjectSpec| {
            let is_own =
                |key| project.volume_details.get(key).is_none_or(|details| !details.external);
            project.volumes.iter().any(|(key, own)| own == name && is_own(key))
        };
        projects.iter().find(owns).map(|project| &project.name)
    })
}

/// A hash of what decides whether services can read a volume's data: their images and their members.
pub(crate) fn used_by<'a>(services: impl Iterator<Item = &'a ServiceSpec>) -> String {
    let mut parts = BTreeSet::new();
    for container in services.filter_map(|service| service.engine.container()) {
        let members =
            container.options.mounts.iter().filter_map(|mount| mount.part()?.member.as_ref());
        parts.extend(members.map(Name::to_string).chain([container.pinned_image()]));
    }
    blake3::hash(Vec::from_iter(parts).join(" ").as_bytes()).to_hex()[..16].to_owned()
}
