//! The volumes, secrets and services that a project may use: its own, and those that are granted.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_manifest::route::rules::Rules;
use flocker_manifest::{Deployment, SecretSource, ServiceDraft};
use flocker_model::{ContainerOptions, ProjectSpec, SecretName, SecretUse, ServiceSpec};
use flocker_plan::deploy::project::history::History;
use flocker_plan::deploy::project::{identity, set_of, unit};
use flocker_records::projects;
use flocker_releases_core::definitions::Definitions;

use crate::annotations::TRASHED_FROM;
use crate::grants::Kind;
use crate::rights::{Need, has_prefix};

const ROUTES: &str = "x-flocker.routes";

/// Whether it is one of the agents' own secrets, such as a token's hash or a registry's login.
pub(crate) fn is_internal(secret: &SecretName) -> bool {
    secret.as_str().starts_with("flocker-")
}

/// The volumes that a project has created or adopted, by their names in the cluster.
pub(crate) fn own_volumes(view: &MapView, project: &ProjectSpec) -> BTreeSet<Name> {
    let is_external = |key| project.volume_details.get(key).is_some_and(|details| details.external);
    let recorded = project.volumes.iter().filter(|(key, _)| !is_external(*key));
    let released = projects::history(view, &project.name).unwrap_or_default().released;
    let is_unclaimed =
        |name: &Name| view.projects().all(|any| any.spec.volumes.values().all(|own| own != name));
    // A deployment may have dropped a name from the record while its volume was in the trash.
    let undeleted = TRASHED_FROM.all(view).filter_map(|(id, (owner, name))| {
        let is_back = view.volume_named(&name).is_some_and(|volume| volume.id == id);
        (owner == project.name && is_back && view.service_with(&id).is_none()).then_some(name)
    });
    recorded
        .map(|(_, name)| name.clone())
        .chain(released.into_iter().chain(undeleted).filter(is_unclaimed))
        .collect()
}

pub(crate) struct References<'a> {
    view: &'a MapView,
    /// The record that is checked, and the one that the map has.
    record: &'a ProjectSpec,
    present: ProjectSpec,
    present_volumes: BTreeSet<Name>,
    /// The volumes of others that it mounts: the name that a grant has for each, by its name in the cluster.
    borrowed: BTreeMap<Name, BTreeSet<Name>>,
}

impl<'a> References<'a> {
    pub(crate) fn new(
        view: &'a MapView,
        record: &'a ProjectSpec,
        history: Option<&History>,
    ) -> Self {
        let present = view.project(&record.name).map(|listed| listed.spec.clone());
        let present = present.unwrap_or_else(|| ProjectSpec::new(record.name.clone()));
        let mut borrowed: BTreeMap<Name, BTreeSet<Name>> = BTreeMap::new();
        for location in history.iter().flat_map(|history| history.foreign.values()) {
            let name = location.name.as_ref().unwrap_or(&location.volume);
            borrowed.entry(location.volume.clone()).or_default().insert(name.clone());
        }
        Self { view, record, present_volumes: own_volumes(view, &present), present, borrowed }
    }

    /// The names that a deployment adds to the project's record must be new in the cluster.
    pub(crate) fn of_record(&self) -> Vec<Need> {
        let (view, present) = (self.view, &self.present);
        let mut needs = Vec::new();
        for (key, name) in &self.record.services {
            let exists = view.services().any(|other| other.name == *name || unit(other) == name);
            if exists && present.services.values().all(|own| own != name) {
                needs.push(Need::new(
                    format!("services.{key}"),
                    format!("the name {name} is in use"),
                    None,
                ));
            }
        }
        for (key, name) in &self.record.secrets {
            let is_new = present.secrets.values().all(|own| own != name);
            if is_internal(name) || (is_new && view.secret(name).is_some()) {
                needs.push(Need::new(
                    format!("secrets.{key}"),
                    format!("the name {name} is reserved or in use"),
                    None,
                ));
            }
        }
        for (key, name) in &self.record.volumes {
            let is_unchanged = present.volumes.get(key) == Some(name)
                && identity(present, key) == identity(self.record, key);
            // Another project's file could name it later, and would then share it.
            let given = identity(self.record, key);
            let is_in_own_name = has_prefix(given.as_str(), &self.record.name);
            if !is_unchanged && (!is_in_own_name || !self.is_own_volume(name)) {
                let shown = if is_in_own_name { name } else { &given };
                needs.push(foreign_volume(&format!("volumes.{key}"), shown));
            }
        }
        needs
    }

    fn is_own_volume(&self, name: &Name) -> bool {
        let is_new = || self.view.volume_named(name).is_none();
        self.present_volumes.contains(name)
            || (self.record.volumes.values().any(|own| own == name) && is_new())
    }

    /// A declaration changes the policy of a volume, and the value of a secret.
    pub(crate) fn of_declarations(&self, deployment: &Deployment) -> Vec<Need> {
        let Deployment { volumes, secrets, services: _, routes: _ } = deployment;
        let mut needs = Vec::new();
        for draft in volumes {
            needs.extend(self.volume(&format!("volumes.{}", draft.name), &draft.name));
        }
        for draft in secrets.iter().filter(|draft| draft.source != SecretSource::External) {
            if self.record.secrets.values().all(|own| *own != draft.name) {
                needs.push(Need::new(
                    format!("secrets.{}", draft.name),
                    "it is not the project's own",
                    None,
                ));
            }
        }
        needs
    }

    pub(crate) fn of_draft(&self, draft: &ServiceDraft) -> Vec<Need> {
        let ServiceDraft {
            name,
            volume,
            links,
            secrets,
            engine,
            command: _,
            environment: _,
            volume_path: _,
            health_path: _,
            stop_grace_ms: _,
            instances: _,
        } = draft;
        let mut needs = self.of_service(volume.as_ref(), links.values(), secrets, engine.options());
        needs.extend(
            (!self.is_own_service(name))
                .then(|| Need::new("name", "it is not the project's own", None)),
        );
        needs
    }

    pub(crate) fn of_spec(&self, spec: &ServiceSpec, among: &Definitions) -> Vec<Need> {
        let volumes = among.volumes.values().chain(self.view.volumes().map(|listed| &listed.spec));
        let volume = spec.volume_id().and_then(|id| volumes.into_iter().find(|own| own.id == id));
        let links =
            spec.engine.container().into_iter().flat_map(|container| container.links.values());
        let linked = links.filter_map(|link| Some(&self.view.service(&link.service)?.spec.name));
        self.of_service(volume.map(|own| &own.name), linked, &spec.secrets, spec.engine.options())
    }

    pub(crate) fn of_route(&self, service: &Name, certificate: Option<&SecretName>) -> Vec<Need> {
        let target = (!self.is_own_service(service))
            .then(|| Need::new(ROUTES, "its service is not the project's own", None));
        target
            .into_iter()
            .chain(certificate.and_then(|name| self.secret("x-flocker", name)))
            .collect()
    }

    fn of_service<'n>(
        &self,
        volume: Option<&Name>,
        linked: impl Iterator<Item = &'n Name>,
        secrets: &[SecretUse],
        options: &ContainerOptions,
    ) -> Vec<Need> {
        let mut needs = volume.map(|name| self.volume("volumes", name)).unwrap_or_default();
        needs.extend(linked.filter_map(|name| self.service("links", name)));
        needs.extend(
            options.depends_on.iter().filter_map(|on| self.service("depends_on", &on.service)),
        );
        needs.extend(
            options.network_of.as_ref().and_then(|name| self.service("network_mode", name)),
        );
        needs.extend(secrets.iter().filter_map(|used| self.secret("secrets", &used.secret)));
        for rule in Rules::of(options).0.values() {
            needs.extend(rule.basic_auth.as_ref().and_then(|name| self.secret(ROUTES, name)));
            needs.extend(
                rule.forward_auth.as_ref().and_then(|asked| self.service(ROUTES, &asked.service)),
            );
        }
        needs
    }

    fn volume(&self, key: &str, name: &Name) -> Vec<Need> {
        match self.borrowed.get(name) {
            Some(names) => names.iter().map(|name| foreign_volume(key, name)).collect(),
            None if self.is_own_volume(name) => Vec::new(),
            None => vec![foreign_volume(key, name)],
        }
    }

    fn is_own_service(&self, name: &Name) -> bool {
        let is_listed = |name: &Name| self.record.services.values().any(|own| own == name);
        match self.view.service_named(name) {
            Some(service) => is_listed(unit(service)),
            None => is_listed(name) || set_of(name).is_some_and(|set| is_listed(&set)),
        }
    }

    fn service(&self, key: &str, name: &Name) -> Option<Need> {
        (!self.is_own_service(name)).then(|| {
            Need::new(
                key,
                format!("the service {name} is not the project's own"),
                Kind::Service.of(name),
            )
        })
    }

    pub(crate) fn secret(&self, key: &str, name: &SecretName) -> Option<Need> {
        let is_own = !is_internal(name) && self.record.secrets.values().any(|own| own == name);
        let grant = (!is_internal(name)).then(|| Kind::Secret.of(name));
        (!is_own)
            .then(|| Need::new(key, format!("the secret {name} is not the project's own"), grant))
    }
}

fn foreign_volume(key: &str, name: &Name) -> Need {
    Need::new(key, format!("the volume {name} is not the project's own"), Kind::Volume.of(name))
}
