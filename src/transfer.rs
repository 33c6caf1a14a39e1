//! What the command line and the agents share to import, export, take over and back up files.
//!
//! ```text
//!   command line ◀──link──▶ coordinator (the agent that got the command) ◀──link──▶ any node
//! ```
//!
//! The coordinator decides. It sends commands to the other ends, and relays the record stream of
//! [`flocker_replicate::transfer`] from one to another. Each end undoes its unfinished work when its link closes.

use std::io;

use flocker_replicate::transfer::TransferError;

pub(crate) mod backup;
pub(crate) mod compose;
pub(crate) mod control;
pub(crate) mod exchange;
mod image;
pub(crate) mod isolation;
pub(crate) mod lifecycle;
pub(crate) mod link;
pub(crate) mod machine;
pub(crate) mod messages;
pub(crate) mod pairs;
pub(crate) mod releases;
pub(crate) mod restore_points;
pub(crate) mod run;

cfg_if::cfg_if! {
    if #[cfg(target_os = "linux")] {
        mod docker_volume;
        mod new_path;
    } else {
        mod macos;
        use macos::{self as docker_volume, self as new_path};
    }
}
pub(crate) mod session;

use crate::api::{ApiError, ErrorCode};
use crate::engine::docker::inventory::DaemonError;

pub(crate) fn of_transfer(error: &TransferError) -> ApiError {
    let (code, hint) = match error {
        TransferError::Damaged(_)
        | TransferError::Unsupported(_)
        | TransferError::Truncated
        | TransferError::Escapes { .. } => (ErrorCode::Usage, ""),
        TransferError::Full => (ErrorCode::CannotPlace, "free some space"),
        TransferError::Io { source, .. } => match source.kind() {
            io::ErrorKind::PermissionDenied => (ErrorCode::NotPermitted, "run this as root"),
            io::ErrorKind::NotFound => (ErrorCode::FileMissing, ""),
            _ => (ErrorCode::Internal, ""),
        },
        _ => (ErrorCode::Internal, ""),
    };
    ApiError::new(code, error.to_string()).hint(hint)
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to map_err")]
fn of_docker(error: DaemonError) -> ApiError {
    ApiError::internal(format!("Docker: {error}"))
}

/// Adds a sentence to an error's hint.
pub(crate) fn with_hint(error: ApiError, more: &str) -> ApiError {
    let hint = if error.hint.is_empty() { more.into() } else { format!("{}; {more}", error.hint) };
    error.hint(hint)
}
