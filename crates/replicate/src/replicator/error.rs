//! Why replication did not do what it was asked for, said so that the reader knows what to do.

use std::time::Duration;

use flocker_base::{StoreId, VolumeId};

use crate::error::BackendError;
use crate::session::SessionError;

/// Why replication did not do what it was asked for.
#[derive(Debug, thiserror::Error)]
pub enum ReplicateError {
    /// This node may not write the volume.
    #[error("this node is not the master of volume {0}: only the master takes snapshots")]
    NotMaster(VolumeId),
    /// What has to be run before a snapshot failed.
    #[error("cannot take a snapshot of volume {volume}: {why}")]
    NotReadied {
        /// The volume.
        volume: VolumeId,
        /// What went wrong, and what to do.
        why: String,
    },
    /// The backend failed.
    #[error(transparent)]
    Backend(#[from] BackendError),
    /// No stream could be opened.
    #[error("cannot open a stream to node {peer}: {source}")]
    Unreachable {
        /// The peer.
        peer: StoreId,
        /// What the transport said.
        source: std::io::Error,
    },
    /// The session with the peer failed.
    #[error("replicating volume {volume} with node {peer}: {source}")]
    Session {
        /// The volume.
        volume: VolumeId,
        /// The peer.
        peer: StoreId,
        /// What went wrong.
        source: SessionError,
    },
    /// Something more urgent is to be sent to the same replica.
    #[error("volume {0}: preempted by a more urgent stream from this node")]
    GaveWay(VolumeId),
    /// It took too long.
    #[error("volume {volume}: timed out after {within:?}")]
    TooLate {
        /// The volume.
        volume: VolumeId,
        /// The deadline.
        within: Duration,
    },
}

/// What the backend said, out of the way that it was called.
pub(super) fn into_backend(error: SessionError) -> ReplicateError {
    match error {
        SessionError::Backend(error) => ReplicateError::Backend(error),
        other => ReplicateError::Backend(BackendError::io(
            "access",
            "the storage backend",
            std::io::Error::other(other.to_string()),
        )),
    }
}
