//! Names the new databases that restart once, so that their logs can be split off. Pure.

use flocker_manifest::{Deployment, ServiceDraft};

use super::{Images, Resolver};
use crate::servers::{may_restart_when_new, runs_plainly};

impl Resolver<'_> {
    pub(super) fn first_restarts(&self, resolved: &Deployment, images: &Images) -> Vec<String> {
        let restarts = |draft: &&ServiceDraft| {
            let Some(container) = draft.engine.container() else { return false };
            let image = images.get(&container.image).and_then(|layout| layout.as_ref().ok());
            draft.volume.is_some()
                && self.mesh.services(&draft.name).is_empty()
                && may_restart_when_new(container, &draft.command)
                && runs_plainly(container, &draft.command, image)
        };
        let note = |draft: &ServiceDraft| {
            format!(
                "{} restarts once before its first client if its database is new, \
                 so that its log can leave the pool",
                draft.name
            )
        };
        resolved.services.iter().filter(restarts).map(note).collect()
    }
}
