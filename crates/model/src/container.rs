//! What a container is made of, beside what every service has.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use flocker_base::{ServiceId, StoreId};
use serde::{Deserialize, Serialize};

use crate::ContainerOptions;

/// A container as its owner wants it. What is left out is as the image says.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct ContainerSpec {
    /// The image's name, with a tag or digest if it has one.
    pub image: String,
    /// What is run before the command.
    pub entrypoint: Option<Vec<String>>,
    /// Whom it runs as: a name or number, with a group after a colon if need be.
    pub user: Option<String>,
    /// Where its first process starts.
    pub working_dir: Option<String>,
    /// The port that it listens on; without one, the lowest TCP port that the image exposes.
    pub port: Option<u16>,
    /// All ports that it listens on, if there are several. Protocols find their own among them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
    /// The most memory that it may use, in bytes.
    pub memory: Option<u64>,
    /// The most processor time that it may use, in thousandths of one processor.
    pub cpus: Option<u32>,
    /// How to find out whether it is healthy.
    pub check: Option<HealthCheck>,
    /// The services that it reaches by a name of its own for them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<String, Link>,
    /// Its Docker settings and peers.
    #[serde(skip_serializing_if = "ContainerOptions::is_empty")]
    pub options: ContainerOptions,
    /// Which image its name stood for when it was deployed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pin: Option<ImagePin>,
}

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
    /// Docker's id of it.
    pub id: String,
    /// Its architecture. A node with another runs what the tag stands for there.
    pub architecture: String,
    /// The reference by which its registry has it, if it came from one.
    pub digest: Option<String>,
    /// When the newest image under its tag on any node was created, in Unix milliseconds.
    pub created: u64,
    /// The node that had it under its tag.
    pub source: Option<StoreId>,
}

impl ImagePin {
    /// The first twelve digits of its id.
    #[must_use]
    pub fn short_id(&self) -> String {
        let digits = self.id.trim_start_matches("sha256:").chars();
        digits.filter(char::is_ascii_hexdigit).take(12).collect()
    }

    /// `REPOSITORY:ID` or `REPOSITORY:TAG-ID`. A long tag is shortened to fit Docker's 128 characters.
    #[must_use]
    pub fn name(&self, image: &str) -> String {
        match image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')) {
            Some((repository, tag)) => format!("{repository}:{tag:.115}-{}", self.short_id()),
            None => format!("{image}:{}", self.short_id()),
        }
    }
}

/// Another service as a container reaches it, wherever either runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Link {
    /// Which.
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

/// A command that is run within a container, again and again, and ends with 0 if all is well.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct HealthCheck {
    /// As Docker writes it: `CMD` and a program with its arguments, `CMD-SHELL` and a line for a
    /// shell, or `NONE` to leave out what the image has.
    pub test: Vec<String>,
    /// Time from one run to the next, once one has passed.
    pub interval: Duration,
    /// A run that takes longer has failed.
    pub timeout: Duration,
    /// Failures in a row that make it unhealthy.
    pub retries: u32,
    /// It may take so long, and `retries` intervals more, until one passes.
    pub start_period: Duration,
}
