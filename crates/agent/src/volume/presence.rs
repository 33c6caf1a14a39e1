//! Checks that this node still has the copies that it is known to have: when the agent starts, before a promotion,
//! before each start of a service, and periodically.
//!
//! A master with a loss steps aside (`lost_copy`). A replica with a loss is sent a new copy.

use std::sync::Arc;
use std::time::Duration;

use flocker_base::{Epoch, Head, VolumeId};
use flocker_records::annotations::LOST_COPY;
use flocker_records::lost_copies::LostCopy;
use flocker_replicate::{BackendError, Keep};
use flocker_tasks::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::{emptying, stamps};
use crate::context::error::StepError;
use crate::context::rpc_client::call_peer;
use crate::context::{Context, edits};
use crate::rpc::AddedRequest;
use crate::state::events::About;
use crate::state::presence::Loss;

const INTERVAL: Duration = Duration::from_secs(5);
/// Replicas are checked in turn, this many in each round. On ZFS it is one, because each check starts a process.
const REPLICAS_PER_ROUND: usize = 64;
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(2);

/// What the storage has said of a copy.
type Found = Result<Option<Head>, BackendError>;

/// What is wrong with a copy that has had this snapshot. An error if the storage cannot tell. Pure.
fn judge(had: Option<Head>, must_exist: bool, found: Found) -> Result<Option<Loss>, BackendError> {
    let reason = match (found, had) {
        (Ok(Some(has)), Some(had)) if has < had => {
            format!("its copy has gone back from snapshot {had} to {has}")
        }
        (Ok(None), Some(had)) => format!("its copy has no snapshot, but had {had}"),
        (Ok(_), _) => return Ok(None),
        (Err(BackendError::NoVolume(_)), None) if !must_exist => return Ok(None),
        (Err(BackendError::NoVolume(_)), _) => "its copy is missing".to_owned(),
        (Err(BackendError::Damaged { path, reason }), _) => format!("{}: {reason}", path.display()),
        (Err(error), _) => return Err(error),
    };
    Ok(Some(Loss { reason }))
}

fn known_head(cx: &Context, volume: VolumeId) -> Option<Head> {
    cx.replicator.head(volume).map(|(head, _)| head)
}

async fn inspect(cx: &Context, volume: VolumeId) -> Result<Found, StepError> {
    let backend = Arc::clone(&cx.backend);
    Ok(spawn_blocking(move || backend.check_presence(volume)).await?)
}

/// Has elections and status count on no more than what is left.
async fn correct_head(cx: &Context, volume: VolumeId) {
    if !matches!(cx.replicator.refresh(volume).await, Ok(Some(_))) {
        cx.replicator.forget_head(volume);
        cx.leases.clear_local_head(volume);
    }
    cx.wake.for_volume(volume);
}

/// Checks a copy, and returns whether it is whole.
pub async fn check(cx: &Context, volume: VolumeId) -> Result<bool, StepError> {
    match cx.volumes.promoted.epoch(volume) {
        Some(epoch) => check_writable(cx, volume, epoch).await,
        None => check_replica(cx, volume).await,
    }
}

/// Like [`check`], but does not trust a cache. If the loss were noticed only later, the failover would lose what the
/// new writer had acknowledged.
pub async fn check_before_start(cx: &Context, volume: VolumeId) -> Result<bool, StepError> {
    let backend = Arc::clone(&cx.backend);
    spawn_blocking(move || backend.invalidate(volume)).await?;
    check(cx, volume).await
}

async fn check_writable(cx: &Context, volume: VolumeId, epoch: Epoch) -> Result<bool, StepError> {
    let presence = &cx.volumes.presence;
    let is_settled = || cx.volumes.promoted.is_writable(volume, epoch);
    let was_settled = is_settled();
    let had = presence.raise(volume, epoch, known_head(cx, volume));
    let must_exist = cx.placement(volume).is_some() && !emptying::needs_no_data(cx, volume);
    let mut loss = judge(had, must_exist, inspect(cx, volume).await?)?;
    let expected = presence.counter(volume, epoch);
    if loss.is_none() && expected > 0 {
        let backend = Arc::clone(&cx.backend);
        let found = spawn_blocking(move || stamps::read(&*backend, volume)).await??;
        let reason = "its storage has gone back to an earlier state".to_owned();
        loss = (found < expected).then_some(Loss { reason });
    }
    if !was_settled || !is_settled() {
        // It was promoted or demoted meanwhile.
        return Ok(presence.loss(volume).is_none());
    }
    if presence.set_loss(volume, loss.clone()) {
        correct_head(cx, volume).await;
        let name = cx.with_names(&volume.to_string());
        let text = match &loss {
            Some(loss) => format!("{} has lost data of volume {name}: {}", cx.name, loss.reason),
            None => format!("the data of volume {name} is back on {}", cx.name),
        };
        tracing::warn!("{text}");
        cx.events.add(cx.clock.wall(), "volume.lost", About::Volume(&name), text);
    }
    Ok(loss.is_none())
}

async fn check_replica(cx: &Context, volume: VolumeId) -> Result<bool, StepError> {
    let had = known_head(cx, volume);
    let found = inspect(cx, volume).await?;
    let is_damaged = matches!(found, Err(BackendError::Damaged { .. }));
    let Some(loss) = judge(had, false, found)? else { return Ok(true) };
    let name = cx.with_names(&volume.to_string());
    let text = format!("{} has lost its replica of volume {name}: {}", cx.name, loss.reason);
    cx.events.add_news(cx.clock.wall(), "copy.lost", About::Volume(&name), text);
    let repaired = if is_damaged { repair(cx, volume).await } else { Ok(()) };
    correct_head(cx, volume).await;
    if let Some((_, master)) = cx.volumes.masters.of(volume).filter(|(_, master)| *master != cx.me)
        && let Err(error) =
            call_peer(cx, master, &AddedRequest::ReplicaLost(cx.me), NOTIFY_TIMEOUT).await
    {
        tracing::info!(%volume, %error, "the master will notice the lost replica later");
    }
    repaired.map(|()| false)
}

/// Makes a damaged copy able to receive a stream.
pub async fn repair(cx: &Context, volume: VolumeId) -> Result<(), StepError> {
    let epoch = cx.leases.floor(volume);
    let _shut = cx.replicator.shut(volume, epoch).await;
    let (backend, keep) = (Arc::clone(&cx.backend), keep(cx, epoch));
    let repair = move || match backend
        .reset_lost_live(volume, &keep)
        .and_then(|()| backend.check_presence(volume))
    {
        Err(BackendError::Damaged { .. }) => backend.set_aside(volume, &keep),
        Err(BackendError::NoVolume(_)) => Ok(()),
        other => other.map(drop),
    };
    Ok(spawn_blocking(repair).await??)
}

pub(super) fn keep(cx: &Context, epoch: Epoch) -> Keep {
    Keep { name: format!("lost-{}", cx.name), epoch, now: cx.clock.wall(), guid: cx.guid() }
}

/// Whether a check may judge the volume now. An operation may be replacing or removing it.
fn is_in_use(cx: &Context, volume: VolumeId) -> bool {
    let is_wanted = cx.map_view().volume(&volume).is_some_and(|it| it.spec.policy.trash.is_none());
    is_wanted && !cx.volumes.locks.is_paused(volume)
}

/// Checks the volumes that are writable here.
pub(super) async fn check_masters(cx: &Context) {
    let mut volumes = cx.volumes.promoted.volumes();
    volumes.sort_unstable();
    for volume in volumes {
        check_if_in_use(cx, volume).await;
    }
}

async fn check_if_in_use(cx: &Context, volume: VolumeId) {
    if is_in_use(cx, volume)
        && let Err(error) = check(cx, volume).await
    {
        // The disk probe reports storage that does not answer.
        tracing::debug!(%volume, %error, "cannot check that the volume is there");
    }
}

/// The replicas whose turn it is, after this one.
fn next_replicas(cx: &Context, after: Option<VolumeId>) -> Vec<VolumeId> {
    let view = cx.map_view();
    let own = view.placements().filter(|placed| placed.replicas.contains(&cx.me));
    let mut all = Vec::from_iter(own.map(|placed| placed.volume));
    all.retain(|volume| {
        cx.volumes.promoted.epoch(*volume).is_none() && cx.holds(*volume).is_none()
    });
    all.sort_unstable();
    let first = all.partition_point(|volume| Some(*volume) <= after);
    all.rotate_left(first);
    all.truncate(if cx.backend.name() == "zfs" { 1 } else { REPLICAS_PER_ROUND });
    all
}

/// Makes the map say which volumes this node has lost.
pub(super) async fn publish(cx: &Context) {
    let (view, presence) = (cx.map_view(), &cx.volumes.presence);
    let describe = |volume: VolumeId| {
        let mut reason = presence.loss(volume)?.reason;
        if cx.docker_volumes.has_mounted(volume) {
            reason.push_str("; first stop the containers that Docker runs on it there");
        }
        let led = cx.volumes.masters.of(volume).filter(|(_, master)| *master == cx.me);
        let epoch = cx.volumes.promoted.epoch(volume).max(led.map(|(epoch, _)| epoch))?;
        let snapshot = cx.replicator.head(volume).map(|(_, taken_at)| taken_at);
        LOST_COPY.update(&view, &(volume, cx.me), &LostCopy { epoch, reason, snapshot })
    };
    let mut changes = Vec::from_iter(presence.lost_volumes().into_iter().filter_map(describe));
    let past = LOST_COPY
        .keys(&view)
        .filter(|(volume, node)| *node == cx.me && presence.loss(*volume).is_none());
    changes.extend(past.map(|key| LOST_COPY.remove(&key)));
    if let Err(error) = edits::store(cx, changes).await {
        tracing::debug!(%error, "cannot publish which volumes are lost");
    }
}

/// Checks the copies until told to stop.
pub async fn watch(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let mut last_replica = None;
    let rounds = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            check_masters(&cx).await;
            for volume in cx.volumes.presence.lost_volumes() {
                if cx.volumes.promoted.epoch(volume).is_none() {
                    cx.volumes.presence.forget(volume);
                }
            }
            publish(&cx).await;
            let shared = Arc::clone(&cx);
            let is_writable = |cx: &Context, volume| cx.volumes.promoted.epoch(volume).is_some();
            let saved = spawn_blocking(move || {
                if !shared.health.is_disk_dead()
                    && let Err(error) = stamps::advance(&shared)
                {
                    tracing::debug!(%error, "cannot stamp the storage");
                }
                shared.volumes.presence.save(|it| is_writable(&shared, it))
            });
            if let Err(error) = saved.await? {
                tracing::debug!(%error, "cannot record the newest snapshots");
            }
            if !cx.health.is_disk_dead() {
                for volume in next_replicas(&cx, last_replica) {
                    check_if_in_use(&cx, volume).await;
                    last_replica = Some(volume);
                }
            }
        }
    };
    stop.run_until_cancelled(rounds).await.unwrap_or(Ok(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_copy_that_is_gone_damaged_or_older_is_lost() {
        let head = |seq| Some(Head::new(Epoch::new(0, 1), seq));
        let gone = || Err(BackendError::NoVolume(VolumeId::from_bytes([1; 16])));
        let damaged = Err(BackendError::Damaged { path: "/live".into(), reason: "gone".into() });
        for (had, must_exist, found, is_lost) in [
            (head(5), true, Ok(head(5)), false),
            (head(5), true, Ok(head(6)), false),
            (None, true, Ok(None), false),
            (None, false, gone(), false),
            (head(5), true, Ok(head(4)), true),
            (head(5), true, Ok(None), true),
            (head(5), false, gone(), true),
            (None, true, gone(), true),
            (None, false, damaged, true),
        ] {
            let loss = judge(had, must_exist, found).expect("a verdict");
            assert_eq!(loss.is_some(), is_lost, "{had:?} {must_exist}");
        }
        let failing = BackendError::io("read", "/live", std::io::ErrorKind::TimedOut);
        assert!(judge(head(5), true, Err(failing)).is_err());
    }
}
