//! Routes that people add and remove by hand, as documents.

use flocker_base::{Name, ProxyProtocol};
use flocker_model::SecretName;
use serde::{Deserialize, Serialize};

use super::Schema;
use super::requests::ChangeKind;
use super::status::RouteStatus;

/// An operation on a route.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum RouteRequest {
    /// Add a route to a service.
    Add {
        /// The route in deployment file syntax, such as `http://shop.example.com`.
        route: String,
        /// The service.
        service: Name,
        /// The secret containing the certificate that nodes use to terminate TLS.
        certificate: Option<SecretName>,
        /// The PROXY protocol version used to pass client addresses to the service, if any.
        #[serde(default)]
        told: Option<ProxyProtocol>,
        /// Whether to replace an existing route to another service.
        replace: bool,
        /// Whether an existing route loses the certificate and the PROXY protocol that are left out. Otherwise its
        /// certificate stays, and so does its PROXY protocol if the service does.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        reset: bool,
    },
    /// Remove a route.
    Remove {
        /// The route in deployment file syntax.
        route: String,
    },
}

/// The result of a route operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RouteChanged {
    /// The route in deployment file syntax.
    pub route: String,
    /// The route's current or former target service, if there is one.
    pub service: Option<Name>,
    /// The kind of change.
    pub change: ChangeKind,
}

impl Schema for RouteChanged {
    const SCHEMA: &'static str = "flocker.route-changed/1";
}

/// The routes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteList {
    /// Ordered by protocol and name.
    pub routes: Vec<RouteStatus>,
}

impl Schema for RouteList {
    const SCHEMA: &'static str = "flocker.routes/1";
}
