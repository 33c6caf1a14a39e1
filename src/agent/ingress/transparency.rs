//! Lets a container see the clients of its published ports. The proxy connects from the client's address
//! with a marked socket, and these rules bring the replies of that connection back to it.

use flocker_base::BootTime;
use flocker_proxy::Transparency;

use super::iptables::{self, CHECK_INTERVAL};
use super::local_route;
use crate::agent::context::Context;
use crate::agent::context::capabilities::{self, Capability};
use crate::agent::routing::networks::Networks;

/// It has none of the bits that Kubernetes, Calico and Tailscale test.
const MARK: u32 = 0x10f1;

#[derive(Debug, Default)]
pub(super) struct Rules {
    next_check: BootTime,
    /// Once they have been installed, a failed check does not make clients look local again.
    are_installed: bool,
}

impl Rules {
    /// Installs the rules if they are needed, and tells the proxy.
    pub(super) async fn update(&mut self, cx: &Context, networks: &Networks<'_>) {
        let mut transparency = Transparency::default();
        let bridged =
            networks.published().filter(|(_, service, _)| service.options().network_mode.is_none());
        transparency.services.extend(bridged.map(|(_, service, _)| service.id));
        if transparency.services.is_empty() {
            cx.ingress.closed.note_transparency(None);
        } else if cx.docker.answers() && cx.now() >= self.next_check {
            self.next_check = cx.now() + CHECK_INTERVAL;
            let problem = install().await.err();
            self.are_installed |= problem.is_none();
            cx.ingress.closed.note_transparency(problem.map(|error| format!("{error:#}")));
        }
        transparency.services.retain(|_| self.are_installed);
        transparency.mark = MARK;
        transparency.over_udp_streams = capabilities::require(cx, Capability::UdpSources).is_ok();
        cx.proxy.set_transparency(transparency);
    }
}

async fn install() -> anyhow::Result<()> {
    local_route::take_marked(MARK)?;
    let mark = MARK.to_string();
    let rules: [(&str, &[&str]); 2] = [
        (
            "--append",
            &["OUTPUT", "-m", "mark", "--mark", &mark, "-j", "CONNMARK", "--set-mark", &mark],
        ),
        (
            "--append",
            &["PREROUTING", "-m", "connmark", "--mark", &mark, "-j", "MARK", "--set-mark", &mark],
        ),
    ];
    iptables::ensure("mangle", None, &rules).await
}
