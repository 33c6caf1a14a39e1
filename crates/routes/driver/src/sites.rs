//! The routes of the map, by host.

use std::collections::BTreeSet;

use flocker_gossip::map::MapView;
use flocker_manifest::route::rules::Address;

use crate::maintenance::dormant_routes;

/// The hosts of all routes and maintenance pages, wildcards included, each with whether it is `https://`.
pub fn hosts(view: &MapView) -> BTreeSet<(String, bool)> {
    let dormant = dormant_routes(view);
    let routes = view.routes().map(|route| &route.spec).chain(&dormant);
    let addresses = routes.filter_map(|route| Address::of(&route.key));
    addresses.map(|address| (address.host.to_owned(), address.is_tls)).collect()
}
