//! The messages between the node that coordinates a restore point and the masters of its volumes.

use flocker_base::VolumeId;
use flocker_replicate::Guid;
use serde::{Deserialize, Serialize};

/// The steps of a round. Each is repeated while its reply is [`RoundReply::Pending`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoundStep {
    /// Runs the hooks, and does all of each snapshot that can be done while the services run.
    Prepare(Vec<VolumeId>),
    Freeze,
    /// All masters have answered `Freeze`. Each volume's writers continue once its snapshot is taken.
    Thaw,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoundReply {
    Pending,
    Done,
    Captured(Vec<(VolumeId, Capture)>),
    /// The node does not know the round, or has too many.
    Refused,
}

/// What a round has yielded for one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capture {
    pub snapshot: Option<Guid>,
    /// Why it is not known to be from the common instant.
    pub fault: Option<String>,
    /// Whether another round may do better.
    pub may_retry: bool,
    pub pause_us: u64,
}

impl Capture {
    pub fn transient(fault: impl std::fmt::Display) -> Self {
        Self { may_retry: true, ..Self::failed(fault) }
    }

    pub fn failed(fault: impl std::fmt::Display) -> Self {
        Self { fault: Some(format!("{fault}")), ..Self::default() }
    }
}
