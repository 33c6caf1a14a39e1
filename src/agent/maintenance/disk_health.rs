//! Probes the disk that holds the volumes with periodic writes. A node whose disk fails steps down
//! wherever a replica can take over. Heartbeats do not cover this, because the state directory may
//! be on another disk.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_replicate::BackendError;
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;

use crate::agent::context::Context;
use crate::task::spawn_blocking;

/// Time between two writes that show whether the disk works.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// A disk that has not taken a few bytes by then is as good as dead. A busy one may take seconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
/// So many writes must fail in a row.
const MAX_FAILURES: u32 = 3;

/// What the last writes showed.
#[derive(Debug, Default)]
struct DiskProbe {
    failures: u32,
}

impl DiskProbe {
    /// Takes in how a write went; says what is wrong with the disk, if it is dead. A full one is not: what is
    /// on it can be served, and room be made.
    fn feel(&mut self, wrote: std::result::Result<(), BackendError>) -> Option<String> {
        match wrote {
            Ok(()) | Err(BackendError::Full { .. }) => self.failures = 0,
            Err(error) => {
                self.failures += 1;
                if self.failures >= MAX_FAILURES {
                    return Some(format!("its volume disk is not writable: {error}"));
                }
            }
        }
        None
    }
}

/// Watches the disk until told to stop.
pub(super) async fn watch_disk(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut pulse = DiskProbe::default();
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            _ = looks.tick() => {}
        }
        let backend = Arc::clone(&cx.backend);
        let mut writing = spawn_blocking(move || backend.probe());
        let wrote = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            wrote = &mut writing => wrote,
            () = tokio::time::sleep(PROBE_TIMEOUT) => {
                let seconds = PROBE_TIMEOUT.as_secs();
                let why = format!("its volume disk has not completed a write for {seconds} s");
                note(&cx, Some(why));
                // Another one would hang as well.
                tokio::select! {
                    () = stop.cancelled() => return Ok(()),
                    wrote = &mut writing => wrote,
                }
            }
        };
        match wrote {
            Ok(wrote) => note(&cx, pulse.feel(wrote)),
            Err(error) => unseen(&error),
        }
    }
}

fn unseen(error: &JoinError) {
    tracing::warn!(%error, "cannot check whether the disk is writable");
}

fn note(cx: &Context, dead: Option<String>) {
    if !cx.health.set_disk(dead.clone()) {
        return;
    }
    let text = match dead {
        Some(why) => {
            tracing::error!("{why}");
            format!("{} steps down as master wherever another node can take over: {why}", cx.name)
        }
        None => format!("the volume disk of {} is writable again", cx.name),
    };
    cx.events.add(cx.clock.wall(), "node.disk", cx.name.as_str(), text);
    cx.wake.for_all();
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn a_disk_is_dead_after_several_failures_in_a_row_and_a_full_one_lives() {
        let failed = |errno: Errno| Err(BackendError::io("write", "/x", errno));
        let mut pulse = DiskProbe::default();
        assert_eq!(pulse.feel(failed(Errno::IO)), None);
        assert_eq!(pulse.feel(failed(Errno::ROFS)), None);
        assert_eq!(pulse.feel(Ok(())), None, "it begins anew");
        assert_eq!(pulse.feel(failed(Errno::IO)), None);
        assert_eq!(pulse.feel(failed(Errno::IO)), None);
        assert!(pulse.feel(failed(Errno::IO)).is_some_and(|why| why.contains("/x")));
        assert!(pulse.feel(failed(Errno::IO)).is_some(), "it stays dead");
        assert_eq!(pulse.feel(failed(Errno::NOSPC)), None);
        assert_eq!(pulse.feel(failed(Errno::IO)), None);
    }
}
