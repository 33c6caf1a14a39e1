//! A cluster's definitions as a backup stores them. They name no node and no storage backend. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flocker_api::ReceiverKind;
use flocker_base::{Name, ServiceId, VolumeId, WallTime};
use flocker_gossip::model::{
    BundleId, Condition, PlacementRules, ProjectSpec, RouteSpec, SecretName, ServiceSpec,
    UpdatePolicy, VolumePolicy,
};
use flocker_manifest::SecretValue;
use flocker_manifest::route::rules::Rules;
use flocker_plan::deploy::project::history::History;
use flocker_plan::deploy::project::{set_of, unit};
use flocker_plan::model::Decode as _;
use flocker_protocol::backup::{Attachments, Backup, Policy};
use flocker_records::lifecycle;
use flocker_routes_core::sites::StoredRules;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Definitions {
    pub projects: Vec<SavedProject>,
    pub services: Vec<SavedService>,
    pub volumes: Vec<SavedVolume>,
    pub routes: Vec<RouteSpec>,
    /// Decrypted, because another cluster has another key.
    pub secrets: BTreeMap<SecretName, SecretValue>,
    /// Those of removed volumes too: restic cannot list a location.
    pub repositories: BTreeMap<VolumeId, Repository>,
    pub(crate) attachments: Attachments,
    /// The secrets, images and files that could not be saved, a sentence each.
    pub(crate) gaps: Vec<String>,
    /// The jobs that have never run, and so have no data.
    #[serde(default)]
    pub(crate) never_run: BTreeSet<ServiceId>,
    /// The servers that had not yet been ready, and that a restore does not wait for.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) never_ready: BTreeSet<ServiceId>,
    /// The tasks that a restore does not run again, with their exit codes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) exit_codes: BTreeMap<ServiceId, i32>,
    /// Whether the services are those that ran. Before 0.5.0, they were those that were wanted.
    #[serde(default)]
    pub(crate) is_what_ran: bool,
    #[serde(default)]
    pub receivers: Vec<SavedReceiver>,
    /// The containers' addresses, unless those are the default.
    #[serde(default)]
    pub network_range: Option<String>,
    /// The restrictions that outlive their routes, by URL.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) route_rules: StoredRules,
    /// Whether each route came from a file, by URL, as far as that is known.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) route_origins: BTreeMap<String, bool>,
    /// The deployed files of projects that were taken from earlier definitions.
    #[serde(skip)]
    pub(crate) earlier_files: BTreeSet<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedReceiver {
    pub name: Name,
    pub kind: ReceiverKind,
    pub url: SecretValue,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedProject {
    pub spec: ProjectSpec,
    pub history: Option<History>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedService {
    pub spec: ServiceSpec,
    pub rules: PlacementRules,
    pub updates: Option<UpdatePolicy>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedVolume {
    pub id: VolumeId,
    pub name: Name,
    pub policy: VolumePolicy,
    pub backups: Policy,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Repository {
    pub name: String,
    pub volume: Name,
    pub project: Option<Name>,
    /// When a restore first filled the volume. From then on, it has the data that the user chose.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<WallTime>,
}

impl Definitions {
    pub(crate) fn project_specs(&self) -> impl Iterator<Item = &ProjectSpec> {
        self.projects.iter().map(|project| &project.spec)
    }

    pub fn service_specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.services.iter().map(|service| &service.spec)
    }

    pub(crate) fn service_owner(&self, service: &ServiceSpec) -> Option<&Name> {
        let mut all = self.project_specs();
        all.find(|project| project.services.values().any(|own| own == unit(service)))
            .map(|project| &project.name)
    }

    /// Removes services with their routes, and frees their names in their projects.
    pub(crate) fn remove_services(&mut self, ids: &[ServiceId]) {
        let removed = Vec::from_iter(self.services.extract_if(.., |it| ids.contains(&it.spec.id)));
        self.routes.retain(|route| !ids.contains(&route.service));
        let has = |all: &[SavedService], name: &Name| all.iter().any(|it| unit(&it.spec) == name);
        for SavedProject { spec, .. } in &mut self.projects {
            let ProjectSpec { services, endpoints, .. } = spec;
            services.retain(|_, name| !has(&removed, name) || has(&self.services, name));
            endpoints.retain(|key, _| services.contains_key(key));
        }
    }

    pub fn users(&self, volume: VolumeId) -> impl Iterator<Item = &ServiceSpec> {
        self.service_specs().filter(move |service| service.volume_id() == Some(volume))
    }

    pub fn volumes_of(&self, project: &Name) -> impl Iterator<Item = &SavedVolume> {
        self.volumes
            .iter()
            .filter(move |volume| volume_owner(self.project_specs(), &volume.name) == Some(project))
    }

    /// Whether data is missing if this volume has no backup.
    pub(crate) fn needs_backup(&self, volume: &SavedVolume) -> bool {
        let mut users = self.users(volume.id).peekable();
        let is_unwritten =
            users.peek().is_some() && users.all(|service| self.never_run.contains(&service.id));
        !volume.backups.off && !is_unwritten
    }

    /// Whether the volume's services ask for `storage: dir`.
    pub fn is_outside_pool(&self, volume: VolumeId) -> bool {
        self.users(volume).any(|service| service.options().setup().plain_directory == Some(true))
    }

    /// Identifies what a project runs, if anything. Stopping, scaling and restarting do not change it.
    pub(crate) fn services_digest(&self, project: &Name) -> Option<String> {
        let own =
            self.service_specs().filter(|service| self.service_owner(service) == Some(project));
        let revisions: BTreeMap<_, _> = own
            .map(|service| {
                (service.id, lifecycle::revision(&ServiceSpec { restarts: 0, ..service.clone() }))
            })
            .collect();
        let mut hasher = blake3::Hasher::new();
        for (id, revision) in &revisions {
            hasher.update(id.as_bytes()).update(&revision.to_le_bytes());
        }
        (!revisions.is_empty()).then(|| hasher.finalize().to_hex()[..16].to_owned())
    }

    /// Whether a service waits for this one to complete.
    pub(crate) fn is_awaited(&self, job: &ServiceSpec) -> bool {
        let mut all = self.service_specs().flat_map(|waiter| &waiter.options().depends_on);
        all.any(|on| on.condition == Condition::Completed && on.service == *unit(job))
    }

    /// Whether these services ran when a volume was backed up, as far as the backup tells.
    pub(crate) fn ran_at(&self, volume: VolumeId, backup: &Backup) -> bool {
        match backup.project.as_ref().filter(|_| backup.origin.services_digest.is_some()) {
            Some(project) => self.services_digest(project) == backup.origin.services_digest,
            None => {
                [used_by(self.users(volume)), used_by(std::iter::empty())].contains(&backup.used_by)
            }
        }
    }

    pub fn bundles(&self) -> BTreeSet<&BundleId> {
        self.service_specs()
            .flat_map(|service| &service.options().mounts)
            .filter_map(|mount| mount.bundle())
            .collect()
    }

    /// The secrets that these services read, or that their routes use.
    pub(crate) fn secrets_of(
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
                .cloned()
                .chain(Rules::secrets(service.options()))
        });
        used.collect()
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

pub(crate) fn is_job(service: &ServiceSpec) -> bool {
    service.options().job || service.options().is_one_off_only()
}
