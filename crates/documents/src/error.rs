//! The one error of the API and the command line: a stable code, what happened, what to do.
//!
//! Codes and exit codes are a promise to scripts: they are added to, never changed.

use http::StatusCode;
use serde::{Deserialize, Serialize};

/// The error returned by a failed request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[error("{message}")]
pub struct ApiError {
    /// The machine-readable error code.
    pub code: ErrorCode,
    /// What was attempted and why it failed, as one sentence without a trailing period.
    pub message: String,
    /// A suggested remedy. Empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hint: String,
}

impl ApiError {
    /// An error of this kind.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), hint: String::new() }
    }

    /// The same with what to do about it.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }

    /// Something that has no better code.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Internal, message)
    }

    /// There is no such thing.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::NotFound, message)
    }
}

/// The error category. Each has its own exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ErrorCode {
    /// The request or command line is invalid.
    Usage,
    /// The cluster is running but requires operator attention.
    Degraded,
    /// No agent is responding on the socket.
    NoAgent,
    /// The specified service, volume or node does not exist.
    NotFound,
    /// A lease or epoch prevents the operation: another node is or may be master.
    Fenced,
    /// The request timed out. The operation continues in the agent.
    TimedOut,
    /// The caller does not have permission.
    NotPermitted,
    /// No suitable node is available.
    CannotPlace,
    /// The caller pressed Ctrl-C.
    Interrupted,
    /// The deployment file is invalid.
    BadManifest,
    /// A file named on the command line does not exist.
    FileMissing,
    /// An address or port is already in use.
    AddressInUse,
    /// An agent is already running here.
    AlreadyRunning,
    /// Another operation on the same object is in progress.
    Busy,
    /// The plan contains changes. This is not a failure, but has its own exit code.
    Changes,
    /// Any other error. Older binaries also map unknown codes to this one.
    #[serde(other)]
    Internal,
}

impl ErrorCode {
    /// All codes, in the order of their exit codes.
    pub const ALL: [Self; 16] = [
        Self::Internal,
        Self::Usage,
        Self::Degraded,
        Self::NoAgent,
        Self::NotFound,
        Self::Fenced,
        Self::TimedOut,
        Self::NotPermitted,
        Self::CannotPlace,
        Self::BadManifest,
        Self::FileMissing,
        Self::AddressInUse,
        Self::AlreadyRunning,
        Self::Busy,
        Self::Changes,
        Self::Interrupted,
    ];

    /// The exit code of a command that ends with this error.
    #[must_use]
    pub const fn exit_code(self) -> u8 {
        match self {
            Self::Internal => 1,
            Self::Usage => 2,
            Self::Degraded => 3,
            Self::NoAgent => 4,
            Self::NotFound => 5,
            Self::Fenced => 6,
            Self::TimedOut => 7,
            Self::NotPermitted => 8,
            Self::CannotPlace => 9,
            Self::BadManifest => 10,
            Self::FileMissing => 11,
            Self::AddressInUse => 12,
            Self::AlreadyRunning => 13,
            Self::Busy => 14,
            Self::Changes => 15,
            Self::Interrupted => 130,
        }
    }

    /// What the exit code means, for help texts.
    #[must_use]
    pub const fn meaning(self) -> &'static str {
        match self {
            Self::Internal => "error",
            Self::Usage => "invalid usage",
            Self::Degraded => "degraded: needs operator attention",
            Self::NoAgent => "agent not reachable",
            Self::NotFound => "not found",
            Self::Fenced => "refused by fencing",
            Self::TimedOut => "timed out; the operation continues",
            Self::NotPermitted => "not permitted",
            Self::CannotPlace => "cannot be placed on any node",
            Self::BadManifest => "invalid deployment file",
            Self::FileMissing => "file not found",
            Self::AddressInUse => "address or port in use",
            Self::AlreadyRunning => "an agent is already running",
            Self::Busy => "another operation is in progress",
            Self::Changes => "the plan contains changes",
            Self::Interrupted => "interrupted",
        }
    }

    /// The HTTP status of an answer with this error.
    #[must_use]
    pub const fn http_status(self) -> StatusCode {
        match self {
            Self::Usage | Self::BadManifest => StatusCode::BAD_REQUEST,
            Self::NotFound | Self::FileMissing => StatusCode::NOT_FOUND,
            Self::NotPermitted => StatusCode::FORBIDDEN,
            Self::Fenced | Self::CannotPlace | Self::Busy | Self::AlreadyRunning => {
                StatusCode::CONFLICT
            }
            Self::NoAgent | Self::Degraded => StatusCode::SERVICE_UNAVAILABLE,
            Self::TimedOut => StatusCode::GATEWAY_TIMEOUT,
            Self::Interrupted | Self::AddressInUse | Self::Changes | Self::Internal => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        }
    }
}

impl super::Schema for ApiError {
    const SCHEMA: &'static str = "flocker.error/1";
}
