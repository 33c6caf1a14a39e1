//! Measures the pool and its volumes, has snapshots thinned before the pool is full, and reports
//! what was removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_agent::context::Context;
use flocker_agent::service::updates::keep_snapshots;
use flocker_agent::state::events::About;
use flocker_base::sync::locked;
use flocker_base::{BootTime, Head, StoreId, VolumeId};
use flocker_releases_core::restore_points::pins::is_short;
use flocker_replicate::{PoolSpace, SessionError, Thinned};
use flocker_tasks::spawn_blocking;
use tokio_util::sync::CancellationToken;

const TICK: Duration = Duration::from_secs(1);
/// The pool is checked every second for each GiB that is left before thinning, up to this limit.
const MAX_POOL_INTERVAL_SECS: u64 = 10;
/// A volume without new or removed snapshots is measured again after this time.
const MAX_AGE: Duration = Duration::from_secs(60);
/// A volume's thinning is reported at most this often, so that it displaces no other events.
const EVENT_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps the pool's reserve free until told to stop.
pub(crate) async fn watch_pool(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let mut unreported = Unreported::default();
    let watch = async {
        loop {
            let pool = measure_pool(&cx).await;
            let sizes = locked(&cx.health.space.volumes).clone();
            if pool.is_some_and(PoolSpace::needs_thinning) {
                record(cx.replicator.thin(&sizes).await, &mut unreported);
            }
            record(cx.replicator.thin_outside_pool(&sizes).await, &mut unreported);
            for (volume, summary) in unreported.take_due(cx.now()) {
                report(&cx, volume, &summary);
            }
            let margin = pool.map_or(0, |it| it.free_bytes.saturating_sub(2 * it.reserve()));
            let seconds = (margin >> 30).clamp(1, MAX_POOL_INTERVAL_SECS);
            tokio::time::sleep(Duration::from_secs(seconds)).await;
        }
    };
    stop.run_until_cancelled(watch).await;
    Ok(())
}

async fn measure_pool(cx: &Context) -> Option<PoolSpace> {
    let backend = Arc::clone(&cx.backend);
    let measured = spawn_blocking(move || backend.pool_space()).await.ok()?;
    // The disk probe reports a pool that does not answer.
    let pool = measured.inspect_err(|error| tracing::debug!(%error, "cannot measure the pool"));
    let pool = pool.ok().flatten();
    let before = std::mem::replace(&mut *locked(&cx.health.space.pool), pool);
    if pool.is_some_and(is_short) != before.is_some_and(is_short) {
        keep_snapshots(cx, &cx.map_view());
    }
    if pool.is_some_and(PoolSpace::is_low) && !before.is_some_and(PoolSpace::is_low) {
        let text = format!("the pool of node {} is low on space", cx.name);
        cx.events.add_news(cx.clock.wall(), "pool.low", About::Cluster(cx.name.as_str()), text);
    }
    pool
}

fn record(thinned: Result<Vec<Thinned>, SessionError>, unreported: &mut Unreported) {
    match thinned {
        Ok(all) => {
            for thinned in all {
                let heads: Vec<_> = thinned.removed.iter().map(|it| it.head.to_string()).collect();
                let (volume, snapshots) = (thinned.volume, heads.join(" "));
                tracing::info!(%volume, snapshots, "removed snapshots to free space");
                unreported.add(&thinned);
            }
        }
        Err(error) => tracing::warn!(%error, "cannot thin snapshots"),
    }
}

fn report(cx: &Context, volume: VolumeId, summary: &Summary) {
    let name = cx.map_view().volume(&volume).map(|it| it.spec.name.to_string());
    let name = name.unwrap_or_else(|| volume.to_string());
    let Summary { count, oldest, newest, released } = summary;
    let text = format!(
        "volume {name}: removed {count} of its snapshots on {} before their retention ended \
         (between {oldest} and {newest}), because the pool is nearly full",
        cx.name
    );
    cx.events.add(cx.clock.wall(), "snapshots.thinned", About::Volume(&name), text);
    for replica in released {
        let text = format!(
            "volume {name}: removed the replication base of {}, because replication to it fails \
             and the pool of {} is nearly full. That replica may need a full copy",
            cx.name_of(*replica),
            cx.name
        );
        tracing::warn!("{text}");
        cx.events.add(cx.clock.wall(), "snapshots.base-released", About::Volume(&name), text);
    }
}

/// The snapshots of one volume that were removed since its last event.
#[derive(Debug, PartialEq, Eq)]
struct Summary {
    count: usize,
    oldest: Head,
    newest: Head,
    released: BTreeSet<StoreId>,
}

/// Collects removals between events.
#[derive(Debug, Default)]
struct Unreported {
    summaries: BTreeMap<VolumeId, Summary>,
    quiet_until: BTreeMap<VolumeId, BootTime>,
}

impl Unreported {
    fn add(&mut self, thinned: &Thinned) {
        for head in thinned.removed.iter().map(|info| info.head) {
            let empty = Summary { count: 0, oldest: head, newest: head, released: BTreeSet::new() };
            let summary = self.summaries.entry(thinned.volume).or_insert(empty);
            summary.count += 1;
            summary.oldest = summary.oldest.min(head);
            summary.newest = summary.newest.max(head);
            summary.released.extend(&thinned.released);
        }
    }

    fn take_due(&mut self, now: BootTime) -> BTreeMap<VolumeId, Summary> {
        self.quiet_until.retain(|_, until| now < *until);
        let waits = |(volume, summary): &(VolumeId, Summary)| {
            summary.released.is_empty() && self.quiet_until.contains_key(volume)
        };
        let due: BTreeMap<_, _>;
        (self.summaries, due) = std::mem::take(&mut self.summaries).into_iter().partition(waits);
        self.quiet_until.extend(due.keys().map(|volume| (*volume, now + EVENT_INTERVAL)));
        due
    }
}

/// When a volume was measured, and its newest snapshot and number of snapshots then.
type Measured = (BootTime, (Option<Head>, usize));

/// Keeps the volumes' sizes up to date until told to stop.
pub(crate) async fn measure_volumes(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let mut known = BTreeMap::new();
    let measure = async {
        loop {
            let (began, shared) = (cx.now(), Arc::clone(&cx));
            let before = std::mem::take(&mut known);
            known = spawn_blocking(move || measure_changed(&shared, &before)).await?;
            let ended = cx.now();
            // Measuring takes a fiftieth of the time, or a fifth while thinning depends on it.
            let pause = || match cx.health.space.pool() {
                Some(pool) if pool.is_low() => ended.saturating_since(began) * 4,
                _ => (ended.saturating_since(began) * 50).max(5 * TICK),
            };
            tokio::time::sleep(TICK).await;
            while cx.now().saturating_since(ended) < pause() {
                tokio::time::sleep(TICK).await;
            }
        }
    };
    stop.run_until_cancelled(measure).await.unwrap_or(Ok(()))
}

/// Measures the volumes that have changed. Blocks.
fn measure_changed(
    cx: &Context,
    known: &BTreeMap<VolumeId, Measured>,
) -> BTreeMap<VolumeId, Measured> {
    let mut measured = BTreeMap::new();
    for volume in cx.backend.volumes().unwrap_or_default() {
        let Ok(line) = cx.backend.list(volume) else { continue };
        let (now, state) = (cx.now(), (line.last().map(|info| info.head), line.len()));
        let is_current = |it: &&Measured| it.1 == state && now.saturating_since(it.0) < MAX_AGE;
        if let Some(current) = known.get(&volume).filter(is_current) {
            measured.insert(volume, *current);
            continue;
        }
        match cx.backend.volume_space(volume) {
            Ok(space) => {
                locked(&cx.health.space.volumes).insert(volume, space);
                measured.insert(volume, (now, state));
            }
            Err(error) => tracing::debug!(%volume, %error, "cannot measure the volume"),
        }
    }
    locked(&cx.health.space.volumes).retain(|volume, _| measured.contains_key(volume));
    measured
}

#[cfg(test)]
mod tests {
    use flocker_base::{Epoch, WallTime};
    use flocker_replicate::SnapshotInfo;

    use super::*;

    #[test]
    fn every_removal_is_reported_but_only_a_released_base_more_than_once_a_minute() {
        let volume = VolumeId::from_bytes([1; 16]);
        let mut unreported = Unreported::default();
        let mut step = |seconds: u64, seqs: &[u64], released: &[StoreId]| {
            let info = |seq: &u64| SnapshotInfo {
                volume,
                head: Head::new(Epoch::new(0, 1), *seq),
                guid: [0; 16],
                parent: None,
                taken_at: WallTime::default(),
                bytes: 0,
                files: 0,
            };
            let removed = seqs.iter().map(info).collect();
            unreported.add(&Thinned { volume, removed, released: released.to_vec() });
            let due = unreported.take_due(BootTime::from_millis(seconds * 1000));
            due.get(&volume).map(|it| (it.count, it.oldest.seq.0, it.newest.seq.0))
        };
        assert_eq!(step(0, &[2, 3], &[]), Some((2, 2, 3)));
        assert_eq!(step(10, &[5], &[]), None);
        assert_eq!(step(20, &[4, 7], &[]), None);
        assert_eq!(step(60, &[], &[]), Some((3, 4, 7)));
        assert_eq!(step(61, &[1], &[StoreId::from_bytes([2; 16])]), Some((1, 1, 1)));
        assert_eq!(step(200, &[], &[]), None);
    }
}
