//! What the map stores about the receivers of notifications. An address is never stored in the clear.

use flocker_api::ReceiverKind;
use flocker_base::Name;
use flocker_gossip::model::SecretName;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receiver {
    pub name: Name,
    pub kind: ReceiverKind,
    pub host: String,
    /// The encrypted address, in Base64.
    pub sealed: String,
}

/// The latest of the failed deliveries in a row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Failure {
    pub(crate) node: Name,
    pub count: u32,
    pub(crate) error: String,
}

/// The name under which addresses are encrypted.
pub fn sealing_name() -> SecretName {
    SecretName::new("flocker-notify").expect("a valid name")
}
