//! Orders the replacements of a member, and keeps the instances that they depose off the network. Pure.
//!
//! A forced promotion opens a new generation of epochs. Its high bits are the *round*, and its low bits come
//! from the node's id.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use flocker_base::{Epoch, StoreId};

/// The round for a replacement: above the highest epoch seen, and above those that other nodes have claimed.
pub fn next_round(seen: Epoch, claimed: impl IntoIterator<Item = u16>) -> u16 {
    let own = u16::try_from(seen.generation >> Epoch::FORCER_BITS).unwrap_or(u16::MAX);
    claimed.into_iter().fold(own, u16::max).saturating_add(1)
}

/// The lowest epoch after which a forced promotion opens this round.
pub fn before_round(round: u16) -> Epoch {
    Epoch::new(u32::from(round.saturating_sub(1)) << Epoch::FORCER_BITS, 0)
}

/// The newest owner of each container address whose volume has been promoted by force.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owners(BTreeMap<Ipv4Addr, (Epoch, StoreId)>);

impl Owners {
    /// Takes in an announced master or a reported container.
    pub fn learn(&mut self, address: Ipv4Addr, epoch: Epoch, node: StoreId) {
        if epoch.generation > 0 {
            let newest = self.0.entry(address).or_insert((epoch, node));
            *newest = (epoch, node).max(*newest);
        }
    }

    /// Whether a container that was started under this epoch has been replaced.
    pub fn is_deposed(&self, address: Ipv4Addr, epoch: Epoch) -> bool {
        self.0.get(&address).is_some_and(|(newest, _)| epoch.generation < newest.generation)
    }

    /// Each address that only one node may send from, with that node.
    pub fn senders(&self) -> impl Iterator<Item = (Ipv4Addr, StoreId)> {
        self.0.iter().map(|(address, (_, node))| (*address, *node))
    }

    /// Whether a node may send packets from this address.
    pub fn may_send(&self, address: Ipv4Addr, node: StoreId) -> bool {
        self.0.get(&address).is_none_or(|(_, owner)| *owner == node)
    }
}
