//! Compares what each service mounts before and after a deployment, and says what becomes of the
//! data at each path. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_manifest::Deployment;
use flocker_model::{ContainerOptions, ProjectSpec, ServiceSpec, VolumePart};
use serde::{Deserialize, Serialize};

use super::history::History;
use super::{Mesh, Resolver, unit};
use crate::model::{Decode as _, binds};

mod respelt;

/// What a service mounts for its data, by the path in its container.
pub type Mounts = BTreeMap<String, Place>;

/// Where the data of one mount is. It is the same whether or not its volume is in a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Place {
    /// A volume of the project, by its key in the record, and a path in it.
    Own(Name, String),
    /// A volume of another project, and a path in it.
    Foreign(Name, String),
    /// A writable path of the node.
    Host(String),
}

/// What a deployment does to the data at one path of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountChange {
    /// The service's name in the cluster.
    pub service: Name,
    pub target: String,
    /// The volume that is mounted there now, as the file calls it.
    pub before: Option<String>,
    /// The volume that is mounted there afterwards, and what it holds.
    pub after: Option<(String, Content)>,
}

impl MountChange {
    /// Says what the service will find at the path, if it mounts anything there.
    pub fn note(&self) -> Option<String> {
        let (volume, content) = self.after.as_ref()?;
        Some(format!("service {}: {} ({volume}) is {content}", self.service, self.target))
    }
}

/// What a service finds in a volume after a deployment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    Kept,
    Empty,
    FilledFrom(String),
}

impl std::fmt::Display for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Kept => f.write_str("kept with its data"),
            Self::Empty => f.write_str("new and empty"),
            Self::FilledFrom(source) => write!(f, "filled from {source}"),
        }
    }
}

/// The mounts of a definition. `volume` is its replicated volume, with the path of a plain mount.
fn mounts(
    record: &ProjectSpec,
    volume: Option<(&Name, &str)>,
    options: &ContainerOptions,
) -> Mounts {
    let writable = binds(options).filter(|bind| bind.is_writable && options.writes_outside());
    let writable =
        writable.map(|bind| (bind.target.to_owned(), Place::Host(bind.source.to_owned())));
    let mut all: Mounts = writable.collect();
    let Some((volume, path)) = volume else { return all };
    let whole = VolumePart::default();
    let parts = options.mounts.iter().filter_map(|mount| Some((&*mount.target, mount.part()?)));
    for (target, part) in parts.chain((!path.is_empty()).then_some((path, &whole))) {
        let mut keys =
            record.volumes.iter().filter(|(_, name)| *name == volume).map(|(key, _)| key);
        let key = keys.find(|key| match &part.member {
            Some(member) => member == *key,
            None => {
                record.volume_details.get(*key).is_none_or(|own| !own.is_member || own.was_root)
            }
        });
        let place = match (key, &part.member) {
            (Some(key), _) => Place::Own(key.clone(), part.subpath.clone()),
            (None, member) => {
                let member = member.as_ref().or(options.root_member.as_ref());
                Place::Foreign(member.unwrap_or(volume).clone(), part.subpath.clone())
            }
        };
        all.insert(target.trim_end_matches('/').to_owned(), place);
    }
    all
}

/// What the services of a project mount now, or did when they were last deployed.
pub fn deployed(record: &ProjectSpec, mesh: &Mesh, history: &History) -> BTreeMap<Name, Mounts> {
    let of = |service: &ServiceSpec| {
        let volume = mesh.existing.volumes.values().find(|own| Some(own.id) == service.volume_id());
        // The volumes of a set's members are recorded under the set's.
        let number = service.member.as_ref().map(|member| format!("-{}", member.number));
        let name = volume.and_then(|volume| {
            let name = volume.name.as_str();
            Name::new(number.and_then(|number| name.strip_suffix(&number)).unwrap_or(name)).ok()
        });
        let path = service.volume.as_ref().map_or("", |mount| &mount.path);
        mounts(record, name.as_ref().map(|name| (name, path)), service.options())
    };
    let running = record.services.iter();
    let running =
        running.filter_map(|(key, name)| Some((key.clone(), of(mesh.services(name).first()?))));
    let mut all = history.mounts.clone();
    all.extend(running);
    all
}

impl Resolver<'_> {
    /// What the file's services will mount, by their names in the file. The deployment has the cluster's names.
    pub(super) fn planned_mounts(&self, deployment: &Deployment) -> BTreeMap<Name, Mounts> {
        let keys = self.request.project.deployment.services.iter().map(|draft| draft.name.clone());
        let planned = deployment.services.iter().map(|draft| {
            let volume = draft.volume.as_ref().map(|name| (name, draft.volume_path.as_str()));
            mounts(&self.record, volume, draft.engine.options())
        });
        keys.zip(planned).collect()
    }

    /// Lists the mounts whose data changes, and warns of the data that is left behind.
    pub(super) fn compare_mounts(
        &mut self,
        planned: &BTreeMap<Name, Mounts>,
        orphans: &[ServiceSpec],
    ) -> Vec<MountChange> {
        let (mut changes, mut warnings, none) = (Vec::new(), Vec::new(), Mounts::new());
        let mut named = BTreeSet::new();
        for (key, service) in &self.record.services {
            let is_removed = orphans.iter().any(|orphan| unit(orphan) == service);
            let Some(new) = planned.get(key).or(is_removed.then_some(&none)) else { continue };
            let old = self.mounted.get(key).unwrap_or(&none);
            for target in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                let old = old.get(target).filter(|place| self.has_data(place));
                let new = new.get(target);
                if old == new && !new.is_some_and(|place| self.is_renamed(place)) {
                    continue;
                }
                let after = new.map(|place| (self.label(place), self.content(place)));
                if let Some(old) = old.filter(|old| Some(*old) != new) {
                    warnings.push(self.left_behind(key, target, old, after.as_ref(), planned));
                    named.insert(old.key());
                }
                let (service, target) = (service.clone(), target.clone());
                changes.push(MountChange {
                    service,
                    target,
                    before: old.map(|old| self.label(old)),
                    after,
                });
            }
        }
        let starts_empty = |change: &MountChange| {
            change.after.as_ref().is_some_and(|(_, new)| *new != Content::Kept)
        };
        if changes.iter().any(starts_empty) {
            warnings.extend(self.unmounted(planned, &named));
        }
        self.warnings.extend(warnings);
        changes
    }

    fn has_data(&self, place: &Place) -> bool {
        place.key().is_none_or(|key| self.existing_keys.contains(key))
    }

    /// Whether the file's name for this volume is not the one that it had at the last deployment.
    fn is_renamed(&self, place: &Place) -> bool {
        let alias = |aliases: &BTreeMap<Name, Name>| {
            aliases
                .iter()
                .find(|(_, key)| Some(*key) == place.key())
                .map(|(alias, _)| alias.clone())
        };
        alias(&self.volumes.aliases) != alias(&self.history.aliases)
    }

    fn content(&self, place: &Place) -> Content {
        let details = place.key().and_then(|key| self.record.volume_details.get(key));
        let path =
            details.filter(|details| details.seed.is_some()).and_then(|own| own.path.as_ref());
        match (self.has_data(place), &self.record.cloned_from, path) {
            (true, Some(source), _)
                if self.history.is_inherited && self.request.clone_from.is_some() =>
            {
                Content::FilledFrom(format!("project {source}"))
            }
            (true, ..) => Content::Kept,
            (false, _, Some(path)) => Content::FilledFrom(relative(path)),
            (false, _, None) => Content::Empty,
        }
    }

    /// A volume's name in the file, if it has one, or else a name by which commands find it.
    fn handle(&self, key: &Name) -> String {
        let details = self.record.volume_details.get(key);
        let alias =
            self.volumes.aliases.iter().find(|(_, own)| *own == key).map(|(alias, _)| alias);
        match (details.and_then(|details| details.path.as_ref()), alias) {
            (Some(path), _) => relative(path),
            (None, Some(alias)) => alias.to_string(),
            // The file now has this key for another volume.
            (None, None) if self.volumes.aliases.contains_key(key) => {
                self.identity(key).to_string()
            }
            (None, None) => key.to_string(),
        }
    }

    fn label(&self, place: &Place) -> String {
        let (volume, subpath) = match place {
            Place::Own(key, subpath) => (format!("volume {}", self.handle(key)), subpath),
            Place::Foreign(name, subpath) => (format!("external volume {name}"), subpath),
            Place::Host(share) if !share.starts_with('/') => return share.clone(),
            Place::Host(path) => return format!("host path {path}"),
        };
        if subpath.is_empty() { volume } else { format!("{subpath} in {volume}") }
    }

    fn left_behind(
        &self,
        service: &Name,
        target: &str,
        old: &Place,
        new: Option<&(String, Content)>,
        planned: &BTreeMap<Name, Mounts>,
    ) -> String {
        let mut own = planned.get(service).into_iter().flatten();
        let fate = match own.find(|(_, place)| *place == old) {
            Some((other, _)) => format!("is now at {other}"),
            None => format!("is left behind in {}", self.label(old)),
        };
        let instead = new.map(|(volume, content)| format!("; {target} gets {volume}, {content}"));
        let project = &self.record.name;
        let way = old.key().map(|key| {
            format!(
                ". Mount it again, or copy it with 'flocker volume export -p {project} {}'",
                self.handle(key)
            )
        });
        let (instead, way) = (instead.unwrap_or_default(), way.unwrap_or_default());
        format!("service {service}: the data at {target} {fate}{instead}{way}")
    }

    /// The warning about the project's volumes that no service will mount, apart from those `named`.
    fn unmounted(
        &self,
        planned: &BTreeMap<Name, Mounts>,
        named: &BTreeSet<Option<&Name>>,
    ) -> Option<String> {
        let mut mounted = self.mounted.clone();
        // What was left behind before the last deployment has been reported.
        let before: BTreeSet<&Name> =
            self.mounted.values().flatten().filter_map(|(_, own)| own.key()).collect();
        mounted.retain(|key, _| self.record.services.contains_key(key));
        mounted.extend(planned.clone());
        let is_mounted =
            |key: &Name| mounted.values().flatten().any(|(_, own)| own.key() == Some(key));
        let left = self.existing_keys.iter().filter(|key| {
            (self.mounted.is_empty() || before.contains(key))
                && !is_mounted(key)
                && !named.contains(&Some(*key))
        });
        let left: Vec<String> =
            left.filter(|key| !self.is_set_member(key)).map(|key| self.handle(key)).collect();
        (!left.is_empty()).then(|| {
            format!(
                "a volume of project {} starts anew, while data is left behind in volumes that no \
                 service mounts: {}",
                self.record.name,
                left.join(", ")
            )
        })
    }
}

impl Place {
    /// Its key, if it is a volume of the project.
    pub const fn key(&self) -> Option<&Name> {
        match self {
            Self::Own(key, _) => Some(key),
            Self::Foreign(..) | Self::Host(_) => None,
        }
    }
}

/// A relative path as a Compose file writes it.
pub fn relative(path: &str) -> String {
    if path.starts_with("..") || path.starts_with('/') {
        path.to_owned()
    } else {
        format!("./{path}")
    }
}
