//! What happened, as a node saw it.

use std::time::Duration;

use flocker_base::{Name, WallTime};
use serde::{Deserialize, Serialize};

use super::Schema;

/// Which events are asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EventQuery {
    /// Those with a higher number.
    pub after: u64,
    /// How long to wait for one if there is none, in milliseconds.
    pub wait_ms: u64,
}

impl EventQuery {
    /// How long to wait.
    #[must_use]
    pub const fn wait(&self) -> Duration {
        Duration::from_millis(self.wait_ms)
    }
}

/// Events in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EventList {
    /// The events.
    pub events: Vec<EventEntry>,
    /// The sequence number of the node's newest event. Use it in the next request.
    pub newest: u64,
    /// The number of requested events that the node no longer retains.
    pub missed: u64,
}

/// An event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EventEntry {
    /// The event's sequence number on this node.
    pub sequence: u64,
    /// When this node observed the event, by its own clock.
    pub at: WallTime,
    /// The event type, such as `node.suspected`. More types may be added.
    pub kind: String,
    /// The subject of the event: the name of a node, a service, a volume or something else.
    pub subject: String,
    /// The project that the subject belonged to at that time. Only its tokens, and those without limits, see the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Name>,
    /// A human-readable description.
    pub text: String,
}

impl EventEntry {
    /// Whether it is a step of the election protocol. Another event reports the outcome.
    #[must_use]
    pub fn is_detail(&self) -> bool {
        let is_protocol = matches!(
            self.kind.split('.').next(),
            Some("election" | "lease" | "promise" | "voters")
        );
        is_protocol && !matches!(self.kind.as_str(), "election.undecided" | "lease.late")
    }
}

impl Schema for EventList {
    const SCHEMA: &'static str = "flocker.events/1";
}
