//! What people settle in the placement map: fields that two sides wrote, names taken twice,
//! records of nodes that were away for long, edits that wait for a master. One call; each answer
//! is a document of its own.
//!
//! Records are called `KIND/NAME`, such as `volume/pg`, or `KIND/ID` with the id in hexadecimal.

use flocker_base::{Name, StoreId, WallTime};
use serde::{Deserialize, Serialize};

use super::Schema;

/// A request to inspect or resolve conflicts in the placement map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum MapRequest {
    /// List unresolved conflicts.
    Conflicts,
    /// Resolve a field conflict by choosing one of its values.
    Settle {
        /// The record.
        record: String,
        /// The field, as listed.
        field: String,
        /// The store that wrote the value.
        by: StoreId,
        /// The value's timestamp, as listed.
        stamp: u64,
    },
    /// Rename a volume, service or node record.
    Rename {
        /// The record.
        record: String,
        /// The new name.
        name: Name,
    },
    /// List the records quarantined on this node.
    Quarantine,
    /// Release a record from quarantine into the placement map.
    Admit {
        /// The record.
        record: String,
    },
    /// Delete a quarantined record from all nodes.
    Drop {
        /// The record.
        record: String,
    },
    /// List the pending edits on this node.
    Pending,
    /// Discard a pending edit.
    DropPending {
        /// The edit's number.
        number: u64,
    },
}

/// The response to a [`MapRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum MapReply {
    /// The response to [`MapRequest::Conflicts`].
    Conflicts(ConflictList),
    /// The response to [`MapRequest::Quarantine`].
    Quarantine(QuarantineList),
    /// The response to [`MapRequest::Pending`].
    Pending(PendingList),
    /// The response to all other requests.
    Settled(Settled),
}

impl Schema for MapReply {
    const SCHEMA: &'static str = "flocker.map/1";
}

/// Unresolved conflicts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ConflictList {
    /// Fields with conflicting concurrent writes.
    #[serde(default)]
    pub fields: Vec<FieldConflict>,
    /// Records that use a different name because theirs was already taken.
    #[serde(default)]
    pub names: Vec<NameConflict>,
    /// Records that this node's version cannot read.
    #[serde(default)]
    pub unreadable: Vec<UnreadableRecord>,
    /// One message for each duplicate store id.
    #[serde(default)]
    pub alarms: Vec<String>,
}

impl Schema for ConflictList {
    const SCHEMA: &'static str = "flocker.conflicts/1";
}

/// A field with conflicting values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FieldConflict {
    /// The record.
    pub record: String,
    /// The field.
    pub field: String,
    /// The conflicting values. The first is in effect.
    pub values: Vec<FieldValue>,
}

/// One value of a conflicting field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FieldValue {
    /// The number to pass to `--to`, starting at 1.
    pub number: u32,
    /// The value. Secrets are redacted.
    pub text: String,
    /// The node that wrote it.
    pub node: Name,
    /// The store that wrote the value.
    pub store: StoreId,
    /// When the value was written, by that node's clock.
    #[serde(rename = "at_unix_ms")]
    pub at: WallTime,
    /// The value's timestamp.
    pub stamp: u64,
}

/// A record that uses a different name because of a name conflict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NameConflict {
    /// The record, under its current name.
    pub record: String,
    /// The requested name.
    pub wanted: Name,
}

/// A record that this node cannot read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UnreadableRecord {
    /// The record.
    pub record: String,
    /// The reason.
    pub why: String,
}

/// The records quarantined on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct QuarantineList {
    /// The records.
    pub records: Vec<QuarantinedRecord>,
}

impl Schema for QuarantineList {
    const SCHEMA: &'static str = "flocker.quarantine/1";
}

/// A record in quarantine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct QuarantinedRecord {
    /// The record, in the form that commands accept.
    pub record: String,
    /// The requested name.
    pub name: Option<String>,
    /// The node it was first received from.
    pub from: Name,
    /// When it was received.
    #[serde(rename = "came_unix_ms")]
    pub came: WallTime,
    /// When it was last written. Unknown for placement records.
    #[serde(rename = "written_unix_ms")]
    pub written: Option<WallTime>,
}

/// The pending and rejected edits on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PendingList {
    /// The edits, oldest first.
    pub edits: Vec<PendingEdit>,
}

impl Schema for PendingList {
    const SCHEMA: &'static str = "flocker.pending/1";
}

/// A pending or rejected edit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PendingEdit {
    /// Its number on this node.
    pub number: u64,
    /// The record that it changes.
    pub record: String,
    /// A human-readable description of the change.
    pub change: String,
    /// The master node that the edit is waiting for, if known.
    pub master: Option<Name>,
    /// When the edit was made.
    #[serde(rename = "made_unix_ms")]
    pub made: WallTime,
    /// Why the master rejected the edit. `None` while it is pending.
    pub refused: Option<String>,
}

/// The result of a change to the placement map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Settled {
    /// The record, or the number of a pending edit.
    pub record: String,
    /// A one-sentence summary of the result.
    pub text: String,
}

impl Schema for Settled {
    const SCHEMA: &'static str = "flocker.settled/1";
}
