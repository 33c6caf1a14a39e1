//! What the pure planners derive from the map's definitions.

use std::collections::BTreeSet;

use flocker_gossip::map::MapView;
use flocker_manifest::route::rules::url;
use flocker_model::{RouteKey, ServiceSpec};
use flocker_plan::networks::Networks;
use flocker_routes_core::sites::Sites;

use crate::annotations::{ROUTE_FROM_FILE, ROUTE_RULE};

/// What `derive` returns. If the map has this very definition, that is computed once for each state of the map.
/// `kind` must be of a type that belongs to the caller.
pub(crate) fn memoized_for<K, V>(
    view: &MapView,
    service: &ServiceSpec,
    kind: K,
    derive: impl FnOnce() -> V,
) -> V
where
    K: Eq + std::hash::Hash + Send + 'static,
    V: Clone + Send + 'static,
{
    let is_listed = view
        .service(&service.id)
        .is_some_and(|listed| std::ptr::eq(&listed.spec, service) || listed.spec == *service);
    if is_listed { view.memoized((kind, service.id), derive) } else { derive() }
}

/// The networks and published ports of all projects.
pub fn networks_of(view: &MapView) -> Networks<'_> {
    Networks::new(view.projects().map(|it| &it.spec), view.services().map(|it| &it.spec))
}

/// The HTTP and HTTPS routes, by host.
pub fn sites_of(view: &MapView) -> Sites<'_> {
    Sites::new(
        &mut view.routes().map(|route| &route.spec),
        &mut view.services().map(|service| &service.spec),
        &mut view.projects().map(|project| &project.spec),
    )
    .with_stored(ROUTE_RULE.all(view).collect())
    .with_added(&added_routes(view))
}

/// Whether a route came from a file, if that is recorded.
pub fn is_from_file(view: &MapView, key: &RouteKey) -> Option<bool> {
    ROUTE_FROM_FILE.readable(view, &url(key))
}

/// The URLs of the routes that commands have added.
pub(crate) fn added_routes(view: &MapView) -> BTreeSet<String> {
    let added = ROUTE_FROM_FILE.all(view).filter(|(_, is_from_file)| !is_from_file);
    added.map(|(url, _)| url).collect()
}
