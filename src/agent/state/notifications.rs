//! What the map stores about the receivers of notifications. An address is never stored in the clear.

use flocker_base::Name;
use flocker_gossip::model::SecretName;
use serde::{Deserialize, Serialize};

use crate::api::ReceiverKind;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Receiver {
    pub(crate) name: Name,
    pub(crate) kind: ReceiverKind,
    pub(crate) host: String,
    /// The encrypted address, in Base64.
    pub(crate) sealed: String,
}

/// The latest of the failed deliveries in a row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Failure {
    pub(crate) node: Name,
    pub(crate) count: u32,
    pub(crate) error: String,
}

/// The name under which addresses are encrypted.
pub(crate) fn sealing_name() -> SecretName {
    SecretName::new("flocker-notify").expect("a valid name")
}
