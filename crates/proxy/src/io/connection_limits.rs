//! Counts open public connections, in total and by client address, across all ports. It closes
//! none.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;

use crate::config::{ForwardedPolicy, ProxyConfig};

/// The connections open now.
#[derive(Debug, Default)]
pub(crate) struct ConnectionLimits(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    all: usize,
    /// Kept only where an address has a limit of its own.
    by_address: HashMap<IpAddr, usize>,
}

/// One of them, for as long as it is open.
#[derive(Debug)]
pub(crate) struct ConnectionSlot {
    clients: Arc<ConnectionLimits>,
    /// Set if it counts for an address.
    address: Option<IpAddr>,
}

impl ConnectionLimits {
    /// Counts one more, unless there are as many as may be.
    pub(crate) fn admit(self: &Arc<Self>, config: &ProxyConfig) -> Option<ConnectionSlot> {
        let mut counts = locked(&self.0);
        if counts.all >= config.max_connections {
            return None;
        }
        counts.all += 1;
        Some(ConnectionSlot { clients: Arc::clone(self), address: None })
    }
}

impl ConnectionSlot {
    /// Counts it for the client whose it is, unless that has as many as it may. A proxy in front of this one may have
    /// any number.
    pub(crate) fn is_of(&mut self, address: IpAddr, config: &ProxyConfig) -> bool {
        let most = config.max_connections_per_client;
        let in_front = match &config.forwarded {
            ForwardedPolicy::Replace => false,
            ForwardedPolicy::AppendFrom(nets) => nets.iter().any(|net| net.contains(address)),
        };
        if most == 0 || in_front {
            return true;
        }
        let mut counts = locked(&self.clients.0);
        let count = counts.by_address.entry(address).or_insert(0);
        if *count >= most {
            return false;
        }
        *count += 1;
        self.address = Some(address);
        true
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut counts = locked(&self.clients.0);
        counts.all -= 1;
        let Some(address) = self.address else { return };
        if let Some(count) = counts.by_address.get_mut(&address) {
            *count -= 1;
            if *count == 0 {
                counts.by_address.remove(&address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_ports_and_each_client_have_their_limits() {
        let config = ProxyConfig {
            max_connections: 3,
            max_connections_per_client: 2,
            ..ProxyConfig::default()
        };
        let clients = Arc::new(ConnectionLimits::default());
        let [one, two] = [IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2])];
        let admit = |address| {
            clients.admit(&config).and_then(|mut slot| slot.is_of(address, &config).then_some(slot))
        };
        let first = admit(one).expect("room");
        let _second = admit(one).expect("room");
        assert!(admit(one).is_none(), "two of one client");
        let _third = admit(two).expect("room");
        assert!(admit(two).is_none(), "three in all");
        drop(first);
        assert!(admit(one).is_some(), "there is room again");
    }

    #[test]
    fn a_proxy_in_front_is_no_client() {
        let net = "10.0.0.0/8".to_owned().try_into().expect("a network");
        let config = ProxyConfig {
            max_connections_per_client: 1,
            forwarded: ForwardedPolicy::AppendFrom(vec![net]),
            ..ProxyConfig::default()
        };
        let clients = Arc::new(ConnectionLimits::default());
        for (address, may) in [([10, 0, 0, 1], true), ([192, 0, 2, 1], false)] {
            let mut open: Vec<_> = (0..2).filter_map(|_| clients.admit(&config)).collect();
            let counted: Vec<bool> =
                open.iter_mut().map(|slot| slot.is_of(IpAddr::from(address), &config)).collect();
            assert_eq!(counted, [true, may], "{address:?}");
        }
    }
}
