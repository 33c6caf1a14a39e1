//! Keeps the audit log on disk, and copies it between nodes. Each node pushes its own entries to all others. It pulls
//! all entries from one peer when it starts, and from every peer when the log is read.
//!
//! No call waits for any of that.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flocker_access::audit::Stored;
use flocker_access::audit::describe::Description;
use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::state::changes::Changes;
use flocker_api::ApiError;
use flocker_api::access::{AuditEntry, AuditLog};
use flocker_api::call::{self, Record};
use flocker_base::{Clock, StoreId};
use flocker_tasks::spawn_blocking;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::agent::features::Features;
use crate::agent::state::audit::{Audit, interrupted};

/// The time for all pages of one peer.
const PULL_TIMEOUT: Duration = Duration::from_secs(6);
/// Entries are collected for this long, and then saved and pushed together.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The entry of a call that is running. Dropping it records that the call was interrupted.
pub(crate) struct Pending {
    audit: Arc<Audit>,
    clock: Arc<dyn Clock>,
    stored: Option<Stored>,
}

impl Pending {
    pub(super) fn finish(&mut self, error: Option<&ApiError>) {
        if let Some(stored) = self.stored.take() {
            self.audit.merge(vec![stored.ended(error)], self.clock.wall());
        }
    }
}

impl Record for Pending {
    fn end(mut self: Box<Self>, error: Option<&ApiError>) {
        self.finish(error);
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.finish(Some(&interrupted()));
    }
}

/// Records that the call which this task serves has begun.
pub(crate) fn begin(cx: &Features, Description { action, project }: Description) -> Pending {
    let (audit, now) = (Arc::clone(&cx.access.audit), cx.clock.wall());
    let mut entry = AuditEntry::new(now, cx.name.clone(), action);
    entry.by = call::caller().unwrap_or_else(|| "unknown".to_owned());
    entry.origin = call::origin().unwrap_or_default();
    entry.project = project;
    let stored =
        Stored { store: cx.me, number: audit.next_number.fetch_add(1, Ordering::Relaxed), entry };
    audit.merge(vec![stored.clone()], now);
    Pending { audit, clock: Arc::clone(&cx.clock), stored: Some(stored) }
}

fn peers(cx: &Context) -> Vec<StoreId> {
    let mut peers = cx.live_peers();
    peers.retain(|peer| !lacks(cx, *peer, Capability::Access));
    peers
}

pub(crate) async fn read(cx: &Features) -> AuditLog {
    let audit = &cx.access.audit;
    let pull = async |peer| {
        let is_able = !lacks(cx, peer, Capability::Access);
        let is_complete =
            is_able && timeout(PULL_TIMEOUT, audit.pull(cx, peer)).await == Ok(Some(()));
        (!is_complete).then(|| cx.name_of(peer))
    };
    let mut log = AuditLog::default();
    log.silent =
        join_all(cx.live_peers().into_iter().map(pull)).await.into_iter().flatten().collect();
    audit.merge(Vec::new(), cx.clock.wall());
    log.entries = audit.log.borrow().entries().map(|stored| stored.entry.clone()).collect();
    log
}

pub(crate) async fn keep_saved(cx: Arc<Features>, stop: CancellationToken) -> anyhow::Result<()> {
    let audit = &cx.access.audit;
    let mut changes = Changes::of(audit.log.subscribe());
    while !stop.is_cancelled() {
        stop.run_until_cancelled(changes.next_round(BATCH_INTERVAL, || audit.is_unsaved())).await;
        let saving = Arc::clone(audit);
        if audit.is_unsaved()
            && let Err(error) = spawn_blocking(move || saving.save()).await?
        {
            tracing::warn!(%error, "cannot save the audit log");
            stop.run_until_cancelled(sleep(RETRY_INTERVAL * 6)).await;
        }
    }
    Ok(())
}

pub(crate) async fn keep_copied(cx: Arc<Features>, stop: CancellationToken) -> anyhow::Result<()> {
    let audit = &cx.access.audit;
    let pushing = async {
        let mut changes = Changes::of(audit.log.subscribe()).and(cx.members.clone());
        let mut pushed: HashMap<StoreId, u64> = HashMap::new();
        loop {
            let behind = || {
                let version = audit.log.borrow().version();
                let all = peers(&cx)
                    .into_iter()
                    .map(|peer| (peer, pushed.get(&peer).copied().unwrap_or(0)));
                all.filter(|(_, reached)| *reached < version).collect::<Vec<_>>()
            };
            changes.next_round(BATCH_INTERVAL, || !behind().is_empty()).await;
            let push = async |(peer, from)| (peer, from, audit.push(&cx, peer, from).await);
            let results = join_all(behind().into_iter().map(push)).await;
            pushed.extend(results.iter().map(|&(peer, _, reached)| (peer, reached)));
            if results.iter().all(|(_, from, reached)| from == reached) {
                changes.changed_within(RETRY_INTERVAL).await;
            }
        }
    };
    let pulling = async {
        let mut changes = Changes::of(cx.members.clone());
        loop {
            changes.next_round(RETRY_INTERVAL, || !peers(&cx).is_empty()).await;
            for peer in peers(&cx) {
                if audit.pull(&cx, peer).await.is_some() {
                    return;
                }
            }
        }
    };
    stop.run_until_cancelled(Box::pin(async { tokio::join!(pushing, pulling) })).await;
    Ok(())
}
