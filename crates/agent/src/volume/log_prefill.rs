//! Has each replica keep a copy of a database's log outside the pool, so that a move or a failover has little left
//! to copy before the service starts. Nothing depends on that copy: without it, the start takes longer.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::VolumeId;
use flocker_tasks::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::log_directory::wanted;
use crate::context::Context;

/// A failover copies what the log has gained in this time, which its database then takes far longer to replay.
const INTERVAL: Duration = Duration::from_secs(5);

/// Brings the copy up to the newest snapshot, for a volume that is about to move here.
pub async fn fill(cx: &Context, volume: VolumeId) {
    let log = wanted(&cx.map_view(), volume);
    if log.is_some() {
        update(cx, volume, log).await;
    }
}

/// Returns whether it succeeded.
async fn update(cx: &Context, volume: VolumeId, log: Option<PathBuf>) -> bool {
    let backend = Arc::clone(&cx.backend);
    let updated = spawn_blocking(move || backend.prefill_log(volume, log.as_deref())).await;
    if let Ok(Err(error)) = &updated {
        tracing::debug!(%volume, %error, "cannot copy the log in advance");
    }
    matches!(updated, Ok(Ok(())))
}

/// Keeps the copies up to date until told to stop.
pub async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    // The log that was last wanted of each volume, and at which snapshot. A demotion leaves a copy unasked.
    let mut done = BTreeMap::new();
    let rounds = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let heads = cx.replicator.local_heads();
            done.retain(|volume, _| heads.contains_key(volume));
            for (&volume, &(head, _)) in heads.iter() {
                let is_serving = cx.serves(volume).is_some();
                if !is_serving && cx.holds(volume).is_some() {
                    // Its start may yet need the copy.
                    continue;
                }
                let log = if is_serving { None } else { wanted(&cx.map_view(), volume) };
                let goal = (log.clone(), head);
                if done.get(&volume) != Some(&goal) && update(&cx, volume, log).await {
                    done.insert(volume, goal);
                }
            }
        }
    };
    stop.run_until_cancelled(rounds).await;
    Ok(())
}
