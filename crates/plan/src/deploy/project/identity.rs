//! Finds the volume of the project's record that each volume of the file stands for. Pure.
//!
//! As in Docker Compose, a key does not identify a volume. Its `name` does, which defaults to
//! `PROJECT_KEY`; a bind mount is identified by its path, and an anonymous volume by what its service
//! had at its target. A key of the record never changes, because a group's directories go by it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use flocker_base::Name;
use flocker_documents::ApiError;
use flocker_manifest::project::VolumeSource;
use flocker_manifest::{Deployment, VolumeDraft};
use flocker_model::{MountSource, ProjectSpec};

use super::super::bad;
use super::Resolver;
use super::mounts::{Place, relative};
use super::names::fit;

/// The file's volumes, by their keys in the record.
#[derive(Debug, Default)]
pub(super) struct Volumes {
    /// Those that the file defines, unlike the volumes of its images.
    pub(super) declared: BTreeSet<Name>,
    pub(super) sources: BTreeMap<Name, VolumeSource>,
    pub(super) paths: BTreeMap<Name, String>,
    /// The identities that the keys do not imply.
    pub(super) names: BTreeMap<Name, Name>,
    /// The record's key for each key of the file that differs from it.
    pub(super) aliases: BTreeMap<Name, Name>,
}

/// For each key of the file, the record's key and the directory in that volume.
type Matches = BTreeMap<Name, (Name, PathBuf)>;

/// Compose's default name of a project's volume.
pub fn default_name(project: &Name, key: &Name) -> Name {
    let name = format!("{project}-{key}");
    Name::new(name.as_str())
        .or_else(|_too_long| Name::new(fit(&name)))
        .unwrap_or_else(|_| key.clone())
}

/// The name that identifies a recorded volume.
pub fn identity(project: &ProjectSpec, key: &Name) -> Name {
    let given = project.volume_details.get(key).and_then(|details| details.name.clone());
    given.unwrap_or_else(|| default_name(&project.name, key))
}

/// The rest of a relative path, if it is `outer` or lies below that.
fn below<'a>(path: &'a str, outer: &str) -> Option<&'a Path> {
    Path::new(path).strip_prefix(outer).ok().filter(|rest| !rest.starts_with(".."))
}

impl Resolver<'_> {
    pub(super) fn identity(&self, key: &Name) -> Name {
        identity(&self.record, key)
    }

    /// Gives the deployment's volumes their keys in the record.
    pub(super) fn identify_volumes(&mut self, deployment: &mut Deployment) -> Result<(), ApiError> {
        let mounts = deployment.services.iter().flat_map(|draft| &draft.engine.options().mounts);
        let mounted = mounts.filter_map(|mount| mount.part()?.member.clone());
        let keys: BTreeSet<Name> =
            deployment.volumes.iter().map(|own| own.name.clone()).chain(mounted).collect();
        let mut matches = Matches::new();
        for key in &keys {
            matches.extend(self.exact_match(key, deployment).map(|found| (key.clone(), found)));
        }
        // An anonymous volume gets only what nothing else claims.
        let (anonymous, others): (Vec<_>, Vec<_>) =
            keys.iter().partition(|key| self.is_anonymous(key));
        for key in others.into_iter().chain(anonymous) {
            if !matches.contains_key(key)
                && let Some(found) = self.likely_match(key, deployment, &matches)?
            {
                matches.insert(key.clone(), (found, PathBuf::new()));
            }
        }
        // Keys with the same name share a volume, which is external if one of them says so.
        let (external, others): (Vec<_>, Vec<_>) =
            keys.iter().partition(|key| self.is_external(key));
        for key in external.into_iter().chain(others) {
            if !matches.contains_key(key) {
                let own = match self.match_of_same_name(key, &matches) {
                    Some(shared) => shared.clone(),
                    None => self.new_key(key, &keys, &matches)?,
                };
                matches.insert(key.clone(), (own, PathBuf::new()));
            }
        }
        self.adopt_keys(&matches);
        rekey(deployment, &matches);
        Ok(())
    }

    fn file_source(&self, key: &Name) -> Option<&VolumeSource> {
        self.request.project.storage.volumes.get(key)
    }

    fn is_declared(&self, key: &Name) -> bool {
        self.request.project.deployment.volumes.iter().any(|draft| draft.name == *key)
    }

    /// The name that identifies a volume of the file. Bind mounts and anonymous volumes have none.
    fn file_name(&self, key: &Name) -> Option<Name> {
        match self.file_source(key) {
            Some(VolumeSource::Named(name) | VolumeSource::External(name)) => Some(name.clone()),
            Some(VolumeSource::Anonymous | VolumeSource::Local(_)) => None,
            None => self.is_declared(key).then(|| default_name(&self.record.name, key)),
        }
    }

    fn is_anonymous(&self, key: &Name) -> bool {
        self.file_name(key).is_none() && !self.request.project.storage.local_paths.contains_key(key)
    }

    fn is_external(&self, key: &Name) -> bool {
        matches!(self.file_source(key), Some(VolumeSource::External(_)))
    }

    /// The volume of another key that has the same name in the file.
    fn match_of_same_name<'m>(&self, key: &Name, matches: &'m Matches) -> Option<&'m Name> {
        let name = self.file_name(key)?;
        let found = matches.iter().find(|(other, _)| self.file_name(other).as_ref() == Some(&name));
        found.map(|(_, (own, _))| own)
    }

    pub(super) fn path_of(&self, key: &Name) -> Option<&str> {
        self.record.volume_details.get(key)?.path.as_deref()
    }

    /// Whether the cluster's volume of this name is the recorded one, or began as it.
    fn is_root_of(&self, key: &Name, volume: &Name) -> bool {
        self.record.volumes.get(key) == Some(volume)
            && self.record.volume_details.get(key).is_none_or(|own| !own.is_member || own.was_root)
    }

    fn exact_match(&self, key: &Name, deployment: &Deployment) -> Option<(Name, PathBuf)> {
        let recorded = || self.existing_keys.iter();
        if let Some(path) = self.request.project.storage.local_paths.get(key) {
            let containing = recorded()
                .filter(|own| !self.is_anothers_copy(key, own, deployment))
                .filter_map(|own| Some((own.clone(), below(path, self.path_of(own)?)?)));
            let innermost = containing.min_by_key(|(_, rest)| rest.components().count());
            return innermost.map(|(own, rest)| (own, rest.to_owned()));
        }
        let name = self.file_name(key)?;
        // A clone's file may compute other names than its source's, and still means the cloned data.
        let cloned = self.history.aliases.get(key).unwrap_or(key);
        let cloned = self.existing_keys.get(cloned).filter(|_| self.history.is_inherited);
        let named =
            || recorded().find(|own| self.path_of(own).is_none() && self.identity(own) == name);
        let is_external = self.is_external(key);
        let external = || recorded().find(|own| is_external && self.is_root_of(own, &name));
        cloned.or_else(named).or_else(external).map(|own| (own.clone(), PathBuf::new()))
    }

    /// A recorded volume that nothing else in the file means, and whose data Compose would use.
    fn likely_match(
        &self,
        key: &Name,
        deployment: &Deployment,
        matches: &Matches,
    ) -> Result<Option<Name>, ApiError> {
        let is_free = |own: &&Name| {
            self.existing_keys.contains(*own)
                && matches.iter().all(|(by, (taken, _))| taken != *own || self.is_anonymous(by))
        };
        let mut previous = self.previous_keys(key, deployment).into_iter().filter(is_free);
        if let Some(path) = self.request.project.storage.local_paths.get(key) {
            self.check_contains_none(path)?;
            let old = previous.find(|own| self.path_of(own).is_some());
            return old.map_or(Ok(None), |old| self.moved_directory(key, path, old));
        }
        let mut free =
            self.existing_keys.iter().filter(is_free).filter(|own| self.path_of(own).is_none());
        // The loader does not tell a `name` that equals the key from none.
        let found = match self.file_source(key) {
            Some(VolumeSource::Named(name)) => free.find(|own| {
                self.is_root_of(own, name)
                    || (*own == name && self.identity(own) == default_name(&self.record.name, own))
            }),
            Some(VolumeSource::External(_)) => None,
            None if self.is_declared(key) => free.find(|own| self.identity(own) == *key),
            _ => previous.next().or_else(|| {
                free.find(|own| self.identity(own) == default_name(&self.record.name, key))
            }),
        };
        Ok(found.cloned())
    }

    /// The recorded volumes that were last mounted where the file mounts this one.
    pub(super) fn previous_keys(&self, key: &Name, deployment: &Deployment) -> Vec<&Name> {
        let mut found = Vec::new();
        for draft in &deployment.services {
            let whole = draft.volume.as_ref().map(|own| (own, &draft.volume_path, ""));
            let parts = draft.engine.options().mounts.iter().filter_map(|mount| {
                let part = mount.part()?;
                Some((part.member.as_ref()?, &mount.target, part.subpath.as_str()))
            });
            for (own, target, subpath) in whole.into_iter().chain(parts) {
                let before = self.mounted.get(&draft.name);
                if let Some(Place::Own(old, old_subpath)) =
                    before.and_then(|all| all.get(target.trim_end_matches('/')))
                    && own == key
                    && subpath == old_subpath
                {
                    found.push(old);
                }
            }
        }
        found
    }

    fn check_contains_none(&self, path: &str) -> Result<(), ApiError> {
        let mut paths = self.existing_keys.iter().filter_map(|own| self.path_of(own));
        let Some(inner) = paths.find(|inner| *inner != path && below(inner, path).is_some()) else {
            return Ok(());
        };
        let (path, inner) = (relative(path), relative(inner));
        Err(bad(format!(
            "{path} contains {inner}, whose data is in a volume and no longer in the local directory"
        ))
        .hint(format!("mount {inner} and the other directories one by one")))
    }

    /// Under Compose, renaming a directory takes its data along. Only the user knows whether that was done.
    fn moved_directory(
        &self,
        key: &Name,
        path: &str,
        old: &Name,
    ) -> Result<Option<Name>, ApiError> {
        let is_missing = matches!(self.file_source(key), Some(VolumeSource::Local(files)) if files.bundle.is_none());
        let existed = self.record.volume_details.get(old).is_some_and(|own| own.seed.is_some());
        match self.request.adopt {
            Some(true) => return Ok(Some(old.clone())),
            None if !(is_missing && existed) => {}
            _ => return Ok(None),
        }
        let (path, before) = (relative(path), relative(self.path_of(old).unwrap_or_default()));
        Err(bad(format!(
            "{path} replaces {before}, but what services wrote to {before} is in a volume and not in \
             the local directory"
        ))
        .hint(format!(
            "if you renamed the directory, --adopt keeps that data as {path}; --no-adopt starts from \
             the local files of {path}"
        )))
    }

    /// The file's own key, unless another volume has it in the record.
    fn new_key(
        &self,
        key: &Name,
        keys: &BTreeSet<Name>,
        matches: &Matches,
    ) -> Result<Name, ApiError> {
        if !self.existing_keys.contains(key) {
            return Ok(key.clone());
        }
        let given = self.file_source(key).and_then(|_| self.file_name(key));
        let limit = self.record.volumes.len() + keys.len() + 2;
        let numbered =
            (2..=limit).filter_map(|number| Name::new(fit(&format!("{key}-v{number}"))).ok());
        let is_free = |new: &Name| {
            !self.record.volumes.contains_key(new)
                && !keys.contains(new)
                && matches.values().all(|(taken, _)| taken != new)
        };
        let mut candidates = given.into_iter().chain(numbered);
        candidates
            .find(is_free)
            .ok_or_else(|| bad(format!("volume {key}: no name is available for it")))
    }

    /// Files what the file says of each volume under its key in the record.
    fn adopt_keys(&mut self, matches: &Matches) {
        let mut volumes = Volumes::default();
        // Where several keys mean one volume, the one that the record has comes last, and wins.
        let (same, renamed): (Vec<_>, Vec<_>) =
            matches.iter().partition(|(key, (own, _))| *key == own);
        for (key, (own, directory)) in renamed.into_iter().chain(same) {
            if !directory.as_os_str().is_empty() {
                continue;
            }
            let (source, name) = (self.file_source(key).cloned(), self.file_name(key));
            let path = self.request.project.storage.local_paths.get(key).cloned();
            let is_new = !self.existing_keys.contains(own);
            if is_new && source.is_some() {
                // The entry of a volume that is gone must not name the new one.
                self.record.volumes.remove(own);
            }
            if key != own && (name.is_some() || path.is_some()) {
                volumes.aliases.insert(key.clone(), own.clone());
            }
            let name = name.filter(|_| is_new || source.is_some() || self.identity(own) != *key);
            let anonymous =
                (is_new && path.is_none()).then(|| default_name(&self.record.name, key));
            volumes.names.extend(name.or(anonymous).map(|name| (own.clone(), name)));
            volumes.declared.extend(self.is_declared(key).then(|| own.clone()));
            volumes.paths.extend(path.map(|path| (own.clone(), path)));
            volumes.sources.remove(own);
            volumes.sources.extend(source.map(|source| (own.clone(), source)));
        }
        self.volumes = volumes;
    }
}

fn rekey(deployment: &mut Deployment, matches: &Matches) {
    let mut drafts = BTreeMap::new();
    for draft in deployment.volumes.drain(..) {
        if let Some((own, directory)) = matches.get(&draft.name)
            && directory.as_os_str().is_empty()
            && (*own == draft.name || !drafts.contains_key(own))
        {
            drafts.insert(own.clone(), VolumeDraft { name: own.clone(), ..draft });
        }
    }
    deployment.volumes.extend(drafts.into_values());
    for draft in &mut deployment.services {
        if let Some((own, _)) = draft.volume.as_ref().and_then(|key| matches.get(key)) {
            draft.volume = Some(own.clone());
        }
        for mount in draft.engine.options_mut().into_iter().flat_map(|options| &mut options.mounts)
        {
            if let MountSource::Volume(part) = &mut mount.source
                && let Some((own, directory)) =
                    part.member.as_ref().and_then(|key| matches.get(key))
            {
                part.member = Some(own.clone());
                let subpath = directory.join(&part.subpath).display().to_string();
                subpath.trim_end_matches('/').clone_into(&mut part.subpath);
            }
        }
    }
}
