//! The ports of local instances that have started, and are yet to serve there. Connections wait for each by itself.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct HeldPorts {
    /// An address is here once for each hold.
    addresses: Mutex<Vec<SocketAddr>>,
    released: Notify,
}

/// Connections to one port of an instance wait until this is dropped.
#[derive(Debug)]
pub struct PortHold {
    all: Arc<HeldPorts>,
    address: SocketAddr,
}

impl HeldPorts {
    pub(crate) fn hold(self: &Arc<Self>, address: SocketAddr) -> PortHold {
        locked(&self.addresses).push(address);
        PortHold { all: Arc::clone(self), address }
    }

    pub(crate) fn has(&self, address: SocketAddr) -> bool {
        locked(&self.addresses).contains(&address)
    }

    pub(crate) async fn until_released(&self, address: SocketAddr) {
        loop {
            let released = self.released.notified();
            if !self.has(address) {
                return;
            }
            released.await;
        }
    }
}

impl Drop for PortHold {
    fn drop(&mut self) {
        let mut addresses = locked(&self.all.addresses);
        if let Some(index) = addresses.iter().position(|own| *own == self.address) {
            addresses.swap_remove(index);
        }
        drop(addresses);
        self.all.released.notify_waiters();
    }
}
