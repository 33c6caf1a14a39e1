//! Secrets, as documents. A value comes in and never goes out.

use flocker_model::SecretName;
use serde::{Deserialize, Serialize};

use super::Schema;
use super::requests::ChangeKind;
use flocker_manifest::SecretValue;

/// What is asked about secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum SecretRequest {
    /// List them.
    List,
    /// Give one a value.
    Set {
        /// Its name.
        name: SecretName,
        /// The value.
        value: SecretValue,
    },
    /// Remove one that nobody reads.
    Remove {
        /// Its name.
        name: SecretName,
    },
}

/// The answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum SecretReply {
    /// To [`SecretRequest::List`].
    Secrets(SecretList),
    /// To the others.
    Changed(SecretChanged),
}

impl Schema for SecretReply {
    const SCHEMA: &'static str = "flocker.secret/1";
}

/// The secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SecretList {
    /// Ordered by name.
    pub secrets: Vec<SecretStatus>,
}

impl Schema for SecretList {
    const SCHEMA: &'static str = "flocker.secrets/1";
}

/// One of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SecretStatus {
    /// Its name.
    pub name: SecretName,
    /// How long it has had its value.
    pub changed_ms_ago: u64,
    /// The services that read it, or have routes whose certificate it is.
    pub services: Vec<String>,
}

/// What became of one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SecretChanged {
    /// Its name.
    pub secret: SecretName,
    /// What was done.
    pub change: ChangeKind,
    /// The services that read it. They are restarted if it has another value now.
    pub services: Vec<String>,
}

impl Schema for SecretChanged {
    const SCHEMA: &'static str = "flocker.secret-changed/1";
}
