//! Translates a Compose project into a deployment with mesh-wide names. Pure.
//!
//! A project must never replace another project's service, volume, secret or route, and a service
//! that it adopts must keep its volume.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_documents::{ApiError, ErrorCode, ProjectRequest, VolumeLocation};
use flocker_manifest::route::rules::Rules as RouteRules;
use flocker_manifest::{Deployment, SecretSource, ServiceDraft};
use flocker_model::{ProjectSpec, SecretName, ServiceSpec};

mod adoption;
pub mod application;
pub mod cloning;
mod containers;
mod copies;
mod databases;
pub mod differences;
pub mod endpoints;
mod ensembles;
pub mod files;
mod first_restarts;
mod groups;
mod guesses;
pub mod history;
mod homes;
pub mod identity;
mod image_volumes;
mod layout;
pub mod mounts;
mod names;
pub mod node_notes;
pub mod rules;

use super::{Existing, bad, mounts_whole};
pub use adoption::repository;
use application::Fingerprint;
pub use ensembles::drop_roles;
use history::History;
pub use homes::set_of;
pub use identity::{default_name, identity};
pub use image_volumes::{ImageVolumes, Images};
use mounts::{MountChange, Mounts};
use names::{Usage, numbered};

/// The state of the mesh that a project is resolved against.
#[derive(Clone, Debug, Default)]
pub struct Mesh {
    /// Its volumes, services and routes.
    pub existing: Existing,
    /// Its secrets.
    pub secrets: BTreeSet<SecretName>,
    /// Its projects.
    pub projects: Vec<ProjectSpec>,
    /// A node that runs services and cannot read container options, if there is one.
    pub old_node: Option<Name>,
    /// The names of the services that are known to be servers.
    pub servers: BTreeSet<Name>,
}

/// How much of the mesh a deployment may touch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Cluster,
    /// New names begin with the project's, and nothing is adopted.
    Project,
}

/// A project with mesh-wide names.
#[derive(Clone, Debug)]
pub struct Resolved {
    /// The project's record. It is written before anything that it names.
    pub record: ProjectSpec,
    /// What to deploy.
    pub deployment: Deployment,
    /// The services to remove after the deployment.
    pub orphans: Vec<ServiceSpec>,
    /// What the user needs to know, a sentence each.
    pub warnings: Vec<String>,
    /// What moves together and what does not move, a sentence each.
    pub notes: Vec<String>,
}

/// A resolved project, and how it differs from its last deployment.
#[derive(Clone, Debug)]
pub struct Resolution {
    pub resolved: Resolved,
    /// What the next deployment is compared with.
    pub history: History,
    /// The mounts whose data changes.
    pub mounts: Vec<MountChange>,
    /// A note for each new database that restarts once. They hold only for btrfs pools.
    pub first_restarts: Vec<String>,
}

struct Resolver<'a> {
    request: &'a ProjectRequest,
    mesh: &'a Mesh,
    scope: Scope,
    history: &'a History,
    record: ProjectSpec,
    /// What each service mounted before this deployment.
    mounted: BTreeMap<Name, Mounts>,
    /// The record's keys of the volumes that existed before this deployment.
    existing_keys: BTreeSet<Name>,
    volumes: identity::Volumes,
    /// The volumes of other projects, by their keys in the record.
    foreign: BTreeMap<Name, VolumeLocation>,
    /// The number of members of each set, by its name in the file.
    sets: BTreeMap<Name, u16>,
    warnings: Vec<String>,
}

/// Chooses the mesh's names for a project and rewrites its deployment with them.
///
/// # Errors
/// `BadManifest` if the project needs what belongs to another, or would adopt a service that seems
/// to be another application's.
pub fn resolve(
    request: &ProjectRequest,
    mesh: &Mesh,
    images: &ImageVolumes,
) -> Result<Resolved, ApiError> {
    resolve_after(None, request, mesh, &image_volumes::layouts(images), Scope::Cluster)
        .map(|resolution| resolution.resolved)
}

/// Resolves a project as [`resolve`] does, given the history of its last deployment.
pub fn resolve_after(
    history: Option<&History>,
    request: &ProjectRequest,
    mesh: &Mesh,
    images: &Images,
    scope: Scope,
) -> Result<Resolution, ApiError> {
    let name = &request.project.name;
    let record = mesh.projects.iter().find(|it| it.name == *name).cloned();
    let record = record.unwrap_or_else(|| ProjectSpec::new(name.clone()));
    let with_copies = copies::keep(request, &record, mesh);
    let request = with_copies.as_ref().unwrap_or(request);
    let unknown = History { is_inherited: record.cloned_from.is_some(), ..History::default() };
    let history = history.unwrap_or(&unknown);
    let mut resolver = Resolver {
        request,
        mesh,
        scope,
        history,
        mounted: mounts::deployed(&record, mesh, history),
        record,
        existing_keys: BTreeSet::new(),
        volumes: identity::Volumes::default(),
        foreign: BTreeMap::new(),
        sets: BTreeMap::new(),
        warnings: Vec::new(),
    };
    let mut deployment = request.project.deployment.clone();
    resolver.forget_removed_volumes();
    resolver.name_services(&deployment)?;
    resolver.add_image_volumes(&mut deployment, images);
    resolver.identify_volumes(&mut deployment)?;
    let groups = resolver.form_groups(&mut deployment)?;
    resolver.complete_containers(&mut deployment)?;
    let ensembles = resolver.form_ensembles(&mut deployment)?;
    resolver.name_volumes(&deployment)?;
    resolver.name_secrets(&deployment)?;
    resolver.check_routes(&deployment)?;
    resolver.rename(&mut deployment)?;
    resolver.keep_unset_secrets(&mut deployment)?;
    let notes = [resolver.finish_groups(groups, &mut deployment), ensembles].concat();
    resolver.record_endpoints(&deployment)?;
    let orphans = resolver.orphans(&deployment)?;
    let planned = resolver.planned_mounts(&deployment);
    resolver.check_respelt(&planned)?;
    resolver.check_deployed_paths()?;
    let mounts = resolver.compare_mounts(&planned, &orphans);
    let history = resolver.next_history(planned);
    let first_restarts = resolver.first_restarts(&deployment, images);
    let Resolver { record, warnings, .. } = resolver;
    let resolved = Resolved { record, deployment, orphans, warnings, notes };
    Ok(Resolution { resolved, history, mounts, first_restarts })
}

/// Refuses container options while a node cannot read them.
///
/// # Errors
/// `BadManifest`, naming the service and the node.
pub fn check_version(deployment: &Deployment, old_node: Option<&Name>) -> Result<(), ApiError> {
    let has_options =
        |it: &&ServiceDraft| it.engine.container().is_some_and(|it| !it.options.is_empty());
    match (old_node, deployment.services.iter().find(has_options)) {
        (Some(node), Some(service)) => Err(bad(format!(
            "service {} has container settings that node {node} does not support: it runs \
             release 0.1",
            service.name
        ))
        .hint(format!("upgrade {node} and restart its agent; 'flocker node ls' shows versions"))),
        _ => Ok(()),
    }
}

/// Whether a draft runs the same image name and command as a service, with the same variables.
#[must_use]
pub fn is_same_command(draft: &ServiceDraft, old: &ServiceSpec) -> bool {
    adoption::same_command(draft, old)
}

/// The name by which a project refers to a service: its set's, or its own.
#[must_use]
pub fn unit(service: &ServiceSpec) -> &Name {
    service.member.as_ref().map_or(&service.name, |member| &member.set)
}

impl Mesh {
    /// The service of this name, or the members of the set of this name.
    fn services(&self, name: &Name) -> Vec<&ServiceSpec> {
        self.existing.services.values().filter(|it| unit(it) == name).collect()
    }
}

impl<'a> Resolver<'a> {
    /// The other project that has this service or set.
    fn service_owner(&self, name: &Name) -> Option<&'a Name> {
        let name = self.mesh.existing.services.get(name).map_or(name, unit);
        self.owner(|project| project.services.values().any(|it| it == name))
    }

    fn owner(&self, owns: impl Fn(&ProjectSpec) -> bool) -> Option<&'a Name> {
        let mut others = self.mesh.projects.iter().filter(|it| it.name != self.record.name);
        others.find(|it| owns(it)).map(|it| &it.name)
    }

    fn is_own(&self, service: &ServiceSpec) -> bool {
        self.record.services.values().any(|it| it == unit(service))
    }

    /// Whether to adopt records of no project, if that is decided. A clone never does.
    fn adopts(&self) -> Option<bool> {
        if self.record.cloned_from.is_some() || self.scope == Scope::Project {
            Some(false)
        } else {
            self.request.adopt
        }
    }

    fn next_history(&self, mut mounts: BTreeMap<Name, Mounts>) -> History {
        mounts.retain(|_, mounts| !mounts.is_empty());
        let drafts = self.request.project.deployment.services.iter();
        let services = drafts.map(|draft| (draft.name.clone(), Fingerprint::of_draft(draft)));
        let (of_foreign, aliases): (BTreeMap<_, _>, _) = self
            .volumes
            .aliases
            .clone()
            .into_iter()
            .partition(|(_, key)| self.foreign.contains_key(key));
        let mut foreign = self.foreign.clone();
        for (alias, key) in of_foreign {
            foreign.remove(&key);
            foreign.insert(alias, self.foreign[&key].clone());
        }
        let (services, copied) = (services.collect(), &self.history.copied & &self.existing_keys);
        let deployed_paths = self.deployed_paths();
        History { aliases, foreign, mounts, services, copied, deployed_paths, ..History::default() }
    }

    fn name_services(&mut self, deployment: &Deployment) -> Result<(), ApiError> {
        let mesh = self.mesh;
        let in_file: Vec<&Name> = deployment.services.iter().map(|it| &it.name).collect();
        self.record
            .services
            .retain(|key, name| in_file.contains(&key) || !mesh.services(name).is_empty());
        for draft in &deployment.services {
            let members = draft.instances.filter(|n| *n > 1 && groups::has_volume(draft));
            let usage = |name: &Name| {
                let owner = with_members(name, members).find_map(|it| self.service_owner(&it));
                let exists =
                    mesh.existing.services.contains_key(name) || !mesh.services(name).is_empty();
                Usage::of(owner, exists)
            };
            let table = &self.record.services;
            let choice = self.choose("service", &draft.name, table, &in_file, usage)?;
            let present = mesh.services(&choice.name);
            if let Some(old) = present.first().filter(|_| choice.adopted) {
                self.warnings.extend(adoption::check(self.request, draft, old)?);
            }
            let numbers = present.iter().filter_map(|it| Some(it.member.as_ref()?.number));
            let size = numbers.max().map(|size| draft.instances.unwrap_or(size)).or(members);
            self.sets.extend(size.map(|size| (draft.name.clone(), size)));
            self.warnings.extend(choice.warning);
            self.record.services.insert(draft.name.clone(), choice.name);
        }
        Ok(())
    }

    fn volume_owner(&self, name: &Name) -> Option<&'a Name> {
        self.owner(|project| project.volumes.values().any(|it| it == name))
    }

    fn name_volumes(&mut self, deployment: &Deployment) -> Result<(), ApiError> {
        let in_file: Vec<&Name> = deployment.volumes.iter().map(|it| &it.name).collect();
        for &key in &in_file {
            let user = deployment.services.iter().find(|it| it.volume.as_ref() == Some(key));
            let members = user.and_then(|it| self.sets.get(&it.name)).copied();
            let declared = self.volumes.declared.contains(key);
            let is_new = !self.record.volumes.contains_key(key);
            let usage = |name: &Name| {
                let all = || with_members(name, members);
                let users = || all().flat_map(|it| self.users(&it)).filter(|_| is_new);
                let owner = all().find_map(|it| self.volume_owner(&it));
                let owner = owner.or_else(|| users().find_map(|it| self.service_owner(&it.name)));
                if owner.is_none() && !declared && users().next().is_some() {
                    return Usage::InUse;
                }
                Usage::of(owner, all().any(|it| self.mesh.existing.volumes.contains_key(&it)))
            };
            let choice = self.choose("volume", key, &self.record.volumes, &in_file, usage)?;
            let wanted = user.and_then(|it| self.record.services.get(&it.name));
            // A volume is shared only by a group, and never by mistake with another application.
            let is_alone = user.is_some_and(|it| !it.volume_path.is_empty());
            let is_rival = |it: &&ServiceSpec| {
                Some(&it.name) != wanted
                    && (is_alone && mounts_whole(it) || choice.adopted && !self.is_own(it))
            };
            match (self.users(&choice.name).find(is_rival), wanted) {
                (Some(other), Some(_)) if members.is_none() => {
                    return Err(adoption::volume_in_use(&choice.name, other, choice.adopted));
                }
                (None, Some(_))
                    if choice.adopted
                        && members.is_none()
                        && self.users(&choice.name).next().is_none() =>
                {
                    let (project, name) = (&self.record.name, &choice.name);
                    self.warnings
                        .push(format!("project {project} adopts the existing volume {name}"));
                }
                _ => {}
            }
            self.warnings.extend(choice.warning);
            self.existing_keys.extend(choice.adopted.then(|| key.clone()));
            // The members' volumes are listed too: they stay the project's when the set is gone.
            for (key, name) in with_members(key, members).zip(with_members(&choice.name, members)) {
                let before = self.record.volumes.insert(key.clone(), name.clone());
                if before.is_some_and(|before| before != name && self.exists(&before)) {
                    return Err(bad(format!("volume {key} would belong to a set's instance"))
                        .hint("give the set's volume another name"));
                }
            }
        }
        Ok(())
    }

    fn name_secrets(&mut self, deployment: &Deployment) -> Result<(), ApiError> {
        let existing = &self.mesh.existing;
        let in_file: Vec<&SecretName> = deployment.secrets.iter().map(|it| &it.name).collect();
        for draft in deployment.secrets.iter().filter(|it| it.source != SecretSource::External) {
            let usage = |name: &SecretName| {
                let owner = self.owner(|project| project.secrets.values().any(|it| it == name));
                let uses = |service: &&ServiceSpec| {
                    let mut routes = existing.routes.values().filter(|it| it.service == service.id);
                    service.secrets.iter().any(|it| it.secret == *name)
                        || RouteRules::secrets(service.options()).contains(name)
                        || routes.any(|it| it.certificate.as_ref() == Some(name))
                };
                let users: Vec<&ServiceSpec> = existing.services.values().filter(uses).collect();
                let foreign = !users.is_empty() && !users.iter().any(|it| self.is_own(it));
                if owner.is_none() && foreign {
                    return Usage::InUse;
                }
                Usage::of(owner, self.mesh.secrets.contains(name))
            };
            let choice =
                self.choose("secret", &draft.name, &self.record.secrets, &in_file, usage)?;
            self.warnings.extend(choice.warning);
            self.record.secrets.insert(draft.name.clone(), choice.name);
        }
        Ok(())
    }

    /// The routes of a set are checked when it is expanded.
    fn check_routes(&mut self, deployment: &Deployment) -> Result<(), ApiError> {
        let existing = &self.mesh.existing;
        for route in deployment.routes.iter().filter(|it| !self.sets.contains_key(&it.service)) {
            let id = existing.routes.get(&route.key).map(|it| it.service);
            let holder = existing.services.values().find(|it| Some(it.id) == id);
            let Some(holder) = holder.filter(|it| !self.is_own(it)) else { continue };
            let owner = self.service_owner(&holder.name);
            if owner.is_none() && self.adopts() != Some(false) {
                self.warnings.push(format!("{route} is reassigned from service {}", holder.name));
                continue;
            }
            let of = owner.map_or_else(String::new, |project| format!(" of project {project}"));
            return Err(bad(format!("{route} already points to service {}{of}", holder.name))
                .hint(format!("use another port or host, or free it: flocker route rm {route}")));
        }
        Ok(())
    }

    /// The mesh's name of a service of the project, or of a member of one of its sets.
    fn service(&self, key: &Name) -> Option<Name> {
        self.record.services.get(key).cloned().or_else(|| {
            let (set, number) = key.as_str().rsplit_once('-')?;
            let set = Name::new(set).ok().filter(|set| self.sets.contains_key(set))?;
            numbered(self.record.services.get(&set)?, number.parse().ok()?)
        })
    }

    /// Names that the project does not have are the mesh's: external secrets and volumes, and links to
    /// services of other files.
    fn rename(&self, deployment: &mut Deployment) -> Result<(), ApiError> {
        let ProjectSpec { services, volumes, secrets, .. } = &self.record;
        for volume in &mut deployment.volumes {
            replace(&mut volume.name, volumes);
        }
        for secret in &mut deployment.secrets {
            replace(&mut secret.name, secrets);
        }
        for route in &mut deployment.routes {
            replace(&mut route.service, services);
            route.certificate.iter_mut().for_each(|it| replace(it, secrets));
        }
        for service in &mut deployment.services {
            for target in service.links.values_mut() {
                let disabled = self.request.project.disabled_services.contains(target);
                match self.service(target) {
                    Some(name) => *target = name,
                    None if disabled => {
                        let text = format!("{} links to {target}, which is disabled", service.name);
                        return Err(bad(text).hint("enable its profile with --profile"));
                    }
                    None => {}
                }
            }
            replace(&mut service.name, services);
            service.volume.iter_mut().for_each(|it| replace(it, volumes));
            let dependencies =
                service.engine.options_mut().into_iter().flat_map(|it| &mut it.depends_on);
            dependencies.for_each(|it| replace(&mut it.service, services));
            let owner = service.engine.options_mut().and_then(|it| it.network_of.as_mut());
            owner.into_iter().for_each(|it| replace(it, services));
            service.secrets.iter_mut().for_each(|it| replace(&mut it.secret, secrets));
            let mut rules = RouteRules::of(service.engine.options());
            rules.secrets_mut().for_each(|name| replace(name, secrets));
            for asked in rules.0.values_mut().filter_map(|rule| rule.forward_auth.as_mut()) {
                asked.service =
                    self.service(&asked.service).unwrap_or_else(|| asked.service.clone());
                asked.project = self.service_owner(&asked.service).cloned();
            }
            rules.store(&mut service.engine);
        }
        Ok(())
    }

    /// The project's services that the file does not have, if they are to be removed.
    fn orphans(&mut self, deployment: &Deployment) -> Result<Vec<ServiceSpec>, ApiError> {
        let (project, mesh) = (&self.request.project, self.mesh);
        let is_deployed = |name: &Name| deployment.services.iter().any(|it| it.name == *name);
        let mut orphans = Vec::new();
        for (key, name) in &self.record.services {
            let is_kept = is_deployed(name) || project.disabled_services.contains(key);
            if !is_kept && self.service_owner(name).is_none() {
                orphans.extend(mesh.services(name).into_iter().cloned());
            }
        }
        if !self.request.remove_orphans && !orphans.is_empty() {
            let names: Vec<&str> = orphans.iter().map(|it| it.name.as_str()).collect();
            self.warnings.push(format!(
                "project {} has services that are not in the file ({}): --remove-orphans removes them",
                project.name,
                names.join(", ")
            ));
            orphans.clear();
        }
        for draft in &deployment.services {
            let is_linked = |it: &&ServiceSpec| draft.links.values().any(|name| *name == it.name);
            if let Some(orphan) = orphans.iter().find(is_linked) {
                return Err(bad(format!("{} links to the orphan {}", draft.name, orphan.name))
                    .hint("remove the link, or deploy without --remove-orphans"));
            }
        }
        let others = mesh.existing.services.values().filter(|it| !is_deployed(unit(it)));
        check_unlinked(&orphans, others)?;
        Ok(orphans)
    }
}

/// Refuses to remove services that one of the `others` links to.
///
/// # Errors
/// `Busy`, with the id of the linking service. It may be another project's, so the API names it for those who may see it.
pub fn check_unlinked<'a>(
    removed: &[ServiceSpec],
    others: impl Iterator<Item = &'a ServiceSpec>,
) -> Result<(), ApiError> {
    find_link(removed, others).map_or(Ok(()), |(user, target)| Err(link_error(user.id, target)))
}

/// One of the `others` that links to a removed service, and that service's name.
pub fn find_link<'a, 'b>(
    removed: &'b [ServiceSpec],
    others: impl Iterator<Item = &'a ServiceSpec>,
) -> Option<(&'a ServiceSpec, &'b Name)> {
    others.filter(|user| removed.iter().all(|it| it.id != user.id)).find_map(|user| {
        let mut links = user.engine.container()?.links.values();
        let target = links.find_map(|link| removed.iter().find(|it| it.id == link.service))?;
        Some((user, &target.name))
    })
}

/// The refusal to remove a service that `user` links to.
#[must_use]
pub fn link_error(user: impl std::fmt::Display, target: &Name) -> ApiError {
    ApiError::new(ErrorCode::Busy, format!("{user} links to {target}"))
        .hint("remove the linking service first, or deploy it without the link")
}

/// A name, then the names of that many members.
fn with_members(name: &Name, members: Option<u16>) -> impl Iterator<Item = Name> + use<> {
    let members = (1..=members.unwrap_or(0)).filter_map(|number| numbered(name, number));
    std::iter::once(name.clone()).chain(members).collect::<Vec<_>>().into_iter()
}

fn replace<N: Clone + Ord>(name: &mut N, table: &BTreeMap<N, N>) {
    if let Some(new) = table.get(name) {
        name.clone_from(new);
    }
}

#[cfg(test)]
mod tests;
