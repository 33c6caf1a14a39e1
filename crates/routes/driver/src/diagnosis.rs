//! What status says of routes, apart from what each node reports.

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::diagnosis::routes::closed_route;
use flocker_documents::finding::{Finding, Kind};
use flocker_manifest::route::rules::is_extended;
use flocker_records::view::sites_of;

use crate::annotations::MAINTENANCE;

/// Reports the nodes that have joined or returned with a release that lacks rules which are in use.
pub fn examine_route_rules(cx: &Context, found: &mut Vec<Finding>) {
    let view = cx.map_view();
    let without = |capability| {
        view.nodes().filter(move |node| !node.removed && lacks(cx, node.store, capability))
    };
    if view.routes().any(|route| is_extended(&route.key)) {
        let text = "routes with a path, a wildcard or a rule: its release is too old; upgrade it";
        let old = without(Capability::RouteRules);
        found.extend(old.map(|node| closed_route(&node.name, "rules", text)));
    }
    for node in without(Capability::Keeping) {
        if let Some(url) = sites_of(&view).guarded_by_inheritance().first() {
            let text = format!(
                "node {} ignores the restrictions that {url} inherits: its release is too old; upgrade it",
                node.name
            );
            found.push(Finding::warning(
                Kind::RouteCertificate.of_node(&node.name).item("inherited rules"),
                text,
            ));
        }
    }
    for node in without(Capability::StoredRouteRules) {
        let projects =
            MAINTENANCE.keys(&view).map(|name| format!("the maintenance of project {name}"));
        let paths = sites_of(&view).guarded_by_stored();
        let paths = paths.iter().map(|url| format!("the restriction of {url}"));
        if let Some(first) = paths.chain(projects).next() {
            let text =
                format!("node {} ignores {first}: its release is too old; upgrade it", node.name);
            found.push(Finding::warning(
                Kind::RouteCertificate.of_node(&node.name).item("stored rules"),
                text,
            ));
        }
    }
}
