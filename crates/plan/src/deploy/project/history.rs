//! What a project's last deployment was, beyond its record. The next deployment is compared with it.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_documents::VolumeLocation;
use flocker_documents::isolation::Mark;
use flocker_manifest::project::Project;
use flocker_model::ProjectSpec;
use serde::{Deserialize, Serialize};

use super::application::Fingerprint;
use super::files::Files;
use super::mounts::Mounts;

/// A project that release 0.2 deployed last has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// The project's directory, if the client reported it.
    pub directory: Option<String>,
    /// The Compose files that share the project's name.
    #[serde(skip_serializing_if = "Files::is_empty")]
    pub files: Files,
    /// The keys of the file's volumes that the record has under another key.
    pub aliases: BTreeMap<Name, Name>,
    /// The file's volumes that belong to other projects.
    pub foreign: BTreeMap<Name, VolumeLocation>,
    /// What each service mounted. It stands in for a service that has been removed.
    pub mounts: BTreeMap<Name, Mounts>,
    /// What each service ran, likewise.
    pub services: BTreeMap<Name, Fingerprint>,
    /// The relative paths that keep files from another checkout, each with its directory if known.
    pub checkouts: BTreeMap<String, Option<String>>,
    /// The absolute paths of each service that were in the project's directory, and were deployed from there.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub deployed_paths: BTreeMap<Name, BTreeSet<String>>,
    /// The volumes that `service rm` took out of the record.
    pub released: BTreeSet<Name>,
    /// The volumes that the first deployment copied files into. No bundle refills one that is emptied.
    pub copied: BTreeSet<Name>,
    /// The mark of a copy's services. It outlasts them, as their data does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub isolation: Option<Mark>,
    /// Whether the file says `placement: spread`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_spread: bool,
    /// False for a project that has run since release 0.3. Scripts may rely on its containers' names.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_compose_names: bool,
    /// Whether this is the history of a new clone's source.
    #[serde(skip)]
    pub is_inherited: bool,
}

impl History {
    /// Whether a service of the project was deleted from its file, and not only left out of this deployment.
    #[must_use]
    pub fn is_deleted(&self, key: &Name) -> bool {
        !self.services.contains_key(key) && !self.files.has(key)
    }

    /// Keeps what `last` knows of the services that this deployment leaves out, and of their volumes.
    pub fn carry_over(&mut self, last: &Self, project: &Project, record: &ProjectSpec) {
        let is_left_out = |key: &Name| project.disabled_services.contains(key);
        if last.is_inherited || !last.services.keys().chain(record.services.keys()).any(is_left_out)
        {
            return;
        }
        let is_absent = |key: &Name| project.deployment.volumes.iter().all(|own| own.name != *key);
        let old = last.clone();
        self.services.extend(old.services.into_iter().filter(|(key, _)| is_left_out(key)));
        self.mounts.extend(old.mounts.into_iter().filter(|(key, _)| is_left_out(key)));
        self.aliases.extend(old.aliases.into_iter().filter(|(key, _)| is_absent(key)));
        self.foreign.extend(old.foreign.into_iter().filter(|(key, _)| is_absent(key)));
        for path in record.volume_details.values().filter_map(|details| details.path.as_ref()) {
            if project.storage.local_paths.values().all(|sent| sent != path) {
                let checkout = old.checkouts.get(path).unwrap_or(&old.directory);
                self.checkouts.insert(path.clone(), checkout.clone());
            }
        }
    }
}
