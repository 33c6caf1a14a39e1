//! What the command line and the agents share beyond the public API: the agent's `config`, the messages of
//! sessions, and the transfers that import, export, take over and back up files.
//!
//! ```text
//!   command line ◀──link──▶ coordinator (the agent that got the command) ◀──link──▶ any node
//! ```
//!
//! The coordinator decides. It sends commands to the other ends, and relays the record stream of
//! [`flocker_replicate::transfer`] from one to another. Each end undoes its unfinished work when its link closes.
//! Each request and command names the type of its [`reply`].

#![allow(missing_docs, reason = "this crate is internal")]
#![cfg_attr(
    not(target_os = "linux"),
    allow(unused, unreachable_pub, reason = "only the client is built")
)]

use std::io;

use flocker_api::{ApiError, ErrorCode};
use flocker_engine::docker::inventory::DaemonError;
use flocker_replicate::transfer::TransferError;

pub mod api_token;
pub mod backup;
pub mod compose;
pub mod config;
pub mod control;
pub mod definition_size;
pub mod exchange;
pub mod image;
pub mod lifecycle;
pub mod link;
pub mod machine;
pub mod map_repair;
pub mod messages;
pub mod moment;
pub mod pairs;
pub mod releases;
pub mod reply;
pub mod restore_points;
pub mod run;
pub mod style;
pub mod upgrade;

cfg_if::cfg_if! {
    if #[cfg(target_os = "linux")] {
        mod docker_volume;
        mod new_path;
    } else {
        mod macos;
        use macos::{self as docker_volume, self as new_path};
    }
}
pub mod session;
#[cfg(test)]
mod tests;

pub fn of_transfer(error: &TransferError) -> ApiError {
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
pub fn with_hint(error: ApiError, more: &str) -> ApiError {
    let hint = if error.hint.is_empty() { more.into() } else { format!("{}; {more}", error.hint) };
    error.hint(hint)
}
