//! The state of one service on one node, as reported during a rollout.

use std::time::Duration;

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
    /// What an unready instance is doing, as the predicate of a sentence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub work: Option<String>,
    /// Release 0.5 does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crash_loop: Option<CrashLoop>,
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
    /// For how long all of the node's instances have been healthy. Release 0.5 does not report it.
    #[serde(default)]
    pub healthy_ms: Option<u64>,
}

impl RunningReport {
    /// Its age stands in for a time that the node does not report.
    pub fn healthy_for(self) -> Duration {
        Duration::from_millis(self.healthy_ms.unwrap_or(if self.ready { self.for_ms } else { 0 }))
    }
}

/// An instance that keeps exiting by itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashLoop {
    /// The hash of the definition that it runs.
    pub definition: u64,
    /// What it does, such as "has crashed 3 times".
    pub text: String,
    /// How it ended last.
    pub cause: String,
    /// The time from its first exit to its last.
    pub lasted_ms: u64,
    pub since_exit_ms: u64,
    /// For how much longer status reports it if it does not exit again. Status does not report a loop of failed
    /// starts or of clean exits.
    pub reported_for_ms: Option<u64>,
}
