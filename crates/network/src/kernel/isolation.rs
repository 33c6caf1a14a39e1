//! Cuts a container off from every network.

use std::io;

use super::Namespace;
use super::links::{LOOPBACK, Links};

/// Takes down all interfaces of a process's network namespace except loopback. Open connections carry nothing more.
///
/// # Errors
/// If the process uses the node's own network, or the kernel's.
pub fn disconnect(pid: u32) -> io::Result<()> {
    let namespace = Namespace::of(pid)?;
    if namespace.is_node()? {
        return Err(io::Error::other("it uses its node's network"));
    }
    let mut links = Links::of(&namespace)?;
    let mut others = links.indices()?.into_iter().filter(|index| *index != LOOPBACK);
    others.try_for_each(|index| links.set_down(index))
}
