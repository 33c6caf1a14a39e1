//! Fetches deployed files and mirrors from peers, ahead of need, and removes those that no service uses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_gossip::model::{BundleId, MountSource, ServiceSpec};
use flocker_plan::model::Decode as _;
use flocker_records::annotations::MIRROR;
use flocker_records::{lifecycle, mirrors, updates};
use flocker_releases_core::Retained;
use flocker_tasks::spawn_blocking;
use flocker_tasks::supervisor::Supervisor;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::context::error::StepError;
use crate::context::host_paths::read_only;
use crate::context::replicas::replica_nodes;
use crate::node::mirror_files;
use crate::state::stateless::definition;

/// The least time between two looks at the map.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The wait after a bundle could not be fetched.
const RETRY: Duration = Duration::from_secs(5);
const COLLECT_EVERY: Duration = Duration::from_secs(600);

/// Sees that a bundle's archive is on this node.
pub async fn have(cx: &Context, id: &BundleId) -> Result<(), StepError> {
    let turn = cx.bundles.turn(id).await;
    if cx.bundles.has(id) {
        return Ok(());
    }
    let mut peers = cx.live_peers();
    peers.sort_by_key(|peer| cx.region_of(*peer).as_ref() != Some(&cx.node.region));
    let mut why = "no live node has them; deploy again".to_owned();
    for peer in peers {
        match Box::pin(cx.bundles.fetch(peer, id, Arc::clone(&turn))).await {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) => why = format!("copying them from {} failed: {error}", cx.name_of(peer)),
        }
    }
    Err(StepError::Files(why))
}

/// Sees that the read-only files of a service are on this node: it checks its host paths, and unpacks the deployed
/// ones. If there is nothing to check or unpack, it does not yield.
pub async fn unpack_for(cx: &Context, service: &ServiceSpec) -> Result<(), StepError> {
    Box::pin(read_only::require(cx, service))
        .await
        .map_err(|lack| StepError::Unfit(lack.to_string()))?;
    unpack_files(cx, service).await?;
    let updated = update_mirrors(cx, service).await;
    if updated.is_err() && can_restart_on_old_mirrors(cx, service) { Ok(()) } else { updated }
}

/// The newest files may be on a lost node only, and a restart must not wait for that node.
fn can_restart_on_old_mirrors(cx: &Context, service: &ServiceSpec) -> bool {
    let view = cx.map_view();
    let started = lifecycle::progress(&view, service.id).started;
    let is_complete = |(key, _): &(mirrors::Key, String)| {
        mirror_files::source(&cx.bundles.unpacked(&mirrors::directory(key))).is_some()
    };
    started == Some(lifecycle::revision(service))
        && mirrors::read_by(&view, service).is_ok_and(|read| read.iter().all(is_complete))
}

async fn unpack_files(cx: &Context, service: &ServiceSpec) -> Result<(), StepError> {
    for mount in &service.options().mounts {
        let MountSource::Files(id) = &mount.source else { continue };
        if cx.bundles.is_unpacked(id) {
            continue;
        }
        have(cx, id).await?;
        let turn = cx.bundles.turn(id).await;
        if !cx.bundles.is_unpacked(id) {
            let unpacked = cx.bundles.unpack(id, turn).await;
            unpacked.map_err(|error| StepError::Files(error.to_string()))?;
        }
    }
    Ok(())
}

async fn update_mirrors(cx: &Context, service: &ServiceSpec) -> Result<(), StepError> {
    let read = mirrors::read_by(&cx.map_view(), service).map_err(StepError::Unfit)?;
    for (key, _) in read {
        Box::pin(update_mirror(cx, &key)).await?;
    }
    Ok(())
}

/// Sees that this node's mirror of a volume has the files that were published last.
async fn update_mirror(cx: &Context, key: &mirrors::Key) -> Result<(), StepError> {
    let mirror = mirrors::directory(key);
    let turn = cx.bundles.turn(&mirror).await;
    let published = MIRROR.readable(&cx.map_view(), key).and_then(|published| published.bundle);
    let id = published.ok_or_else(|| {
        StepError::Unfit(format!("volume {} has not been copied from its writer yet", key.1))
    })?;
    let directory = cx.bundles.unpacked(&mirror);
    if mirror_files::source(&directory).as_ref() == Some(&id) {
        return Ok(());
    }
    have(cx, &id).await?;
    let archive = cx.bundles.archive(&id);
    let updated = spawn_blocking(move || {
        let _turn = turn;
        mirror_files::update(&directory, &archive, &id)
    });
    updated.await?.map_err(|error| StepError::Files(error.to_string()))
}

pub(crate) fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let cx = Arc::clone(cx);
    supervisor.spawn("bundles", move |stop| run(Arc::clone(&cx), stop));
}

async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let (mut map, mut collected) = (cx.map.watch(), cx.now());
    let work = async {
        loop {
            let pause = if prefetch(&cx).await { COLLECT_EVERY } else { RETRY };
            if cx.now() - collected >= COLLECT_EVERY {
                collected = cx.now();
                while collect(&cx).await? {}
            }
            tokio::time::sleep(LOOK_EVERY).await;
            if let Ok(changed) = tokio::time::timeout(pause, map.changed()).await {
                changed?;
            }
        }
    };
    stop.run_until_cancelled(work).await.unwrap_or(Ok(()))
}

/// Fetches the files of every service that may run here. Says whether all are here.
async fn prefetch(cx: &Context) -> bool {
    let view = cx.map_view();
    if view.node(&cx.me).is_some_and(|it| it.spec.witness) || cx.removed.is_set() {
        return true;
    }
    let mut is_complete = true;
    let with_files = view.services().filter(|service| {
        !service.options().mounts.is_empty() || !service.options().mirrors().reads.is_empty()
    });
    for service in with_files.map(|it| it.spec.clone()).collect::<Vec<_>>() {
        let volume = service.volume_id().and_then(|id| view.volume(&id));
        let has_replica = volume.is_some_and(|it| {
            replica_nodes(&it.spec, cx.placement(it.spec.id).as_ref()).contains(&cx.me)
        });
        let mut fetched = unpack_files(cx, &service).await;
        fetched = fetched.and(update_mirrors(cx, &service).await);
        // What a volume is populated from can be large, and only its master needs it.
        for mount in service.options().mounts.iter().filter(|_| has_replica) {
            if let Some(id) = mount.bundle() {
                fetched = fetched.and(have(cx, id).await);
            }
        }
        if let Err(error) = fetched {
            tracing::debug!(service = %service.name, %error, "deployed files are missing");
            is_complete = false;
        }
    }
    is_complete
}

/// Returns whether there may be more to remove.
async fn collect(cx: &Context) -> anyhow::Result<bool> {
    let view = cx.map_view();
    let stateful = locked(&cx.services.instances).clone();
    let stateless: Vec<_> = locked(&cx.services.stateless.state).own.values().copied().collect();
    // What an outdated instance has mounted is not in the map any more.
    let all_current = stateful
        .iter()
        .all(|it| view.service(&it.service).is_some_and(|it| cx.is_current(&it.spec)))
        && stateless.iter().all(|own| {
            view.service(&own.service)
                .is_some_and(|it| definition(&view, &it.spec) == own.definition)
        });
    // Nor is what `compose run` has mounted.
    if !all_current || !locked(&cx.services.runs.one_offs.0).is_empty() {
        return Ok(false);
    }
    let fallbacks: Vec<_> =
        view.services().filter_map(|it| lifecycle::fallback(&view, &it.spec)).collect();
    let earlier = view.services().flat_map(|it| updates::history(&view, it.spec.id));
    let all =
        view.services().map(|it| &it.spec).chain(&fallbacks).chain(earlier.map(|it| &it.spec));
    let mut retained = Retained::default();
    let mounts = all.chain(retained.read(&view)).flat_map(|it| &it.options().mounts);
    let used: BTreeSet<BundleId> =
        mounts.filter_map(|it| it.bundle().cloned()).chain(mirrors::bundles(&view)).collect();
    let (store, now) = (Arc::clone(&cx.bundles), cx.clock.wall());
    let collected = spawn_blocking(move || store.collect(&used, now)).await?;
    Ok(collected.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot remove unused deployed files");
        false
    }))
}
