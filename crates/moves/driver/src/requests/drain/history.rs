//! Finds the earlier snapshots and branches that a node must still pass on before it can be removed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::placement::leaves_with_drain;
use flocker_agent::history::survey;
use flocker_base::{BootTime, StoreId, VolumeId};
use flocker_gossip::model::{Availability, VolumeSpec};
use flocker_records::history::only_copies;
use futures_util::{StreamExt as _, stream};

use super::Remaining;

/// The kind of what remains.
pub(super) const HISTORY: &str = "the history of ";

const SURVEY_EVERY: Duration = Duration::from_secs(1);
/// Volumes that are surveyed at the same time.
const AT_ONCE: usize = 16;

/// Follows the history that leaves the nodes of a drain for removal.
#[derive(Default)]
pub(super) struct Handover {
    done: BTreeSet<(VolumeId, StoreId)>,
    remaining: Remaining,
    next: BootTime,
}

impl Handover {
    /// What only these nodes have. Ask once they have given up their roles, and so get nothing more.
    pub(super) async fn remaining(
        &mut self,
        cx: &Arc<Context>,
        nodes: &BTreeSet<StoreId>,
    ) -> Remaining {
        if cx.now() < self.next {
            return self.remaining.clone();
        }
        let view = cx.map_view();
        let volumes = view.volumes().map(|it| &it.spec);
        let mut checks = Vec::new();
        for volume in volumes.filter(|it| leaves_with_drain(cx, it, Availability::Retired)) {
            for node in nodes.iter().copied().filter(|node| cx.is_live(*node)) {
                if !self.done.contains(&(volume.id, node)) {
                    checks.push(async move { (volume, node, is_needed(cx, volume, node).await) });
                }
            }
        }
        let checked: Vec<_> = stream::iter(checks).buffer_unordered(AT_ONCE).collect().await;
        self.remaining.clear();
        for (volume, node, is_needed) in checked {
            if is_needed {
                let why = obstacle(cx, volume.id, node);
                self.remaining.insert((volume.name.clone(), node, HISTORY), why);
            } else {
                self.done.insert((volume.id, node));
            }
        }
        self.next = cx.now() + SURVEY_EVERY;
        self.remaining.clone()
    }
}

/// The node's own report must be clear too, because `node rm` goes by that once the node is stopped.
async fn is_needed(cx: &Arc<Context>, volume: &VolumeSpec, node: StoreId) -> bool {
    let survey = survey(cx, volume.id, node).await;
    survey.is_some_and(|survey| !survey.only_copies(node).is_empty())
        || !only_copies(&cx.map_view(), volume.id, node).is_empty()
}

fn obstacle(cx: &Context, volume: VolumeId, node: StoreId) -> Option<String> {
    let is_old = |node: &StoreId| lacks(cx, *node, Capability::Keeping);
    let mut others = cx.placement(volume)?.replicas;
    others.retain(|other| *other != node);
    let old =
        if is_old(&node) { node } else { *others.first().filter(|_| others.iter().all(is_old))? };
    Some(format!("{} cannot copy snapshots and branches until it is upgraded", cx.name_of(old)))
}
