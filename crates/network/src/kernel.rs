//! Thin drivers for Linux's networking interfaces. They decide nothing.

use std::os::fd::OwnedFd;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub(crate) mod bpf;
pub mod conntrack;
pub(crate) mod frames;
mod isolation;
pub(crate) mod links;
mod namespace;
pub mod netlink;
pub mod queue;
pub(crate) mod repair;
mod route_monitor;
pub mod sockets;
pub(crate) mod tun;

pub use isolation::disconnect;
pub use links::node_routes;
pub use namespace::Namespace;
pub use route_monitor::RouteMonitor;

#[expect(unsafe_code, reason = "tokio has no safe way to register a descriptor")]
pub(crate) fn readable(fd: OwnedFd) -> std::io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the result owns the descriptor, which is never replaced.
    Ok(unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?)
}
