//! What every node must be able to do before a feature is used in a cluster that is being upgraded.

use flocker_api::{ApiError, ErrorCode};
use flocker_base::StoreId;

use super::Context;
use crate::context::nodes::old_node;
pub use crate::node::capability::{Capability, release};

/// Whether a node is known to lack a capability.
pub fn lacks(cx: &Context, node: StoreId, capability: Capability) -> bool {
    cx.members
        .borrow()
        .nodes
        .get(&node)
        .is_some_and(|member| !capability.is_in(&member.facts.version))
}

/// Fails if a node that may hold volumes or run services last reported a release without the capability.
pub fn require(cx: &Context, capability: Capability) -> Result<(), ApiError> {
    let (what, view, members) = (capability.purpose(), cx.map_view(), cx.members.borrow());
    // Witnesses serve routes too.
    let with_witnesses =
        matches!(capability, Capability::RouteRules | Capability::StoredRouteRules);
    let mut full = members.nodes.iter().filter(|(store, _)| {
        view.node(store)
            .is_none_or(|node| !node.spec.removed && (with_witnesses || !node.spec.witness))
    });
    let Some((_, old)) = full.find(|(_, member)| !capability.is_in(&member.facts.version)) else {
        return Ok(());
    };
    let (node, version) = (&old.facts.name, release(&old.facts.version));
    Err(ApiError::new(
        ErrorCode::Usage,
        format!("cannot {what} while node {node} runs release {version}"),
    )
    .hint(format!("upgrade {node} and restart its agent; 'flocker node ls' shows versions")))
}

/// Release 0.1 ignores marks and rules, and would place services against them.
pub fn require_upgraded(cx: &Context, what: &str) -> Result<(), ApiError> {
    old_node(cx).map_or(Ok(()), |node| {
        Err(ApiError::new(
            ErrorCode::CannotPlace,
            format!("node {node} runs release 0.1, which ignores {what}"),
        )
        .hint(format!("upgrade {node} first; 'flocker node ls' shows versions")))
    })
}
