//! Names whose address records follow the nodes' health. No reply contains a command or credentials.

use std::net::IpAddr;

use flocker_base::Name;
use flocker_manifest::SecretValue;
use serde::{Deserialize, Serialize};

use super::Schema;

/// An operation on the managed names. Each returns the resulting [`DnsStatus`].
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum DnsRequest {
    /// List the names.
    List,
    /// Replace a name's address records now, and keep them current if that succeeds. Settings that are left out stay as
    /// they are.
    Add {
        /// The name, such as `shop.example.com` or `*.example.com`.
        name: String,
        /// The shell command that sets records. Initially, or if it is empty, RFC 2136 is used.
        command: Option<String>,
        /// `NAME=VALUE` lines.
        credentials: Option<SecretValue>,
        /// The records' time to live. Initially 30.
        ttl_seconds: Option<u32>,
        /// Whether private addresses are published too.
        private: Option<bool>,
    },
    /// Stop managing a name, and leave its records as they are.
    Remove {
        /// The name.
        name: String,
    },
}

/// What the cluster writes to DNS.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DnsStatus {
    /// The managed names, in order.
    pub names: Vec<DnsName>,
    /// The provider of DNS challenges for certificates, if there is one.
    pub challenge_provider: Option<String>,
}

impl Schema for DnsStatus {
    const SCHEMA: &'static str = "flocker.dns/1";
}

/// A managed name.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DnsName {
    /// The name.
    pub name: String,
    /// The addresses of the last successful update.
    pub addresses: Vec<IpAddr>,
    /// The node that makes the next update. `None` without a majority.
    pub writer: Option<Name>,
    /// Why the records are not being updated.
    pub error: Option<String>,
}
