//! The requests that release 0.2 does not know. They are sent in place of a [`super::Request`], which
//! is public and exhaustive, and so cannot gain variants.

use flocker_base::{Name, ServiceId, StoreId, VolumeId};
use flocker_proxy::Returning;
use flocker_replicate::Guid;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AddedRequest {
    /// Starts an operation, which [`super::Request::WatchOrder`] then follows.
    ResetMembers(ResetMembers),
    /// These sessions must reach their services before any other, once the receiver runs those.
    ExpectSessions(Vec<(ServiceId, Returning)>),
}

/// Replaces members with their state in a snapshot, or removes them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ResetMembers {
    pub(crate) volume: VolumeId,
    pub(crate) members: Vec<Name>,
    /// The snapshot and the nodes that hold it.
    pub(crate) from: Option<(Guid, Vec<StoreId>)>,
}
