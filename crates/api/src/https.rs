//! Automatic HTTPS: certificates that the cluster obtains by ACME for its `http://` routes.

use flocker_base::{Name, WallTime};
use serde::{Deserialize, Serialize};

use super::Schema;

/// What to do. Each is answered with the [`HttpsStatus`] that results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum HttpsRequest {
    /// Change nothing.
    Status,
    /// Register an account, which agrees to the authority's terms of service, and order certificates.
    Enable(HttpsSettings),
    /// Stop serving and renewing the certificates.
    Disable,
}

/// How certificates are obtained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HttpsSettings {
    /// The URL of the authority's ACME directory.
    pub directory: String,
    /// The address that the authority may write to.
    pub email: Option<String>,
    /// The roots, as PEM, that the directory's own certificate is checked against, if not the system's.
    pub roots: Option<String>,
    /// Whether HTTP is redirected to HTTPS once a host has its certificate.
    pub redirect: bool,
}

/// The state of automatic HTTPS.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HttpsStatus {
    /// `None` while it is off.
    pub settings: Option<HttpsSettings>,
    /// The node that orders certificates now.
    pub ordered_by: Option<Name>,
    /// The hosts that get one, ordered by name.
    pub hosts: Vec<HttpsHost>,
}

impl Schema for HttpsStatus {
    const SCHEMA: &'static str = "flocker.https/1";
}

/// A host that gets a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HttpsHost {
    /// Its name.
    pub host: String,
    /// When its certificate expires; `None` while it has none.
    #[serde(rename = "expires_unix_ms")]
    pub expires: Option<WallTime>,
}
