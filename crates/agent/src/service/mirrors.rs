//! Publishes each volume that has a `writer`: its master packs the newest snapshot as a bundle, and names that in
//! the map. [`super::bundles`] brings it to the nodes. The volume itself is only read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flocker_base::{Head, VolumeId};
use flocker_gossip::model::{BundleId, ServiceSpec};
use flocker_records::annotations::MIRROR;
use flocker_records::mirrors::{self, Key, Milestone, Published};
use flocker_records::{lifecycle, restores};
use flocker_tasks::spawn_blocking;
use flocker_tasks::supervisor::Supervisor;
use tokio_util::sync::CancellationToken;

use super::progress;
use crate::context::Context;
use crate::node::mirror_files;

/// The time between two checks for a new snapshot. Without any writer, the task waits for the map.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// What this node has made of the snapshot with this head.
#[derive(Default)]
struct Packed {
    head: Option<Head>,
    /// The last milestone for which a snapshot was taken.
    saved: Option<Milestone>,
    published: Published,
}

pub(crate) fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let cx = Arc::clone(cx);
    supervisor.spawn("mirrors", move |stop: CancellationToken| {
        let work = Box::pin(run(Arc::clone(&cx)));
        async move { stop.run_until_cancelled(work).await.unwrap_or(Ok(())) }
    });
}

async fn run(cx: Arc<Context>) -> anyhow::Result<()> {
    let mut map = cx.map.watch();
    let mut packed: BTreeMap<(Key, VolumeId), Packed> = BTreeMap::new();
    loop {
        let writers = writers(&cx);
        let mut before = std::mem::take(&mut packed);
        for (key, (writer, path)) in &writers {
            let Some(volume) = writer.volume_id().filter(|id| is_source(&cx, *id)) else {
                continue;
            };
            let mut own = before.remove(&(key.clone(), volume)).unwrap_or_else(|| Packed {
                published: MIRROR.readable(&cx.map_view(), key).unwrap_or_default(),
                ..Packed::default()
            });
            let progress = lifecycle::progress(&cx.map_view(), writer.id).into_owned();
            let reached = Milestone::latest(&progress, lifecycle::revision(writer));
            let outcome = own.refresh(&cx, key, (volume, path), reached).await;
            // Before the writer's first start, its directory may be missing.
            own.published.problem =
                outcome.err().filter(|_| reached.is_some()).map(|error| format!("{error:#}"));
            let change = MIRROR.update(&cx.map_view(), key, &own.published);
            if let Some(change) = change.filter(|_| is_source(&cx, volume)) {
                let map = cx.map.clone();
                if let Err(error) =
                    spawn_blocking(move || map.edit_annotated(&[], &[change])).await?
                {
                    tracing::debug!(%volume, %error, "cannot publish the volume's files");
                }
            }
            packed.insert((key.clone(), volume), own);
        }
        tokio::time::sleep(CHECK_EVERY).await;
        if writers.is_empty() {
            map.changed().await?;
        }
    }
}

/// Each mirrored volume's writer and path. If a former writer is still deployed, all nodes choose the same one.
fn writers(cx: &Context) -> BTreeMap<Key, (ServiceSpec, String)> {
    let view = cx.map_view();
    let mut found = BTreeMap::new();
    for service in view.services() {
        for (key, path) in mirrors::written_by(&view, service) {
            found.insert(key, (service.spec.clone(), path));
        }
    }
    found
}

fn is_source(cx: &Context, volume: VolumeId) -> bool {
    cx.writable_epoch(volume).is_some()
        && !cx.volumes.locks.is_paused(volume)
        && !restores::awaits_restore(&cx.map_view(), volume)
}

impl Packed {
    async fn refresh(
        &mut self,
        cx: &Context,
        key: &Key,
        (volume, path): (VolumeId, &str),
        reached: Option<Milestone>,
    ) -> anyhow::Result<()> {
        if reached.is_some() && reached != self.saved {
            // Readers start on these files, so a failover of the writer should find them too.
            Box::pin(cx.replicator.snapshot_now(volume)).await?;
            Box::pin(progress::replicate(cx, volume)).await;
            self.saved = reached;
            self.head = None;
        }
        let (head, _) = cx.replicator.head(volume).context("it has no snapshot")?;
        if self.head != Some(head) {
            self.published.bundle = Some(pack(cx, key, volume, path.to_owned()).await?);
            self.head = Some(head);
        }
        self.published.reached = reached;
        Ok(())
    }
}

async fn pack(cx: &Context, key: &Key, volume: VolumeId, path: String) -> anyhow::Result<BundleId> {
    let backend = Arc::clone(&cx.backend);
    let store = Arc::clone(&cx.bundles);
    let mirror = mirrors::directory(key);
    spawn_blocking(move || {
        let newest = backend.list(volume)?.pop().context("it has no snapshot")?;
        mirror_files::pack(&store, &mirror, &*backend.open(volume, newest.guid)?, path.as_bytes())
    })
    .await?
}
