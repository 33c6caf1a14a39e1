//! Lays out one volume group: its name, its policy, and where each service's mounts point. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_documents::ApiError;
use flocker_manifest::project::{Origin, VolumeSource};
use flocker_manifest::{Deployment, PolicyDraft, ServiceDraft, VolumeDraft};
use flocker_model::{Failover, InitialContent, MountSource, ProjectVolume, VolumePart};

use super::super::bad;
use super::Resolver;
use super::groups::{Component, mount};
use super::homes::{Home, root_member, source_name};
use super::identity::default_name;
use super::names::fit;
use crate::deploy::mounts_whole;

impl Resolver<'_> {
    /// Lays out a group of this project, and returns the key that its volume goes by.
    pub(super) fn form_own(
        &mut self,
        component: &Component,
        found: &BTreeMap<&Name, Home>,
        drafts: &BTreeMap<Name, PolicyDraft>,
        deployment: &mut Deployment,
    ) -> Result<Name, ApiError> {
        let Component { services, keys, .. } = component;
        let in_root = found.iter().find(|(_, home)| home.member.is_none()).map(|(key, _)| *key);
        let is_local = |key: &Name| matches!(self.source(key), Some(VolumeSource::Local(_)));
        let has_members = keys.len() > 1
            || keys.iter().any(is_local)
            || found.values().any(|it| it.member.is_some());
        let volume = found.values().next().map(|home| &home.volume);
        let outsiders = volume.map(|it| self.outsiders(it, deployment)).unwrap_or_default();
        if let (true, Some(key), Some(other)) = (has_members, in_root, outsiders.first()) {
            return Err(bad(format!(
                "volume {key} would become part of a group, but service {} mounts it directly",
                other.name
            ))
            .hint(format!("remove that service first: flocker service rm {}", other.name)));
        }
        let seeds = self.record_details(keys, found, has_members);
        let leader = leader(component, found, &self.existing_keys, drafts, deployment)?;
        // A name that the file gives is not the project's to choose.
        if let Some(given) = self.given_name(&leader).cloned() {
            self.record.volumes.insert(leader.clone(), volume.cloned().unwrap_or(given));
        }
        let root =
            in_root.cloned().or_else(|| root_member(&self.record, volume?)).filter(|_| has_members);
        let members =
            keys.iter().map(|key| (key.clone(), has_members.then(|| key.clone()))).collect();
        let is_alone =
            !has_members && services.len() == 1 && outsiders.iter().all(|it| mounts_whole(it));
        let mut policy = merged(keys, drafts)?;
        let runs_hooks = hook_runner(services, drafts, deployment);
        for index in services {
            let draft = &mut deployment.services[*index];
            if services.len() > 1 && self.sets.contains_key(&draft.name) {
                return Err(bad(format!(
                    "service {} has several instances, and shares a volume",
                    draft.name
                ))
                .hint("define a service for each instance"));
            }
            // A service of another file that has the volume to itself is found when the volume is named.
            rewrite(
                draft,
                &members,
                &seeds,
                root.as_ref(),
                is_alone && (outsiders.is_empty() || self.given_name(&leader).is_none()),
            )?;
            draft.volume = Some(leader.clone());
            if let Some(options) = draft.engine.options_mut() {
                options.runs_hooks = runs_hooks == Some(*index);
            }
        }
        let was_pinned = volume.is_some_and(|it| self.users(it).any(|it| it.options().pinned));
        if outsiders.iter().any(|it| it.options().pinned)
            || services.iter().any(|index| deployment.services[*index].engine.options().pinned)
        {
            policy.failover = Some(Failover::Manual);
        } else if was_pinned {
            policy.failover = policy.failover.or(Some(Failover::Auto));
        }
        deployment.volumes.push(VolumeDraft { name: leader.clone(), policy });
        Ok(leader)
    }

    /// Records what is known of each volume, and returns what those with local files are populated from.
    fn record_details(
        &mut self,
        keys: &BTreeSet<Name>,
        found: &BTreeMap<&Name, Home>,
        is_member: bool,
    ) -> BTreeMap<Name, InitialContent> {
        let mut seeds = BTreeMap::new();
        for key in keys {
            let before = self
                .record
                .volume_details
                .remove(key)
                .filter(|_| found.contains_key(key))
                .unwrap_or_default();
            let (mut seed, source) = (before.seed.clone(), self.source(key).cloned());
            if let Some(VolumeSource::Local(files)) = &source
                && let (Some(bundle), Origin::Path(path)) = (&files.bundle, &files.origin)
            {
                if found.contains_key(key) && seed.as_ref() != Some(bundle) {
                    self.warnings.push(format!(
                        "{} has changed since it was copied into volume {key}. The volume gets the changes unless a \
                         service has changed one of the same files; then use 'flocker sync', or mount the path with ':ro'",
                        path.display()
                    ));
                }
                seed = Some(bundle.clone());
            }
            // If the path is gone, nothing changes for the services.
            seeds.extend(seed.clone().map(|id| (key.clone(), InitialContent::Bundle(id))));
            let details = ProjectVolume {
                is_member,
                was_root: before.was_root
                    || (is_member && found.get(key).is_some_and(|it| it.member.is_none())),
                seed,
                path: self.volumes.paths.get(key).cloned().or(before.path),
                name: self.volumes.names.get(key).cloned().or(before.name).filter(|name| {
                    source.as_ref().and_then(source_name).is_some()
                        || *name != default_name(&self.record.name, key)
                }),
                external: matches!(source, Some(VolumeSource::External(_)))
                    || (before.external && !self.volumes.declared.contains(key)),
            };
            self.record
                .volume_details
                .extend((details != ProjectVolume::default()).then(|| (key.clone(), details)));
        }
        seeds
    }
}

/// The key that a group's volume goes by: one that it has already, or else a new one.
fn leader(
    Component { services, keys, .. }: &Component,
    found: &BTreeMap<&Name, Home>,
    recorded: &BTreeSet<Name>,
    drafts: &BTreeMap<Name, PolicyDraft>,
    deployment: &Deployment,
) -> Result<Name, ApiError> {
    let first = services.first().map(|index| &deployment.services[*index].name);
    let generated = first
        .filter(|_| keys.len() > 1)
        .and_then(|it| Name::new(fit(&format!("{it}-volumes"))).ok())
        .filter(|it| !drafts.contains_key(it) && !recorded.contains(it));
    let known = found.keys().next().map(|key| (*key).clone());
    let leader = known.or(generated).or_else(|| keys.first().cloned());
    leader.ok_or_else(|| ApiError::internal("a group without volumes"))
}

/// Which of a group's several services runs its snapshot hooks: the first that writes to a volume with hooks.
fn hook_runner(
    services: &BTreeSet<usize>,
    drafts: &BTreeMap<Name, PolicyDraft>,
    deployment: &Deployment,
) -> Option<usize> {
    let has_hooks = |key: &Name| {
        drafts.get(key).is_some_and(|it| {
            [&it.before_snapshot, &it.after_snapshot].into_iter().flatten().any(|it| !it.is_empty())
        })
    };
    let writes = |index: &&usize| {
        let draft = &deployment.services[**index];
        let mounts = draft.engine.options().mounts.iter().filter(|it| !it.read_only);
        let members = mounts.filter_map(|it| it.part()?.member.as_ref());
        !draft.engine.options().job && members.chain(&draft.volume).any(has_hooks)
    };
    services.iter().find(writes).copied().filter(|_| services.len() > 1)
}

/// Points a service's mounts at where their volumes are in its group. If it `is_alone` there with one plain
/// mount, it gets the form of release 0.1, so that nothing changes for a service that has that.
pub(super) fn rewrite(
    draft: &mut ServiceDraft,
    members: &BTreeMap<Name, Option<Name>>,
    seeds: &BTreeMap<Name, InitialContent>,
    root_member: Option<&Name>,
    is_alone: bool,
) -> Result<(), ApiError> {
    if draft.engine.container().is_none() {
        let text =
            format!("service {} has no image, so it cannot be part of a volume group", draft.name);
        return if is_alone { Ok(()) } else { Err(bad(text).hint("give it its own volume")) };
    }
    if let Some(key) = draft.volume.take() {
        let target = std::mem::take(&mut draft.volume_path);
        mount(draft, key, target, false);
    }
    let Some(options) = draft.engine.options_mut() else { return Ok(()) };
    options.root_member = root_member.cloned();
    options.mounts.sort_by(|a, b| a.target.cmp(&b.target));
    for mount in &mut options.mounts {
        if let MountSource::Volume(part) = &mut mount.source
            && let Some(key) = part.member.take()
        {
            part.member = members.get(&key).cloned().flatten();
            part.initial = seeds.get(&key).unwrap_or(&part.initial).clone();
        }
    }
    if let ([only], true) = (&options.mounts[..], is_alone)
        && !only.read_only
        && only.part() == Some(&VolumePart::default())
    {
        draft.volume_path = options.mounts.remove(0).target;
    }
    Ok(())
}

/// One policy for a group. Its volumes must not contradict one another.
fn merged(
    keys: &BTreeSet<Name>,
    drafts: &BTreeMap<Name, PolicyDraft>,
) -> Result<PolicyDraft, ApiError> {
    let internal = |error: serde_json::Error| ApiError::internal(error.to_string());
    let mut fields: BTreeMap<String, (serde_json::Value, &Name)> = BTreeMap::new();
    for (key, draft) in keys.iter().filter_map(|key| Some((key, drafts.get(key)?))) {
        let serde_json::Value::Object(own) = serde_json::to_value(draft).map_err(internal)? else {
            continue;
        };
        for (field, value) in own.into_iter().filter(|(_, value)| !value.is_null()) {
            let (known, of) = fields.entry(field.clone()).or_insert_with(|| (value.clone(), key));
            if *known != value {
                let field = field.trim_end_matches("_ms").replace('_', "-");
                return Err(bad(format!("volumes {of} and {key} are in one group, and have different values for '{field}'"))
                    .hint("a group has one policy: set it on one of its volumes"));
            }
        }
    }
    serde_json::from_value(fields.into_iter().map(|(field, (value, _))| (field, value)).collect())
        .map_err(internal)
}
