//! Places for those who ask to join, strangers all: nobody gets so many that none are left for others.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;
use flocker_quic::network_of;

/// Most requests to join under way at once.
const MOST: usize = 32;

/// By whom places are taken.
#[derive(Debug, Default)]
pub(super) struct Joins(Mutex<Vec<IpAddr>>);

/// A place, until it is dropped.
#[derive(Debug)]
pub(super) struct Place(Arc<Joins>, IpAddr);

impl Joins {
    /// Takes a place, if there are more left than this one's network has.
    pub(super) fn take(self: &Arc<Self>, from: IpAddr) -> Option<Place> {
        let network = network_of(from);
        let mut taken = locked(&self.0);
        let own = taken.iter().filter(|it| **it == network).count();
        if own >= MOST - taken.len() {
            return None;
        }
        taken.push(network);
        Some(Place(Arc::clone(self), network))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = locked(&self.0.0);
        if let Some(at) = taken.iter().position(|it| *it == self.1) {
            taken.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_network_leaves_places_for_others() {
        let joins = Arc::<Joins>::default();
        let ip = |text: &str| text.parse::<IpAddr>().expect("an address");
        let hosts = (0..MOST).map(|host| ip(&format!("2001:db8::{host:x}")));
        let held: Vec<Place> = hosts.filter_map(|host| joins.take(host)).collect();
        assert_eq!(held.len(), MOST / 2);
        let other = joins.take(ip("10.0.0.1")).expect("a place is left");
        drop(held);
        assert!(joins.take(ip("2001:db8::1")).is_some(), "places come back");
        drop(other);
    }
}
