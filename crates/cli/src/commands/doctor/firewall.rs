//! Compares the rules of ufw or firewalld with the ports that a node needs. Pure.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::findings::{Finding, ok, warning};

/// The machine's firewall, with the rules that it lists.
#[derive(Debug)]
pub(super) enum Firewall {
    Inactive,
    Ufw(String),
    Firewalld(String),
    /// This command exists, but gave no answer.
    Unknown(&'static str),
}

/// The ports that outside clients need for a route, such as `80/tcp` or `5000-5009/udp`.
pub(super) fn ports_of(route: &str, http: SocketAddr, https_port: u16) -> Option<String> {
    let (scheme, address) = route.split_once("://")?;
    if ["tcp", "udp"].contains(&scheme) {
        let (host, ports) = address.rsplit_once(':')?;
        let ip: IpAddr = host.trim_matches(['[', ']']).parse().unwrap_or(http.ip());
        return (!ip.is_loopback()).then(|| format!("{ports}/{scheme}"));
    }
    let port = match scheme {
        "http" => http.port(),
        "https" => https_port,
        _ => flocker_manifest::route::parse(route).ok()?.port()?.0,
    };
    (!http.ip().is_loopback()).then(|| format!("{port}/tcp"))
}

/// The first and the last port of `80`, `80-81` or `80:81`.
fn bounds(ports: &str) -> Option<[u16; 2]> {
    let (first, last) = ports.split_once([':', '-']).unwrap_or((ports, ports));
    Some([first.parse().ok()?, last.parse().ok()?])
}

/// Whether rules such as `80,443/tcp`, `4523:4524/udp` or `4523` cover all of these ports.
fn allows(rules: &str, wanted: &str) -> bool {
    let (ports, transport) = wanted.split_at(wanted.find('/').unwrap_or_default());
    let words = rules.split_whitespace().map(|word| match word {
        "http" => "80/tcp",
        "https" => "443/tcp",
        word => word,
    });
    let lists = words.map(|word| word.strip_suffix(transport).unwrap_or(word));
    let lists = lists.filter(|list| !list.contains('/'));
    let open: Vec<_> = lists.flat_map(|list| list.split(',')).filter_map(bounds).collect();
    let is_open = |port| open.iter().any(|&[first, last]| (first..=last).contains(&port));
    bounds(ports).is_some_and(|[first, last]| (first..=last).all(is_open))
}

/// Docker's published ports bypass these firewalls, and Flocker's `client_ports` do not.
pub(super) fn judge(
    firewall: &Firewall,
    [control, data]: [u16; 2],
    client_ports: &BTreeSet<String>,
) -> Finding {
    let (name, rules) = match firewall {
        Firewall::Inactive => return ok("firewall", "no active ufw or firewalld was found"),
        Firewall::Unknown(command) => {
            let text = format!("the rules are unknown: '{command}' gave no answer");
            return warning("firewall", text, "run the check again as root");
        }
        Firewall::Ufw(rules) => {
            let allowing =
                rules.lines().filter(|line| line.contains("ALLOW") && !line.contains("ALLOW OUT"));
            ("ufw", allowing.collect::<Vec<_>>().join(" "))
        }
        Firewall::Firewalld(rules) => ("firewalld", rules.clone()),
    };
    let peer_ports = [control, data].map(|port| format!("{port}/udp"));
    let closed = peer_ports.iter().chain(client_ports).filter(|ports| !allows(&rules, ports));
    let closed: Vec<&str> = closed.map(String::as_str).collect();
    if closed.is_empty() {
        return ok("firewall", format!("{name} allows UDP ports {control} and {data}"));
    }
    let fix = if matches!(firewall, Firewall::Ufw(_)) {
        format!("ufw allow {}", closed.join("; ufw allow ").replace('-', ":"))
    } else {
        let ports = closed.join(" --add-port=");
        format!("firewall-cmd --permanent --add-port={ports} && firewall-cmd --reload")
    };
    warning("firewall", format!("{name} has no rule for {}", closed.join(", ")), fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_route_needs_its_port() {
        for (route, expected) in [
            ("http://example.com", Some("8080/tcp")),
            ("https://example.com", Some("8443/tcp")),
            ("ssh://git@:2222", Some("2222/tcp")),
            ("udp://10.0.0.1:53-54", Some("53-54/udp")),
            ("tcp://:25", Some("25/tcp")),
            ("tcp://[::1]:25", None),
        ] {
            assert_eq!(
                ports_of(route, ([0; 4], 8080).into(), 8443).as_deref(),
                expected,
                "{route}"
            );
        }
    }

    #[test]
    fn the_fix_opens_what_is_closed() {
        let ufw = |rules| Firewall::Ufw(format!("4523:4524/udp ALLOW IN Anywhere\n{rules}"));
        let firewalld = || Firewall::Firewalld("services: http\nports: 4000-5000/udp".to_owned());
        for (firewall, ports, expected) in [
            (Firewall::Inactive, "80/tcp", None),
            (Firewall::Unknown("ufw status"), "80/tcp", Some("run the check again as root")),
            (ufw("80,443/tcp (WWW Full) ALLOW IN x"), "80/tcp", None),
            (ufw("80,443/udp ALLOW IN x"), "80/tcp", Some("ufw allow 80/tcp")),
            (ufw("80 ALLOW IN x\n81 DENY IN x"), "80-81/tcp", Some("ufw allow 80:81/tcp")),
            (
                Firewall::Ufw("4523 ALLOW IN x".to_owned()),
                "80/tcp",
                Some("ufw allow 4524/udp; ufw allow 80/tcp"),
            ),
            (firewalld(), "80/tcp", None),
            (
                firewalld(),
                "443/tcp",
                Some("firewall-cmd --permanent --add-port=443/tcp && firewall-cmd --reload"),
            ),
        ] {
            let finding = judge(&firewall, [4523, 4524], &[ports.to_owned()].into());
            assert_eq!(finding.fix.as_deref(), expected, "{firewall:?}");
        }
    }
}
