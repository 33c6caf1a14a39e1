//! Resumes interrupted operations: on their driver if that is back, and otherwise on one other node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::nodes::candidates;
use flocker_agent::context::operation::{self, is_running};
use flocker_agent::state::events::About;
use flocker_agent::state::operation_records::{self, Kind, Record, Stored};
use flocker_backup::requests;
use flocker_releases::{deployment, lifecycle};
use flocker_tasks::SpawnBoxed as _;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::agent::features::Features;
use crate::api::ApiError;

/// An operation is resumed when two checks in a row have found it interrupted.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// A start that fails after so long is not repeated, because its service needs a repair.
const LONG_ATTEMPT: Duration = Duration::from_secs(60);

pub(crate) async fn run(cx: Arc<Features>, stop: CancellationToken) -> anyhow::Result<()> {
    stop.run_until_cancelled(watch(&cx)).await.unwrap_or(Ok(()))
}

async fn watch(cx: &Arc<Features>) -> anyhow::Result<()> {
    let mut map = cx.map.watch();
    let mut tasks: JoinSet<u64> = JoinSet::new();
    let mut resuming = BTreeSet::new();
    let mut seen = BTreeSet::new();
    loop {
        while let Some(ended) = tasks.try_join_next() {
            resuming.remove(&ended?);
        }
        map.mark_unchanged();
        cx.operations.prune(cx.clock.wall());
        let is_saved = cx.operations.save(Vec::new()).is_ok();
        let mut records = operation_records::all(&cx.map_view());
        records.retain(|stored| stored.is_resumable(cx.clock.wall()));
        let is_idle = is_saved && records.is_empty();
        records.retain(|stored| !is_running(cx, stored) && is_responsible(cx, stored));
        let seen_before = std::mem::take(&mut seen);
        for Stored { record, .. } in records {
            seen.insert(record.id);
            if seen_before.contains(&record.id) && resuming.insert(record.id) {
                let cx = Arc::clone(cx);
                tasks.spawn_boxed(async move {
                    Box::pin(resume(&cx, &record)).await;
                    record.id
                });
            }
        }
        if is_idle {
            tokio::select! {
                changed = map.changed() => changed?,
                () = cx.operations.unsaved.notified() => {}
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// If two nodes think so, their claims exclude each other.
fn is_responsible(cx: &Context, stored: &Stored) -> bool {
    let able =
        candidates(cx).into_iter().filter(|node| !lacks(cx, node.store, Capability::Operations));
    let first = able.min_by_key(|node| (node.store != stored.driver, node.witness, node.store));
    first.is_some_and(|node| node.store == cx.me)
}

async fn resume(cx: &Arc<Features>, record: &Record) {
    let Some(operation) = operation::adopt(cx, record).await else { return };
    let began = cx.now();
    let result = match operation.kind() {
        Kind::Deploy | Kind::Down | Kind::Rollback => {
            Box::pin(deployment::resume(cx, &operation)).await
        }
        Kind::Restore => Box::pin(requests::resume(cx, &operation)).await,
        Kind::Start | Kind::Stop | Kind::Restart => {
            Box::pin(lifecycle::resume(cx, &operation)).await
        }
        _ => Err(ApiError::internal("only its command can continue it")),
    };
    let title = record.title();
    let has_hung = !record.kind.replaces_data() && cx.now().saturating_since(began) >= LONG_ATTEMPT;
    let result = if has_hung {
        operation.end_or_stand(result).await
    } else {
        operation.end_or_retry(result).await
    };
    match result {
        Ok(()) => {
            let text = match record.kind {
                Kind::Deploy | Kind::Down => format!(
                    "the interrupted {title} has ended; 'flocker history' shows whether it took effect"
                ),
                _ => format!("{} has finished the interrupted {title}", cx.name),
            };
            cx.events.add(
                cx.clock.wall(),
                "operation.resumed",
                About::Cluster(cx.name.as_str()),
                text,
            );
        }
        Err(error) => tracing::warn!(%error, "cannot finish the interrupted {title}"),
    }
}
