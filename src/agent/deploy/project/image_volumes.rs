//! Keeps the data in an image's `VOLUME` that the file does not mount, or warns that it is not kept.

use std::collections::BTreeMap;
use std::path::Path;

use flocker_base::Name;
use flocker_gossip::model::ContainerSpec;
use serde_json::Value;

use super::names::fit;
use super::{Resolver, bad};
use crate::api::ApiError;
use crate::manifest::{Deployment, ServiceDraft, VolumeDraft};

/// The `VOLUME` paths of each image, or why it could not be inspected. An image without an entry was
/// not looked for.
pub type ImageVolumes = BTreeMap<String, Result<Vec<String>, String>>;

impl Resolver<'_> {
    /// Adds a volume `SERVICE-data` to the services that qualify for one.
    pub(super) fn add_image_volumes(
        &mut self,
        deployment: &mut Deployment,
        images: &ImageVolumes,
    ) -> Result<(), ApiError> {
        for draft in &mut deployment.services {
            let Some(container) = draft.engine.container() else { continue };
            let (name, image) = (&draft.name, &container.image);
            let found = images.get(image);
            let key = Name::new(fit(&format!("{name}-data"))).ok();
            let key = key.filter(|key| deployment.volumes.iter().all(|it| it.name != *key));
            if let Some(key) = key
                && let Some(path) = self.implicit_path(draft, container, &key, found)?
            {
                deployment.volumes.push(VolumeDraft::with_defaults(key.clone()));
                (draft.volume, draft.volume_path) = (Some(key), path);
            }
            match found {
                Some(Ok(paths)) => {
                    let lost = paths.iter().filter(|path| !is_covered(draft, container, path));
                    self.warnings.extend(lost.map(|path| not_kept(draft, image, path)));
                }
                Some(Err(why)) => self.warnings.push(format!(
                    "service {name}: image {image} could not be inspected ({why}). If it has a \
                     VOLUME that the file does not mount, data there is not kept: pull the image \
                     and deploy again to find out"
                )),
                None => {}
            }
        }
        Ok(())
    }

    /// Where the service has, or gets, the volume `key`.
    fn implicit_path(
        &self,
        draft: &ServiceDraft,
        container: &ContainerSpec,
        key: &Name,
        found: Option<&Result<Vec<String>, String>>,
    ) -> Result<Option<String>, ApiError> {
        if draft.volume.is_some() || draft.instances.is_some_and(|count| count != 1) {
            return Ok(None);
        }
        let existing = &self.mesh.existing;
        let kept = self.record.volumes.get(key).and_then(|name| existing.volumes.get(name));
        let name = self.record.services.get(&draft.name);
        if let Some(old) = name.and_then(|name| existing.services.get(name)) {
            let mount = old.volume.as_ref().filter(|it| Some(it.volume) == kept.map(|it| it.id));
            return Ok(mount.map(|it| it.path.clone()));
        }
        match (found, kept) {
            (Some(Ok(paths)), _) => Ok(match paths.as_slice() {
                [path] if is_mountable(path) && !is_covered(draft, container, path) => {
                    Some(path.trim_end_matches('/').to_owned())
                }
                _ => None,
            }),
            (Some(Err(why)), Some(volume)) => Err(bad(format!(
                "service {} has data in volume {}, and its image, which says where to mount it, \
                 could not be inspected: {why}",
                draft.name, volume.name
            ))
            .hint(format!("pull {} on this node and deploy again", container.image))),
            _ => Ok(None),
        }
    }
}

fn not_kept(draft: &ServiceDraft, image: &str, path: &str) -> String {
    let name = &draft.name;
    let advice = if draft.volume.is_some() {
        "a service has one volume, so mount that at a directory above it if the data matters"
    } else {
        "to keep it, mount a named volume there; a running service must first be removed with \
         'flocker service rm'"
    };
    format!(
        "service {name}: data at {path}, a VOLUME of image {image}, is not kept when the container \
         restarts or moves; {advice}"
    )
}

fn is_mountable(path: &str) -> bool {
    let mut parts = path.trim_end_matches('/').split('/');
    parts.next() == Some("")
        && parts.clone().next().is_some()
        && parts.all(|part| !matches!(part, "" | "." | ".."))
}

/// Whether the file says what is at this path: the service's volume, a tmpfs or a bind mount.
fn is_covered(draft: &ServiceDraft, container: &ContainerSpec, path: &str) -> bool {
    let (path, host) = (Path::new(path), &container.options.host_config);
    let list = |field: &str| host.get(field).and_then(Value::as_array).into_iter().flatten();
    let tmpfs = host.get("Tmpfs").and_then(Value::as_object).into_iter().flat_map(|it| it.keys());
    let binds = list("Binds").filter_map(|it| it.as_str()?.split(':').nth(1));
    let mounts = list("Mounts").filter_map(|it| it.get("Target")?.as_str());
    (draft.volume.is_some() && path.starts_with(&draft.volume_path))
        || tmpfs.map(String::as_str).chain(binds).chain(mounts).any(|it| Path::new(it) == path)
}
