//! The request to change members of a volume group. It is sent in place of a [`super::Request`],
//! whose variants are fixed by the releases.

use flocker_base::{Name, StoreId, VolumeId};
use flocker_replicate::Guid;
use serde::{Deserialize, Serialize};

/// Starts an operation, which [`super::Request::WatchOrder`] then follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MemberRequest {
    ResetMembers(ResetMembers),
}

/// Replaces members with their state in a snapshot, or removes them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ResetMembers {
    pub(crate) volume: VolumeId,
    pub(crate) members: Vec<Name>,
    /// The snapshot and the nodes that hold it.
    pub(crate) from: Option<(Guid, Vec<StoreId>)>,
}
