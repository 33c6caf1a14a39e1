//! Tests whether this machine can run a router. It changes nothing in the node's own namespace.

use std::io;

use crate::kernel::Namespace;
use crate::router::Router;
use crate::rules::Rules;

/// One use of each iptables extension that the rules need only once there are containers.
const CONTAINER_RULES: &str = "\
*nat
-A PREROUTING -j CONNMARK --set-mark 1
-A PREROUTING -j DNAT --to-destination 192.0.2.1
-A POSTROUTING -m connmark --mark 1 -j SNAT --to-source 192.0.2.1
COMMIT
*filter
-A FORWARD -m mac --mac-source 02:00:00:00:00:00 -j ACCEPT
-A FORWARD -j NFQUEUE --queue-bypass
COMMIT
";

/// Opens a router in a new namespace that has no links, and loads its rules.
///
/// # Errors
/// What the kernel or iptables lacks; [`io::ErrorKind::PermissionDenied`] if this user may not find out.
pub async fn probe() -> io::Result<()> {
    let router = Router::open(Some(Namespace::create()?))?;
    router.namespace.restore_rules(&Rules::default().script(None), true).await?;
    router.namespace.restore_rules(CONTAINER_RULES, false).await
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn a_complete_kernel_passes_as_root() {
        super::probe().await.unwrap();
    }
}
