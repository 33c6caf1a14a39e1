//! Restarts the services that may remember writes which a volume no longer has. The volume's master does so, in the
//! order of `depends_on`, once the volume's own services are ready.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::{Context, edits};
use flocker_agent::state::events::About;
use flocker_agent::state::operation_records::Subject;
use flocker_api::ApiError;
use flocker_base::{Name, VolumeId};
use flocker_gossip::map::MapView;
use flocker_protocol::lifecycle::{Lifecycle, Verb};
use flocker_records::annotations::REWIND;
use flocker_records::lifecycle::tasks::is_task;
use flocker_records::rewinds::{self, Rewind};
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::{lifecycle, rollout};

const INTERVAL: Duration = Duration::from_millis(250);
const ATTEMPTS: u8 = 3;
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Each volume's dependants restart on their own, because a service may take minutes to stop or to become ready.
pub async fn watch(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let pending = |view: &MapView| Vec::from_iter(REWIND.all(view).filter(|(_, it)| it.is_pending));
    let mut busy = BTreeSet::new();
    let mut settling = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            Some(volume) = settling.next() => {
                busy.remove(&volume);
            }
            () = cx.next_round(INTERVAL, |view| !pending(view).is_empty()) => {
                for (volume, rewind) in pending(&cx.map_view()) {
                    if is_ready(&cx, volume) && busy.insert(volume) {
                        settling.push(try_to_settle(&cx, volume, rewind));
                    }
                }
            }
        }
    }
}

async fn try_to_settle(cx: &Arc<Context>, volume: VolumeId, rewind: Rewind) -> VolumeId {
    if let Err(error) = Box::pin(settle(cx, volume, rewind)).await {
        tracing::debug!(%volume, %error, "its dependants are not restarted yet");
    }
    volume
}

/// Whether this node is the volume's master, and its servers are healthy, apart from some that are stopped.
fn is_ready(cx: &Context, volume: VolumeId) -> bool {
    let (Some(epoch), view) = (cx.holds(volume), cx.map_view()) else { return false };
    let servers = rewinds::servers(&view, volume);
    let mut active = servers.iter().filter(|own| !own.stopped && cx.is_active(own)).peekable();
    (servers.is_empty() || active.peek().is_some())
        && active.all(|own| cx.services.readiness.condition(own.id, epoch).is_healthy())
}

/// An error means that it is to be tried again.
async fn settle(cx: &Arc<Context>, volume: VolumeId, rewind: Rewind) -> Result<(), ApiError> {
    let mut left = outdated(cx, volume, &rewind).await?;
    for attempt in 0..ATTEMPTS {
        if left.is_empty() {
            break;
        }
        if attempt == 0 {
            restart(cx, volume, &rewind, left).await?;
        } else {
            sleep(RETRY_INTERVAL).await;
            // One that fails must not hold the others back.
            for service in left {
                restart(cx, volume, &rewind, vec![service]).await?;
            }
        }
        left = outdated(cx, volume, &rewind).await?;
    }
    if !left.is_empty() {
        tracing::warn!(%volume, ?left, "cannot restart these services, whose data has gone back");
    }
    if REWIND.readable(&cx.map_view(), &volume).as_ref() != Some(&rewind) {
        return Ok(());
    }
    edits::store(cx, vec![REWIND.set(&volume, &Rewind { is_pending: false, ..rewind })]).await
}

/// Restarts those of these services that are still outdated, in one operation. Fails only if that cannot begin.
async fn restart(
    cx: &Arc<Context>,
    volume: VolumeId,
    rewind: &Rewind,
    services: Vec<Name>,
) -> Result<(), ApiError> {
    let subject = services.first().map(|name| Subject::of_service(&cx.map_view(), name));
    let Some(Subject::Project(project)) = subject else { return Ok(()) };
    let mut request = Lifecycle { project, verb: Verb::Restart, services, timeout_ms: None };
    let op = lifecycle::begin(cx, &request).await?;
    let work = async {
        // It may have waited for an operation that has restarted them.
        let due = outdated(cx, volume, rewind).await?;
        request.services.retain(|name| due.contains(name));
        if request.services.is_empty() {
            return Ok(Vec::new());
        }
        note(cx, volume, &request.services);
        lifecycle::run(cx, &op, &request, mpsc::channel(1).0).await
    };
    let outcome = Box::pin(work).await;
    if let Err(error) = op.end(outcome).await {
        tracing::warn!(%volume, %error, "a restart of the services that depend on its data has failed");
    }
    Ok(())
}

fn note(cx: &Context, volume: VolumeId, services: &[Name]) {
    let view = cx.map_view();
    let volume = view.volume(&volume).map_or_else(|| volume.short(), |it| it.name.to_string());
    for name in services {
        let text =
            format!("restarting service {name}, because the data of volume {volume} has gone back");
        cx.events.add(cx.clock.wall(), "service.restarted", About::Service(name.as_str()), text);
    }
}

/// The dependants that have an instance from before the data went back. Fails if a live node does not answer.
async fn outdated(cx: &Context, volume: VolumeId, rewind: &Rewind) -> Result<Vec<Name>, ApiError> {
    let view = cx.map_view();
    let mut all = rewinds::dependants(&view, volume);
    all.retain(|own| !own.stopped && cx.is_active(own));
    // Nobody has asked for a failover.
    all.retain(|own| rewind.failover.is_none() || !is_task(&view, own));
    let ids = Vec::from_iter(all.iter().map(|own| own.id));
    // Ages are measured later than this, so none seems too young.
    let asked_at = cx.clock.wall();
    let nodes = cx.live_peers().into_iter().chain([cx.me]);
    let answers = try_join_all(nodes.map(|node| rollout::with(cx, node, &ids))).await?;
    let mut reports = Vec::from_iter(answers.into_iter().flatten());
    reports.retain(|report| {
        report.runs.is_some_and(|it| rewind.was_seen_by(Duration::from_millis(it.for_ms), asked_at))
    });
    all.retain(|own| reports.iter().any(|report| report.service == own.id));
    Ok(all.into_iter().map(|own| own.name.clone()).collect())
}
