//! Decides what becomes of a container's SYN: it is routed, proxied or refused, or it waits. Pure.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use flocker_base::ServiceId;
use serde::{Deserialize, Serialize};

use crate::{Directory, Endpoint, Service, State};

/// The longest wait for a service that starts or moves.
pub const MAX_WAIT: Duration = Duration::from_secs(30);
/// The wait for news: of an unknown address, or that a container with an open port is ready.
pub const SHORT_WAIT: Duration = Duration::from_secs(1);

/// The number is the packet mark that the router's rules act on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// The proxy accepts the connection.
    Proxy = 1,
    /// The kernel carries it.
    Route = 2,
    /// The client gets a reset.
    Refuse = 3,
}

/// What a container's node has just found out about one of its ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// Whether a socket listens.
    pub is_open: bool,
    /// The container's state.
    pub state: State,
}

/// Where a connection leads.
#[derive(Debug)]
pub struct Target<'a> {
    /// The service.
    pub id: ServiceId,
    /// The container to probe.
    pub endpoint: Option<&'a Endpoint>,
    service: &'a Service,
    is_proxied: bool,
    is_main_port: bool,
}

impl<'a> Target<'a> {
    /// `None` if the address is unknown, or the caller may not reach it.
    #[must_use]
    pub fn of(directory: &'a Directory, from: Ipv4Addr, to: SocketAddrV4) -> Option<Self> {
        let (id, service) = directory.destination(from, *to.ip())?;
        let is_main =
            |endpoint: &Endpoint| endpoint.ports.first().is_none_or(|it| *it == to.port());
        // Other services may have cached the address, and must not notice an update or a drain.
        let is_replaced = |own: &Endpoint| {
            let is_predecessor =
                |it: &Endpoint| it.state.is_healthy && it.definition != own.definition;
            let is_untried =
                !own.state.is_healthy && is_main(own) && service.running().any(is_predecessor);
            service.endpoint(from).is_none() && (own.state.is_stopping || is_untried)
        };
        let (endpoint, is_proxied) = match service.endpoint(*to.ip()) {
            _ if service.has_volume => (service.endpoints.first(), !service.is_direct),
            Some(exact) if !is_replaced(exact) => (Some(exact), false),
            _ => (service.preferred(), true),
        };
        Some(Self {
            id,
            endpoint,
            service,
            is_proxied,
            is_main_port: endpoint.is_some_and(is_main),
        })
    }

    /// `None` if the connection is to wait. `was_serving`: this port served a moment ago.
    #[must_use]
    pub fn verdict(
        &self,
        probe: Option<Probe>,
        waited: Duration,
        was_serving: bool,
    ) -> Option<Verdict> {
        match probe {
            Some(Probe { is_open: true, .. }) if !self.is_proxied => Some(Verdict::Route),
            Some(Probe { is_open: true, state }) if !state.is_stopping => {
                if state.is_routable || (self.is_main_port && !state.is_settled) {
                    return Some(Verdict::Proxy);
                }
                // Peers may have to talk before either is ready.
                (state.is_settled || waited >= SHORT_WAIT).then_some(Verdict::Route)
            }
            Some(Probe { state, .. }) if state.is_settled && !state.is_stopping => {
                Some(Verdict::Refuse)
            }
            _ if !self.service.is_expected || waited >= MAX_WAIT => Some(Verdict::Refuse),
            // Connect timeouts are short, so during a move the proxy accepts at once and holds.
            _ if self.service.is_unattached || (self.is_proxied && was_serving) => {
                Some(Verdict::Proxy)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Proxy, Refuse, Route};
    use super::*;
    use crate::fuzzing::example::{DB, READY, WEB, address, directory};

    #[test]
    fn a_connection_waits_only_while_its_service_starts_or_moves() {
        let (directory, starting) = (directory(), State::default());
        let (stuck, stopping) =
            (State { is_settled: true, ..starting }, State { is_stopping: true, ..READY });
        for case @ (port, probe, seconds, was_serving, expected) in [
            (80, Some((true, READY)), 0, true, Some(Proxy)),
            (80, Some((false, READY)), 0, true, Some(Refuse)),
            (80, Some((false, starting)), 29, false, None),
            (80, Some((true, starting)), 0, false, Some(Proxy)),
            (81, Some((true, starting)), 0, false, None),
            (81, Some((true, starting)), 1, false, Some(Route)),
            (80, Some((true, stuck)), 0, false, Some(Route)),
            (80, Some((false, stuck)), 0, false, Some(Refuse)),
            (80, Some((false, stopping)), 0, true, Some(Proxy)),
            (81, Some((false, stopping)), 0, false, None),
            (80, None, 30, false, Some(Refuse)),
        ] {
            let target =
                Target::of(&directory, address(WEB, 0), SocketAddrV4::new(address(DB, 0), port));
            let probe = probe.map(|(is_open, state)| Probe { is_open, state });
            let verdict =
                target.expect("allowed").verdict(probe, Duration::from_secs(seconds), was_serving);
            assert_eq!(verdict, expected, "{case:?}");
        }
    }

    #[test]
    fn an_instance_is_replaced_only_when_it_stops_or_is_new_in_an_update() {
        let unhealthy = State { is_healthy: false, ..READY };
        for (state, definition, reached) in [
            (unhealthy, 0, 0),
            (READY, 1, 0),
            (unhealthy, 1, 1),
            (State { is_stopping: true, ..READY }, 0, 1),
        ] {
            let mut directory = directory();
            let first = &mut directory.services.get_mut(&WEB).expect("web").endpoints[0];
            (first.state, first.definition) = (state, definition);
            let target =
                Target::of(&directory, address(DB, 0), SocketAddrV4::new(address(WEB, 0), 80))
                    .expect("allowed");
            assert_eq!(target.endpoint.map(|it| it.address), Some(address(WEB, reached)));
            assert_eq!(target.is_proxied, reached == 1);
        }
    }
}
