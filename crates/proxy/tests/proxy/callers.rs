//! Clients that say by their protocol whom they want, and servers that are played.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use flocker_base::Protocol;
use flocker_proxy::{Callers, Certificate, Place, ProxyConfig, RouteTable};

use crate::harness::{Node, PORT, SERVICE, config, epoch, routes};

mod ftp;
mod mail;
mod mysql;
mod postgres;
mod smtp;
mod ssh;
mod strict_mail;

/// The service is at `backend`, and its clients say one of these names for it.
fn called(protocol: Protocol, names: &[&str], place: Place, own: &[Certificate]) -> RouteTable {
    let mut callers = Callers::new(protocol);
    callers.names = names.iter().map(|name| ((*name).to_owned(), SERVICE)).collect();
    own.iter().for_each(|own| callers.certify(Some(own)));
    RouteTable { callers: HashMap::from([(PORT, callers)]), ..routes(place) }
}

/// Has these nodes know the service: the first hosts it, the others forward to that.
fn host(
    nodes: &[Node],
    backend: SocketAddr,
    protocol: Protocol,
    names: &[&str],
    own: &[Certificate],
) {
    for (at, node) in nodes.iter().enumerate() {
        let place = match at {
            0 => Place::Local { address: backend, epoch: epoch(1) },
            _ => Place::Remote { node: nodes[0].id },
        };
        node.proxy.set_routes(&called(protocol, names, place, own));
    }
}

/// Limits for what is to be refused for taking too long.
fn hasty() -> ProxyConfig {
    // Those who do speak in time must be able to on a busy machine too.
    let (short, to_speak) = (Duration::from_millis(200), Duration::from_secs(1));
    ProxyConfig {
        max_hold: short,
        connect_timeout: short,
        dial_timeout: short,
        login_timeout: to_speak,
        header_timeout: to_speak,
        response_timeout: to_speak,
        ..config()
    }
}
