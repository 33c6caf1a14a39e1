//! Finds volumes that the file now has under another key, so that no service starts on an empty or stale copy
//! of data that the project has.

use std::path::Path;

use flocker_base::Name;
use flocker_gossip::model::MountSource;

use super::{Resolver, bad};
use crate::api::ApiError;
use crate::manifest::Deployment;
use crate::manifest::project::VolumeSource;

/// The rest of a relative path, if it is `outer` or lies below that.
fn below<'a>(path: &'a str, outer: &str) -> Option<&'a Path> {
    Path::new(path).strip_prefix(outer).ok().filter(|rest| !rest.starts_with(".."))
}

impl Resolver<'_> {
    /// Points the mounts of a new key at the recorded volume that has its `name`, or that contains its path.
    pub(super) fn find_renamed(&self, deployment: &mut Deployment) -> Result<(), ApiError> {
        let (storage, known) = (&self.request.project.storage, &self.record.volume_details);
        for (key, source) in
            storage.volumes.iter().filter(|(key, _)| !self.record.volumes.contains_key(*key))
        {
            if let VolumeSource::Named(name) | VolumeSource::External(name) = source
                && let Some((old, _)) = known.iter().find(|(_, it)| it.name.as_ref() == Some(name))
            {
                return Err(bad(format!(
                    "volume {name} has the key {old} in this project, and cannot get the key {key}"
                ))
                .hint(format!("name it {old} in the file")));
            }
            let Some(path) = storage.local_paths.get(key) else { continue };
            let paths = || known.iter().filter_map(|(key, it)| Some((key, it.path.as_deref()?)));
            if let Some((outer, rest)) =
                paths().find_map(|(key, outer)| Some((key, below(path, outer)?)))
            {
                redirect(deployment, key, outer, rest);
            } else if let Some((inner, inner_path)) =
                paths().find(|(_, inner)| below(inner, path).is_some())
            {
                return Err(bad(format!("./{path} contains ./{inner_path}, whose data is in volume {inner} and no longer in the local directory"))
                    .hint(format!("mount ./{inner_path} and the other directories one by one")));
            }
        }
        Ok(())
    }
}

/// Replaces the volume `from` with this directory of the volume `to`.
fn redirect(deployment: &mut Deployment, from: &Name, to: &Name, directory: &Path) {
    deployment.volumes.retain(|it| it.name != *from);
    let options = deployment.services.iter_mut().filter_map(|it| it.engine.options_mut());
    for mount in options.flat_map(|it| &mut it.mounts) {
        if let MountSource::Volume(part) = &mut mount.source
            && part.member.as_ref() == Some(from)
        {
            part.member = Some(to.clone());
            part.subpath = directory
                .join(&part.subpath)
                .display()
                .to_string()
                .trim_end_matches('/')
                .to_owned();
        }
    }
}
