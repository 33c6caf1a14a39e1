//! Finds and edits the node that a request names.

use flocker_api::{ApiError, ErrorCode};
use flocker_base::Name;
use flocker_gossip::map::{Edit, MapError, MapView};
use flocker_gossip::model::NodeSpec;

use super::id_prefix::by_id;
use crate::context::Context;

pub fn edit(cx: &Context, edits: Vec<Edit>) -> Result<(), ApiError> {
    cx.map.edit(edits).map_err(|e| match e {
        MapError::TooManyLabels { .. } | MapError::TooLarge { .. } => {
            ApiError::new(ErrorCode::Usage, e.to_string()).hint("remove labels with 'NAME-'")
        }
        other => ApiError::internal(other.to_string()),
    })
}

/// The node of this name, else the one whose store's id the text names.
pub fn find(view: &MapView, text: &str) -> Result<NodeSpec, ApiError> {
    if let Ok(name) = Name::new(text)
        && let Some(node) = view.node_named(&name)
    {
        return Ok(node.spec.clone());
    }
    let all = view.nodes().map(|n| (n.spec.store.to_string(), n.spec.clone()));
    by_id("node", "flocker node ls --all", text, all)
}
