//! The receivers of notifications. An address is a secret: no reply contains more of it than its host.

use flocker_base::Name;
use flocker_manifest::SecretValue;
use serde::{Deserialize, Serialize};

use super::Schema;

/// An operation on the receivers of notifications.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum NotifyRequest {
    /// List the receivers.
    List,
    /// Add a receiver, or replace the one with this name.
    Add {
        /// Its name.
        name: Name,
        /// What it is sent. By default it stays, unless a new host is known to need another kind.
        kind: Option<ReceiverKind>,
        /// Its `https://` or `http://` address.
        url: SecretValue,
    },
    /// Remove a receiver.
    Remove {
        /// Its name.
        name: Name,
    },
    /// Send a test message from this node. The reply has the outcomes.
    Test {
        /// The receiver. By default, all.
        name: Option<Name>,
    },
}

/// What a receiver is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ReceiverKind {
    /// A JSON document when a problem begins or ends.
    Webhook,
    /// The same as a message for Slack's incoming webhooks.
    Slack,
    /// The same as a message for an ntfy topic.
    Ntfy,
    /// A request every minute, whose absence raises the alarm.
    Heartbeat,
}

impl ReceiverKind {
    /// All kinds.
    pub const ALL: &'static [Self] = &[Self::Webhook, Self::Slack, Self::Ntfy, Self::Heartbeat];

    /// Its name in commands and documents.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Webhook => "webhook",
            Self::Slack => "slack",
            Self::Ntfy => "ntfy",
            Self::Heartbeat => "heartbeat",
        }
    }
}

/// Receivers of notifications.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReceiverList {
    /// Ordered by name.
    pub receivers: Vec<ReceiverStatus>,
}

impl Schema for ReceiverList {
    const SCHEMA: &'static str = "flocker.receivers/1";
}

/// A receiver of notifications.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReceiverStatus {
    /// Its name.
    pub name: Name,
    /// What it is sent.
    pub kind: ReceiverKind,
    /// The host of its address.
    pub host: String,
    /// The node that sends to it.
    pub sender: Name,
    /// Why the last message was not delivered, if it was not.
    pub error: Option<String>,
}
