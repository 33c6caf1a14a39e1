//! Nodes and rules for tests.

use flocker_base::{Name, StoreId};
use flocker_model::{PlacementRules, Resources};

use crate::allocate::Candidate;
use crate::eligibility::Host;

pub const fn store(number: u8) -> StoreId {
    StoreId::from_bytes([number; 16])
}

/// Node `nNUMBER`, with 4 CPUs and 8 GiB.
pub fn host(number: u8, region: &str) -> Host {
    let name = |text: &str| Name::new(text).expect("a name");
    let candidate = Candidate {
        store: store(number),
        region: name(region),
        zone: None,
        load: 0,
        storage: None,
        docker: true,
        witness: false,
    };
    let capacity = Some(Resources { cpu_milli: 4000, memory: 8 * GIB });
    Host { capacity, ..Host::new(candidate, name(&format!("n{number}"))) }
}

pub fn rules(json: serde_json::Value) -> PlacementRules {
    serde_json::from_value(json).expect("rules")
}

pub const GIB: u64 = 1 << 30;

pub fn labelled(mut host: Host, key: &str, value: &str) -> Host {
    host.labels.insert(key.parse().expect("a key"), value.to_owned());
    host
}
