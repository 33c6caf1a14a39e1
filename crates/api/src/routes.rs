//! Routes that people add and remove by hand, as documents.

use flocker_base::{Name, ProxyProtocol};
use flocker_model::SecretName;
use serde::{Deserialize, Serialize};

use super::Schema;
use super::requests::ChangeKind;
use super::status::RouteStatus;

/// What is asked of a route.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum RouteRequest {
    /// Have it lead to a service.
    Add {
        /// As in a deployment file: `http://shop.example.com`.
        route: String,
        /// The service.
        service: Name,
        /// The secret with the certificate by which the nodes end its TLS.
        certificate: Option<SecretName>,
        /// How the service is told whose connection each is, if it is.
        #[serde(default)]
        told: Option<ProxyProtocol>,
        /// Whether it may have led to another service.
        replace: bool,
    },
    /// Have it lead nowhere.
    Remove {
        /// As above.
        route: String,
    },
}

/// What became of one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RouteChanged {
    /// As in a deployment file.
    pub route: String,
    /// The service that it leads to, or led to if that was there.
    pub service: Option<Name>,
    /// What was done.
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
