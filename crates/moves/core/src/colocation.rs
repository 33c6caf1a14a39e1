//! A project whose single instances share a node. Pure. This only orders the nodes that a service's own
//! rules leave equal.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use flocker_base::{Name, ServiceId, StoreId, VolumeId};
use flocker_model::PlacementRules;

use crate::eligibility::Host;

/// A project's single instances, and where their volumes are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Colocation {
    pub name: Name,
    pub services: BTreeSet<Name>,
    /// The services without a volume, which follow the volumes.
    pub followers: Vec<ServiceId>,
    /// In the order of their ids.
    pub volumes: Vec<VolumeId>,
    /// The master of each volume.
    pub masters: Vec<StoreId>,
    /// Each node once for each of the volumes that it holds.
    pub replicas: Vec<StoreId>,
    /// The rules of all services together.
    pub rules: PlacementRules,
}

impl Colocation {
    pub fn new(name: Name) -> Self {
        Self {
            name,
            services: BTreeSet::new(),
            followers: Vec::new(),
            volumes: Vec::new(),
            masters: Vec::new(),
            replicas: Vec::new(),
            rules: PlacementRules::default(),
        }
    }

    /// The volume that the followers run beside, and its master: the oldest on the node that has most.
    pub fn anchor(&self) -> Option<(VolumeId, StoreId)> {
        let placed = self.volumes.iter().copied().zip(self.masters.iter().copied());
        placed.min_by_key(|(_, master)| Reverse(count(&self.masters, *master)))
    }

    /// How well a node suits one more volume while the others are on `masters`. Less is better: beside
    /// them, or else where the whole project can follow.
    pub fn rank(&self, host: &Host, masters: &[StoreId]) -> (Reverse<usize>, (usize, usize), bool) {
        (
            Reverse(count(masters, host.store())),
            host.mismatches(&self.rules),
            host.fits(self.rules.reserves).is_err(),
        )
    }

    /// How many of the volumes a node holds.
    pub fn held_by(&self, node: StoreId) -> usize {
        count(&self.replicas, node)
    }
}

pub(crate) fn count(nodes: &[StoreId], node: StoreId) -> usize {
    nodes.iter().filter(|other| **other == node).count()
}
