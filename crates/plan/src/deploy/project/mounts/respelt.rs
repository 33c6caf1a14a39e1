//! Refuses to give a service other data although its file has not changed. Pure.
//!
//! Releases up to 0.5 went by a path's spelling: an absolute path in the project's directory was a host path, and two
//! names of one directory were two volumes. And whether an absolute path is in the project's directory depends on
//! where the file is deployed from.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use flocker_base::Name;
use flocker_documents::ApiError;

use super::{Mounts, Place, relative};
use crate::deploy::bad;
use crate::deploy::project::Resolver;
use crate::model::{Decode as _, binds};

impl Resolver<'_> {
    pub(in crate::deploy::project) fn check_respelt(
        &self,
        planned: &BTreeMap<Name, Mounts>,
    ) -> Result<(), ApiError> {
        for (key, mounts) in &self.request.project.storage.respelt {
            let Some(new) = planned.get(key) else { continue };
            let name = self.record.services.get(key).unwrap_or(key);
            let deployed = self.mesh.services(name);
            for (target, written) in mounts {
                let old = self.mounted.get(key).and_then(|all| all.get(target));
                let is_bound = deployed
                    .iter()
                    .flat_map(|service| binds(service.options()))
                    .any(|bind| bind.source == written);
                match old {
                    Some(Place::Own(volume, _)) if old != new.get(target) => {
                        self.check_alias(key, written, volume)?;
                    }
                    _ if is_bound || matches!(old, Some(Place::Host(path)) if path == written) => {
                        let is_written = deployed.iter().any(|service| {
                            !service.stopped && service.options().host_paths().contains(written)
                        });
                        self.check_host_path(key, written, is_written)?;
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Refuses a host path in place of the files that were deployed for it.
    pub(in crate::deploy::project) fn check_deployed_paths(&self) -> Result<(), ApiError> {
        for draft in &self.request.project.deployment.services {
            let service = &draft.name;
            let Some(paths) = self.history.deployed_paths.get(service) else { continue };
            let bound = binds(draft.engine.options()).find(|bind| paths.contains(bind.source));
            if let Some(bind) = bound.filter(|_| self.request.adopt.is_none()) {
                let path = bind.source;
                return Err(bad(format!(
                    "service {service} has had the files that were deployed from {path}, but would \
                     now get that path of its node"
                ))
                .hint(
                    "to keep the deployed files, deploy from the project's directory, or write the \
                     path relative to it; to use the node's path, add --adopt",
                ));
            }
        }
        Ok(())
    }

    /// See [`History::deployed_paths`](crate::deploy::project::history::History::deployed_paths).
    pub(in crate::deploy::project) fn deployed_paths(&self) -> BTreeMap<Name, BTreeSet<String>> {
        let project = &self.request.project;
        let mut all = self.history.deployed_paths.clone();
        all.retain(|service, _| project.disabled_services.contains(service));
        for draft in &project.deployment.services {
            let written = project.storage.respelt.get(&draft.name).into_iter().flatten();
            let absolute = written.map(|(_, path)| path).filter(|path| path.starts_with('/'));
            all.insert(draft.name.clone(), absolute.cloned().collect());
        }
        all.retain(|_, paths| !paths.is_empty());
        all
    }

    fn check_host_path(
        &self,
        service: &Name,
        path: &str,
        is_written: bool,
    ) -> Result<(), ApiError> {
        // A copy of files that are being written would be neither whole nor current.
        if self.request.adopt.is_some() && !is_written {
            return Ok(());
        }
        let stop =
            if is_written { format!("run 'flocker stop {service}', ") } else { String::new() };
        Err(bad(format!(
            "service {service} has used {path} on its node, but that path is in the project's \
             directory, so the service would now get a copy of your local files"
        ))
        .hint(format!(
            "to deploy such a copy, {stop}make sure that this machine has the current files, and add \
             --adopt; to keep using the node's path, mount a volume with 'driver_opts: {{type: none, \
             o: bind, device: {path}}}'"
        )))
    }

    fn check_alias(&self, service: &Name, written: &str, volume: &Name) -> Result<(), ApiError> {
        let stored = self.path_of(volume).filter(|stored| Path::new(written).starts_with(stored));
        let Some(stored) = stored.filter(|_| self.existing_keys.contains(volume)) else {
            return Ok(());
        };
        if self.request.adopt.is_some() {
            return Ok(());
        }
        Err(bad(format!(
            "{} is another name of a directory of the project, but service {service} has its data \
             for that name in a volume of its own",
            relative(written)
        ))
        .hint(format!(
            "copy out what you need with 'flocker volume export -p {} {}', and add --adopt to give \
             the service that directory",
            self.record.name,
            relative(stored)
        )))
    }
}
