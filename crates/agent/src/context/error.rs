//! The error of a reconcile step, and conversions of storage and map errors to API errors.

use flocker_api::{ApiError, ErrorCode};
use flocker_base::VolumeId;
use flocker_engine::EngineError;
use flocker_gossip::lease::LeaseError;
use flocker_gossip::map::MapError;
use flocker_plan::model::Unreadable;
use flocker_replicate::{BackendError, ReplicateError};

use crate::state::gate::Obstacle;
use crate::state::promoted::PromotedError;

/// Why a step failed. The loop tries again.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    #[error(transparent)]
    Backend(#[from] BackendError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Blocked(#[from] Obstacle),
    /// A start failed after so long that another node should try next.
    #[error(transparent)]
    Stalled(EngineError),
    #[error("cannot fetch a newer snapshot: {0}")]
    Replicate(#[from] ReplicateError),
    #[error(transparent)]
    Promoted(#[from] PromotedError),
    #[error("cannot write to the placement map: {0}")]
    Map(#[from] MapError),
    #[error(transparent)]
    Lease(#[from] LeaseError),
    #[error("a surplus replica cannot be removed yet: {0}")]
    Kept(String),
    #[error("it has the only copy of {0}")]
    Uncopied(String),
    #[error("the age of its snapshots is unknown: no other node has confirmed the time")]
    TimeUnproven,
    #[error("the volume stays here until another node has all its data: {0}")]
    NotGivenUp(String),
    #[error("the lease on volume {0} expired before the step finished")]
    LeaseEnded(VolumeId),
    #[error("cannot start the container: {0}")]
    Image(String),
    #[error("cannot start the service: {0}")]
    Unfit(String),
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
    #[error("cannot start the service: {0}")]
    Secrets(String),
    #[error("the deployed files are not on this node: {0}")]
    Files(String),
    #[error("cannot create or remove an instance's directory: {0}")]
    Folder(#[from] std::io::Error),
    #[error("a disk operation was interrupted: {0}")]
    Cut(#[from] tokio::task::JoinError),
}

/// What storage says, as the caller of the API reads it.
pub fn of_backend(error: &BackendError) -> ApiError {
    let code = match error {
        BackendError::NotThere { .. }
        | BackendError::NoSnapshot { .. }
        | BackendError::NoBranch { .. }
        | BackendError::NoVolume(_) => ErrorCode::NotFound,
        BackendError::Unique { .. } | BackendError::Busy(_) => ErrorCode::Busy,
        BackendError::NotWritable(_) | BackendError::Superseded { .. } => ErrorCode::Fenced,
        _ => ErrorCode::Internal,
    };
    let message = error.to_string();
    match message.split_once(": ") {
        Some((what, hint)) if code == ErrorCode::NotFound => ApiError::new(code, what).hint(hint),
        _ => ApiError::new(code, message).hint("no data was lost; see flocker status"),
    }
}

/// An error of the map, for the caller of the API.
pub fn of_map(error: &MapError) -> ApiError {
    let code = match error {
        MapError::Unknown { .. }
        | MapError::NotPending { .. }
        | MapError::NotQuarantined { .. } => ErrorCode::NotFound,
        // Its own text says that nothing was changed.
        MapError::NoRoom { .. } => return ApiError::internal(error.to_string()),
        MapError::ChangedMeanwhile { .. } | MapError::NoSuchValue { .. } => ErrorCode::Busy,
        MapError::GoesWithVolume { .. } | MapError::NameTaken { .. } => ErrorCode::Usage,
        _ => ErrorCode::Internal,
    };
    ApiError::new(code, error.to_string()).hint("nothing was changed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_says_once_that_nothing_was_changed() {
        let error = of_map(&MapError::NoRoom { free: 0, needed: 1 });
        assert_eq!((error.message + &error.hint).matches("nothing was changed").count(), 1);
    }
}
