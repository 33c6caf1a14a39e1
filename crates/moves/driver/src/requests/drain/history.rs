//! Finds the earlier snapshots and branches that a node must still pass on before it can be removed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::placement::leaves_with_drain;
use flocker_agent::context::takeover::lasting_obstacle;
use flocker_agent::history::{record_drained, survey};
use flocker_base::{BootTime, StoreId, VolumeId};
use flocker_gossip::model::Availability;
use flocker_records::history::{only_copies, reports};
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
            for node in nodes.iter().copied() {
                if !self.done.contains(&(volume.id, node)) {
                    checks.push(async move { (volume, node, examine(cx, volume.id, node).await) });
                }
            }
        }
        let checked: Vec<_> = stream::iter(checks).buffer_unordered(AT_ONCE).collect().await;
        self.remaining.clear();
        for (volume, node, verdict) in checked {
            match verdict {
                Verdict::Copied => {
                    self.done.insert((volume.id, node));
                }
                Verdict::Unknown => {}
                Verdict::Needed(why) => {
                    self.remaining.insert((volume.name.clone(), node, HISTORY), why);
                }
            }
        }
        for node in nodes.iter().filter(|node| self.remaining.is_empty() && cx.is_live(**node)) {
            record_drained(cx, *node);
        }
        self.next = cx.now() + SURVEY_EVERY;
        self.remaining.clone()
    }
}

/// Whether a volume's history still needs a node.
enum Verdict {
    Copied,
    /// The node is down or unhealthy, and has reported no only copy. Waiting would not tell more.
    Unknown,
    /// With the reason, if more than time is needed.
    Needed(Option<String>),
}

/// The node's own report must be clear too, because `node rm` goes by that once the node is stopped.
async fn examine(cx: &Arc<Context>, volume: VolumeId, node: StoreId) -> Verdict {
    let is_reported = || !only_copies(&cx.map_view(), volume, node).is_empty();
    let needed = |why: &str| Verdict::Needed(Some(why.to_owned()));
    if !cx.is_live(node) {
        return if is_reported() { needed("the node is down") } else { Verdict::Unknown };
    }
    let Some(survey) = survey(cx, volume, node).await else { return Verdict::Unknown };
    if is_reported() || !survey.only_copies(node).is_empty() {
        Verdict::Needed(obstacle(cx, volume, node))
    } else if survey.has_answered(node) {
        Verdict::Copied
    } else if lasting_obstacle(cx, node).is_some() {
        Verdict::Unknown
    } else {
        needed("it does not list its snapshots")
    }
}

fn obstacle(cx: &Context, volume: VolumeId, node: StoreId) -> Option<String> {
    let reports = reports(&cx.map_view(), volume);
    let of = |node: StoreId| {
        let why = if lacks(cx, node, Capability::Keeping) {
            "cannot copy snapshots and branches until it is upgraded"
        } else {
            reports.iter().find(|(other, _)| *other == node)?.1.obstacle.as_deref()?
        };
        Some(format!("{} {why}", cx.name_of(node)))
    };
    let replicas = cx.placement(volume)?.replicas;
    let others = replicas.into_iter().filter(|other| *other != node);
    // One replica that can take it is enough.
    of(node).or_else(|| others.map(of).collect::<Option<Vec<_>>>()?.pop())
}
