//! Reads and repairs local replicas, one at a time, when a master scrubs. The master judges the
//! results.

use std::sync::Arc;

use flocker_agent::catalog::browse;
use flocker_agent::context::Context;
use flocker_agent::rpc::{Finding, VerifyRequest};
use flocker_base::sync::locked;
use flocker_replicate::{BackendError, Reading};
use tokio::runtime::Handle;

/// Most looks that are known at a time.
const MAX_VERIFICATIONS: usize = 256;
/// A look reads no more than so many bytes a second, for the disk is there for the services.
const BYTES_A_SECOND: u64 = 32 * 1024 * 1024;

/// Begins a look, if this one was not begun yet, and answers what it found once it has ended.
pub fn poll(cx: &Arc<Context>, ask: &VerifyRequest) -> Option<Finding> {
    let key = (ask.volume, ask.number);
    let mut looks = locked(&cx.volumes.verification.looks);
    if let Some(found) = looks.get(&key) {
        return found.clone();
    }
    if looks.len() >= MAX_VERIFICATIONS {
        looks.retain(|_, found| found.is_none());
    }
    if looks.len() >= MAX_VERIFICATIONS {
        return Some(Finding::Unread {
            why: "too many replica checks are running on that node".to_owned(),
        });
    }
    looks.insert(key, None);
    drop(looks);
    let (all, ask) = (Arc::clone(cx), ask.clone());
    cx.volumes.verification.tasks.spawn(async move {
        let found = run(&all, ask).await;
        locked(&all.volumes.verification.looks).insert(key, Some(found));
    });
    None
}

fn finding(error: &BackendError) -> Finding {
    let why = error.to_string();
    if error.is_damage() { Finding::Damaged { why } } else { Finding::Unread { why } }
}

async fn run(cx: &Arc<Context>, ask: VerifyRequest) -> Finding {
    let VerifyRequest { volume, snapshot, mend_from, .. } = ask;
    let _kept = cx.replicator.keep(volume, snapshot);
    // Never closed; if it were, two looks at a time do no harm.
    let _turn = cx.volumes.verification.turn.acquire().await.ok();
    let reading =
        Reading { bytes_a_second: BYTES_A_SECOND, stop: cx.volumes.verification.stop.clone() };
    if !mend_from.is_empty() {
        let (all, runtime) = (Arc::clone(cx), Handle::current());
        let good = move || browse::open_as_taken(&all, &runtime, volume, snapshot, &mend_from);
        match cx.replicator.mend(volume, snapshot, good, reading.clone()).await {
            Ok(Some(pieces)) => tracing::info!(%volume, pieces, "repaired a damaged replica"),
            Ok(None) => {
                return Finding::Damaged { why: "it cannot be repaired in place".to_owned() };
            }
            Err(error) => return finding(&error),
        }
    }
    match cx.replicator.check(volume, snapshot, reading).await {
        Ok(sound) => {
            let print = data_encoding::HEXLOWER.encode(&sound.print);
            Finding::Sound { print, mended: sound.mended }
        }
        Err(error) => finding(&error),
    }
}
