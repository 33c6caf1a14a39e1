//! The messages by which a stateless instance's writable layer is handed over.

use flocker_base::{ServiceId, StoreId};
use serde::{Deserialize, Serialize};

/// A node is about to start an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerRequest {
    pub service: ServiceId,
    /// The asking node.
    pub to: StoreId,
    /// How many instances the receiver is to run, as the asking node has computed it.
    pub share: u16,
    /// False if the asking node has a layer to start on.
    pub needs_layer: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerAnswer {
    /// The receiver has nothing that the new instance replaces.
    Nothing,
    /// The instance must not start yet.
    Later,
    /// The asking node has adopted a layer.
    Sent,
    /// An instance serves until the new one is ready. Any data that it has by then follows.
    Follows,
}
