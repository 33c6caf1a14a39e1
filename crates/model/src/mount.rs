//! What a container mounts from its replicated volume, and the files that came with its deployment.
//!
//! A *group* is one replicated, leased volume that several services use, or that holds several Compose
//! volumes, each in a directory of its own. Its services have that volume in
//! [`crate::ServiceSpec::volume`] with an empty path, and list what they mount in
//! [`crate::ContainerOptions::mounts`].

use std::fmt;
use std::str::FromStr;

use flocker_base::Name;
use serde::{Deserialize, Serialize};

use crate::options::is_default;

/// One mount of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Mount {
    /// What is mounted.
    pub source: MountSource,
    /// The absolute path in the container.
    pub target: String,
    /// Whether the mount is read-only.
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: bool,
}

/// The source of a [`Mount`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum MountSource {
    /// A part of the service's replicated volume.
    Volume(VolumePart),
    /// A file or directory uploaded with the deployment. It is always read-only.
    Files(BundleId),
}

/// A part of a replicated volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct VolumePart {
    /// The member's entry in the volume's root. Defaults to the root itself.
    #[serde(skip_serializing_if = "is_default")]
    pub member: Option<Name>,
    /// A relative path inside the member. Empty for the whole member.
    #[serde(skip_serializing_if = "is_default")]
    pub subpath: String,
    /// The member's content when it is first mounted.
    #[serde(skip_serializing_if = "is_default")]
    pub initial: InitialContent,
}

impl Mount {
    /// The part of the volume that it shows, if it shows one.
    #[must_use]
    pub const fn part(&self) -> Option<&VolumePart> {
        match &self.source {
            MountSource::Volume(part) => Some(part),
            MountSource::Files(_) => None,
        }
    }

    /// The bundle that it shows, or that its member is populated from.
    #[must_use]
    pub const fn bundle(&self) -> Option<&BundleId> {
        match &self.source {
            MountSource::Files(id)
            | MountSource::Volume(VolumePart { initial: InitialContent::Bundle(id), .. }) => {
                Some(id)
            }
            MountSource::Volume(_) => None,
        }
    }
}

/// The initial content of a new member of a volume group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum InitialContent {
    /// The image's content at the mount target, as when Docker populates a new volume.
    #[default]
    Image,
    /// No content.
    Empty,
    /// The file or directory in this bundle.
    Bundle(BundleId),
}

/// Identifies a bundle, the archive of one deployed file or directory, by a hash of its content.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct BundleId(String);

/// A text that is not a [`BundleId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a bundle id must be 64 lower-case hexadecimal digits")]
pub struct InvalidBundleId;

impl BundleId {
    /// The id that this hash stands for.
    #[must_use]
    pub fn from_hash(hash: &[u8; 32]) -> Self {
        Self(hash.iter().map(|byte| format!("{byte:02x}")).collect())
    }
}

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
