//! The endpoints of one service, and which to try next. A service with a volume has one; a
//! stateless service can have several. Admission is the gate's decision.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use flocker_base::StoreId;

use crate::routing::table::Place;
use crate::upstream::pool::Route;

/// The places of a service; never none.
#[derive(Debug)]
pub(crate) struct Balancer {
    routes: Vec<Arc<Route>>,
    /// Whether any of them serves as well as another.
    shared: bool,
    /// The nodes whose instances get a request only after all others were tried.
    distant: HashSet<StoreId>,
    /// Requests so far: those of this node's own clients, and those that peers sent on.
    turns: [AtomicUsize; 2],
}

impl Balancer {
    /// Nothing if there is no place.
    pub(crate) fn new(
        routes: Vec<Arc<Route>>,
        shared: bool,
        distant: HashSet<StoreId>,
    ) -> Option<Arc<Self>> {
        let turns = [AtomicUsize::new(0), AtomicUsize::new(0)];
        (!routes.is_empty()).then(|| Arc::new(Self { routes, shared, distant, turns }))
    }

    pub(crate) const fn distant(&self) -> &HashSet<StoreId> {
        &self.distant
    }

    /// All of them; a place that is to have two requests of each round is there twice.
    pub(crate) fn routes(&self) -> &[Arc<Route>] {
        &self.routes
    }

    pub(crate) const fn are_shared(&self) -> bool {
        self.shared
    }

    /// Whether these are the places, in this order.
    pub(crate) fn are(&self, places: &[Place]) -> bool {
        self.routes.iter().map(|route| route.place()).eq(places.iter().copied())
    }

    /// The way to this place, if it is one of them.
    pub(crate) fn to(&self, place: Place) -> Option<&Arc<Route>> {
        self.routes.iter().find(|route| route.place() == place)
    }

    /// Whether an instance is on this node.
    pub(crate) fn is_any_here(&self) -> bool {
        self.routes.iter().any(|route| is_here(route))
    }

    /// The place whose turn it is, of those that were not tried. Of a shared service a peer's requests go to
    /// instances on this node alone: the peer has counted them as such.
    pub(crate) fn next(&self, from_peer: bool, tried: &[Place]) -> Option<&Arc<Route>> {
        let here_only = from_peer && self.shared;
        let is_left =
            |route: &Route| (!here_only || is_here(route)) && !tried.contains(&route.place());
        let is_near =
            |route: &Route| route.place().node().is_none_or(|it| !self.distant.contains(&it));
        let near_only =
            !self.distant.is_empty() && self.routes.iter().any(|it| is_left(it) && is_near(it));
        let fits = |route: &&Arc<Route>| is_left(route) && (!near_only || is_near(route));
        let count = self.routes.iter().filter(fits).count();
        let turn =
            if count > 1 { self.turns[usize::from(here_only)].fetch_add(1, Relaxed) } else { 0 };
        self.routes.iter().filter(fits).nth(turn.checked_rem(count)?)
    }
}

impl PartialEq for Balancer {
    fn eq(&self, other: &Self) -> bool {
        self.routes == other.routes && self.shared == other.shared && self.distant == other.distant
    }
}

fn is_here(route: &Route) -> bool {
    matches!(route.place(), Place::Local { .. })
}

#[cfg(test)]
mod tests {
    use flocker_base::Epoch;

    use super::*;
    use crate::upstream::pool::tests::route;

    fn here(port: u16) -> Place {
        Place::Local { address: ([127, 0, 0, 1], port).into(), epoch: Epoch::ZERO }
    }

    const fn there(node: u8) -> Place {
        Place::Remote { node: StoreId::from_bytes([node; 16]) }
    }

    fn places(all: &[Place], shared: bool) -> Arc<Balancer> {
        Balancer::new(all.iter().map(|place| route(*place)).collect(), shared, HashSet::new())
            .expect("some")
    }

    #[test]
    fn a_distant_instance_is_used_only_when_no_near_one_is_left() {
        let routes = [there(3), here(1), there(2)].map(route).into();
        let places =
            Balancer::new(routes, true, HashSet::from_iter(there(3).node())).expect("some");
        let next = |tried: &[Place]| places.next(false, tried).expect("one").place();
        assert_eq!([(); 4].map(|()| next(&[])), [here(1), there(2), here(1), there(2)]);
        assert_eq!(next(&[here(1)]), there(2));
        assert_eq!(next(&[here(1), there(2)]), there(3));
    }

    #[test]
    fn each_has_its_turn_and_a_node_with_two_has_two() {
        let all = [here(1), there(2), there(3), there(3)];
        let places = places(&all, true);
        let turns: Vec<_> = (0..8).map(|_| places.next(false, &[]).expect("one").place()).collect();
        assert_eq!(turns, [all, all].concat());
        assert!(places.are(&all) && !places.are(&all[..3]));
    }

    #[test]
    fn what_was_tried_is_left_out_and_a_peers_request_goes_no_further() {
        let places = places(&[here(1), here(2), there(3)], true);
        for _ in 0..4 {
            assert_eq!(places.next(false, &[here(1), there(3)]).expect("one").place(), here(2));
            assert_ne!(places.next(true, &[]).expect("one").place(), there(3));
        }
        assert!(places.next(true, &[here(1), here(2)]).is_none());
        let elsewhere = self::places(&[there(3)], true);
        assert!(elsewhere.next(true, &[]).is_none() && !elsewhere.is_any_here());
        let master = self::places(&[there(3)], false);
        assert_eq!(master.next(true, &[]).expect("it is passed on").place(), there(3));
    }
}
