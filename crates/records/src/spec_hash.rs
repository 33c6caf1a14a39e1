//! The hash of what a service is wanted as. A running instance with another hash is out of date. Pure.

use flocker_engine::WantedAs;
use flocker_gossip::map::MapView;
use flocker_gossip::map::typed::Typed as _;
use flocker_model::ServiceSpec;
use flocker_placement::instances::number_of;
use flocker_plan::model;

use crate::held_secrets;
use crate::view::memoized_for;

/// This agent's.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// What the service is wanted as now.
pub fn spec_hash(view: &MapView, service: &ServiceSpec) -> WantedAs {
    #[derive(PartialEq, Eq, Hash)]
    struct SpecHash;

    let (definition, secrets) = memoized_for(view, service, SpecHash, || {
        let mut hasher = blake3::Hasher::new();
        add_fields(&mut hasher, service, &[]);
        add_isolation(&mut hasher, view, service);
        (number_of(&hasher.finalize()), revision(view, service))
    });
    WantedAs { definition, secrets, version: VERSION.to_owned() }
}

/// A container keeps the network that it started with, so it is outdated once its isolation is lifted.
pub fn add_isolation(hasher: &mut blake3::Hasher, view: &MapView, service: &ServiceSpec) {
    if crate::isolation::of(view, service).network {
        hasher.update(b"isolated");
    }
}

/// Hashes a service's definition, except for these fields and for changes of its policy.
pub fn add_fields(hasher: &mut blake3::Hasher, service: &ServiceSpec, but: &[u16]) {
    let fields = model::hashed(service).fields();
    for (field, bytes) in fields.into_iter().filter(|(field, _)| !but.contains(field)) {
        hasher.update(&field.to_le_bytes()).update(&bytes.len().to_le_bytes()).update(&bytes);
    }
}

/// The revision of the secrets of a service that has none, or not all that it reads.
pub const NONE: u64 = 0;

/// Tells apart what the secrets of a service are at different times.
pub fn revision(view: &MapView, service: &ServiceSpec) -> u64 {
    if service.secrets.is_empty() {
        return NONE;
    }
    let mut hasher = blake3::Hasher::new();
    for wanted in &service.secrets {
        let Some(sealed) = held_secrets::sealed(view, service, &wanted.secret) else { return NONE };
        hasher.update(blake3::hash(&sealed).as_bytes());
    }
    number_of(&hasher.finalize())
}
