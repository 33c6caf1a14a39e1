//! Selects the part of saved definitions that is to be restored, and renames it. Pure.

use std::collections::BTreeSet;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, VolumeId};
use flocker_gossip::model::{RouteKey, SecretName, ServiceSpec, VolumePolicy};
use flocker_manifest::route::rules::{Address, Rule, Rules, url};
use flocker_plan::deploy::project::set_of;
use flocker_plan::model::Decode as _;
use flocker_protocol::backup::Policy;
use flocker_routes::acme::records;
use flocker_routes_core::copies::note_route;

use crate::saved::{Definitions, SavedProject, SavedService, SavedVolume, volume_owner};

#[derive(Clone, Debug, Default)]
pub(crate) struct Selected {
    pub(crate) saved: Definitions,
    /// These belong to others as well, and are restored only if they are missing.
    pub(crate) shared_volumes: BTreeSet<VolumeId>,
    pub(super) shared_secrets: BTreeSet<SecretName>,
    /// Whether it is a copy that must not reach its original.
    pub(super) is_isolated: bool,
}

/// The cluster's ACME account and certificates, and its registry logins.
fn is_of_cluster(secret: &SecretName) -> bool {
    [records::PREFIX, "flocker-registry"].iter().any(|prefix| secret.as_str().starts_with(prefix))
}

/// Routes, their rules and their secrets do not depend on the data, so earlier services get the later ones too.
pub(crate) fn add_later_routes(earlier: &mut Definitions, later: &Definitions) {
    let mut password_files = Vec::new();
    for SavedService { spec, .. } in &mut earlier.services {
        if let Some(newer) = later.service_specs().find(|newer| newer.id == spec.id) {
            flocker_plan::model::inherit_route_rules(spec, newer);
            password_files.extend(Rules::secrets(newer.options()));
        }
    }
    earlier.route_rules.clone_from(&later.route_rules);
    earlier.route_origins.extend(later.route_origins.clone());
    for route in &later.routes {
        if earlier.service_specs().any(|service| service.id == route.service)
            && earlier.routes.iter().all(|known| known.key != route.key)
        {
            earlier.routes.push(route.clone());
        }
    }
    for (name, value) in &later.secrets {
        if is_of_cluster(name)
            || password_files.contains(name)
            || later.routes.iter().any(|route| route.certificate.as_ref() == Some(name))
        {
            earlier.secrets.insert(name.clone(), value.clone());
        }
    }
}

/// Adds a volume of a project's later definitions, under the keys that its next deployment will look for.
pub(crate) fn add_later_volume(
    earlier: &mut Definitions,
    later: &Definitions,
    project: &Name,
    volume: &SavedVolume,
) {
    let old = earlier.projects.iter_mut().find(|own| own.spec.name == *project);
    let new = later.project_specs().find(|own| own.name == *project);
    let Some((SavedProject { spec: old, .. }, new)) = old.zip(new) else { return };
    let set = set_of(&volume.name);
    for (key, name) in &new.volumes {
        if (*name == volume.name || Some(name) == set.as_ref()) && !old.volumes.contains_key(key) {
            old.volumes.insert(key.clone(), name.clone());
            old.volume_details
                .extend(new.volume_details.get(key).map(|own| (key.clone(), own.clone())));
        }
    }
    if volume_owner(std::iter::once(&*old), &volume.name).is_none() {
        // Its key was another volume's.
        old.volumes.entry(volume.name.clone()).or_insert_with(|| volume.name.clone());
    }
    earlier
        .repositories
        .extend(later.repositories.get(&volume.id).map(|own| (volume.id, own.clone())));
    earlier.volumes.push(volume.clone());
}

/// Replaces one project of a cluster's definitions with an earlier version of it.
pub(crate) fn rewind(
    all: &mut Definitions,
    earlier: &Definitions,
    project: &Name,
) -> Result<(), ApiError> {
    let later = Selected::project(all, project, false);
    let Selected { saved: earlier, shared_volumes, .. } =
        Selected::project(earlier, project, false);
    let is_replaced = |id| later.saved.service_specs().any(|service| service.id == id);
    all.projects.retain(|other| other.spec.name != *project);
    all.services.retain(|service| !is_replaced(service.spec.id));
    all.routes.retain(|route| !is_replaced(route.service));
    for (url, is_from_file) in &earlier.route_origins {
        all.route_origins.entry(url.clone()).or_insert(*is_from_file);
    }
    let unused =
        later.saved.volumes_of(project).filter(|volume| all.users(volume.id).next().is_none());
    let unused = Vec::from_iter(unused.map(|volume| volume.id));
    all.volumes.retain(|volume| !unused.contains(&volume.id));
    let taken = |name: &Name| {
        ApiError::new(
            ErrorCode::Busy,
            format!(
                "project {project} had the name {name} at its last backup, and another has it since"
            ),
        )
        .hint("restore the projects one by one with -p, or choose an earlier time with --at")
    };
    for service in earlier.services {
        if all.service_specs().any(|other| other.name == service.spec.name) {
            return Err(taken(&service.spec.name));
        }
        all.never_run.remove(&service.spec.id);
        all.never_run.extend(earlier.never_run.get(&service.spec.id));
        all.never_ready.remove(&service.spec.id);
        all.never_ready.extend(earlier.never_ready.get(&service.spec.id));
        all.exit_codes.remove(&service.spec.id);
        all.exit_codes.extend(earlier.exit_codes.get_key_value(&service.spec.id));
        all.services.push(service);
    }
    for volume in earlier.volumes {
        match all.volumes.iter().find(|other| other.name == volume.name) {
            Some(other) if other.id != volume.id => return Err(taken(&volume.name)),
            Some(_) if shared_volumes.contains(&volume.id) => continue,
            _ => all.volumes.retain(|other| other.id != volume.id),
        }
        all.repositories
            .extend(earlier.repositories.get(&volume.id).map(|found| (volume.id, found.clone())));
        all.volumes.push(volume);
    }
    for route in earlier.routes {
        if all.routes.iter().all(|other| other.key != route.key) {
            all.routes.push(route);
        }
    }
    for (name, value) in earlier.secrets {
        if !later.shared_secrets.contains(&name) || !all.secrets.contains_key(&name) {
            all.secrets.insert(name, value);
        }
    }
    all.projects.extend(earlier.projects);
    all.attachments.images.extend(earlier.attachments.images);
    all.earlier_files.extend(earlier.attachments.files);
    all.gaps = Vec::from_iter(BTreeSet::from_iter(all.gaps.drain(..).chain(earlier.gaps)));
    Ok(())
}

impl Selected {
    pub(crate) fn everything(saved: Definitions) -> Self {
        let shared_secrets =
            saved.secrets.keys().filter(|name| is_of_cluster(name)).cloned().collect();
        Self { saved, shared_secrets, ..Self::default() }
    }

    /// One volume without its services. It may have been removed.
    pub(crate) fn volume(all: &Definitions, id: VolumeId, rename: Option<&Name>) -> Self {
        let (mut saved, mut repository) = (Definitions::default(), all.repositories[&id].clone());
        let known = all.volumes.iter().find(|volume| volume.id == id);
        let policy =
            known.map_or_else(VolumePolicy::for_new_volume, |volume| volume.policy.clone());
        if let Some(name) = rename {
            (repository.volume, repository.project) = (name.clone(), None);
        }
        let policy = VolumePolicy { hooks: Box::default(), ..policy };
        saved.volumes.push(SavedVolume {
            id,
            name: repository.volume.clone(),
            policy,
            backups: Policy::default(),
        });
        saved.repositories.insert(id, repository);
        Self { saved, ..Self::default() }
    }

    /// One project. Only an empty cluster gets the ACME account, which affects every route.
    pub(crate) fn project(all: &Definitions, name: &Name, is_cluster_empty: bool) -> Self {
        let is_own = |service: &ServiceSpec| all.service_owner(service) == Some(name);
        let owns =
            |volume: &SavedVolume| volume_owner(all.project_specs(), &volume.name) == Some(name);
        let services = || all.service_specs().filter(|service| is_own(service));
        let mut saved = all.clone();
        saved.receivers.clear();
        saved.network_range = None;
        saved.route_rules.retain(|_, stored| stored.project.as_ref() == Some(name));
        saved.projects.retain(|project| project.spec.name == *name);
        saved.services.retain(|service| is_own(&service.spec));
        saved.routes.retain(|route| services().any(|service| service.id == route.service));
        saved.volumes.retain(|volume| {
            owns(volume) || services().any(|service| service.volume_id() == Some(volume.id))
        });
        let images: Vec<_> = services()
            .filter_map(|service| Some(service.engine.container()?.pinned_image()))
            .collect();
        saved.attachments.images.retain(|image, _| images.contains(image));
        saved.attachments.files =
            all.attachments.files.clone().filter(|_| !saved.bundles().is_empty());
        let mut secrets = all.secrets_of(is_own);
        secrets.extend(saved.project_specs().flat_map(|project| project.secrets.values().cloned()));
        secrets.extend(records::account_secret().filter(|_| is_cluster_empty));
        secrets.extend(saved.routes.iter().filter_map(|route| match &route.key {
            key @ RouteKey::HttpHost(_) => records::host_secret(Address::of(key)?.host),
            _ => None,
        }));
        let is_login = |secret: &SecretName| {
            is_of_cluster(secret) && !secret.as_str().starts_with(records::PREFIX)
        };
        saved
            .secrets
            .retain(|secret, _| secrets.contains(secret) || (is_cluster_empty && is_login(secret)));
        let shared_volumes =
            saved.volumes.iter().filter(|volume| !owns(volume)).map(|volume| volume.id).collect();
        let mut selected = Self { shared_volumes, ..Self::everything(saved) };
        selected.shared_secrets.extend(all.secrets_of(|service| !is_own(service)));
        selected
    }

    /// Makes a selected project a copy under this name, with its own volumes, secrets and networks.
    pub(crate) fn renamed(self, project: &Name) -> Result<Self, ApiError> {
        let mut saved = self.saved;
        if let Some(pinned) =
            saved.service_specs().find(|service| service.options().writes_outside())
        {
            let text = format!(
                "service {} writes to a host path or a file server, which its copy would share",
                pinned.name
            );
            return Err(ApiError::new(ErrorCode::Usage, text)
                .hint("restore single volumes with --as instead"));
        }
        // The copy has none of these URLs, but the routes that are added to it inherit their restrictions.
        for (url, stored) in std::mem::take(&mut saved.route_rules) {
            let own = saved.services.iter_mut().find(|own| own.spec.name == stored.service);
            let Some(own) = own.filter(|_| stored.rule.restricts()) else { continue };
            let mut rules = Rules::of(own.spec.options());
            if !rules.0.get(&url).is_some_and(Rule::restricts) {
                rules.0.insert(url, stored.rule);
                rules.store(&mut own.spec.engine);
            }
        }
        let defined = Vec::from_iter(saved.service_specs().map(|own| Rules::of(own.options())));
        for route in &saved.routes {
            let is_added = saved.route_origins.get(&url(&route.key)) == Some(&false);
            let own = saved.services.iter_mut().find(|own| own.spec.id == route.service);
            if let Some(own) = own.filter(|_| !is_added) {
                note_route(&mut own.spec.engine, &route.key, &defined);
            }
        }
        let prefix = Prefix(project);
        saved.projects.iter_mut().try_for_each(|project| prefix.project(project))?;
        let own = BTreeSet::from_iter(saved.service_specs().map(|service| service.name.clone()));
        saved.services.iter_mut().try_for_each(|service| prefix.service(service, &own))?;
        prefix.add(saved.volumes.iter_mut().map(|volume| &mut volume.name))?;
        prefix.add(saved.routes.iter_mut().flat_map(|route| &mut route.certificate))?;
        let mut secrets = Vec::from_iter(std::mem::take(&mut saved.secrets));
        prefix.add(secrets.iter_mut().map(|(name, _)| name).filter(|name| !is_of_cluster(name)))?;
        saved.secrets.extend(secrets);
        saved
            .repositories
            .values_mut()
            .for_each(|repository| repository.project = Some(project.clone()));
        Ok(Self { is_isolated: true, ..Self::everything(saved) })
    }
}

/// Puts a project's name before cluster-wide names. Containers keep the host names of their file.
struct Prefix<'a>(&'a Name);

impl Prefix<'_> {
    fn add<'a, T: std::str::FromStr + std::fmt::Display + 'a>(
        &self,
        names: impl IntoIterator<Item = &'a mut T>,
    ) -> Result<(), ApiError> {
        for name in names {
            let text = format!("{}-{name}", self.0);
            *name = text.parse().map_err(|_invalid| {
                ApiError::new(ErrorCode::Usage, format!("the name {text} is too long"))
            })?;
        }
        Ok(())
    }

    fn project(&self, SavedProject { spec, history }: &mut SavedProject) -> Result<(), ApiError> {
        let original = std::mem::replace(&mut spec.name, self.0.clone());
        self.add(spec.services.values_mut().chain(spec.volumes.values_mut()))?;
        self.add(spec.secrets.values_mut())?;
        for details in spec.volume_details.values_mut() {
            (details.name, details.external) = (None, false);
        }
        for endpoints in spec.endpoints.values_mut() {
            for (network, aliases) in std::mem::take(&mut endpoints.networks) {
                let key = network.strip_prefix(&format!("{original}_")).unwrap_or(&network);
                endpoints.networks.entry(format!("{}_{key}", self.0)).or_default().extend(aliases);
            }
        }
        spec.cloned_from = Some(original).filter(|original| original != self.0);
        if let Some(history) = history {
            (history.directory, history.foreign, history.released) = Default::default();
        }
        Ok(())
    }

    /// `own` are the former names of the project's services.
    fn service(
        &self,
        SavedService { spec, rules, .. }: &mut SavedService,
        own: &BTreeSet<Name>,
    ) -> Result<(), ApiError> {
        self.add(spec.member.iter_mut().map(|member| &mut member.set).chain([&mut spec.name]))?;
        self.add(spec.secrets.iter_mut().map(|used| &mut used.secret))?;
        let mut routes = Rules::of(spec.options());
        self.add(routes.secrets_mut())?;
        self.add(routes.services_mut().filter(|name| own.contains(*name)))?;
        routes.store(&mut spec.engine);
        self.add(rules.near.iter_mut().chain(&mut rules.apart).chain(&mut rules.region_of))?;
        let Some(options) = spec.engine.options_mut() else { return Ok(()) };
        let mut optional = Vec::from_iter(options.setup().optional);
        let dependencies = options.depends_on.iter_mut().map(|dependency| &mut dependency.service);
        self.add(dependencies.chain(&mut options.network_of).chain(&mut optional))?;
        options.change_behaviour(|behaviour| behaviour.optional = optional.into_iter().collect());
        Ok(())
    }
}
