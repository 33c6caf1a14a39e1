//! Counters that tell an older pool from the present one, for volumes whose snapshots are far apart, such as a member's
//! or a busy PostgreSQL's.
//!
//! Every few seconds each counter is raised in the storage's stamp, and then recorded outside the pool. A copy whose
//! counter is lower than the recorded one has gone back in time. Its counter then stays as it is, so the loss lasts.

use std::time::Duration;

use flocker_base::VolumeId;
use flocker_replicate::{Backend, BackendError};

use crate::context::Context;

/// With snapshots at least this frequent, those tell an older pool.
const SHORT_INTERVAL: Duration = Duration::from_secs(10);
/// So many fit into a stamp.
const MAX_VOLUMES: usize = 192;

fn key(volume: VolumeId) -> String {
    blake3::hash(volume.as_bytes()).to_hex()[..16].to_owned()
}

/// A volume's counter as its storage has it, or 0. Blocks.
pub(super) fn read(backend: &dyn Backend, volume: VolumeId) -> Result<u64, BackendError> {
    let stamp = backend.read_stamp(volume)?;
    let own = key(volume);
    let mut entries = stamp.split(',').filter_map(|entry| entry.split_once(':'));
    Ok(entries.find(|(key, _)| *key == own).and_then(|(_, text)| text.parse().ok()).unwrap_or(0))
}

/// Raises the counters of the volumes that are writable here. Blocks.
pub(super) fn advance(cx: &Context) -> Result<(), BackendError> {
    let view = cx.map_view();
    let presence = &cx.volumes.presence;
    let writable = cx.volumes.promoted.volumes().into_iter().filter_map(|volume| {
        let epoch = cx.volumes.promoted.epoch(volume)?;
        let expected = presence.counter(volume, epoch);
        let is_rare =
            view.volume(&volume).is_some_and(|own| own.policy.snapshot_interval > SHORT_INTERVAL)
                || cx.replicator.defers_snapshots(volume);
        (expected > 0 || is_rare).then_some((volume, epoch, expected))
    });
    let mut writable = Vec::from_iter(writable);
    // A volume that has a counter must stay in the stamp.
    writable.sort_unstable_by_key(|(volume, _, expected)| (*expected == 0, *volume));
    writable.truncate(MAX_VOLUMES);
    let mut entries = Vec::new();
    let mut raised = Vec::new();
    for (volume, epoch, expected) in writable {
        let found = match read(&*cx.backend, volume) {
            // Its files may be put back, and the loss of those says nothing about the pool's age.
            Err(BackendError::NoVolume(_) | BackendError::Damaged { .. }) => expected,
            other => other?,
        };
        let is_current = found >= expected && presence.loss(volume).is_none();
        let counter = found + u64::from(is_current);
        entries.push(format!("{}:{counter}", key(volume)));
        raised.extend(is_current.then_some((volume, epoch, counter)));
    }
    if !raised.is_empty() {
        cx.backend.write_stamp(&entries.join(","))?;
    }
    for (volume, epoch, counter) in raised {
        presence.raise_counter(volume, epoch, counter);
    }
    Ok(())
}
