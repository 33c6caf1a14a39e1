//! Checks the shared storage of all services from this node, and publishes what is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_agent::context::Context;
use flocker_base::ServiceId;
use flocker_engine::docker::shared::run_probe;
use flocker_plan::model::Decode as _;
use flocker_records::annotations::SHARED_STORAGE;
use flocker_tasks::spawn_blocking;
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use flocker_model::shared::Probe;

/// The time between two checks while a service has shared storage.
const INTERVAL: Duration = Duration::from_secs(4);
/// The most checks that run at the same time.
const MAX_PARALLEL: usize = 64;

/// A check's latest outcomes. Storage that was there is missing after two failures in a row.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Present,
    Doubtful,
    Missing(String),
}

fn judge(before: Option<&Verdict>, outcome: Result<(), String>) -> Verdict {
    match outcome {
        Ok(()) => Verdict::Present,
        Err(_) if before == Some(&Verdict::Present) => Verdict::Doubtful,
        Err(why) => Verdict::Missing(why),
    }
}

pub(crate) async fn run(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let mut verdicts = BTreeMap::new();
    while let Some(checked) = stop.run_until_cancelled(check(&cx, &mut verdicts)).await {
        checked?;
    }
    Ok(())
}

async fn check(cx: &Context, verdicts: &mut BTreeMap<Probe, Verdict>) -> Result<()> {
    cx.next_round(INTERVAL, |view| {
        !verdicts.is_empty() || SHARED_STORAGE.keys(view).next().is_some() || !wanted(cx).is_empty()
    })
    .await;
    let wanted = wanted(cx);
    let probes = Vec::from_iter(BTreeSet::from_iter(wanted.values().flatten().cloned()));
    let before = std::mem::take(verdicts);
    for batch in probes.chunks(MAX_PARALLEL) {
        let outcomes = join_all(batch.iter().map(run_probe)).await;
        for (probe, outcome) in batch.iter().zip(outcomes) {
            verdicts.insert(probe.clone(), judge(before.get(probe), outcome));
        }
    }
    let (view, map, mut changes) = (cx.map_view(), cx.map.clone(), Vec::new());
    for (service, probes) in &wanted {
        let why = probes.iter().find_map(|probe| match verdicts.get(probe)? {
            Verdict::Missing(why) => Some(why.clone()),
            Verdict::Present | Verdict::Doubtful => None,
        });
        changes.extend(SHARED_STORAGE.update(&view, &(*service, cx.me), &why.unwrap_or_default()));
    }
    for key @ (service, node) in SHARED_STORAGE.keys(&view) {
        let is_removed = view.node(&node).is_some_and(|listed| listed.spec.removed);
        if is_removed || (node == cx.me && !wanted.contains_key(&service)) {
            changes.push(SHARED_STORAGE.remove(&key));
        }
    }
    if !changes.is_empty()
        && let Err(error) = spawn_blocking(move || map.edit_annotated(&[], &changes)).await?
    {
        tracing::warn!(%error, "cannot record which shared storage this node has");
    }
    Ok(())
}

/// The checks of each service that has any. A witness runs no service.
fn wanted(cx: &Context) -> BTreeMap<ServiceId, Vec<Probe>> {
    let view = cx.map_view();
    if view.node(&cx.me).is_none_or(|own| own.spec.witness || own.spec.removed) {
        return BTreeMap::new();
    }
    let all = view.services().map(|listed| (listed.spec.id, listed.options().shared().probes()));
    all.filter(|(_, probes)| !probes.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_failed_check_counts_only_for_storage_that_was_not_there() {
        let (failed, missing) = (|| Err("gone".to_owned()), Verdict::Missing("gone".to_owned()));
        assert_eq!(judge(None, failed()), missing);
        assert_eq!(judge(Some(&Verdict::Present), failed()), Verdict::Doubtful);
        assert_eq!(judge(Some(&Verdict::Doubtful), failed()), missing);
        assert_eq!(judge(Some(&missing), Ok(())), Verdict::Present);
    }
}
