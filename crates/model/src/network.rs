//! A container's place in the mesh's networks, and the ports that the nodes publish for it. Both are
//! in the project's record, so changing them restarts nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// The most ports that one project publishes. Each takes a socket on every node.
pub const MAX_PUBLISHED_PORTS: usize = 4096;

/// The longest host name of a container.
const MAX_HOST_NAME: usize = 63;

/// The images that read Docker's socket only to find their backends.
const REVERSE_PROXIES: [&str; 3] = ["traefik", "nginx-proxy", "caddy-docker-proxy"];
/// The runtimes that copy a container's address into a network stack of their own.
const SANDBOXES: [&str; 2] = ["runsc", "kata"];

impl crate::ContainerSpec {
    /// Whether Docker creates the container on its bridge, from where it joins the cluster's network.
    #[must_use]
    pub const fn is_bridged(&self) -> bool {
        matches!(self.options.network_mode, None | Some(NetworkMode::Internal))
    }

    /// Whether the container's own interface has its address in the cluster's network. A sandbox's is translated.
    #[must_use]
    pub fn has_cluster_address(&self) -> bool {
        self.is_bridged() && !self.is_sandboxed()
    }

    /// Whether it runs under gVisor or Kata.
    #[must_use]
    pub fn is_sandboxed(&self) -> bool {
        let runtime = self.options.host_config.get("Runtime").and_then(|it| it.as_str());
        runtime.is_some_and(Self::is_sandbox_runtime)
    }

    /// Whether this is the name of gVisor's or Kata's runtime or program.
    #[must_use]
    pub fn is_sandbox_runtime(name: &str) -> bool {
        SANDBOXES.iter().any(|sandbox| name.contains(sandbox))
    }

    /// Where it mounts Docker's socket, if it does.
    #[must_use]
    pub fn docker_socket(&self) -> Option<&str> {
        self.options.host_config.get("Binds")?.as_array()?.iter().find_map(|bind| {
            let (source, rest) = bind.as_str()?.split_once(':')?;
            rest.split(':').next().filter(|_| source.ends_with("/docker.sock"))
        })
    }

    /// The same, if that mount is to show the cluster's containers in place of the node's.
    #[must_use]
    pub fn cluster_socket(&self) -> Option<&str> {
        let target = self.docker_socket().filter(|_| self.has_cluster_address())?;
        let name = self.image.rsplit('/').next()?.split([':', '@']).next()?;
        self.options
            .behaviour()
            .cluster_socket
            .unwrap_or(REVERSE_PROXIES.contains(&name))
            .then_some(target)
    }
}

/// The network endpoints of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Endpoints {
    /// The service's name as written in the Compose file.
    pub name: String,
    /// The service's networks, with its aliases in each. Network names are cluster-wide:
    /// `shop_default`, or the plain name of an external network.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: BTreeMap<String, BTreeSet<String>>,
    /// The aliases used only by this service, each mapped to its target name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<String, String>,
    /// The ports that every node publishes for it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PublishedPort>,
}

impl Endpoints {
    /// Whether outside clients can connect to this TCP port of the service.
    #[must_use]
    pub fn publishes(&self, target: u16) -> bool {
        self.ports.iter().any(|port| {
            port.transport == Transport::Tcp
                && port.targets().contains(&target)
                && !port.host_ip.is_some_and(|address| address.is_loopback())
        })
    }

    /// The first of its names that is not a valid host name.
    #[must_use]
    pub fn invalid_name(&self) -> Option<&str> {
        let names = self.networks.values().flatten().chain(self.links.keys()).chain([&self.name]);
        names.map(String::as_str).find(|name| !is_host_name(name))
    }
}

/// Whether a container can have this name. Unlike DNS, Docker allows underscores.
#[must_use]
pub fn is_host_name(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.len() <= MAX_HOST_NAME
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

/// A range of ports on every node, forwarded to an equally sized range of a service's ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PublishedPort {
    /// The address to listen on. Defaults to all addresses of the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// The node's first port.
    pub published: u16,
    /// In a request, lets the agent choose the first port between `published` and this value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub choose_up_to: Option<u16>,
    /// The container's first port.
    pub target: u16,
    /// The number of ports.
    pub count: u16,
    /// TCP or UDP.
    pub transport: Transport,
}

impl PublishedPort {
    /// Where ports without a published number go: above Linux's ephemeral ports.
    pub const DYNAMIC: RangeInclusive<u16> = 62_000..=65_535;

    /// Whether all its ports are between 1 and 65535.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let fits = |first: u16| first > 0 && first.checked_add(self.count - 1).is_some();
        self.count > 0 && fits(self.published) && fits(self.target)
    }

    /// The node's ports.
    #[must_use]
    pub const fn ports(&self) -> RangeInclusive<u16> {
        self.published..=self.published.saturating_add(self.count.saturating_sub(1))
    }

    /// The container's ports.
    #[must_use]
    pub const fn targets(&self) -> RangeInclusive<u16> {
        self.target..=self.target.saturating_add(self.count.saturating_sub(1))
    }

    /// Each of the node's ports with the container's port that it leads to.
    pub fn pairs(&self) -> impl Iterator<Item = (u16, u16)> + use<> {
        self.ports().zip(self.targets())
    }

    /// Whether both need the same socket.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.transport == other.transport
            && self.host_ip.zip(other.host_ip).is_none_or(|(own, other)| own == other)
            && self.published <= *other.ports().end()
            && other.published <= *self.ports().end()
    }

    /// The container's ports as text: `80` or `8000-8010`.
    #[must_use]
    pub fn target_text(&self) -> String {
        range_text(&self.targets())
    }
}

/// In the form of a route: `tcp://:8080`, `udp://127.0.0.1:5000-5010`.
impl fmt::Display for PublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (transport, ports) = (self.transport, range_text(&self.ports()));
        match self.host_ip {
            None => write!(f, "{transport}://:{ports}"),
            Some(IpAddr::V4(address)) => write!(f, "{transport}://{address}:{ports}"),
            Some(IpAddr::V6(address)) => write!(f, "{transport}://[{address}]:{ports}"),
        }
    }
}

fn range_text(range: &RangeInclusive<u16>) -> String {
    match (range.start(), range.end()) {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first}-{last}"),
    }
}

/// The transport protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Transport {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

/// A container's network mode, if it does not use ordinary Docker bridge networking.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum NetworkMode {
    /// A private network stack with routes only to other services and the bridge. Used when all of
    /// the container's networks are `internal`.
    Internal,
    /// The node's network stack.
    Host,
    /// A private network stack with loopback only.
    None,
    /// The network stack of another service in the same group. See
    /// [`crate::ContainerOptions::network_of`].
    Service,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(host_ip: &str, published: u16, count: u16, transport: Transport) -> PublishedPort {
        let host_ip = host_ip.parse().ok();
        PublishedPort { host_ip, published, choose_up_to: None, target: 1, count, transport }
    }

    #[test]
    fn the_image_or_the_key_decides_which_docker_socket_is_mounted() {
        for (image, key, expected) in [
            ("traefik:v3", None, true),
            ("localhost:5000/team/nginx-proxy@sha256:0", None, true),
            ("traefik/whoami", None, false),
            ("traefik", Some(false), false),
            ("own-proxy", Some(true), true),
        ] {
            let mut spec = crate::ContainerSpec { image: image.to_owned(), ..Default::default() };
            spec.options.change_behaviour(|it| it.cluster_socket = key);
            assert_eq!(spec.cluster_socket(), None);
            spec.options
                .host_config
                .insert("Binds".to_owned(), ["/run/docker.sock:/socket:ro"].into());
            assert_eq!(spec.cluster_socket(), expected.then_some("/socket"), "{image}");
        }
    }

    #[test]
    fn ports_overlap_by_transport_address_and_range() {
        let range = port("127.0.0.1", 8000, 10, Transport::Tcp);
        assert_eq!(range.to_string(), "tcp://127.0.0.1:8000-8009");
        for (other, overlaps) in [
            (port("", 8009, 1, Transport::Tcp), true),
            (port("127.0.0.1", 7999, 2, Transport::Tcp), true),
            (port("", 8010, 1, Transport::Tcp), false),
            (port("", 8000, 1, Transport::Udp), false),
            (port("::1", 8000, 1, Transport::Tcp), false),
        ] {
            assert_eq!((range.overlaps(&other), other.overlaps(&range)), (overlaps, overlaps));
        }
        for (published, count, valid) in
            [(65_535, 1, true), (65_535, 2, false), (0, 1, false), (1, 0, false)]
        {
            assert_eq!(port("", published, count, Transport::Tcp).is_valid(), valid);
        }
    }
}
