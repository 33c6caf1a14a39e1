//! What the pure planners derive from the map's definitions.

use flocker_gossip::map::MapView;
use flocker_plan::networks::Networks;
use flocker_routes_core::sites::Sites;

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
}
