//! Finds where the data of a project's volumes is in the mesh, and which services use it. Pure.

use flocker_base::Name;
use flocker_gossip::model::{ProjectSpec, ServiceSpec};

use super::names::numbered;
use super::{Resolver, unit};
use crate::manifest::Deployment;
use crate::manifest::project::VolumeSource;

/// Where the data of a project's volume is today.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Home {
    /// The mesh's volume.
    pub(super) volume: Name,
    /// Its directory there, if it has one.
    pub(super) member: Option<Name>,
    /// The other project that the volume belongs to.
    pub(super) owner: Option<Name>,
}

fn home_in(project: &ProjectSpec, key: &Name, owner: Option<Name>) -> Option<Home> {
    let member = project.volume_details.get(key).filter(|it| it.is_member).map(|_| key.clone());
    Some(Home { volume: project.volumes.get(key)?.clone(), member, owner })
}

/// The member that was this volume's root, if it began as a plain volume.
pub(super) fn root_member(project: &ProjectSpec, volume: &Name) -> Option<Name> {
    let was_root = |key: &&Name| project.volume_details.get(*key).is_some_and(|it| it.was_root);
    project
        .volumes
        .iter()
        .filter(|(_, it)| *it == volume)
        .map(|(key, _)| key)
        .find(was_root)
        .cloned()
}

impl<'a> Resolver<'a> {
    /// Whether the mesh has this volume, or a set's volumes of this name.
    pub(super) fn exists(&self, volume: &Name) -> bool {
        let volumes = &self.mesh.existing.volumes;
        volumes.contains_key(volume)
            || numbered(volume, 1).is_some_and(|it| volumes.contains_key(&it))
    }

    pub(super) fn source(&self, key: &Name) -> Option<&'a VolumeSource> {
        self.request.project.storage.volumes.get(key)
    }

    /// The mesh-wide name that the file gives a volume.
    pub(super) fn given_name(&self, key: &Name) -> Option<&'a Name> {
        match self.source(key)? {
            VolumeSource::Named(name) | VolumeSource::External(name) => Some(name),
            VolumeSource::Anonymous | VolumeSource::Local(_) => None,
        }
    }

    pub(super) fn home(&self, key: &Name) -> Option<Home> {
        let own = home_in(&self.record, key, None).filter(|it| self.exists(&it.volume));
        let Some(name) = self.given_name(key) else {
            // What release 0.1 deployed belongs to no project.
            let is_adopted = self.source(key).is_none()
                && self.request.adopt != Some(false)
                && self.request.project.deployment.volumes.iter().any(|it| it.name == *key)
                && self.volume_owner(key).is_none()
                && self.record.volumes.values().all(|it| it != key)
                && self.exists(key);
            return own.or_else(|| {
                is_adopted.then(|| Home { volume: key.clone(), member: None, owner: None })
            });
        };
        let is_named = |project: &ProjectSpec, key: &Name, home: &Home| {
            let details = project.volume_details.get(key).cloned().unwrap_or_default();
            details.name.as_ref() == Some(name)
                || (home.volume == *name && (home.member.is_none() || details.was_root))
                || name.as_str() == format!("{}-{key}", project.name)
        };
        let others = self.mesh.projects.iter().filter(|it| it.name != self.record.name);
        let mut theirs = others.flat_map(|project| {
            let homes = project.volumes.keys().filter_map(move |key| {
                Some((key, home_in(project, key, Some(project.name.clone()))?))
            });
            homes.filter(move |(key, home)| is_named(project, key, home)).map(|(_, home)| home)
        });
        own.filter(|home| is_named(&self.record, key, home))
            .or_else(|| theirs.find(|it| self.exists(&it.volume)))
            .or_else(|| {
                self.exists(name).then(|| Home { volume: name.clone(), member: None, owner: None })
            })
    }

    /// The services that have this volume today.
    pub(super) fn users(&self, volume: &Name) -> impl Iterator<Item = &'a ServiceSpec> + use<'a> {
        let existing = &self.mesh.existing;
        let id = existing.volumes.get(volume).map(|it| it.id);
        existing.services.values().filter(move |it| id.is_some() && it.volume_id() == id)
    }

    /// Those of them that this deployment does not define.
    pub(super) fn outsiders(&self, volume: &Name, deployment: &Deployment) -> Vec<&'a ServiceSpec> {
        let is_deployed = |it: &ServiceSpec| {
            deployment
                .services
                .iter()
                .any(|draft| self.record.services.get(&draft.name) == Some(unit(it)))
        };
        self.users(volume).filter(|it| !is_deployed(it)).collect()
    }
}
