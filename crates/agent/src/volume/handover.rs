//! Transfers a volume's lease to another node, after that node has received everything written
//! here. If no node can take it, this node keeps it.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{BootTime, Epoch, Head, StoreId, VolumeId};
use flocker_gossip::model::VolumeSpec;
use flocker_records::ensembles;

use super::eligibility::check_can_lead;
use crate::context::error::of_map;
use crate::context::placement::takeover_order;
use crate::context::rpc_client::call_peer;
use crate::context::{Context, succession};
use crate::rpc::{Reply, Request};
use crate::service::local_data::carrier::Carrier;
use crate::state::events::About;
use crate::state::masters::Masters;

/// Time for a copy to get what it lacks.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for the containers' own files to follow a volume that this node gives up.
const LAYERS_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a successor to learn which sessions it may resume.
const HISTORY_DEADLINE: Duration = Duration::from_secs(2);

/// The newest snapshot that a copy is known to have, as far as this node knows as its master.
pub fn acked(cx: &Context, volume: VolumeId, store: StoreId) -> Option<Head> {
    cx.replicator.progress().borrow().get(&volume)?.replicas.get(&store)?.acked
}

/// Puts the copy first that lacks least.
pub fn freshest_first(cx: &Context, volume: VolumeId, stores: &mut [StoreId]) {
    stores.sort_by_cached_key(|store| Reverse(acked(cx, volume, *store)));
}

/// Puts the best successor first: by marks and placement rules, then by freshness. The planned one counts
/// as the freshest if it lacks only the snapshot that may be on its way.
pub fn best_first(cx: &Context, volume: VolumeId, stores: &mut [StoreId]) {
    freshest_first(cx, volume, stores);
    let order = takeover_order(cx, volume);
    let newest = stores.first().and_then(|store| acked(cx, volume, *store));
    let planned = succession::successor(cx, volume, cx.me).filter(|store| {
        acked(cx, volume, *store).map(|head| Head::new(head.epoch, head.seq.0.saturating_add(1)))
            >= newest
    });
    stores.sort_by_cached_key(|store| (order(*store), Some(*store) != planned));
}

/// Gives the volume to the first of these that has all of it in time, and waits until that leads it.
pub async fn transfer_to_any(
    cx: &Context,
    volume: &VolumeSpec,
    epoch: Epoch,
    mut successors: Vec<StoreId>,
) -> Result<StoreId, ApiError> {
    best_first(cx, volume.id, &mut successors);
    let nobody = format!("no other node can take over {} now", volume.name);
    let mut failed = ApiError::new(ErrorCode::Busy, nobody);
    for successor in successors {
        let ready = async {
            check_can_lead(cx, volume.id, successor).await?;
            bring_up_to_date(cx, volume, successor, CATCH_UP_TIMEOUT).await
        };
        if let Err(error) = ready.await {
            failed = error;
            continue;
        }
        if let Err(error) = Box::pin(carry_layers(cx, volume, successor)).await {
            // An agent that shuts down may be back before a failover. Any other node that gives a volume up has failed.
            if cx.shutting_down.load(Ordering::Relaxed) {
                failed = error;
                continue;
            }
            let text =
                format!("{} leaves {} as in a failover: {}", volume.name, cx.name, error.message);
            cx.events.add(
                cx.clock.wall(),
                "volume.given-up",
                About::Volume(volume.name.as_str()),
                text,
            );
        }
        return transfer(cx, volume, epoch, successor).await.map(|()| successor);
    }
    Err(failed)
}

/// Sends the files that the volume's stopped services have outside it.
async fn carry_layers(cx: &Context, volume: &VolumeSpec, to: StoreId) -> Result<(), ApiError> {
    let mut carrier = Carrier::unlimited(volume.id, to);
    let carried = async {
        carrier.pre_copy(cx).await?;
        carrier.finish(cx).await
    };
    let late = |_late| Err(ApiError::internal("the files outside volumes were not copied in time"));
    tokio::time::timeout(LAYERS_TIMEOUT, carried).await.unwrap_or_else(late)
}

/// Hands over the lease that this node has under this epoch, and waits until the heir leads. If nobody does, this node
/// asks for the volume again.
pub async fn transfer(
    cx: &Context,
    volume: &VolumeSpec,
    led: Epoch,
    successor: StoreId,
) -> Result<(), ApiError> {
    let taken = async {
        release(cx, volume, successor).await?;
        take_over(cx, volume, successor, false).await
    };
    match taken.await {
        Ok(taken) => {
            cx.volumes.masters.learn(volume.id, taken, successor);
            cx.refresh_routes();
            Ok(())
        }
        // It leads, though nothing answers there yet.
        Err(_late) if is_led_since(&cx.volumes.masters, volume.id, cx.me, led) => Ok(()),
        Err(error) => {
            claim_again(cx, volume.id, led);
            Err(error)
        }
    }
}

/// Has this node ask for a volume again that it led under this epoch and released, unless another leads it by now: the
/// voters would refuse this one again and again.
pub fn claim_again(cx: &Context, volume: VolumeId, led: Epoch) {
    let is_released = cx.holds(volume) != Some(led);
    if is_released && !is_led_since(&cx.volumes.masters, volume, cx.me, led) {
        cx.reopen(volume);
    }
}

/// Whether another node is known to lead it under a later epoch.
fn is_led_since(masters: &Masters, volume: VolumeId, me: StoreId, led: Epoch) -> bool {
    masters.another(volume, me).is_some_and(|theirs| theirs > led)
}

/// Time for the target to claim the lease and start the service.
pub const TAKEOVER_DEADLINE: Duration = Duration::from_secs(15);

pub async fn bring_up_to_date(
    cx: &Context,
    volume: &VolumeSpec,
    target: StoreId,
    deadline: Duration,
) -> Result<(), ApiError> {
    // Boxed: a session's state is large, and every caller would carry it.
    Box::pin(cx.replicator.bring_up_to_date(volume.id, target, deadline)).await.map(drop).map_err(
        |error| {
            let text =
                format!("cannot copy volume {} to {}: {error}", volume.name, cx.name_of(target));
            ApiError::internal(text).hint("the volume was not moved; see the agents' logs")
        },
    )
}

pub async fn release(cx: &Context, volume: &VolumeSpec, to: StoreId) -> Result<(), ApiError> {
    if ensembles::member_with(&cx.map_view(), volume.id).is_some()
        && let Some(epoch) = cx.volumes.promoted.epoch(volume.id)
    {
        let record = ensembles::record_handover(volume.id, (cx.me, epoch), to);
        cx.map.edit_annotated(&[], &[record]).map_err(|it| of_map(&it))?;
    }
    let text = format!("{} is transferring {} to {}", cx.name, volume.name, cx.name_of(to));
    cx.events.add(cx.clock.wall(), "lease.given", About::Cluster(volume.name.as_str()), text);
    let released = cx.leases.release(volume.id, Some(to)).await;
    released.map(drop).map_err(|e| {
        ApiError::new(
            ErrorCode::Fenced,
            format!("cannot transfer the lease on {}: {e}", volume.name),
        )
        .hint("see which voters are up: flocker status")
    })
}

pub async fn take_over(
    cx: &Context,
    volume: &VolumeSpec,
    by: StoreId,
    on_trial: bool,
) -> Result<Epoch, ApiError> {
    let request = Request::TakeOver { volume: volume.id, on_trial };
    let history = async {
        let Some(history) = cx.proxy.hand_over_history(volume.id) else { return };
        let request = Request::InheritHistory(volume.id, history);
        if let Err(error) = call_peer(cx, by, &request, HISTORY_DEADLINE).await {
            tracing::info!(
                %error,
                volume = %volume.name,
                "cannot transfer the session history; database sessions will be closed"
            );
        }
    };
    match tokio::join!(history, call_peer(cx, by, &request, TAKEOVER_DEADLINE)).1? {
        Reply::Serving { epoch } => Ok(epoch),
        other => Err(ApiError::internal(format!("unexpected response: {other:?}"))),
    }
}

/// Waits once more, until `deadline`, for a target that has the lease and whose service is only slow to start.
/// `error` is what [`take_over`] returned.
pub async fn await_slow_start(
    cx: &Context,
    volume: &VolumeSpec,
    target: StoreId,
    deadline: BootTime,
    error: ApiError,
) -> Result<Epoch, ApiError> {
    let is_master = cx.volumes.masters.of(volume.id).is_some_and(|(_, master)| master == target);
    let left = deadline.saturating_since(cx.now()).min(TAKEOVER_DEADLINE);
    if error.code != ErrorCode::Internal || !is_master || !cx.is_live(target) || left.is_zero() {
        return Err(error);
    }
    let request = Request::TakeOver { volume: volume.id, on_trial: true };
    match call_peer(cx, target, &request, left).await {
        Ok(Reply::Serving { epoch }) => Ok(epoch),
        Err(failed) if failed.code == ErrorCode::CannotPlace => Err(failed),
        _ => {
            let name = cx.name_of(target);
            Err(ApiError::internal(format!("the service did not become ready on {name} in time"))
                .hint(error.hint))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_another_leads_since_is_not_asked_for_again() {
        let (masters, volume) = (Masters::default(), VolumeId::from_bytes([1; 16]));
        let [me, other] = [1, 2].map(|n| StoreId::from_bytes([n; 16]));
        let led = Epoch::new(0, 4);
        masters.learn(volume, Epoch::new(0, 3), other);
        assert!(!is_led_since(&masters, volume, me, led), "it led before");
        masters.learn(volume, led, me);
        assert!(!is_led_since(&masters, volume, me, led));
        masters.learn(volume, led.next(), other);
        assert!(is_led_since(&masters, volume, me, led));
    }
}
