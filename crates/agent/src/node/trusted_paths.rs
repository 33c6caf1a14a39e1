//! What the proxy and the tunnel need to know of this node's paths on a trusted network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use flocker_base::StoreId;
use flocker_network::router::Vxlan;

/// The network's controller keeps it current.
#[derive(Debug, Default)]
pub struct TrustedPaths {
    /// It is opened when the node's address is first trusted.
    pub(crate) vxlan: Option<Arc<Vxlan>>,
    /// The peers whose paths are in use.
    pub(crate) used: BTreeSet<StoreId>,
    /// The routers' addresses. They outlive a path, because its connections go on in the tunnel.
    pub(crate) routers: BTreeMap<Ipv4Addr, StoreId>,
}
