//! Keeps the data in an image's `VOLUME`, or a known database's directory, that the file does not mount,
//! or warns that it is not kept.

use std::collections::BTreeMap;
use std::path::Path;

use flocker_manifest::project::anonymous_key;
use flocker_manifest::{Deployment, ServiceDraft};
use flocker_model::InitialContent;
use serde_json::Value;

use super::{Resolver, adoption, databases, groups};
use crate::image_layout::ImageLayout;
use crate::model::Decode as _;

/// The `VOLUME` paths of each image, or why it could not be inspected. An image without an entry was
/// not looked for.
pub type ImageVolumes = BTreeMap<String, Result<Vec<String>, String>>;

/// The same with each image's whole layout.
pub type Images = BTreeMap<String, Result<ImageLayout, String>>;

/// The `VOLUME` of PostgreSQL 18 and later. It holds no data outside `PGDATA`.
const POSTGRES_HOME: &str = "/var/lib/postgresql";

pub(super) fn layouts(images: &ImageVolumes) -> Images {
    let layout = |volumes| ImageLayout { volumes, ..ImageLayout::default() };
    images.iter().map(|(image, found)| (image.clone(), found.clone().map(layout))).collect()
}

impl Resolver<'_> {
    /// Mounts an anonymous volume at each path that is to be kept.
    pub(super) fn add_image_volumes(&mut self, deployment: &mut Deployment, images: &Images) {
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

    fn kept_paths(&mut self, draft: &ServiceDraft, images: &Images) -> Vec<String> {
        let Some(image) = draft.engine.container().map(|it| &it.image) else { return Vec::new() };
        let name = &draft.name;
        let before = self.record.image_volumes.get(name).cloned().unwrap_or_default();
        let mut paths = match images.get(image) {
            Some(Ok(layout)) => self.data_paths(draft, layout, &before),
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
        let declared = images.get(image).into_iter().flatten().flat_map(|layout| &layout.volumes);
        let is_declared =
            |path: &str| declared.clone().any(|volume| Path::new(volume) == Path::new(path));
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
            let mounted = self.mounted.get(name);
            let is_new = |path: &&String| {
                old.is_some()
                    && !before.contains(path)
                    && mounted.is_none_or(|all| !all.contains_key(*path))
            };
            self.warnings.extend(paths.iter().filter(is_new).filter(|path| !is_declared(path)).map(|path| {
                format!("service {name}: {path} gets a new volume; this update discards what its container has there, as under Docker Compose")
            }));
            return paths;
        };
        // As in Compose, a `VOLUME` takes over the volume that the file no longer mounts there.
        let mounted = self.mounted.get(name).filter(|_| !several && !self.uses_foreign(draft));
        let had_volume = |path: &String| mounted.and_then(|all| all.get(path)?.key()).is_some();
        let (kept, lost): (Vec<_>, Vec<_>) =
            paths.into_iter().partition(|path| before.contains(path) || had_volume(path));
        self.warnings.extend(lost.iter().map(|path| {
            let what = if is_declared(path) {
                format!(
                    "a VOLUME of image {image}, is not kept when the container restarts or moves"
                )
            } else {
                "its database's directory, is not kept when the container moves or is updated"
                    .to_owned()
            };
            format!("service {name}: data at {path}, {what}: {why}")
        }));
        kept
    }

    /// The paths at which a service's image keeps data. Those in `before` have a volume already.
    fn data_paths(
        &self,
        draft: &ServiceDraft,
        layout: &ImageLayout,
        before: &[String],
    ) -> Vec<String> {
        let mut paths: Vec<_> =
            layout.volumes.iter().map(|path| path.trim_end_matches('/').to_owned()).collect();
        let Some(directory) = databases::data_directory(draft, layout) else {
            // A database that a script now starts is not recognized, and must not lose its volume.
            for path in before.iter().filter(|path| databases::is_usual_directory(path, layout)) {
                if !paths.contains(path) {
                    paths.push(path.clone());
                }
            }
            return paths;
        };
        let mounted = self.mounted.get(&draft.name);
        match self.innermost_mount(draft, &directory) {
            Some((target, _)) if Path::new(&target).starts_with(POSTGRES_HOME) => {
                let has_volume = |path: &String| {
                    before.contains(path) || mounted.is_some_and(|all| all.contains_key(path))
                };
                paths.retain(|path| path != POSTGRES_HOME || has_volume(path));
            }
            None if paths.iter().all(|path| !Path::new(&directory).starts_with(path)) => {
                paths.push(directory);
            }
            _ => {}
        }
        paths
    }

    /// Whether the file says what is at this path, or a volume that is populated from the image contains it.
    fn is_covered(&self, draft: &ServiceDraft, path: &str) -> bool {
        self.innermost_mount(draft, path).is_some_and(|(target, is_populated)| {
            is_populated || Path::new(&target) == Path::new(path)
        })
    }

    /// The target of the mount that contains a path, and whether it is populated from the image.
    fn innermost_mount(&self, draft: &ServiceDraft, path: &str) -> Option<(String, bool)> {
        let path = Path::new(path);
        let options = draft.engine.options();
        let mirrors = options.mirrors().reads;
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
        let others = others.chain(mirrors.keys().map(String::as_str));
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
        innermost.map(|(target, is_populated)| (target.to_owned(), is_populated))
    }
}

fn is_mountable(path: &str) -> bool {
    let mut parts = path.split('/');
    parts.next() == Some("")
        && parts.clone().next().is_some()
        && parts.all(|part| !matches!(part, "" | "." | ".."))
}
