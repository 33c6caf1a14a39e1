//! What a container is made of, beside what every service has.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use flocker_base::{ServiceId, StoreId};
use serde::{Deserialize, Serialize};

use crate::ContainerOptions;

/// The desired configuration of a container. Omitted settings default to those of the image.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct ContainerSpec {
    /// The image's name, with a tag or digest if it has one.
    pub image: String,
    /// The entrypoint, to which the command is appended.
    pub entrypoint: Option<Vec<String>>,
    /// The user to run as: a name or UID, optionally followed by a colon and a group.
    pub user: Option<String>,
    /// The working directory of the main process.
    pub working_dir: Option<String>,
    /// The port that the container listens on. Defaults to the lowest TCP port that the image
    /// exposes.
    pub port: Option<u16>,
    /// All ports that the container listens on, if there are several. A protocol route uses its
    /// protocol's port if it is listed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
    /// The memory limit, in bytes.
    pub memory: Option<u64>,
    /// The CPU limit, in thousandths of a CPU.
    pub cpus: Option<u32>,
    /// The health check.
    pub check: Option<HealthCheck>,
    /// The linked services, keyed by alias.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<String, Link>,
    /// Its Docker settings and peers.
    #[serde(skip_serializing_if = "ContainerOptions::is_empty")]
    pub options: ContainerOptions,
    /// The image that the name resolved to at deployment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pin: Option<ImagePin>,
}

flocker_base::debug_with_private_fields!(
    ContainerSpec,
    harmless: [image, port, ports, memory, cpus, links, pin],
    private: [entrypoint, user, working_dir, check, options]
);

impl ContainerSpec {
    /// The name under which nodes keep its image.
    #[must_use]
    pub fn pinned_image(&self) -> String {
        self.pin.as_ref().map_or_else(|| self.image.clone(), |pin| pin.name(&self.image))
    }
}

/// One version of an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ImagePin {
    /// The Docker image id.
    pub id: String,
    /// The image's architecture. A node with a different architecture resolves the tag itself.
    pub architecture: String,
    /// The image's registry reference, if it came from a registry.
    pub digest: Option<String>,
    /// The creation time of the newest image with this tag on any node, in Unix milliseconds.
    pub created: u64,
    /// The node that had the image under this tag.
    pub source: Option<StoreId>,
}

impl ImagePin {
    /// The form in which a reference is stored if Docker confirms that it is a registry's. The containerd
    /// image store also gives a local image its id as a digest, so such a reference is marked with a tag,
    /// which a pull ignores.
    #[must_use]
    pub fn confirmed(digest: &str, id: &str) -> String {
        if digest.ends_with(id) { digest.replace('@', ":pulled@") } else { digest.to_owned() }
    }

    /// Whether a registry is known to have had the image.
    #[must_use]
    pub fn is_from_registry(&self) -> bool {
        self.digest
            .as_ref()
            .is_some_and(|digest| !digest.ends_with(&self.id) || digest.contains(":pulled@"))
    }

    /// The first twelve digits of its id.
    #[must_use]
    pub fn short_id(&self) -> String {
        let digits = self.id.trim_start_matches("sha256:").chars();
        digits.filter(char::is_ascii_hexdigit).take(12).collect()
    }

    /// `REPOSITORY:ID` or `REPOSITORY:TAG-ID`. A long tag is shortened to fit Docker's 128 characters.
    #[must_use]
    pub fn name(&self, image: &str) -> String {
        let image = image.split_once('@').map_or(image, |(name, _digest)| name);
        match image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')) {
            Some((repository, tag)) => format!("{repository}:{tag:.115}-{}", self.short_id()),
            None => format!("{image}:{}", self.short_id()),
        }
    }
}

/// A link from a container to another service, regardless of where either runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Link {
    /// The linked service.
    pub service: ServiceId,
    /// The port that it listens on.
    pub port: u16,
}

impl Link {
    /// The addresses of services for those that link to them are in here. Nothing on the Internet has one:
    /// they are set apart for tests between networks (RFC 2544).
    pub const NETWORK: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
    /// How many bits of an address name that network.
    pub const BITS: u8 = 15;

    /// A service's address, which follows from its id. Two services may have the same: who makes an id looks.
    #[must_use]
    pub fn address_of(service: ServiceId) -> Ipv4Addr {
        let [.., a, b, c] = *service.as_bytes();
        let number = u32::from_be_bytes([0, a, b, c]) % ((1 << (32 - Self::BITS)) - 2) + 1;
        Ipv4Addr::from(u32::from(Self::NETWORK) + number)
    }

    /// Where it is reached.
    #[must_use]
    pub fn at(&self) -> SocketAddrV4 {
        SocketAddrV4::new(Self::address_of(self.service), self.port)
    }
}

/// A command that runs periodically in a container and exits with 0 if the container is healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct HealthCheck {
    /// The test in Docker's format: `CMD` with a program and its arguments, `CMD-SHELL` with a
    /// shell command, or `NONE` to disable the image's health check.
    pub test: Vec<String>,
    /// The time between checks after the first success.
    pub interval: Duration,
    /// The time after which a check is considered failed.
    pub timeout: Duration,
    /// The number of consecutive failures after which the container is unhealthy.
    pub retries: u32,
    /// The startup grace period. A check must pass within this time plus `retries` intervals.
    pub start_period: Duration,
}
