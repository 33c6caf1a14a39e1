//! Access to the API over HTTPS: its listener, its tokens, and the audit log.

use std::fmt;

use flocker_base::{Name, WallTime};
use serde::{Deserialize, Serialize};

use super::Schema;
use super::error::ErrorCode;

/// The listener's port, unless another one is chosen.
pub const DEFAULT_PORT: u16 = 4525;

/// What a token may do. Each role includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum TokenRole {
    /// Calls that change nothing, and show no variable, log or file.
    Read,
    /// Deploys and operates the token's projects.
    Deploy,
    /// Everything. It is equivalent to root on every node.
    Admin,
}

impl fmt::Display for TokenRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Read => "read",
            Self::Deploy => "deploy",
            Self::Admin => "admin",
        })
    }
}

/// An operation on the listener or the tokens. Each returns the resulting [`AccessStatus`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
#[non_exhaustive]
pub enum AccessRequest {
    /// Change nothing.
    Show,
    /// Open the listener on all nodes.
    Enable {
        /// Its port.
        port: u16,
    },
    /// Close it. The tokens stay.
    Disable,
    /// Create a token.
    CreateToken {
        /// Its name.
        name: Name,
        /// Its role.
        role: TokenRole,
        /// The projects that it is limited to. A `*` stands for any text.
        #[serde(default)]
        projects: Vec<String>,
        /// How long it is valid. By default it never expires.
        #[serde(default)]
        valid_for_ms: Option<u64>,
        /// Its exceptions, each as `KIND=VALUE`.
        #[serde(default)]
        grants: Vec<String>,
    },
    /// Revoke a token, and end its connections.
    RevokeToken {
        /// Its name.
        name: Name,
    },
    /// Add exceptions to a token.
    Grant {
        /// Its name.
        name: Name,
        /// Each as `KIND=VALUE`.
        grants: Vec<String>,
    },
    /// Remove exceptions from a token.
    Ungrant {
        /// Its name.
        name: Name,
        /// Each as `KIND=VALUE`.
        grants: Vec<String>,
    },
}

/// The listener and the tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AccessStatus {
    /// The listener's port. Null while it is disabled.
    pub port: Option<u16>,
    /// The SHA-256 of the cluster's certificate authority, which new tokens contain.
    pub fingerprint: String,
    /// Each node's listener, while that is enabled.
    pub listeners: Vec<ListenerStatus>,
    /// The tokens, ordered by name.
    pub tokens: Vec<ApiTokenStatus>,
}

impl Schema for AccessStatus {
    const SCHEMA: &'static str = "flocker.api/1";
}

/// The listener of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ListenerStatus {
    /// The node.
    pub node: Name,
    /// Where it listens, if it does.
    pub url: Option<String>,
    /// Why it does not.
    pub error: Option<String>,
}

impl ListenerStatus {
    /// A listener with its URL, or the reason why it is closed.
    #[must_use]
    pub fn new(node: Name, url: Result<String, String>) -> Self {
        Self { node, error: url.as_ref().err().cloned(), url: url.ok() }
    }
}

/// A token for the API.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ApiTokenStatus {
    /// Its name.
    pub name: Name,
    /// Its role.
    pub role: TokenRole,
    /// The token itself. Only the reply to its creation has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The projects that it is limited to. Empty if it is not limited.
    pub projects: Vec<String>,
    /// Its exceptions.
    pub grants: Vec<String>,
    /// When it expires.
    #[serde(rename = "expires_unix_ms")]
    pub expires: Option<WallTime>,
    /// Whether it has expired.
    pub expired: bool,
    /// When it was last used, to within five minutes.
    #[serde(rename = "last_used_unix_ms")]
    pub last_used: Option<WallTime>,
}

impl ApiTokenStatus {
    /// A token without limits, which has not been used.
    #[must_use]
    pub const fn new(name: Name, role: TokenRole) -> Self {
        Self {
            name,
            role,
            token: None,
            projects: Vec::new(),
            grants: Vec::new(),
            expires: None,
            expired: false,
            last_used: None,
        }
    }
}

impl fmt::Debug for ApiTokenStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiTokenStatus")
            .field("name", &self.name)
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}

/// The cluster's audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AuditLog {
    /// The calls, oldest first.
    pub entries: Vec<AuditEntry>,
    /// The live nodes that did not answer. Their newest calls may be missing.
    pub silent: Vec<Name>,
}

impl Schema for AuditLog {
    const SCHEMA: &'static str = "flocker.audit/1";
}

/// One call that changes something, or would have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AuditEntry {
    /// When it began, by its node's clock.
    #[serde(rename = "at_unix_ms")]
    pub at: WallTime,
    /// The node that received it.
    pub node: Name,
    /// `token NAME`, or the login that a client on the unix socket has reported.
    pub by: String,
    /// The client's IP address, or `uid N` for the unix socket.
    pub origin: String,
    /// What was asked for, such as `deploy` or `secret set db-password`.
    pub action: String,
    /// The project that it concerns.
    pub project: Option<Name>,
    /// How it ended.
    pub result: AuditResult,
    /// The category of its error.
    pub code: Option<ErrorCode>,
    /// Why it was not permitted. Other errors may quote their request, so their texts are not kept.
    pub reason: Option<String>,
}

impl AuditEntry {
    /// A call that has just begun.
    #[must_use]
    pub const fn new(at: WallTime, node: Name, action: String) -> Self {
        Self {
            at,
            node,
            by: String::new(),
            origin: String::new(),
            action,
            project: None,
            result: AuditResult::Started,
            code: None,
            reason: None,
        }
    }
}

/// How a call ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum AuditResult {
    /// It is still running, or its node was lost meanwhile.
    Started,
    /// It has succeeded.
    Succeeded,
    /// It was not permitted or not valid.
    Refused,
    /// It was accepted, and then failed or was interrupted.
    #[serde(other)]
    Failed,
}

impl fmt::Display for AuditResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Started => "started",
            Self::Succeeded => "succeeded",
            Self::Refused => "refused",
            Self::Failed => "failed",
        })
    }
}
