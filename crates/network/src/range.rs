//! The cluster's address range. Services have the lower half, and stateless instances the upper. Pure.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use flocker_base::ServiceId;
use flocker_model::Link;
use serde::{Deserialize, Serialize};

const HALF: u32 = 1 << (31 - Range::BITS);
/// RFC 1918 and RFC 6598.
const PRIVATE: [([u8; 4], u8); 3] =
    [([10, 0, 0, 0], 8), ([172, 16, 0, 0], 12), ([100, 64, 0, 0], 10)];

/// A private /14.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range(Ipv4Addr);

impl Range {
    /// The prefix length.
    pub const BITS: u8 = 14;
    /// The default, which software that trusts Docker's 172.16.0.0/12 accepts, and its alternatives.
    pub const SUGGESTED: [Self; 3] = [
        Self(Ipv4Addr::new(172, 24, 0, 0)),
        Self(Ipv4Addr::new(10, 208, 0, 0)),
        Self(Ipv4Addr::new(100, 124, 0, 0)),
    ];

    fn at(self, offset: u32) -> Ipv4Addr {
        (self.0.to_bits() | offset).into()
    }

    pub(crate) const fn prefix(self) -> (Ipv4Addr, u8) {
        (self.0, Self::BITS)
    }

    /// The containers' default gateway.
    #[must_use]
    pub fn gateway(self) -> Ipv4Addr {
        self.at(HALF + 1)
    }

    /// A service's permanent address. The container of a service with a volume has it.
    #[must_use]
    pub fn service_address(self, service: ServiceId) -> Ipv4Addr {
        self.at(Link::address_of(service).to_bits() % HALF)
    }

    /// The addresses that the node with this `rank` among `nodes` may give to a service's instances.
    /// They are neighbours, because glibc prefers the address that shares most bits with the client's.
    pub fn instance_addresses(
        self,
        service: ServiceId,
        rank: u32,
        nodes: u32,
    ) -> impl Iterator<Item = Ipv4Addr> {
        let first = Link::address_of(service).to_bits() % HALF + rank;
        (0..HALF / nodes.max(1))
            .map(move |step| self.at(HALF + 2 + (first + step * nodes) % (HALF - 3)))
    }

    /// Whether the address is in the range.
    #[must_use]
    pub fn contains(self, address: Ipv4Addr) -> bool {
        self.overlaps((address, 32))
    }

    /// Whether the range shares an address with this prefix.
    #[must_use]
    pub fn overlaps(self, (network, bits): (Ipv4Addr, u8)) -> bool {
        (self.0.to_bits() ^ network.to_bits()).leading_zeros() >= bits.min(Self::BITS).into()
    }
}

impl Default for Range {
    fn default() -> Self {
        Self::SUGGESTED[0]
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.0, Self::BITS)
    }
}

impl FromStr for Range {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let first =
            text.trim().strip_suffix("/14").and_then(|first| first.parse::<Ipv4Addr>().ok());
        let first = first.ok_or("the range must be an IPv4 /14, such as 10.208.0.0/14")?;
        let range = Self((first.to_bits() & !(2 * HALF - 1)).into());
        if !PRIVATE.iter().any(|&(network, bits)| range.overlaps((network.into(), bits))) {
            return Err(
                "the range must be within 10.0.0.0/8, 172.16.0.0/12 or 100.64.0.0/10".to_owned()
            );
        }
        if range.0 != first {
            return Err(format!("no /14 begins at {first}; the one that contains it is {range}"));
        }
        Ok(range)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn only_an_aligned_private_prefix_is_a_range() {
        for range in Range::SUGGESTED {
            assert_eq!(range.to_string().parse(), Ok(range));
        }
        for (text, cause) in [
            ("10.0.0.0/16", "/14"),
            ("", "/14"),
            ("8.8.0.0/14", "within"),
            ("10.5.0.0/14", "10.4.0.0/14"),
        ] {
            assert!(text.parse::<Range>().expect_err(text).contains(cause), "{text}");
        }
    }

    #[test]
    fn nodes_choose_distinct_addresses_without_coordination() {
        let (range, service) = (Range::default(), ServiceId::from_bytes([255; 16]));
        let mut all = BTreeSet::from([range.gateway(), range.service_address(service)]);
        all.extend((0..3).flat_map(|rank| range.instance_addresses(service, rank, 3).take(40_000)));
        assert_eq!(all.len(), 120_002);
        assert!(all.iter().all(|address| range.contains(*address)));
    }
}
