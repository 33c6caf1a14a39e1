//! The state of one service on one node, as reported during a rollout.

use flocker_api::ServiceFailure;
use flocker_base::ServiceId;
use serde::{Deserialize, Serialize};

/// One service, as the answering node knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceReport {
    /// The service.
    pub service: ServiceId,
    /// Whether the node's map has it.
    pub known: bool,
    /// Whether the node leads its volume.
    pub leads: bool,
    /// It, if it runs there.
    pub runs: Option<RunningReport>,
    /// Why it did not lately, the newest first.
    #[serde(default)]
    pub failures: Vec<ServiceFailure>,
}

/// A service that runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningReport {
    /// For how long it has.
    pub for_ms: u64,
    /// Whether it answers.
    pub ready: bool,
    /// Whether it was started as it is now wanted, as far as is known.
    pub current: bool,
}
