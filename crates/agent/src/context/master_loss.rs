//! Ends the calls and waits that concern a lost master, and waits for the node that takes its place.
//!
//! A node that has been down for a lease is the master of nothing, so nobody waits for it any longer. This only
//! decides how long to wait. Who may write is for the lease alone to say.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Incarnation, StoreId, VolumeId};
use flocker_gossip::model::Failover;
use tokio::time::sleep;

use super::operation::Operation;
use super::replicas::replica_nodes;
use super::{Context, lookup};

/// The end of a lease is announced by nothing, so these waits poll.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A request can fail so long before its node is suspected.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for an agent to start again, if no other node can take its place.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for an election and a promotion, after the lease has ended.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const MAX_RETRIES: u32 = 10;

/// A volume's master, in one run of its agent.
type Master = (StoreId, Option<Incarnation>);

/// The masters that some volumes had when a step began. It tells whether a failure is due to the loss of one.
pub struct MasterWatch {
    volumes: Vec<VolumeId>,
    masters: Vec<Option<Master>>,
    retries_left: u32,
}

impl MasterWatch {
    pub fn new(cx: &Context, volumes: Vec<VolumeId>) -> Self {
        Self { masters: masters(cx, &volumes), volumes, retries_left: MAX_RETRIES }
    }

    /// Takes the error of a step that can be repeated. If a master has changed, it waits until all volumes have
    /// one again, and the caller then repeats the step. Otherwise it returns the error with which to give up.
    pub async fn recover(
        &mut self,
        cx: &Context,
        operation: &Operation,
        error: ApiError,
    ) -> Result<(), ApiError> {
        if self.retries_left == 0 || cx.shutting_down.load(Ordering::SeqCst) {
            return Err(error);
        }
        let has_changed = || masters(cx, &self.volumes) != self.masters;
        if matches!(error.code, ErrorCode::Internal | ErrorCode::TimedOut) {
            cx.cluster_changes().until(DETECTION_TIMEOUT, || has_changed().then_some(())).await;
        }
        if error.code != ErrorCode::Fenced && !has_changed() {
            return Err(error);
        }
        tracing::info!(%error, "an operation waits for a volume's master");
        self.retries_left -= 1;
        sleep(RETRY_PAUSE).await;
        await_masters(cx, &self.volumes).await?;
        // The lost node may have been this one, as the others see it.
        operation.confirm().await?;
        self.masters = masters(cx, &self.volumes);
        Ok(())
    }

    /// Takes the error of a command that only its user may repeat, because services write again after it. If its
    /// master was lost, it gives this advice, and first waits until that can be followed.
    pub async fn advise(&self, cx: &Context, error: ApiError, advice: &str) -> ApiError {
        let is_lost = |(node, incarnation): &Master| cx.incarnation_of(*node) != *incarnation;
        if error.code != ErrorCode::Internal || !self.masters.iter().flatten().any(is_lost) {
            return error;
        }
        match await_masters(cx, &self.volumes).await {
            Ok(()) => error.hint(advice),
            Err(stranded) => error.hint(format!("{stranded}; {}; then {advice}", stranded.hint)),
        }
    }
}

/// Whether a node has been down for a lease.
pub fn is_down(cx: &Context, node: StoreId) -> bool {
    downtime(cx, node).is_some_and(|time| time >= cx.node.lease)
}

/// Runs work that waits for a node, and drops it when that has been down for a lease.
pub async fn unless_down<T>(
    cx: &Context,
    node: StoreId,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let down = async {
        while !is_down(cx, node) {
            sleep(POLL_INTERVAL).await;
        }
        ApiError::internal(format!("node {} is down", cx.name_of(node)))
            .hint("see which nodes are up: flocker status")
    };
    tokio::select! {
        biased;
        done = work => done,
        error = down => Err(error),
    }
}

/// Runs work that follows these volumes to their next masters, and drops it when one gets none.
pub async fn unless_stranded<T>(
    cx: &Context,
    volumes: &[VolumeId],
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let stranded = async {
        loop {
            if let Err(error) = await_masters(cx, volumes).await {
                return error;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        done = work => done,
        error = stranded => Err(error),
    }
}

fn masters(cx: &Context, volumes: &[VolumeId]) -> Vec<Option<Master>> {
    let master = |volume: &VolumeId| {
        let node = lookup::master(cx, *volume).ok()?;
        Some((node, cx.incarnation_of(node)))
    };
    volumes.iter().map(master).collect()
}

/// `None` if the node is live.
fn downtime(cx: &Context, node: StoreId) -> Option<Duration> {
    let since = cx.members.borrow().nodes.get(&node).map_or(cx.node.started, |member| member.since);
    (!cx.is_live(node)).then(|| cx.now().saturating_since(since))
}

/// Waits until each volume has a master. It prefers one that has announced itself, and so takes commands.
async fn await_masters(cx: &Context, volumes: &[VolumeId]) -> Result<(), ApiError> {
    let began = cx.now();
    loop {
        let waited = cx.now().saturating_since(began);
        for volume in volumes {
            require_prospect(cx, *volume, waited)?;
        }
        if waited >= cx.node.lease + FAILOVER_TIMEOUT
            || volumes.iter().all(|volume| is_announced(cx, *volume))
        {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn is_announced(cx: &Context, volume: VolumeId) -> bool {
    let holder = cx.placement(volume).map(|placement| placement.holder);
    lookup::master(cx, volume).is_ok_and(|master| holder == Some(master))
}

/// Fails if a volume has no master, and has had the time to get one.
fn require_prospect(cx: &Context, volume: VolumeId, waited: Duration) -> Result<(), ApiError> {
    let view = cx.map_view();
    let Some(listed) = view.volume(&volume).filter(|_| lookup::master(cx, volume).is_err()) else {
        return Ok(());
    };
    let spec = &listed.spec;
    let last = cx.volumes.masters.of(volume).map_or(spec.birth.master, |(_, node)| node);
    let down_for = downtime(cx, last);
    let placement = cx.placement(volume);
    let has_live_copy = replica_nodes(spec, placement.as_ref()).iter().any(|it| cx.is_live(*it));
    let may_elect =
        down_for.is_none() || (has_live_copy && spec.policy.failover != Failover::Manual);
    let limit = if may_elect { cx.node.lease + FAILOVER_TIMEOUT } else { RESTART_TIMEOUT };
    if waited.max(down_for.unwrap_or_default()) < limit {
        return Ok(());
    }
    let text = format!("volume {} has no master in place of {}", spec.name, cx.name_of(last));
    Err(ApiError::new(ErrorCode::Fenced, text).hint("give it one, as 'flocker status' says"))
}
