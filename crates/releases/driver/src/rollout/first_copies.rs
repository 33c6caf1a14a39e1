//! Waits until a replica has what a new service wrote before it became ready. A database does not repeat its
//! initialisation, so no failover may start it on a snapshot from the middle of that.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::{Context, lookup};
use flocker_api::{ApiError, ErrorCode, Progress, StepState};
use flocker_base::{BootTime, VolumeId, WallTime};
use flocker_gossip::model::{ServiceSpec, VolumeSpec};
use flocker_manifest::policy::NEVER_MS;
use flocker_plan::model::Decode as _;
use flocker_records::updates;
use futures_util::future::try_join_all;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::restore_point::replication;

/// The replicas of an older volume have had their time, and status reports one that lags.
const NEW_VOLUME: Duration = Duration::from_secs(3600);
/// A shorter wait is not shown.
const SHOWN_AFTER: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn wait(
    cx: &Arc<Context>,
    services: &[ServiceSpec],
    deadline: BootTime,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    let view = cx.map_view();
    let is_new = |own: &&ServiceSpec| {
        !own.stopped
            && own.options().ensemble().is_none()
            && updates::history(&view, own.id).is_empty()
    };
    let ids =
        BTreeSet::from_iter(services.iter().filter(is_new).filter_map(ServiceSpec::volume_id));
    let since = cx.clock.wall().as_millis().saturating_sub(NEW_VOLUME.as_secs() * 1000);
    // Ids begin with the time of their creation.
    let new = ids.range(VolumeId::new(WallTime::from_millis(since), [0; 10])..);
    let volumes = new.filter_map(|id| view.volume(id)).filter(|volume| {
        volume.policy.snapshot_interval.as_millis() != u128::from(NEVER_MS)
            && cx.placement(volume.id).is_none_or(|placement| placement.replicas.len() > 1)
    });
    let volumes =
        Vec::from_iter(volumes.map(|volume| until_copied(cx, volume, deadline, progress)));
    try_join_all(volumes).await.map(drop)
}

async fn until_copied(
    cx: &Arc<Context>,
    volume: &VolumeSpec,
    deadline: BootTime,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    let mut copied = Box::pin(async {
        loop {
            if let Ok(master) = lookup::master(cx, volume.id)
                && replication::send(cx, volume.id, master).await
                && let Ok(behind) =
                    replication::confirm(cx, volume.id, master, replication::CONFIRM_TIMEOUT).await
            {
                let replicas = cx.placement(volume.id).map_or(0, |own| own.replicas.len());
                if !behind.is_empty() && behind.len() + 1 >= replicas {
                    let (step, state) = (volume.name.to_string(), StepState::Failed);
                    let text = "warning: no replica has its data, because all are down".to_owned();
                    drop(progress.try_send(Progress { step, text, state, elapsed_ms: 0 }));
                }
                return;
            }
            sleep(RETRY_INTERVAL).await;
        }
    });
    if timeout(SHOWN_AFTER, &mut copied).await.is_ok() {
        return Ok(());
    }
    let (step, text) = (volume.name.to_string(), "waiting for a replica".to_owned());
    drop(progress.try_send(Progress { step, text, state: StepState::Started, elapsed_ms: 0 }));
    timeout(deadline.saturating_since(cx.now()), copied).await.map_err(|_late| {
        let text = format!("its services are ready, but no replica has volume {} yet", volume.name);
        ApiError::new(ErrorCode::TimedOut, text).hint("Flocker keeps trying; see flocker status")
    })
}
