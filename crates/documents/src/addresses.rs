//! Floating addresses. No reply contains a command or its credentials.

use std::net::IpAddr;

use flocker_base::Name;
use flocker_manifest::SecretValue;
use serde::{Deserialize, Serialize};

use super::Schema;

/// A change to the floating addresses. The status lists them.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum AddressRequest {
    /// Add an address or change its settings, and wait until a node serves it.
    Add {
        /// The address.
        address: IpAddr,
        /// Where and how it is held.
        #[serde(default)]
        settings: AddressSettings,
    },
    /// Remove an address.
    Remove {
        /// The address.
        address: IpAddr,
    },
}

/// Where and how a floating address is held. A setting that is left out stays, and an empty one returns to its default.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct AddressSettings {
    /// The nodes that may hold it, of one region. By default, all in the region of the node that adds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<Vec<Name>>,
    /// By default, the interface whose subnet contains the address.
    pub interface: Option<String>,
    /// A shell command with which each new holder has the address routed to itself.
    pub command: Option<String>,
    /// `NAME=VALUE` lines for the command's environment.
    pub credentials: Option<SecretValue>,
}

/// The floating addresses.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AddressList {
    /// All of them.
    pub addresses: Vec<AddressStatus>,
}

impl Schema for AddressList {
    const SCHEMA: &'static str = "flocker.addresses/1";
}

/// A floating address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AddressStatus {
    /// The address.
    pub address: String,
    /// The node that serves it.
    pub node: Option<Name>,
    /// The nodes that can take over if that one is lost.
    pub standby: Vec<Name>,
    /// What is wrong.
    pub problem: Option<String>,
}
