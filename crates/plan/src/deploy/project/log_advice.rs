//! Suggests `log-directory` for PostgreSQL. Pure.

use std::path::Path;

use flocker_manifest::project::VolumeSource;
use flocker_manifest::{Deployment, ServiceDraft};

use super::{Images, Resolver, adoption, databases};
use crate::model::Decode as _;

impl Resolver<'_> {
    /// A plan always has the advice, and a deployment only for a server that is new or changed.
    pub(super) fn log_advice(&self, resolved: &Deployment, images: &Images) -> Vec<String> {
        let rules_out = |draft: &ServiceDraft| {
            let options = draft.engine.options();
            options.ensemble().is_some()
                || options.log_directory().is_some()
                || options.setup().plain_directory == Some(true)
        };
        let is_due = |draft: &ServiceDraft| {
            let deployed = self.mesh.services(&draft.name);
            let is_known = deployed.iter().any(|old| adoption::same_command(draft, old));
            let mut group = resolved.services.iter().filter(|other| other.volume == draft.volume);
            (self.request.plan || !is_known) && !group.any(rules_out)
        };
        let both = self.request.project.deployment.services.iter().zip(&resolved.services);
        both.filter_map(|(written, draft)| self.advice(written, images).filter(|_| is_due(draft)))
            .collect()
    }

    /// `draft` has the names of the file.
    fn advice(&self, draft: &ServiceDraft, images: &Images) -> Option<String> {
        let container = draft.engine.container()?;
        let log = databases::postgres_log(draft, images.get(&container.image)?.as_ref().ok()?)?;
        let (target, _) = self.innermost_mount(draft, &log)?;
        let below = Path::new(&log).strip_prefix(&target).ok()?;
        let (key, path) = if draft.volume_path == target {
            (draft.volume.as_ref()?, below.to_owned())
        } else {
            let part = container.options.mounts.iter().find(|own| own.target == target)?.part()?;
            (part.member.as_ref()?, Path::new(&part.subpath).join(below))
        };
        let source = self.request.project.storage.volumes.get(key);
        let is_named = !matches!(source, Some(VolumeSource::Anonymous | VolumeSource::Local(_)));
        (is_named && below.file_name().is_some()).then(|| {
            format!(
                "{} commits faster if volume {key} has 'x-flocker: {{log-directory: {}}}'",
                draft.name,
                path.display()
            )
        })
    }
}
