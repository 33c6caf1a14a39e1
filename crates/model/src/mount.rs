//! What a container mounts besides the root of its volume: members of a volume group, deployed
//! files, paths of the node and tmpfs.
//!
//! A *group* is one replicated, leased volume with a directory for each member volume. Its services
//! have that volume in [`crate::ServiceSpec::volume`] with an empty path, and mount members by
//! [`MountSource::Member`].

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// One mount of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mount {
    /// What is mounted.
    pub source: MountSource,
    /// The absolute path in the container.
    pub target: String,
    /// Whether the container may only read it.
    #[serde(default)]
    pub read_only: bool,
}

/// What a [`Mount`] shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum MountSource {
    /// A member of the service's volume group.
    Member {
        /// The member's entry in the root of the group: one path component that does not begin with a dot.
        name: String,
        /// A relative path inside the member; empty for all of it.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        subpath: String,
        /// What the member holds when it is first mounted.
        #[serde(default)]
        initial: InitialContent,
    },
    /// A file or directory that came with the deployment. It is always read-only.
    Files(BundleId),
    /// A path of the node that runs the container.
    Host(HostPath),
    /// A file system in memory.
    Tmpfs {
        /// Its mount options as Docker takes them, such as `size=64m,mode=1777`.
        options: String,
    },
}

/// What a new member of a group is populated with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum InitialContent {
    /// What the image has at the mount's target, as Docker populates a new volume.
    #[default]
    Image,
    /// Nothing.
    Empty,
    /// The file or directory in this bundle.
    Bundle(BundleId),
}

/// A path of the node that runs a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostPath {
    /// The absolute path.
    pub path: String,
    /// Whether a directory is created there if nothing exists.
    #[serde(default)]
    pub create: bool,
    /// Docker's bind propagation, such as `rslave`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub propagation: Option<String>,
}

/// Identifies a bundle, an archive of one deployed file or directory, by the BLAKE3 hash of its bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BundleId(String);

/// A text that is not a [`BundleId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a bundle id is 64 lower-case hexadecimal digits")]
pub struct InvalidBundleId;

impl FromStr for BundleId {
    type Err = InvalidBundleId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let valid =
            text.len() == 64 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        if valid { Ok(Self(text.to_owned())) } else { Err(InvalidBundleId) }
    }
}

impl TryFrom<String> for BundleId {
    type Error = InvalidBundleId;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<BundleId> for String {
    fn from(id: BundleId) -> Self {
        id.0
    }
}

impl fmt::Display for BundleId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
