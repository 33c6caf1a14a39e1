//! What the pure planners derive from the map's definitions.

use flocker_gossip::map::MapView;
use flocker_model::ServiceSpec;
use flocker_plan::networks::Networks;
use flocker_routes_core::sites::Sites;

use crate::annotations::ROUTE_RULE;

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
}
