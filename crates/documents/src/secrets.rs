//! Secrets, as documents. A value comes in and never goes out.

use flocker_model::SecretName;
use serde::{Deserialize, Serialize};

use super::Schema;
use super::requests::ChangeKind;
use flocker_manifest::SecretValue;

/// An operation on secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum SecretRequest {
    /// List the secrets.
    List,
    /// Set a secret's value. An empty or blank value does not replace one that is stored.
    Set {
        /// Its name.
        name: SecretName,
        /// The value.
        value: SecretValue,
    },
    /// Set a secret to the empty value.
    Clear {
        /// Its name.
        name: SecretName,
    },
    /// Remove an unused secret.
    Remove {
        /// Its name.
        name: SecretName,
    },
}

/// The response to a [`SecretRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum SecretReply {
    /// The response to [`SecretRequest::List`].
    Secrets(SecretList),
    /// The response to all other requests.
    Changed(SecretChanged),
}

impl Schema for SecretReply {
    const SCHEMA: &'static str = "flocker.secret/1";
}

/// The secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SecretList {
    /// Ordered by name.
    pub secrets: Vec<SecretStatus>,
}

impl Schema for SecretList {
    const SCHEMA: &'static str = "flocker.secrets/1";
}

/// The status of a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SecretStatus {
    /// Its name.
    pub name: SecretName,
    /// The time since the value last changed.
    pub changed_ms_ago: u64,
    /// The services that read the secret or whose routes use it as a certificate.
    pub services: Vec<String>,
}

/// The result of a secret operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SecretChanged {
    /// Its name.
    pub secret: SecretName,
    /// The kind of change.
    pub change: ChangeKind,
    /// The services that read the secret. They are restarted if its value changed.
    pub services: Vec<String>,
}

impl Schema for SecretChanged {
    const SCHEMA: &'static str = "flocker.secret-changed/1";
}
