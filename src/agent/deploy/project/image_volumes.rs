//! Keeps the data in an image's `VOLUME` that the file does not mount, or warns that it is not kept.

use std::collections::BTreeMap;
use std::path::Path;

use flocker_gossip::model::InitialContent;
use serde_json::Value;

use super::{Resolver, adoption, groups};
use crate::manifest::project::anonymous_key;
use crate::manifest::{Deployment, ServiceDraft};

/// The `VOLUME` paths of each image, or why it could not be inspected. An image without an entry was
/// not looked for.
pub type ImageVolumes = BTreeMap<String, Result<Vec<String>, String>>;

impl Resolver<'_> {
    /// Mounts an anonymous volume at each path that is to be kept.
    pub(super) fn add_image_volumes(&mut self, deployment: &mut Deployment, images: &ImageVolumes) {
        let mut added = BTreeMap::new();
        for draft in &deployment.services {
            let paths = self.kept_paths(draft, images);
            let is_declared = |key: &_| deployment.volumes.iter().any(|it| it.name == *key);
            let keys = paths
                .iter()
                .map(|path| (anonymous_key(&draft.name, path, is_declared), path.clone()));
            added.insert(draft.name.clone(), keys.collect::<Vec<_>>());
            self.record.image_volumes.remove(&draft.name);
            self.record
                .image_volumes
                .extend((!paths.is_empty()).then(|| (draft.name.clone(), paths)));
        }
        for draft in &mut deployment.services {
            let from = self.request.project.storage.volumes_from.get(&draft.name).cloned();
            for (owner, read_only) in
                from.into_iter().flatten().chain([(draft.name.clone(), false)])
            {
                for (key, path) in added.get(&owner).into_iter().flatten() {
                    if !self.is_covered(draft, path) {
                        groups::mount(draft, key.clone(), path.clone(), read_only);
                    }
                }
            }
        }
    }

    fn kept_paths(&mut self, draft: &ServiceDraft, images: &ImageVolumes) -> Vec<String> {
        let Some(image) = draft.engine.container().map(|it| &it.image) else { return Vec::new() };
        let name = &draft.name;
        let before = self.record.image_volumes.get(name).cloned().unwrap_or_default();
        let mut paths = match images.get(image) {
            Some(Ok(paths)) => paths.iter().map(|it| it.trim_end_matches('/').to_owned()).collect(),
            Some(Err(why)) if before.is_empty() => {
                self.warnings.push(format!(
                    "service {name}: image {image} could not be inspected ({why}). If it has a VOLUME that the \
                     file does not mount, data there is not kept: pull the image and deploy again to find out"
                ));
                Vec::new()
            }
            _ => before.clone(),
        };
        paths.retain(|path| is_mountable(path) && !self.is_covered(draft, path));
        let old =
            self.record.services.get(name).and_then(|it| self.mesh.services(it).first().copied());
        let several = draft.engine.options().global
            || (draft.instances > Some(1) && !groups::has_volume(draft));
        let why = if several || old.is_some_and(|it| it.instances > 1) {
            "it has several instances"
        } else if self.uses_foreign(draft) {
            "it uses a volume of another project"
        } else if self.mesh.old_node.is_some() && (groups::has_volume(draft) || paths.len() > 1) {
            "a node runs release 0.1"
        } else if old.is_some_and(|old| adoption::same_command(draft, old)) {
            // A new, empty volume would take the place of what its container has there now.
            "it runs without a volume there; it gets one when it is changed, or removed and deployed again"
        } else {
            return paths;
        };
        // As in Compose, a `VOLUME` takes over the volume that the file no longer mounts there.
        let mounted = self.mounted.get(name).filter(|_| !several && !self.uses_foreign(draft));
        let had_volume = |path: &String| mounted.and_then(|all| all.get(path)?.key()).is_some();
        let (kept, lost): (Vec<_>, Vec<_>) =
            paths.into_iter().partition(|path| before.contains(path) || had_volume(path));
        self.warnings.extend(lost.iter().map(|path| {
            format!("service {name}: data at {path}, a VOLUME of image {image}, is not kept when the container restarts or moves: {why}")
        }));
        kept
    }

    /// Whether the file says what is at this path, or a volume that is populated from the image contains it.
    fn is_covered(&self, draft: &ServiceDraft, path: &str) -> bool {
        let (path, options) = (Path::new(path), draft.engine.options());
        let binds =
            options.host_config.get("Binds").and_then(Value::as_array).into_iter().flatten();
        let tmpfs = options
            .host_config
            .get("Tmpfs")
            .and_then(Value::as_object)
            .into_iter()
            .flat_map(|it| it.keys());
        let files = self.request.project.storage.files.iter().filter(|it| it.service == draft.name);
        let others =
            binds.filter_map(|it| it.as_str()?.split(':').nth(1)).chain(tmpfs.map(String::as_str));
        let others = others.chain(files.map(|it| it.target.as_str())).map(|target| (target, false));
        let parts = options.mounts.iter().map(|it| {
            (it.target.as_str(), it.part().is_some_and(|it| it.initial == InitialContent::Image))
        });
        let all = others
            .chain(parts)
            .chain(draft.volume.as_ref().map(|_| (draft.volume_path.as_str(), true)));
        let innermost = all
            .filter(|(target, _)| path.starts_with(target))
            .max_by_key(|(target, _)| target.len());
        innermost.is_some_and(|(target, contains)| contains || Path::new(target) == path)
    }
}

fn is_mountable(path: &str) -> bool {
    let mut parts = path.split('/');
    parts.next() == Some("")
        && parts.clone().next().is_some()
        && parts.all(|part| !matches!(part, "" | "." | ".."))
}
