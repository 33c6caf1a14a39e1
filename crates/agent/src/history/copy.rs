//! Copies what this node's replicas lack, one snapshot at a time.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Name, StoreId, VolumeId};
use flocker_replicate::{
    BackendError, Destination, Guid, HistoryCopy, PoolSpace, Reason, ReplicateError, SessionError,
};
use flocker_tasks::spawn_blocking;
use tokio::sync::watch;

use super::{Survey, complete_deletions, survey};
use crate::context::Context;
use crate::context::capabilities::{Capability, lacks};

/// The most snapshots that are copied, and the most attempts that fail, before another volume has its turn.
const MAX_COPIES: usize = 64;
const MAX_FAILURES: usize = 3;
/// The least pause after a failed attempt. It is also at least so many times as long as the attempt took.
const RETRY: Duration = Duration::from_secs(2);
const RETRY_FACTOR: u32 = 10;
/// The pause before a snapshot is copied once more from a node that is waiting to give it up.
const REPEAT_FOR_LEAVING: Duration = Duration::from_secs(600);

pub(super) const NO_ROOM: &str = "has too little free space for it";

/// The volumes that lack something, each at most once.
#[derive(Debug, Default)]
pub(super) struct Queue {
    waiting: watch::Sender<VecDeque<VolumeId>>,
    /// Why the last attempt for a volume failed, as words that follow this node's name.
    failures: Mutex<HashMap<VolumeId, String>>,
}

impl Queue {
    pub(super) fn failure(&self, volume: VolumeId) -> Option<String> {
        locked(&self.failures).get(&volume).cloned()
    }

    pub(super) fn clear_failure(&self, volume: VolumeId) {
        locked(&self.failures).remove(&volume);
    }

    pub(super) fn push(&self, volume: VolumeId) {
        self.waiting.send_modify(|queue| {
            if !queue.contains(&volume) {
                queue.push_back(volume);
            }
        });
    }

    async fn pop(&self) -> Option<VolumeId> {
        self.waiting.subscribe().wait_for(|queue| !queue.is_empty()).await.ok()?;
        let mut first = None;
        self.waiting.send_modify(|queue| first = queue.pop_front());
        first
    }
}

/// When each snapshot may be asked for again from a node that has failed to send it.
type Retries = HashMap<(Guid, StoreId), BootTime>;

/// A recent copy that has gone again was probably removed for space, and would be copied in a loop.
fn is_repetition(cx: &Context, survey: &Survey, copy: &HistoryCopy) -> bool {
    let ago = cx.replicator.copied_ago(&copy.snapshot);
    ago.is_some_and(|ago| survey.stays(copy.from) || ago < REPEAT_FOR_LEAVING)
}

pub(super) async fn run(cx: &Arc<Context>, queue: &Queue) {
    let mut retries = Retries::new();
    while let Some(volume) = queue.pop().await {
        retries.retain(|_, at| cx.now() < *at);
        let Some(survey) = survey(cx, volume, cx.me).await else { continue };
        complete_deletions(cx, volume, &survey).await;
        // The next turn also finds what was deleted while it was being copied.
        if take_turn(cx, volume, &survey, &mut retries, queue).await {
            queue.push(volume);
        }
    }
}

/// Returns whether anything was copied.
async fn take_turn(
    cx: &Arc<Context>,
    volume: VolumeId,
    survey: &Survey,
    retries: &mut Retries,
    queue: &Queue,
) -> bool {
    let mut bases = survey.bases(cx.me);
    let mut copied = 0;
    let mut failures = 0;
    for copy in in_order(cx, survey.missing(cx.me)) {
        let guid = copy.snapshot.guid;
        if retries.contains_key(&(guid, copy.from)) || is_repetition(cx, survey, &copy) {
            continue;
        }
        if copied == MAX_COPIES || failures == MAX_FAILURES || !has_room(cx, volume).await {
            break;
        }
        let from = cx.name_of(copy.from);
        let snapshot = copy.snapshot.head;
        let began = cx.now();
        match Box::pin(cx.replicator.copy_history(&copy, &bases)).await {
            Ok(()) => {
                tracing::debug!(%volume, %snapshot, %from, to = ?copy.to, "copied history");
                copied += 1;
                queue.clear_failure(volume);
                bases.extend((copy.to == Destination::Line).then(|| copy.snapshot.ancestor()));
            }
            Err(error) => {
                tracing::info!(%volume, %snapshot, %from, %error, "cannot copy history yet");
                failures += 1;
                if let Some(why) = describe(&error, &from) {
                    locked(&queue.failures).insert(volume, why);
                }
                let pause = RETRY.max(cx.now().saturating_since(began) * RETRY_FACTOR);
                retries.insert((guid, copy.from), cx.now() + pause);
            }
        }
    }
    copied > 0
}

/// What the operator is told of a failure, unless it only has to wait. The words go into the map, so they do not vary.
fn describe(error: &ReplicateError, from: &Name) -> Option<String> {
    let ReplicateError::Session { source, .. } = error else {
        return Some(format!("cannot reach {from}"));
    };
    match source {
        SessionError::Refused { reason: Reason::Busy, .. }
        | SessionError::Backend(BackendError::Busy(_)) => None,
        SessionError::Backend(BackendError::Full { .. }) => Some(NO_ROOM.to_owned()),
        _ => Some(format!("cannot copy it from {from} (see its log)")),
    }
}

/// Orders the copies so that each builds on the one before, and comes from the nearest node that can send it.
fn in_order(cx: &Context, mut copies: Vec<HistoryCopy>) -> Vec<HistoryCopy> {
    copies.retain(|copy| !lacks(cx, copy.from, Capability::Keeping));
    copies.sort_by_cached_key(|copy| cx.control_rtt(copy.from).unwrap_or(Duration::MAX));
    if cx.backend.sends_backwards() {
        copies.sort_by_key(|copy| std::cmp::Reverse(copy.snapshot.head));
    } else {
        copies.sort_by_key(|copy| copy.snapshot.head);
    }
    copies
}

/// History takes no space that is running short, which is well before snapshots are removed to free it.
pub(super) async fn has_room(cx: &Context, volume: VolumeId) -> bool {
    let backend = Arc::clone(&cx.backend);
    let space =
        spawn_blocking(move || backend.outside_pool(volume).unwrap_or(backend).pool_space());
    matches!(space.await, Ok(Ok(space)) if !space.is_some_and(PoolSpace::is_low))
}
