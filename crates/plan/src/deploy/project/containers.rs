//! Completes and checks the options of a project's containers: deployed files, restart policies and secrets.

use flocker_documents::ApiError;
use flocker_manifest::{Deployment, SecretDraft, SecretSource, SecretValue, ServiceDraft};
use flocker_model::{Behaviour, EngineKind, Mount, MountSource, RestartPolicy, ServiceSpec};

use super::super::bad;
use super::{Resolver, adoption};
use crate::model::Decode as _;

impl Resolver<'_> {
    /// A secret whose variable is not set keeps its stored value. The deployment has the mesh's names.
    pub(super) fn keep_unset_secrets(&self, deployment: &mut Deployment) -> Result<(), ApiError> {
        for SecretDraft { name, source } in &mut deployment.secrets {
            let SecretSource::Environment(variable) = &*source else { continue };
            *source = if self.mesh.secrets.contains(name) {
                SecretSource::External
            } else if self.request.plan {
                // A plan shows that it would be created, and never its value.
                SecretSource::Value(SecretValue::new(variable.clone().into_bytes()))
            } else {
                let text =
                    format!("secret {name}: the variable {} is not set", variable.escape_debug());
                return Err(bad(text).hint("set it in the shell or in .env"));
            };
        }
        Ok(())
    }

    /// A deployed service keeps its variables, and is not restarted to inherit a check's timing.
    fn keep_behaviour(&self, draft: &mut ServiceDraft, old: Option<&ServiceSpec>) {
        let EngineKind::Container(new) = &mut draft.engine else { return };
        new.options.change_behaviour(|behaviour| {
            if self.mesh.old_node.is_some() {
                *behaviour = Behaviour::default();
            } else if let Some(old) = old.and_then(|old| old.engine.container()) {
                let before = old.options.setup();
                behaviour.plain &= before.plain;
                if !before.plain && before.inherited.is_empty() && old.check == new.check {
                    behaviour.inherited.clear();
                }
            }
            behaviour.recognized = None;
            let renamed = behaviour.optional.iter().filter_map(|key| self.record.services.get(key));
            behaviour.optional = renamed.cloned().collect();
        });
    }

    /// The deployment still has the names of the file.
    pub(super) fn complete_containers(&self, deployment: &mut Deployment) -> Result<(), ApiError> {
        for draft in &mut deployment.services {
            let name = draft.name.clone();
            let old = self
                .record
                .services
                .get(&name)
                .and_then(|it| self.mesh.services(it).first().copied());
            // Release 0.1 restarts whatever names no policy. What it deployed is not restarted to change that.
            let as_before = old.is_some_and(|old| {
                old.options().restart == RestartPolicy::Always
                    && !old.options().setup().plain
                    && adoption::same_command(draft, old)
            });
            // A server with several instances is restarted under any policy, so it is not replaced to store another.
            let stays_server = draft.instances > Some(1)
                && !draft.engine.options().job
                && old.is_some_and(|old| {
                    old.options().restart == RestartPolicy::Always
                        && self.mesh.servers.contains(&old.name)
                        && adoption::same_command(draft, old)
                });
            self.keep_behaviour(draft, old);
            let Some(options) = draft.engine.options_mut() else { continue };
            if stays_server
                || (options.restart == RestartPolicy::Unset
                    && (as_before || self.mesh.old_node.is_some()))
            {
                options.restart = RestartPolicy::Always;
            }
            for file in self.request.project.storage.files.iter().filter(|it| it.service == name) {
                let unsent =
                    || bad(format!("service {name}: the files for {} were not sent", file.target));
                let source = MountSource::Files(file.files.bundle.clone().ok_or_else(unsent)?);
                options.mounts.push(Mount { source, target: file.target.clone(), read_only: true });
            }
            options.check().map_err(|error| bad(format!("service {name}: {error}")))?;
        }
        Ok(())
    }
}
