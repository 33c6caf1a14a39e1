//! Lists the containers' addresses, and changes their range.

use flocker_network::{Range, kernel};

use crate::agent::context::capabilities::{self, Capability};
use crate::agent::context::{Context, error};
use crate::agent::network;
use crate::agent::state::annotations::NETWORK_RANGE;
use crate::api::{ApiError, ErrorCode, NetworkContainer, NetworkStatus, RangeRequest};

pub(super) fn handle(
    cx: &Context,
    change: Option<&RangeRequest>,
) -> Result<NetworkStatus, ApiError> {
    change.map_or(Ok(()), |request| set_range(cx, request))?;
    let (view, mut status) = (cx.map_view(), NetworkStatus::default());
    status.range = cx.network.range().to_string();
    for (id, service) in &cx.network.directory.borrow().services {
        let Some(listed) = view.service(id) else { continue };
        for endpoint in &service.endpoints {
            let mut row = NetworkContainer::default();
            (row.service, row.node) =
                (listed.spec.name.to_string(), cx.name_of(endpoint.node).to_string());
            (row.address, row.direct) = (endpoint.address.to_string(), service.is_direct);
            row.networks.extend(service.networks.keys().cloned());
            status.containers.push(row);
        }
    }
    status.containers.sort_by(|a, b| a.service.cmp(&b.service));
    Ok(status)
}

fn set_range(cx: &Context, request: &RangeRequest) -> Result<(), ApiError> {
    let refusal = |text: String| ApiError::new(ErrorCode::Usage, text);
    let (range, view) = (request.range.parse::<Range>().map_err(refusal)?, cx.map_view());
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
    if !request.restart
        && view.services().any(|it| !it.spec.stopped && it.spec.engine.container().is_some())
    {
        return Err(refusal(
            "a new range restarts all containers at once, with new addresses".to_owned(),
        )
        .hint("add --restart"));
    }
    network::set_range(cx, range).map_err(|it| error::of_map(&it))
}
