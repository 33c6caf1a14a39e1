//! Changes the range of the containers' addresses, unless a node has a route into it.

use flocker_api::{ApiError, ErrorCode};
use flocker_network::{Range, kernel};
use flocker_records::annotations::NETWORK_RANGE;

use crate::context::capabilities::{self, Capability};
use crate::context::{Context, error};
use crate::network;

pub fn set(cx: &Context, range: &str, may_restart: bool) -> Result<(), ApiError> {
    let refusal = |text: String| ApiError::new(ErrorCode::Usage, text);
    let (range, view) = (range.parse::<Range>().map_err(refusal)?, cx.map_view());
    if NETWORK_RANGE.get(&view, &()).is_ok_and(|stored| stored.unwrap_or_default() == range) {
        return Ok(());
    }
    let mut routes = vec![(cx.me, kernel::node_routes())];
    let members = cx.members.borrow().clone();
    for (node, member) in members
        .nodes
        .iter()
        .filter(|(node, it)| **node != cx.me && it.facts.docker && cx.is_live(**node))
    {
        match cx.network.peers.borrow().get(node) {
            Some((_, report)) => routes.push((*node, report.routes.clone())),
            // The range must be right before the upgrade of a node that runs containers.
            None if capabilities::lacks(cx, *node, Capability::Network) => {}
            None => {
                let text = format!("the routes of node {} are not known here", member.facts.name);
                return Err(refusal(text).hint("try again in a moment"));
            }
        }
    }
    for (node, routes) in routes {
        if let Some((network, bits)) = routes.into_iter().find(|it| range.overlaps(*it)) {
            let text = format!(
                "{range} overlaps the route to {network}/{bits} on node {}",
                cx.name_of(node)
            );
            return Err(refusal(text).hint("choose a range that no node has a route to"));
        }
    }
    if !may_restart
        && view.services().any(|it| !it.spec.stopped && it.spec.engine.container().is_some())
    {
        return Err(refusal(
            "a new range restarts all containers at once, with new addresses".to_owned(),
        )
        .hint("add --restart"));
    }
    network::set_range(cx, range).map_err(|it| error::of_map(&it))
}
