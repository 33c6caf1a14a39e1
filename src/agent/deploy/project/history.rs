//! What a project's last deployment was, beyond its record. The next deployment is compared with it.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use serde::{Deserialize, Serialize};

use super::application::Fingerprint;
use super::mounts::Mounts;
use crate::api::VolumeLocation;

/// A project that release 0.2 deployed last has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct History {
    /// The project's directory, if the client reported it.
    pub(crate) directory: Option<String>,
    /// The keys of the file's volumes that the record has under another key.
    pub(crate) aliases: BTreeMap<Name, Name>,
    /// The file's volumes that belong to other projects.
    pub(crate) foreign: BTreeMap<Name, VolumeLocation>,
    /// What each service mounted. It stands in for a service that has been removed.
    pub(crate) mounts: BTreeMap<Name, Mounts>,
    /// What each service ran, likewise.
    pub(crate) services: BTreeMap<Name, Fingerprint>,
    /// The relative paths that keep files from another checkout, each with its directory if known.
    pub(crate) checkouts: BTreeMap<String, Option<String>>,
    /// The volumes that `service rm` took out of the record.
    pub(crate) released: BTreeSet<Name>,
    /// The volumes that the first deployment copied files into. No bundle refills one that is emptied.
    pub(crate) copied: BTreeSet<Name>,
    /// Whether this is the history of a new clone's source.
    #[serde(skip)]
    pub(crate) is_inherited: bool,
}
