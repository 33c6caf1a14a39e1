//! Forms a project's volume groups: what is connected by shared or multiple volumes gets one replicated volume.
//!
//! A group with one volume keeps its data in the root, like a plain volume. With more, each is a directory
//! there. Data never changes its replicated volume: a group can grow, but is never split or joined to another.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_documents::{ApiError, VolumeLocation};
use flocker_manifest::project::VolumeSource;
use flocker_manifest::{Deployment, PolicyDraft, ServiceDraft};
use flocker_model::{Mount, MountSource, ServiceSpec, VolumePart};

use super::super::bad;
use super::homes::{Home, root_member, source_name};
use super::layout::rewrite;
use super::names::fit;
use super::{Resolver, unit};
use crate::model::Decode as _;

/// Services and volumes that are connected.
#[derive(Debug, Default)]
pub(super) struct Component {
    /// Indexes into the deployment's services.
    pub(super) services: BTreeSet<usize>,
    pub(super) keys: BTreeSet<Name>,
    homes: BTreeSet<Name>,
}

/// What remains to be done for a group once the mesh's names are chosen.
#[derive(Debug)]
pub(super) struct Group {
    services: BTreeSet<usize>,
    keys: BTreeSet<Name>,
    volume: Target,
}

#[derive(Debug)]
enum Target {
    /// The project's volume with this key.
    Own(Name),
    /// This volume of another project.
    Foreign(Name),
}

fn keys_of(draft: &ServiceDraft) -> impl Iterator<Item = &Name> {
    let mounts = draft.engine.options().mounts.iter();
    mounts.filter_map(|mount| mount.part()?.member.as_ref()).chain(&draft.volume)
}

/// Whether a service mounts a volume, or needs one to stay on its node.
pub(super) fn has_volume(draft: &ServiceDraft) -> bool {
    keys_of(draft).next().is_some() || needs_lease(draft)
}

/// A volume's lease keeps a pinned service on its node, and chooses the one node that runs a scheduled job.
/// It also fences the single writer of shared storage, so that a partition cannot leave two.
fn needs_lease(draft: &ServiceDraft) -> bool {
    let options = draft.engine.options();
    let is_single = draft.instances.unwrap_or(1) == 1 && !options.global;
    options.pinned || options.policy().schedule.is_some() || (is_single && options.shared().writes)
}

/// Adds a mount of the volume `key` to a container.
pub(super) fn mount(draft: &mut ServiceDraft, key: Name, target: String, read_only: bool) {
    let source = MountSource::Volume(VolumePart { member: Some(key), ..VolumePart::default() });
    if let Some(options) = draft.engine.options_mut() {
        options.mounts.push(Mount { source, target, read_only });
    }
}

impl Resolver<'_> {
    /// Whether the service mounts a volume of another project.
    pub(super) fn uses_foreign(&self, draft: &ServiceDraft) -> bool {
        let sources = &self.request.project.storage.volumes;
        let is_own = |name: &Name| self.existing_keys.iter().any(|key| self.identity(key) == *name);
        keys_of(draft).filter_map(|key| sources.get(key)).any(|source| {
            !source_name(source).is_some_and(is_own)
                && self.shared_home(source).is_some_and(|home| home.owner.is_some())
        })
    }

    /// Rewrites the deployment so that it has one volume for each group.
    pub(super) fn form_groups(
        &mut self,
        deployment: &mut Deployment,
    ) -> Result<Vec<Group>, ApiError> {
        let mut components: Vec<Component> = Vec::new();
        let mut seeds: Vec<Component> = Vec::new();
        for (index, draft) in deployment.services.iter().enumerate() {
            let mut keys: BTreeSet<Name> = keys_of(draft).cloned().collect();
            let anchor =
                Name::new(fit(&format!("{}-node", draft.name))).ok().filter(|_| needs_lease(draft));
            keys.extend(
                anchor.filter(|key| keys.is_empty() || self.record.volumes.contains_key(key)),
            );
            // A lease also keeps two services together that have one network stack.
            let mut shares = deployment.services.iter().filter(|it| {
                it.name == draft.name
                    || it.engine.options().network_of.as_ref() == Some(&draft.name)
            });
            let owner = shares.find_map(|it| it.engine.options().network_of.as_ref());
            keys.extend(owner.and_then(|it| Name::new(fit(&format!("{it}-network"))).ok()));
            seeds.extend((!keys.is_empty()).then(|| Component {
                services: [index].into(),
                keys,
                ..Component::default()
            }));
        }
        let is_external = |key: &Name| matches!(self.source(key), Some(VolumeSource::External(_)));
        let unused = deployment.volumes.iter().filter(|it| !is_external(&it.name));
        seeds.extend(
            unused.map(|it| Component { keys: [it.name.clone()].into(), ..Component::default() }),
        );
        for mut new in seeds {
            new.homes = new.keys.iter().filter_map(|key| Some(self.home(key)?.volume)).collect();
            let is_connected = |it: &mut Component| {
                !it.keys.is_disjoint(&new.keys) || !it.homes.is_disjoint(&new.homes)
            };
            for mut other in components.extract_if(.., is_connected).collect::<Vec<_>>() {
                new.services.append(&mut other.services);
                new.keys.append(&mut other.keys);
                new.homes.append(&mut other.homes);
            }
            components.push(new);
        }
        let drafts: BTreeMap<Name, PolicyDraft> =
            deployment.volumes.drain(..).map(|it| (it.name, it.policy)).collect();
        let groups = components.into_iter().map(|it| self.form(it, &drafts, deployment)).collect();
        deployment.volumes.sort_by(|a, b| a.name.cmp(&b.name));
        groups
    }

    fn form(
        &mut self,
        component: Component,
        drafts: &BTreeMap<Name, PolicyDraft>,
        deployment: &mut Deployment,
    ) -> Result<Group, ApiError> {
        let Component { services, keys, homes } = &component;
        let listed =
            |names: &BTreeSet<Name>| names.iter().map(Name::as_str).collect::<Vec<_>>().join(", ");
        if homes.len() > 1 {
            return Err(bad(format!("the volumes {} are replicated separately, and this file would join them in one group", listed(homes)))
                .hint("let each service use only one of them; or mount a new volume in place of one, and fill it with 'flocker volume export' and 'flocker volume import'"));
        }
        let found: BTreeMap<&Name, Home> =
            keys.iter().filter_map(|key| Some((key, self.home(key)?))).collect();
        for key in keys.iter().filter(|key| !found.contains_key(key)) {
            if let Some(VolumeSource::External(name)) = self.source(key)
                && !flocker_documents::directives::may_create(&self.request.project, name)
            {
                return Err(bad(format!("the external volume {name} does not exist"))
                    .hint(format!("create it: flocker volume create {name}")));
            }
        }
        let home = found.values().next().cloned();
        self.check_outsiders(&component, home.as_ref(), deployment)?;
        if let Some(Home { volume, owner: Some(owner), .. }) = home {
            let is_single = |index: &usize| {
                !self.sets.contains_key(&deployment.services[*index].name)
                    && !deployment.services[*index].engine.options().pinned
            };
            if found.len() < keys.len() || !services.iter().all(is_single) {
                return Err(bad(format!("volume {volume} belongs to project {owner}, so the services that use it can have no other volume, no writable path, and one instance"))
                    .hint(format!("define these services in project {owner}")));
            }
            let root = self
                .mesh
                .projects
                .iter()
                .find(|it| it.name == owner)
                .and_then(|it| root_member(it, &volume));
            let members: BTreeMap<Name, Option<Name>> =
                found.iter().map(|(key, home)| ((*key).clone(), home.member.clone())).collect();
            for (key, member) in &members {
                let mut location = VolumeLocation::new(volume.clone(), member.clone());
                location.owner = Some(owner.clone());
                self.foreign.insert(key.clone(), location);
            }
            for index in services {
                rewrite(
                    &mut deployment.services[*index],
                    &members,
                    &BTreeMap::new(),
                    root.as_ref(),
                    false,
                )?;
            }
            return Ok(Group {
                services: component.services.clone(),
                keys: component.keys.clone(),
                volume: Target::Foreign(volume),
            });
        }
        self.existing_keys.extend(found.keys().map(|key| (*key).clone()));
        let leader = self.form_own(&component, &found, drafts, deployment)?;
        Ok(Group {
            services: component.services,
            keys: component.keys,
            volume: Target::Own(leader),
        })
    }

    /// A renamed service must not start on data that it still has open under its old name.
    fn check_outsiders(
        &self,
        component: &Component,
        home: Option<&Home>,
        deployment: &Deployment,
    ) -> Result<(), ApiError> {
        let is_disabled = |it: &ServiceSpec| {
            self.request
                .project
                .disabled_services
                .iter()
                .any(|key| self.record.services.get(key) == Some(unit(it)))
        };
        let outsiders = home.map(|it| self.outsiders(&it.volume, deployment)).unwrap_or_default();
        let orphan = outsiders.into_iter().find(|it| self.is_own(it) && !is_disabled(it));
        let is_new = |draft: &&ServiceDraft| {
            self.record.services.get(&draft.name).is_none_or(|it| self.mesh.services(it).is_empty())
        };
        match (orphan, component.services.iter().map(|index| &deployment.services[*index]).find(is_new), home) {
            (Some(orphan), Some(new), Some(home)) => Err(bad(format!(
                "volume {} belongs to service {}, which is not in the file, and the new service {} would mount it too",
                home.volume, orphan.name, new.name
            ))
            .hint(format!("to use its data, first run 'flocker service rm {}'", orphan.name))),
            _ => Ok(()),
        }
    }

    /// Records the groups under their names in the mesh, and describes them. The deployment has those names.
    pub(super) fn finish_groups(
        &mut self,
        groups: Vec<Group>,
        deployment: &mut Deployment,
    ) -> Vec<String> {
        let mut notes = Vec::new();
        for Group { services, keys, volume } in groups {
            let name = match volume {
                Target::Foreign(name) => {
                    services
                        .iter()
                        .for_each(|index| deployment.services[*index].volume = Some(name.clone()));
                    self.record.volumes.retain(|key, _| !keys.contains(key));
                    name
                }
                Target::Own(leader) => {
                    let Some(name) = self.record.volumes.remove(&leader) else { continue };
                    self.record.volumes.extend(keys.iter().map(|key| (key.clone(), name.clone())));
                    name
                }
            };
            let drafts = || services.iter().map(|index| &deployment.services[*index]);
            let all = drafts().map(|it| it.name.as_str()).collect::<Vec<_>>().join(", ");
            if services.len() > 1 || keys.len() > 1 {
                let keys = keys.iter().map(Name::as_str).collect::<Vec<_>>().join(", ");
                notes.push(format!("group {name} is snapshotted, moved and failed over as one: services {all}; volumes {keys}"));
            }
            if let Some(pinned) = drafts().find(|it| it.engine.options().pinned) {
                notes.push(format!(
                    "{all} will not move or fail over, because {} writes to a host path",
                    pinned.name
                ));
            }
        }
        notes
    }
}
