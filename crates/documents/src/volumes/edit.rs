//! Requests that name a snapshot, or change some members of a volume group.

use flocker_base::Name;
use serde::{Deserialize, Serialize};

/// A change of a volume. The reply is a stream of [`super::VolumeEvent`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
#[non_exhaustive]
pub enum VolumeEdit {
    /// Give a snapshot a name, and keep it until it is removed.
    NameSnapshot {
        /// The volume.
        volume: Name,
        /// The snapshot. By default one is taken now.
        snapshot: Option<String>,
        /// The name.
        name: String,
    },
    /// Roll one member of a group back to a snapshot. The previous state is kept as a branch.
    RollBackMember {
        /// The group.
        volume: Name,
        /// The member's directory.
        member: Name,
        /// The snapshot.
        snapshot: String,
        /// Report the changes without applying them.
        dry_run: bool,
    },
    /// Remove a member that no service mounts. The previous state is kept as a branch.
    RemoveMember {
        /// The group.
        volume: Name,
        /// The member's directory.
        member: Name,
        /// Report the changes without applying them.
        dry_run: bool,
    },
}
