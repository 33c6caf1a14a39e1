//! Finds where the data of a project's volumes is in the mesh, and which services use it. Pure.

use std::collections::BTreeSet;

use flocker_base::Name;
use flocker_manifest::Deployment;
use flocker_manifest::project::VolumeSource;
use flocker_model::{ProjectSpec, ServiceSpec};

use super::identity::{default_name, identity};
use super::names::numbered;
use super::{Resolver, unit};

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

/// The name that a file gives a volume.
pub(super) const fn source_name(source: &VolumeSource) -> Option<&Name> {
    match source {
        VolumeSource::Named(name) | VolumeSource::External(name) => Some(name),
        VolumeSource::Anonymous | VolumeSource::Local(_) => None,
    }
}

/// The set's name, if this name has the form of a member's.
pub fn set_of(member: &Name) -> Option<Name> {
    let (set, number) = member.as_str().rsplit_once('-')?;
    number.parse::<u16>().ok().and_then(|_| Name::new(set).ok())
}

impl<'a> Resolver<'a> {
    /// Whether the mesh has this volume, or a set's volumes of this name.
    pub(super) fn exists(&self, volume: &Name) -> bool {
        let volumes = &self.mesh.existing.volumes;
        volumes.contains_key(volume)
            || numbered(volume, 1).is_some_and(|it| volumes.contains_key(&it))
    }

    /// Forgets the details of volumes that are gone, so that a member of a group starts anew.
    pub(super) fn forget_removed_volumes(&mut self) {
        let present = self.record.volumes.iter().filter(|(_, volume)| self.exists(volume));
        let present: BTreeSet<Name> = present.map(|(key, _)| key.clone()).collect();
        let ProjectSpec { volumes, volume_details, .. } = &mut self.record;
        volumes.retain(|key, _| present.contains(key) || !volume_details.contains_key(key));
        volume_details.retain(|key, _| present.contains(key));
        self.existing_keys = present;
    }

    /// Whether this key of the record is only that of a set's member.
    pub(super) fn is_set_member(&self, key: &Name) -> bool {
        let volume = self.record.volumes.get(key).and_then(set_of);
        volume.is_some_and(|set| {
            !self.mesh.existing.volumes.contains_key(&set)
                && self.record.volumes.values().any(|own| *own == set)
        })
    }

    pub(super) fn source(&self, key: &Name) -> Option<&VolumeSource> {
        self.volumes.sources.get(key)
    }

    /// The cluster-wide name that the file gives a volume, if no other volume has it. A clone's
    /// volumes are its own, whatever the file calls them.
    pub(super) fn given_name(&self, key: &Name) -> Option<&Name> {
        let is_free = |name: &&Name| {
            let mut own = self.record.volumes.iter().filter(|(own, _)| *own != key);
            self.volume_owner(name).is_none() && own.all(|(_, volume)| volume != *name)
        };
        source_name(self.source(key)?).filter(is_free).filter(|_| self.record.cloned_from.is_none())
    }

    pub(super) fn home(&self, key: &Name) -> Option<Home> {
        let own = home_in(&self.record, key, None).filter(|home| self.exists(&home.volume));
        own.or_else(|| match self.source(key) {
            Some(source) => self.shared_home(source),
            // What release 0.1 deployed belongs to no project.
            None if self.adopts() != Some(false) && self.volumes.declared.contains(key) => {
                self.unowned(key)
            }
            None => None,
        })
    }

    fn unowned(&self, volume: &Name) -> Option<Home> {
        let is_unowned = self.volume_owner(volume).is_none()
            && self.record.volumes.values().all(|own| own != volume);
        (is_unowned && self.exists(volume)).then(|| Home {
            volume: volume.clone(),
            member: None,
            owner: None,
        })
    }

    /// The volume outside this project that a `name` or `external` refers to.
    pub(super) fn shared_home(&self, source: &VolumeSource) -> Option<Home> {
        let name = source_name(source).filter(|_| self.record.cloned_from.is_none())?;
        let others = self.mesh.projects.iter().filter(|other| other.name != self.record.name);
        let volumes = others.flat_map(|project| {
            let home =
                move |key| Some((project, key, home_in(project, key, Some(project.name.clone()))?));
            project.volumes.keys().filter_map(home)
        });
        let mut volumes = volumes.filter(|(_, _, home)| self.exists(&home.volume));
        let named = volumes.clone().find(|(project, key, _)| {
            project.cloned_from.is_none() && identity(project, key) == *name
        });
        // A `name` that happens to be another project's key means a new volume, as in Compose.
        let is_meant = |home: &Home| {
            matches!(source, VolumeSource::External(_))
                || self.users(&home.volume).any(|user| self.is_own(user))
        };
        let found = named.or_else(|| {
            volumes.find(|(project, key, home)| {
                let is_root = home.member.is_none()
                    || root_member(project, &home.volume).as_ref() == Some(*key);
                (default_name(&project.name, key) == *name || (home.volume == *name && is_root))
                    && is_meant(home)
            })
        });
        found.map(|(_, _, home)| home).or_else(|| self.unowned(name))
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
