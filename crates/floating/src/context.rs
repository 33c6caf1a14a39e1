//! What the floating addresses of one node share.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::{Arc, Mutex};

use flocker_agent::context::Context;
use flocker_agent::node::program::Programs;
use flocker_base::VolumeId;
use tokio::sync::Notify;

use crate::records::is_address_lease;

/// The state that only this crate uses. It dereferences to the context of the crates below.
pub struct FloatingContext {
    cx: Arc<Context>,
    /// The addresses that may be on this node's interfaces.
    pub held: Mutex<BTreeSet<IpAddr>>,
    pub(crate) lease_changed: Notify,
    pub programs: Programs,
}

impl FloatingContext {
    pub fn new(cx: Arc<Context>, programs: Programs) -> Arc<Self> {
        Arc::new(Self { cx, held: Mutex::default(), lease_changed: Notify::new(), programs })
    }

    /// Wakes the controllers if this lease belongs to an address, and returns whether it does.
    pub fn on_lease_change(&self, lease: VolumeId) -> bool {
        let is_address = is_address_lease(lease);
        if is_address {
            self.lease_changed.notify_waiters();
        }
        is_address
    }
}

impl Deref for FloatingContext {
    type Target = Arc<Context>;

    fn deref(&self) -> &Self::Target {
        &self.cx
    }
}
