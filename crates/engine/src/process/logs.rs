//! Rotates the logs of running services, and removes those of deleted ones.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use flocker_base::{ServiceId, WallTime};

use super::{Inner, lock};
use crate::log;

/// What nobody has written to for this long is not looked for any more.
const KEPT: Duration = Duration::from_secs(7 * 24 * 60 * 60);

const ROTATE_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps the logs of running services within their limit. One task serves all, so that an idle service
/// costs no wake-up.
pub(super) async fn rotate(inner: Arc<Inner>) {
    loop {
        tokio::time::sleep(ROTATE_INTERVAL).await;
        let services: Vec<ServiceId> = inner.slots().keys().copied().collect();
        if services.is_empty() {
            continue;
        }
        let inner = Arc::clone(&inner);
        let rotated = tokio::task::spawn_blocking(move || {
            for service in services {
                let limit = inner.config.log_limit_bytes;
                if let Err(error) = inner.journal(service).tend(limit, inner.clock.wall()) {
                    tracing::warn!(%service, "cannot rotate the service's log: {error}");
                }
            }
        });
        drop(rotated.await);
    }
}

/// Removes them, unless their service is among these. Blocks.
pub(super) fn remove(inner: &Inner, known: &BTreeSet<ServiceId>, now: WallTime) -> io::Result<()> {
    let logs = last_written(&inner.config.logs())?;
    let old = logs.into_iter().filter(|(_, written)| now.saturating_since(*written) >= KEPT);
    for (service, _) in old.filter(|(service, _)| !known.contains(service)) {
        // Nobody is started meanwhile who would write into a file that is gone.
        let slots = inner.slots();
        if !slots.contains_key(&service) {
            lock(&inner.journals).remove(&service);
            log::remove(&inner.config.log(service))?;
        }
        drop(slots);
    }
    Ok(())
}

/// When each service's log was last written to, with what is kept beside it.
fn last_written(folder: &Path) -> io::Result<BTreeMap<ServiceId, WallTime>> {
    let mut all = BTreeMap::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        let Some(service) = name.to_str().and_then(log::service_of) else { continue };
        let written = entry.metadata()?.modified()?.duration_since(SystemTime::UNIX_EPOCH);
        let written = u64::try_from(written.unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
        let newest = all.entry(service).or_default();
        *newest = WallTime::from_millis(written).max(*newest);
    }
    Ok(all)
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "it stands for services that write")]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use flocker_base::{Clock as _, SystemClock};

    use super::*;
    use crate::Engine as _;
    use crate::process::{ProcessConfig, ProcessEngine, Slot};

    #[tokio::test]
    async fn logs_go_with_their_services_when_nobody_has_written_for_long() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = |name| folder.path().join(name);
        let config = ProcessConfig::new(path("engine"), path("flocker"), path("guard"));
        let engine = ProcessEngine::open(config, Arc::new(SystemClock), None).expect("opens");
        let [gone, known, runs] = [1, 2, 3].map(|it| ServiceId::from_bytes([it; 16]));
        let older = |service| engine.log_path(service).with_extension("log.1");
        for service in [gone, known, runs] {
            fs::write(engine.log_path(service), "x").expect("writes");
            fs::write(older(service), "x").expect("writes");
        }
        let stranger = path("engine").join("logs/notes.log");
        fs::write(&stranger, "x").expect("writes");
        engine.inner.slots().insert(runs, Slot::Starting(None));
        let (now, all_known) = (SystemClock.wall(), BTreeSet::from([known]));
        engine.remove_logs(&all_known, now + (KEPT - Duration::from_secs(60)));
        assert!(engine.log_path(gone).exists() && older(gone).exists(), "it may be asked for");
        engine.remove_logs(&all_known, now + KEPT + Duration::from_secs(1));
        assert!(!engine.log_path(gone).exists() && !older(gone).exists());
        for service in [known, runs] {
            assert!(engine.log_path(service).exists() && older(service).exists());
        }
        assert!(stranger.exists());
    }
}
