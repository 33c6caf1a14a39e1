//! What this node is made of: its state directory, identity, addresses, storage, Docker and control
//! plane. Nothing here knows about the reconcile loop or requests.

pub(crate) mod data_dialer;
pub(crate) mod image_store;
pub(crate) mod removed;
pub(crate) mod setup;
