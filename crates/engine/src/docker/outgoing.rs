//! Checks that the firewall still has the rules which Docker installs for its containers' outgoing traffic.
//! It changes nothing.

use std::io;
use std::path::Path;
use std::time::Duration;

use bollard::query_parameters::InspectNetworkOptions;
use flocker_network::outgoing::Bridge;
use tokio::process::Command;
use tokio::time::timeout;

use super::connect;

/// What brings the rules back.
pub const REMEDY: &str = "restart Docker on that machine, which stops its containers for a moment: systemctl restart docker";
/// Docker may use another backend than this process's `iptables` does.
const LISTINGS: [&[&str]; 4] = [
    &["iptables-save"],
    &["iptables-legacy-save"],
    &["iptables-nft-save"],
    &["nft", "list", "ruleset"],
];
const TIMEOUT: Duration = Duration::from_secs(10);

/// Why containers cannot reach other machines. `None` also if that cannot be told, or if the Docker at this socket
/// leaves the firewall to its administrator.
pub async fn problem(socket: &Path) -> Option<String> {
    let bridge = timeout(TIMEOUT, Box::pin(masqueraded_bridge(socket))).await.ok()??;
    let mut lacks = None;
    for words in LISTINGS {
        let rules = match list(words).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            rules => rules.ok()?,
        };
        if !bridge.is_forwarded(&rules) {
            lacks = Some("forward");
            break;
        } else if bridge.is_masqueraded(&rules) {
            return None;
        }
        lacks = Some("masquerade");
    }
    Some(format!(
        "containers cannot reach other machines, because the firewall lacks Docker's rules that {} \
         their traffic, as after a reload",
        lacks?
    ))
}

/// The default bridge, if Docker is to masquerade it and it is in this network namespace.
async fn masqueraded_bridge(socket: &Path) -> Option<Bridge> {
    let client = connect(socket).await.ok()?;
    let network = client.inspect_network("bridge", None::<InspectNetworkOptions>).await.ok()?;
    let options = network.options?;
    let option = |name: &str| options.get(&format!("com.docker.network.bridge.{name}"));
    let name = option("name")?;
    let devices = std::fs::read_to_string("/proc/thread-self/net/dev").ok()?;
    let is_here = devices.lines().any(|line| line.trim_start().starts_with(&format!("{name}:")));
    let is_routed = option("gateway_mode_ipv4").is_some_and(|mode| mode == "routed");
    if !is_here || is_routed || option("enable_ip_masquerade")? != "true" {
        return None;
    }
    network.ipam?.config?.iter().find_map(|range| Bridge::new(name, range.subnet.as_ref()?))
}

async fn list(words: &[&str]) -> io::Result<String> {
    let (program, arguments) = words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let path = std::env::var("PATH").unwrap_or_else(|_| "/usr/bin".to_owned());
    let mut command = Command::new(program);
    command.args(arguments).env("PATH", format!("{path}:/usr/sbin:/sbin:/usr/local/sbin"));
    let output = timeout(TIMEOUT, command.kill_on_drop(true).output()).await??;
    if !output.status.success() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
