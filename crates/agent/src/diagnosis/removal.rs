//! What status says of removed nodes.

use flocker_api::{Liveness, Status};
use flocker_documents::finding::{Finding, Kind};

use crate::context::Context;
use crate::node::removed::Erasure;

/// Leaves removed nodes out of the status, and says of this one that it was removed before all else.
pub(crate) fn examine(cx: &Context, status: &mut Status, found: &mut Vec<Finding>) {
    status.nodes.retain(|n| n.liveness != Liveness::Removed || n.is_self);
    if cx.removed.is_set() {
        let erasure = match &*cx.removed.erasure.borrow() {
            Erasure::Pending | Erasure::NeedsRestart => "are being erased".to_owned(),
            Erasure::Failed(why) => format!("are not all erased ({why})"),
            Erasure::Done => "are erased".to_owned(),
        };
        let text = format!(
            "this node ({}) was removed from the cluster: its services are stopped and its data \
             is kept; the cluster's keys, secrets and variables {erasure}; to reuse the machine, \
             move its state directory away and join as a new node",
            cx.name
        );
        found.insert(0, Finding::critical(Kind::NodeRemoved.of_node(&cx.name), text));
    }
}
