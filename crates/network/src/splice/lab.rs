//! A router with two containers, all in new namespaces, for tests. It needs root.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use flocker_base::ServiceId;

use super::Splicer;
use crate::Directory;
use crate::admission::Verdict;
use crate::kernel::Namespace;
use crate::kernel::links::{DEFAULT, LOOPBACK, Links};
use crate::router::{Interface, Router, forwarding_namespace};
use crate::rules::Rules;

/// The router sends every connection between the containers to its listener.
#[derive(Debug)]
pub struct Lab {
    /// It has the product's rules.
    pub router: Router,
    /// The router's splicer.
    pub splicer: Arc<Splicer>,
    /// The client's and the server's.
    pub namespaces: [Namespace; 2],
    /// Their interfaces in the router.
    pub interfaces: [Interface; 2],
}

impl Lab {
    /// The client's and the server's.
    pub const ADDRESSES: [Ipv4Addr; 2] =
        [Ipv4Addr::new(172, 24, 0, 10), Ipv4Addr::new(172, 24, 0, 11)];

    /// Creates it.
    ///
    /// # Errors
    /// The kernel's, or if iptables fails.
    pub async fn new() -> io::Result<Self> {
        let namespace = forwarding_namespace()?;
        Links::of(&namespace)?.deliver_marked(Verdict::Proxy as u32)?;
        let router = Router::open(Some(namespace))?;
        let namespaces = [Namespace::create()?, Namespace::create()?];
        let interfaces = [connect(&router, &namespaces, 0)?, connect(&router, &namespaces, 1)?];
        let local = interfaces.clone().map(|it| (it, ServiceId::from_bytes([1; 16]), false));
        router.install(&Rules::of(&Directory::default(), &local, false), None).await?;
        let splicer = Splicer::open(&router.namespace)?;
        Ok(Self { router, splicer, namespaces, interfaces })
    }

    /// Serves its queues.
    ///
    /// # Errors
    /// The kernel's.
    pub async fn serve(&self) -> io::Result<()> {
        let serving = self.splicer.serve();
        let admitting = async {
            loop {
                let (packet, _) = self.router.queue.next().await?;
                self.router.queue.release(packet, Some(Verdict::Proxy));
            }
        };
        tokio::select! {
            result = serving => result,
            result = admitting => result,
        }
    }
}

fn connect(router: &Router, namespaces: &[Namespace; 2], end: u8) -> io::Result<Interface> {
    let container = &namespaces[usize::from(end)];
    let address = Lab::ADDRESSES[usize::from(end)];
    let name = format!("c{end}");
    let mut outside = Links::of(&router.namespace)?;
    let mut inside = Links::of(container)?;
    outside.add_veth(&name, "eth0", container)?;
    let index = outside.by_name(&name)?.index;
    let own = inside.by_name("eth0")?.index;
    router.namespace.sysctl(&format!("ipv4/conf/{name}/proxy_arp"), "1")?;
    router.namespace.sysctl(&format!("ipv4/neigh/{name}/proxy_delay"), "0")?;
    outside.set_up(index, 1500)?;
    inside.set_up(own, 1500)?;
    inside.set_up(LOOPBACK, 65_536)?;
    inside.add_address(own, (address, 32))?;
    inside.set_route(DEFAULT, own, None)?;
    // Reading a link applies its new carrier state.
    outside.by_index(index)?;
    inside.by_index(own)?;
    let interface: Interface = serde_json::from_value(serde_json::json!({
        "name": name, "index": index, "address": address, "bridge": 0,
        "bridge_address": Ipv4Addr::new(172, 17, 0, 2 + end), "bridge_gateway": "172.17.0.1",
    }))?;
    outside.add_address(index, (interface.bridge_address, 32))?;
    router.activate(&interface)?;
    Ok(interface)
}
