//! What status says of routes, apart from what each node reports.

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::diagnosis::routes::closed_route;
use flocker_documents::finding::Finding;
use flocker_manifest::route::rules::is_extended;

/// Reports the nodes that have joined or returned with a release that has no route rules.
pub fn examine_route_rules(cx: &Context, found: &mut Vec<Finding>) {
    let view = cx.map_view();
    if view.routes().any(|route| is_extended(&route.key)) {
        let text = "routes with a path, a wildcard or a rule: its release is too old; upgrade it";
        let nodes = view.nodes().filter(|node| !node.removed);
        let old = nodes.filter(|node| lacks(cx, node.store, Capability::RouteRules));
        found.extend(old.map(|node| closed_route(&node.name, "rules", text)));
    }
}
