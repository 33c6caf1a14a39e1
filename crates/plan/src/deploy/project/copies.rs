//! Keeps each member with its own copy of a file that several mount. All copies have the same path. Pure.

use std::collections::BTreeSet;

use flocker_base::Name;
use flocker_documents::ProjectRequest;
use flocker_manifest::project::{Project, copy_key, is_copy_key};
use flocker_manifest::{Deployment, VolumeDraft};
use flocker_model::{MountSource, ProjectSpec};

use super::{Mesh, Resolver};

/// The request with copies of each file that has copies already, even if its users no longer seem to be members.
/// `None` if there are no such files.
pub(super) fn keep(
    request: &ProjectRequest,
    record: &ProjectSpec,
    mesh: &Mesh,
) -> Option<ProjectRequest> {
    let exists =
        |key| record.volumes.get(key).is_some_and(|it| mesh.existing.volumes.contains_key(it));
    let copies = record.volume_details.iter().filter(|(key, _)| is_copy_key(key) && exists(*key));
    let paths: BTreeSet<_> = copies.filter_map(|(_, it)| it.path.as_ref()).collect();
    let mut changed = (!paths.is_empty()).then(|| request.clone())?;
    let Project { deployment, storage, .. } = &mut changed.project;
    let local = request.project.storage.local_paths.iter();
    for (shared, path) in local.filter(|(key, path)| !is_copy_key(key) && paths.contains(path)) {
        let source = storage.volumes.remove(shared)?;
        storage.local_paths.remove(shared);
        deployment.volumes.retain(|it| it.name != *shared);
        for draft in &mut deployment.services {
            for mount in draft.engine.options_mut().into_iter().flat_map(|it| &mut it.mounts) {
                if let MountSource::Volume(part) = &mut mount.source
                    && part.member.as_ref() == Some(shared)
                {
                    let key = part.member.insert(copy_key(&draft.name, path)?);
                    storage.volumes.insert(key.clone(), source.clone());
                    storage.local_paths.insert(key.clone(), path.clone());
                    deployment.volumes.push(VolumeDraft::with_defaults(key.clone()));
                }
            }
        }
    }
    Some(changed)
}

impl Resolver<'_> {
    /// Whether `key` is a member's copy of a file, and the recorded volume holds that file for other services.
    pub(super) fn is_anothers_copy(
        &self,
        key: &Name,
        recorded: &Name,
        deployment: &Deployment,
    ) -> bool {
        let path = self.request.project.storage.local_paths.get(key).map(String::as_str);
        let mut mounts = self.mounted.values().flat_map(|all| all.values());
        is_copy_key(key)
            && key != recorded
            && self.path_of(recorded) == path
            && !self.previous_keys(key, deployment).contains(&recorded)
            && (is_copy_key(recorded) || mounts.any(|it| it.key() == Some(recorded)))
    }
}
