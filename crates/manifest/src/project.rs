//! A Compose application after loading: what `flocker deploy` sends to an agent.

use std::collections::BTreeMap;

use flocker_base::Name;
use flocker_model::{Endpoints, NodeAttribute, PlacementRules, UpdatePolicy};
use serde::{Deserialize, Serialize};

use crate::Deployment;

mod storage;

pub use storage::{
    FileMount, LocalFiles, Origin, Storage, VolumeSource, anonymous_key, copy_key, is_copy_key, key,
};

/// An application to deploy. Names come from the Compose file, lowercased and with `-` replacing
/// characters not allowed in a [`Name`]. The agent maps them to cluster-wide names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Project {
    /// Its name.
    pub name: Name,
    /// Whether the name was set explicitly rather than derived from the directory.
    pub explicit_name: bool,
    /// The services of the active profiles, with their volumes, routes and secrets.
    pub deployment: Deployment,
    /// Where its volumes and files come from.
    #[serde(default)]
    pub storage: Storage,
    /// The networks and published ports of each container.
    #[serde(default)]
    pub endpoints: BTreeMap<Name, Endpoints>,
    /// The services of inactive profiles. They are neither deployed nor treated as orphans.
    #[serde(default)]
    pub disabled_services: Vec<Name>,
    /// How each service is updated.
    #[serde(default)]
    pub updates: BTreeMap<Name, UpdatePolicy>,
    /// The placement rules of the services that have any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub placement: BTreeMap<Name, PlacementRules>,
}

/// The entry of [`Project::placement`] for the project as a whole. Older agents skip it, as it names no service.
const WHOLE_PROJECT: &str = "x-flocker-project";

impl Project {
    /// Whether its services are placed independently of one another: `placement: spread`.
    #[must_use]
    pub fn is_spread(&self) -> bool {
        self.placement.keys().any(|key| key.as_str() == WHOLE_PROJECT)
    }

    pub(crate) fn spread(&mut self) {
        let rules = PlacementRules { spread: vec![NodeAttribute::Id], ..PlacementRules::default() };
        self.placement.extend(Name::new(WHOLE_PROJECT).ok().map(|key| (key, rules)));
    }
}
