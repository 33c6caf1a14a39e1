//! Probes the disk that holds the volumes with periodic writes. A node whose disk fails steps down
//! wherever a replica can take over. Heartbeats do not cover this, because the state directory may
//! be on another disk.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_agent::context::Context;
use flocker_agent::node::disk_activity::DiskActivity;
use flocker_agent::state::events::About;
use flocker_replicate::BackendError;
use flocker_tasks::spawn_blocking;
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;

/// Time between two writes that show whether the disk works.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// A disk hangs if it completes neither the probe nor any other write for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest that a probe may wait behind other writes, which may be another file system's.
const BUSY_TIMEOUT: Duration = Duration::from_secs(300);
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
    fn record(&mut self, wrote: std::result::Result<(), BackendError>) -> Option<String> {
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
pub(crate) async fn watch_disk(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut probe = DiskProbe::default();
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
            waited = until_stalled(|| cx.health.devices.activity()) => {
                let seconds = waited.as_secs();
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
            Ok(wrote) => note(&cx, probe.record(wrote)),
            Err(error) => unseen(&error),
        }
    }
}

/// Returns the time waited, once a pending probe means that the disk hangs. A busy disk gets more
/// time: a failover would set aside the very writes that keep it busy.
async fn until_stalled(mut read: impl FnMut() -> DiskActivity) -> Duration {
    let mut before = read();
    let mut waited = Duration::ZERO;
    let mut deadline = STALL_TIMEOUT;
    while waited < deadline {
        tokio::time::sleep(LOOK_EVERY).await;
        waited += LOOK_EVERY;
        let activity = read();
        if activity.has_progressed_since(&before) {
            deadline = BUSY_TIMEOUT.min(waited + STALL_TIMEOUT);
        }
        if waited == STALL_TIMEOUT {
            tracing::warn!(?before, ?activity, "a write to the volume disk is taking long");
        }
        before = activity;
    }
    waited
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
    cx.events.add(cx.clock.wall(), "node.disk", About::Cluster(cx.name.as_str()), text);
    cx.wake.for_all();
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_busy_disk_hangs_only_after_its_last_completed_write() {
        for (busy_readings, seconds) in [(0, 20), (12, 80), (u64::MAX, 300)] {
            let mut readings = 0..;
            let read = || DiskActivity {
                completed_writes: busy_readings.min(readings.next().expect("endless")),
                ..DiskActivity::default()
            };
            assert_eq!(until_stalled(read).await, Duration::from_secs(seconds));
        }
    }

    #[test]
    fn a_disk_is_dead_after_several_failures_in_a_row_and_a_full_one_lives() {
        let failed = |errno: Errno| Err(BackendError::io("write", "/x", errno));
        let mut probe = DiskProbe::default();
        assert_eq!(probe.record(failed(Errno::IO)), None);
        assert_eq!(probe.record(failed(Errno::ROFS)), None);
        assert_eq!(probe.record(Ok(())), None, "it begins anew");
        assert_eq!(probe.record(failed(Errno::IO)), None);
        assert_eq!(probe.record(failed(Errno::IO)), None);
        assert!(probe.record(failed(Errno::IO)).is_some_and(|why| why.contains("/x")));
        assert!(probe.record(failed(Errno::IO)).is_some(), "it stays dead");
        assert_eq!(probe.record(failed(Errno::NOSPC)), None);
        assert_eq!(probe.record(failed(Errno::IO)), None);
    }
}
