//! A volume's `log-directory`, as each container that can write to it records it.

use flocker_model::ContainerOptions;
use serde::{Deserialize, Serialize};

/// It names a mount and no volume, so it stays true when the volume is renamed, cloned or grouped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LogDirectory {
    /// Where the container mounts the volume.
    pub mount: String,
    /// The directory, relative to that mount.
    pub path: String,
}

impl LogDirectory {
    /// The Docker label that holds it.
    pub const LABEL: &str = "org.flocker.log-directory";
    /// The value of the key and of the label that keeps a known server's log in the pool.
    pub const OFF: &str = "false";

    /// Whether a container has `log-directory: false`.
    #[must_use]
    pub fn is_off(options: &ContainerOptions) -> bool {
        options.label(Self::LABEL) == Some(Self::OFF)
    }

    /// That of a container, if it has a valid one.
    #[must_use]
    pub fn of(options: &ContainerOptions) -> Option<Self> {
        let stored: Self = serde_json::from_str(options.label(Self::LABEL)?).ok()?;
        is_valid(&stored.path).then_some(stored)
    }
}

/// The longest path, in bytes.
pub(crate) const MAX_PATH: usize = 255;

/// Whether a path leads to something below a volume's root that is not Flocker's own.
pub(crate) fn is_valid(path: &str) -> bool {
    path.len() <= MAX_PATH
        && !path.contains(char::is_control)
        && !path.starts_with(".flocker")
        && path.split('/').all(|part| !matches!(part, "" | "." | ".."))
}
