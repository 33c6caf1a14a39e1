//! Everything that defines a project at one moment, with cluster-wide names and ids. Pure.

use std::collections::{BTreeMap, BTreeSet};

use data_encoding::BASE64;
use flocker_base::{Name, ServiceId, WallTime};
use flocker_documents::ApiError;
use flocker_gossip::map::MapView;
use flocker_manifest::route;
use flocker_model::{
    EngineKind, PlacementRules, ProjectSpec, RouteKey, RouteSpec, SecretName, SecretSpec,
    ServiceSpec, Transport, UpdatePolicy, VolumeSpec,
};
use flocker_placement::instances::number_of;
use flocker_plan::deploy::project::history::History;
use flocker_plan::deploy::project::unit;
use flocker_plan::model::Decode as _;
use flocker_protocol::definition_size::{check_service_size, check_size};
use flocker_records::annotations::SECRET_GENERATION;
use flocker_records::view::{is_from_file, sites_of};
use flocker_records::{held_secrets, lifecycle, projects, updates};
use flocker_routes_core::sites::Sites;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definitions {
    pub project: ProjectSpec,
    pub history: Option<History>,
    pub services: BTreeMap<Name, Service>,
    pub volumes: BTreeMap<Name, VolumeSpec>,
    /// By address.
    pub routes: BTreeMap<String, Route>,
    pub secrets: BTreeMap<SecretName, Secret>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub spec: ServiceSpec,
    pub rules: PlacementRules,
    pub updates: UpdatePolicy,
}

/// After `down`, the routes that an operator added stay here until their services return.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    pub spec: RouteSpec,
    pub service: Name,
    pub is_from_file: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    /// In Base64.
    sealed: String,
    generation: Option<u64>,
}

impl Secret {
    pub fn of(view: &MapView, secret: &SecretSpec) -> Self {
        let generation = SECRET_GENERATION.readable(view, &secret.name);
        Self { sealed: BASE64.encode(&secret.sealed), generation }
    }

    /// The same secret with another sealed value.
    pub(crate) fn with_value(&self, sealed: &[u8]) -> Self {
        Self { sealed: BASE64.encode(sealed), generation: self.generation }
    }

    /// Whether an operator has set or removed the secret since. The value may have leaked, and never returns.
    pub fn is_revoked(&self, view: &MapView, name: &SecretName) -> bool {
        SECRET_GENERATION.readable(view, name) != self.generation
    }

    pub fn spec(&self, name: &SecretName, changed: WallTime) -> Option<SecretSpec> {
        let sealed = BASE64.decode(self.sealed.as_bytes()).ok()?;
        Some(SecretSpec { name: name.clone(), sealed, changed })
    }
}

impl Service {
    pub fn of(view: &MapView, spec: &ServiceSpec) -> Self {
        let rules = lifecycle::progress(view, spec.id).rules.clone().unwrap_or_default();
        Self { spec: spec.clone(), rules, updates: updates::policy(view, spec.id) }
    }
}

pub fn fingerprint(value: &impl Serialize) -> u64 {
    number_of(&blake3::hash(&serde_json::to_vec(value).unwrap_or_default()))
}

/// A service without what stopping, scaling and restarting change.
pub fn essence(service: &ServiceSpec) -> ServiceSpec {
    ServiceSpec { stopped: false, instances: 1, restarts: 0, ..service.clone() }
}

pub fn owns(project: &ProjectSpec, service: &ServiceSpec) -> bool {
    project.services.values().any(|own| own == unit(service))
}

impl Definitions {
    /// What the map's ordinary records say.
    pub fn read(view: &MapView, name: &Name) -> Self {
        let listed = view.project(name).map(|listed| listed.spec.clone());
        let project = listed.unwrap_or_else(|| ProjectSpec::new(name.clone()));
        let services = view.services().filter(|service| owns(&project, service));
        let services = services.map(|own| (own.name.clone(), Service::of(view, own))).collect();
        let secrets = project.secrets.values().filter_map(|name| view.secret(name));
        let secrets = secrets.map(|own| (own.name.clone(), Secret::of(view, own))).collect();
        let mut found = Self {
            project,
            history: projects::history(view, name),
            services,
            volumes: BTreeMap::new(),
            routes: BTreeMap::new(),
            secrets,
        };
        for route in view.routes() {
            found.add_route(route.spec.clone(), is_from_file(view, &route.key).unwrap_or(false));
        }
        found.complete(view);
        found
    }

    pub fn specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.services.values().map(|service| &service.spec)
    }

    /// All services but those that only `flocker run` has defined.
    pub fn regular_specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.specs().filter(|spec| !spec.options().setup().on_demand)
    }

    pub fn has(&self, service: ServiceId) -> bool {
        self.specs().any(|own| own.id == service)
    }

    /// Does nothing if the route leads to a service of another project.
    pub fn add_route(&mut self, spec: RouteSpec, is_from_file: bool) {
        let service = self.specs().find(|own| own.id == spec.service).map(|own| own.name.clone());
        if let Some(service) = service {
            self.routes.insert(spec.key.to_string(), Route { spec, service, is_from_file });
        }
    }

    /// The routes whose services are defined.
    pub fn active_routes(&self) -> impl Iterator<Item = &Route> {
        self.routes.values().filter(|route| self.services.contains_key(&route.service))
    }

    /// Adds the existing volumes and secrets that the project names, and frees the names of absent services.
    pub fn complete(&mut self, view: &MapView) {
        self.free_unused_names();
        let ProjectSpec { volumes, secrets, .. } = &self.project;
        for volume in volumes.values().filter_map(|name| view.volume_named(name)) {
            self.volumes.entry(volume.name.clone()).or_insert_with(|| volume.spec.clone());
        }
        for secret in secrets.values().filter_map(|name| view.secret(name)) {
            self.secrets.entry(secret.name.clone()).or_insert_with(|| Secret::of(view, secret));
        }
        self.point_routes();
    }

    pub(super) fn free_unused_names(&mut self) {
        let units: BTreeSet<Name> = self.specs().map(|spec| unit(spec).clone()).collect();
        let ProjectSpec { services, endpoints, .. } = &mut self.project;
        services.retain(|_, name| units.contains(name));
        endpoints.retain(|key, _| services.contains_key(key));
    }

    fn point_routes(&mut self) {
        for route in self.routes.values_mut() {
            if let Some(service) = self.services.get(&route.service) {
                route.spec.service = service.spec.id;
            }
        }
    }

    /// Gives services other ids, in links and routes too.
    pub fn change_ids(&mut self, id_of: impl Fn(&ServiceSpec) -> ServiceId) {
        let ids: BTreeMap<_, _> = self.specs().map(|spec| (spec.id, id_of(spec))).collect();
        let change = |id: &mut ServiceId| *id = ids.get(id).copied().unwrap_or(*id);
        for Service { spec, .. } in self.services.values_mut() {
            change(&mut spec.id);
            if let EngineKind::Container(container) = &mut spec.engine {
                container.links.values_mut().for_each(|link| change(&mut link.service));
                container.options.peers.values_mut().for_each(change);
            }
        }
        self.point_routes();
    }

    /// Keeps the volumes of another version of the project in it. A volume that has become a group stays one.
    pub fn keep_volumes(&mut self, other: &ProjectSpec) {
        let own = &mut self.project;
        for (key, name) in &other.volumes {
            let details = other.volume_details.get(key);
            let is_regrouped = details.is_some_and(|details| details.was_root)
                && !own.volume_details.get(key).is_some_and(|details| details.is_member);
            if own.volumes.get(key).is_none_or(|known| known == name && is_regrouped) {
                own.volumes.insert(key.clone(), name.clone());
                own.volume_details.extend(details.map(|details| (key.clone(), details.clone())));
            }
        }
    }

    /// Gives a new revision to each service of which only a secret changes, if it may depend on a job. It then
    /// waits for that job as any update does.
    pub fn restart_secret_readers(&mut self, view: &MapView) {
        let runs_once =
            |spec: &ServiceSpec| spec.options().job && !spec.options().is_one_off_only();
        if !self.specs().any(runs_once) {
            return;
        }
        for Service { spec, .. } in self.services.values_mut() {
            let Some(listed) = view.service(&spec.id) else { continue };
            let running = lifecycle::effective(view, listed);
            let gets_other_value = spec.secrets.iter().any(|used| {
                let present = held_secrets::sealed(view, &running, &used.secret);
                let both = self.secrets.get(&used.secret).zip(present);
                both.is_some_and(|(wanted, present)| *wanted != wanted.with_value(&present))
            });
            if gets_other_value
                && !spec.options().depends_on.is_empty()
                && !runs_once(spec)
                && lifecycle::revision(spec) == lifecycle::revision(&running)
            {
                spec.restarts = spec.restarts.wrapping_add(1);
            }
        }
    }

    /// Drops the routes that would return from an earlier release, but no longer can. Returns a warning for each.
    pub fn drop_blocked_routes(
        &mut self,
        view: &MapView,
        present: &Self,
        is_checked: impl Fn(&RouteKey) -> bool,
    ) -> Vec<String> {
        let returning = self.active_routes().map(|route| &route.spec).filter(|route| {
            !is_checked(&route.key) && present.active_routes().all(|own| own.spec.key != route.key)
        });
        let sites = sites_of(view);
        let blocked: Vec<_> = returning
            .filter_map(|route| Some((route.key.to_string(), self.obstacle(view, &sites, route)?)))
            .collect();
        let mut warnings = Vec::new();
        for (address, why) in blocked {
            self.routes.remove(&address);
            warnings.push(format!("the route {address} is not restored, because {why}"));
        }
        warnings
    }

    fn obstacle(
        &self,
        view: &MapView,
        sites: &Sites<'_>,
        wanted: &RouteSpec,
    ) -> Option<&'static str> {
        let others = view.projects().map(|listed| &listed.spec);
        let projects =
            others.filter(|other| other.name != self.project.name).chain([&self.project]);
        let mut ports = projects.flat_map(|own| own.endpoints.values()).flat_map(|own| &own.ports);
        let is_published = wanted.key.port().is_some_and(|(number, _)| {
            ports.any(|port| port.transport == Transport::Tcp && port.ports().contains(&number))
        });
        let own = self.active_routes().map(|route| &route.spec.key);
        let keys = view.routes().map(|route| &route.spec.key).chain(own);
        if view.route(&wanted.key).is_some_and(|route| !self.has(route.service)) {
            Some("another service has it")
        } else if sites.obstacle(&wanted.key, Some(&self.project.name)).is_some() {
            Some("another project has its host")
        } else if is_published || route::contested(&wanted.key, keys).is_some() {
            Some("its port is in use")
        } else {
            let is_lost = wanted.certificate.as_ref().is_some_and(|name| {
                view.secret(name).is_none() && !self.secrets.contains_key(name)
            });
            is_lost.then_some("its secret was removed")
        }
    }

    /// One for each value that an operator can also change without a release.
    pub fn fingerprints(&self) -> BTreeSet<u64> {
        let services = self.specs().flat_map(|spec| {
            [fingerprint(&essence(spec)), fingerprint(&(spec.id, spec.instances))]
        });
        services
            .chain(self.volumes.values().map(|volume| fingerprint(&(volume.id, &volume.policy))))
            .chain(self.active_routes().map(|route| fingerprint(&route.spec)))
            .chain(self.secrets.values().map(fingerprint))
            .collect()
    }

    pub(super) fn check_sizes(&self) -> Result<(), ApiError> {
        check_size("project", &self.project.name, &self.project)?;
        self.volumes.values().try_for_each(|spec| check_size("volume", &spec.name, spec))?;
        self.specs().try_for_each(check_service_size)
    }
}
