//! What the controllers know of routing. The crate `flocker-routes` does the rest, behind [`Routes`].

use std::collections::BTreeMap;
use std::net::SocketAddr;

use flocker_base::Epoch;
use flocker_gossip::map::MapView;

use super::Context;

/// Serves the cluster's routes on this node.
pub trait Routes: Send + Sync {
    /// Gives the proxy the routes as they are now.
    fn refresh(&self, cx: &Context);

    /// The ports that routes or projects need and that cannot be opened, each with the reason.
    fn closed_ports(&self) -> BTreeMap<u16, String>;

    fn problems(&self, view: &MapView) -> RouteProblems;
}

/// What keeps this node from serving routes. Each entry has a route or host, and a sentence that names it and the reason.
#[derive(Debug)]
pub struct RouteProblems {
    /// The routes whose certificate or key cannot be used.
    pub certificates: Vec<(String, String)>,
    /// The routes whose rules cannot be applied.
    pub rules: Vec<(String, String)>,
    /// The hosts for which no certificate could be obtained.
    pub orders: Vec<(String, String)>,
}

/// A ready instance on this node, under a lease that holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Serving {
    /// Where it listens.
    pub address: SocketAddr,
    /// Its epoch.
    pub epoch: Epoch,
}
