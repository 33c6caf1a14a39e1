//! Keeps a volume's earlier snapshots and branches on all of its replicas.
//!
//! ```text
//!   watch (which volumes) ─▶ survey (who has what) ─┬─▶ the node's report in the map ─▶ other replicas, node rm
//!                                                   └─▶ copy (one stream at a time)
//! ```
//!
//! Each replica fetches what it lacks. A node reports what it has and others lack, which wakes those replicas, and
//! says what would be lost with the node even after it has died.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flocker_base::{Head, StoreId, VolumeId};
use flocker_gossip::map::Annotation;
use flocker_gossip::model::Availability;
use flocker_records::annotations::HISTORY_KNOWN;
use flocker_records::history::{self, Deletion};
use flocker_records::nodes::is_removed;
use flocker_replicate::Guid;
use flocker_tasks::spawn_blocking;
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

mod copy;
#[cfg(test)]
mod sixty_days;
mod survey;
mod watch;

use crate::catalog::inventory;
use crate::context::Context;
use crate::context::capabilities::{Capability, lacks};
use crate::context::placement::availability;
use crate::state::snapshot_names;
pub use survey::Survey;
use survey::{Deleted, Facts};

/// Reviews this node's volumes and copies what they lack, until told to stop.
pub async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let queue = copy::Queue::default();
    let both = async { tokio::join!(watch::run(&cx, &queue), copy::run(&cx, &queue)) };
    stop.run_until_cancelled(Box::pin(both)).await;
    Ok(())
}

/// Asks `node`, the volume's replicas and the nodes that have a report what they have.
/// `None` if the volume has no placement yet.
pub async fn survey(cx: &Arc<Context>, volume: VolumeId, node: StoreId) -> Option<Survey> {
    let placement = cx.placement(volume)?;
    let reporters = history::reports(&cx.map_view(), volume).into_iter().map(|(node, _)| node);
    let nodes: BTreeSet<StoreId> =
        placement.replicas.iter().copied().chain(reporters).chain([node]).collect();
    let live: Vec<_> = nodes.iter().copied().filter(|node| cx.is_live(*node)).collect();
    let ask = |node: StoreId| async move {
        let answer = inventory::all_of(cx, node, volume).await;
        answer.ok().map(|inventory| (node, inventory))
    };
    let answers = join_all(live.into_iter().map(ask)).await;
    let inventories: BTreeMap<_, _> = answers.into_iter().flatten().collect();

    // Read after the answers: a deletion is recorded after the nodes have carried it out.
    let view = cx.map_view();
    let is_leaving = |node: &StoreId| {
        is_removed(&view, *node) || availability(&view, *node) == Availability::Retired
    };
    let facts = Facts {
        master: placement.holder,
        replicas: placement.replicas.iter().copied().collect(),
        leaving: nodes.into_iter().filter(is_leaving).collect(),
        deletions: history::deletions(&view, volume),
        names: snapshot_names::permanent(&view, volume),
    };
    Some(Survey::new(inventories, facts, |line| cx.replicator.expired(volume, line)))
}

/// Records that a user has deleted a snapshot or a branch, so that no node copies it back. `storage_until` is the
/// newest snapshot of a previous storage that was dropped.
pub fn record_deletion(
    cx: &Context,
    volume: VolumeId,
    snapshot: Guid,
    storage_until: Option<Head>,
) {
    let deletion = Deletion { at: cx.clock.wall(), snapshot, storage_until };
    write(cx, &history::record_deletion(&cx.map_view(), volume, &deletion));
}

/// Records that a drain has found no only copy on a node, which may be too old to say so itself.
pub fn record_drained(cx: &Context, node: StoreId) {
    if !HISTORY_KNOWN.contains(&cx.map_view(), &node) {
        write(cx, &[HISTORY_KNOWN.set(&node, &false)]);
    }
}

/// Whether the map tells what would be lost with a node. Releases before 0.6 report nothing.
pub fn are_only_copies_known(cx: &Context, node: StoreId) -> bool {
    let view = cx.map_view();
    let is_member = cx.members.borrow().nodes.contains_key(&node);
    let is_drained = availability(&view, node) == Availability::Retired;
    (is_member && !lacks(cx, node, Capability::Keeping))
        || HISTORY_KNOWN.readable(&view, &node).is_some_and(|reports| reports || is_drained)
}

/// Returns whether the map has the changes.
fn write(cx: &Context, changes: &[Annotation]) -> bool {
    if changes.is_empty() {
        return true;
    }
    let edited = cx.map.edit_annotated(&[], changes);
    edited.inspect_err(|error| tracing::warn!(%error, "cannot record a volume's history")).is_ok()
}

/// Completes the deletions that this node has missed, or that a copy has overtaken. Returns whether none is left.
async fn complete_deletions(cx: &Context, volume: VolumeId, survey: &Survey) -> bool {
    let deleted = survey.deleted_on(cx.me);
    // It may be mounted.
    if !deleted.is_empty() && cx.replicator.is_read(volume) {
        return false;
    }
    let mut is_complete = true;
    for item in deleted {
        let outcome = match item.clone() {
            Deleted::Snapshot(guid) => cx.replicator.remove(volume, guid).await,
            Deleted::Branch(name) => {
                let backend = Arc::clone(&cx.backend);
                let dropped = spawn_blocking(move || backend.drop_branch(volume, &name)).await;
                dropped.map_or(Ok(false), |dropped| dropped.map(|()| true))
            }
        };
        tracing::info!(%volume, ?item, ?outcome, "completing a deletion");
        is_complete &= matches!(outcome, Ok(true));
    }
    is_complete
}
