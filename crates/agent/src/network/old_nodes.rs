//! Passes datagrams through the proxy to containers without a cluster address, such as those of release 0.2.

use std::net::{SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use flocker_base::ServiceId;
use flocker_base::sync::locked;
use flocker_network::kernel::{conntrack, netlink};
use flocker_proxy::UdpRouter;
use tokio_util::sync::CancellationToken;

use crate::context::Context;

pub(super) async fn run(cx: Arc<Context>) -> anyhow::Result<()> {
    let (router, flows) = (super::router(&cx).await?, cx.proxy.udp_flows());
    let redirected = Arc::new(Redirected { cx, conntrack: Mutex::new(router.conntrack()?) });
    Ok(flows.serve(router.redirected_udp()?, redirected, &CancellationToken::new()).await?)
}

struct Redirected {
    cx: Arc<Context>,
    conntrack: Mutex<netlink::Socket>,
}

const fn v4(address: SocketAddr) -> Option<SocketAddrV4> {
    if let SocketAddr::V4(address) = address { Some(address) } else { None }
}

#[async_trait]
impl UdpRouter for Redirected {
    fn destination(&self, client: SocketAddr, local: SocketAddr) -> Option<SocketAddr> {
        conntrack::original_destination(&mut locked(&self.conntrack), v4(client)?, v4(local)?)
            .map(SocketAddr::V4)
    }

    async fn target(&self, client: SocketAddr, to: SocketAddr) -> Option<(ServiceId, u16)> {
        let directory = self.cx.network.directory.borrow();
        Some((directory.destination(*v4(client)?.ip(), *v4(to)?.ip())?.0, to.port()))
    }
}
