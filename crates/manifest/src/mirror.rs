//! A container's part in the volumes that have a `writer`. Only that service mounts such a volume. The others
//! mount a *mirror*: a read-only copy on their own node.

use std::collections::BTreeMap;

use flocker_base::Name;
use flocker_model::ContainerOptions;
use serde::{Deserialize, Serialize};

/// The volumes are named as in the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Mirrors {
    /// The volumes that it writes, and where it mounts each.
    pub writes: BTreeMap<Name, String>,
    /// The paths at which it mounts mirrors, and the volume of each.
    pub reads: BTreeMap<String, Name>,
}

impl Mirrors {
    /// The Docker label that holds them.
    pub const LABEL: &str = "org.flocker.mirrors";

    /// Those of a container.
    #[must_use]
    pub fn of(options: &ContainerOptions) -> Self {
        let stored = options.label(Self::LABEL);
        stored.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    pub(crate) fn change<T>(options: &mut ContainerOptions, change: impl FnOnce(&mut Self) -> T) {
        let mut mirrors = Self::of(options);
        change(&mut mirrors);
        options.set_label(Self::LABEL, serde_json::to_string(&mirrors).ok());
    }
}
