//! The routes of the map, by host.

use std::collections::BTreeSet;

use flocker_gossip::map::MapView;
use flocker_manifest::route::rules::Address;

/// The hosts of all routes, wildcards included, each with whether the route is `https://`.
pub fn hosts(view: &MapView) -> BTreeSet<(&str, bool)> {
    let addresses = view.routes().filter_map(|route| Address::of(&route.spec.key));
    addresses.map(|address| (address.host, address.is_tls)).collect()
}
