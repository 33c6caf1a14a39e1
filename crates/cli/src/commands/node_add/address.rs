//! Chooses the address under which other nodes reach a new one. It reads the machine's routes, and sends
//! no packet to a peer.

use std::net::{IpAddr, Ipv4Addr};
use std::process::Stdio;

use flocker_api::ApiError;

use crate::commands::CHANGING;
use crate::config_file::Setting;
use crate::remote::ssh::{self, Session};

/// With any of these settings, the user has chosen the address.
pub(super) const SETTINGS: [&str; 3] = ["advertise", "bind", "public-address"];

/// Prints the source addresses of the default route, and of the routes to the peer `$1`, to the address `$2`
/// and to the SSH server. The source of a route to one of the machine's own addresses is on that network.
const SCRIPT: &str = r#"
PATH=$PATH:/usr/sbin:/sbin
for to in 192.0.2.1 "$1" "$2" "$(echo "$SSH_CONNECTION" | cut -d ' ' -f 3)"; do
  echo "$(ip -4 -o route get "$to" 2>/dev/null | sed -n 's/.* src \([0-9.]*\).*/\1/p')"
done
"#;

/// The settings to add. `peer` is a node of the cluster that the machine joins.
pub(super) async fn settings(
    session: &Session,
    peer: Option<IpAddr>,
) -> Result<Vec<Setting>, ApiError> {
    let (peer, typed) = (peer.map(|ip| ip.to_string()).unwrap_or_default(), session.host().name());
    let sources =
        session.run(&ssh::script(SCRIPT, &[&peer, typed]), Stdio::null(), CHANGING).await?;
    Ok(choose(typed.parse().ok(), &sources))
}

fn choose(typed: Option<Ipv4Addr>, sources: &str) -> Vec<Setting> {
    let source =
        |line| sources.lines().nth(line)?.parse().ok().filter(|ip: &Ipv4Addr| !ip.is_loopback());
    let [default, to_peer, to_typed, login] = [0, 1, 2, 3].map(source);
    let chosen = to_peer.or(typed.filter(|_| typed == to_typed)).or(login);
    // The agent finds the default route's address itself, and then follows its changes.
    let advertise = chosen.filter(|_| chosen != default);
    let is_behind_nat = to_typed.is_some_and(|own| own.is_private());
    let public = typed.filter(|ip| is_behind_nat && !ip.is_private());
    let settings = [("advertise", advertise), ("public-address", public)].into_iter();
    settings.filter_map(|(name, ip)| Some((name.to_owned(), ip?.to_string()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config_file::lines;

    #[test]
    fn the_route_to_a_peer_decides_and_else_the_address_of_the_login() {
        for (typed, sources, expected) in [
            ("10.0.0.1", "10.0.0.1,,10.0.0.1,10.0.0.1", ""),
            ("10.0.0.1", "203.0.113.1,,10.0.0.1,", "advertise = 10.0.0.1"),
            ("alias", "203.0.113.1,,,10.0.0.1", "advertise = 10.0.0.1"),
            ("203.0.113.2", "203.0.113.2,10.0.0.2,203.0.113.2,", "advertise = 10.0.0.2"),
            ("10.0.0.2", "203.0.113.2,203.0.113.2,10.0.0.2,10.0.0.2", ""),
            ("203.0.113.1", "10.0.0.1,,10.0.0.1,10.0.0.1", "public-address = 203.0.113.1"),
            ("127.0.0.1", "10.0.0.1,,127.0.0.1,127.0.0.1", ""),
            ("203.0.113.1", ",,,", ""),
        ] {
            let settings = choose(typed.parse().ok(), &sources.replace(',', "\n"));
            assert_eq!(lines(&settings).trim_end(), expected, "{typed}: {sources}");
        }
    }
}
