//! Hands a volume on with which nothing runs here any more, because this node can't make use of it or is about to end.
//! Whoever is to lead it gets all that was written here first. If nobody can, this node keeps it: what it alone has is
//! lost to whoever leads after it.

use std::cmp::Reverse;
use std::time::Duration;

use flocker_base::{Epoch, Head, StoreId, VolumeId};
use flocker_gossip::model::VolumeSpec;

use crate::agent::context::Parts;
use crate::agent::context::rpc_client::{ask, is_unknown};
use crate::agent::rpc::{Reply, Request};
use crate::agent::state::masters::Masters;
use crate::api::{ApiError, ErrorCode};

/// Time for a copy to get what it lacks.
const COPIED_WITHIN: Duration = Duration::from_secs(30);

/// The newest snapshot that a copy is known to have, as far as this node knows as its master.
pub(crate) fn acked(parts: &Parts, volume: VolumeId, store: StoreId) -> Option<Head> {
    parts.replicator.progress().borrow().get(&volume)?.replicas.get(&store)?.acked
}

/// Puts the copy first that lacks least.
pub(crate) fn freshest_first(parts: &Parts, volume: VolumeId, stores: &mut [StoreId]) {
    stores.sort_by_cached_key(|store| Reverse(acked(parts, volume, *store)));
}

/// Gives the volume to the first of these that has all of it in time, and waits until that leads it.
pub(crate) async fn hand_on(
    parts: &Parts,
    volume: &VolumeSpec,
    epoch: Epoch,
    mut heirs: Vec<StoreId>,
) -> Result<StoreId, ApiError> {
    freshest_first(parts, volume.id, &mut heirs);
    let nobody = format!("no other node could take {} now", volume.name);
    let mut failed = ApiError::new(ErrorCode::Busy, nobody);
    for heir in heirs {
        let ready = async {
            would_lead(parts, heir).await?;
            bring_up_to_date(parts, volume, heir, COPIED_WITHIN).await
        };
        if let Err(error) = ready.await {
            failed = error;
            continue;
        }
        return pass(parts, volume, epoch, heir).await.map(|()| heir);
    }
    Err(failed)
}

/// Hands over the lease that this node has under this epoch, and waits until the heir leads. If nobody does, this node
/// asks for the volume again.
pub(crate) async fn pass(
    parts: &Parts,
    volume: &VolumeSpec,
    led: Epoch,
    heir: StoreId,
) -> Result<(), ApiError> {
    let taken = async {
        release(parts, volume, heir).await?;
        take_over(parts, volume, heir, false).await
    };
    match taken.await {
        Ok(taken) => {
            parts.masters.learn(volume.id, taken, heir);
            parts.refresh_routes();
            Ok(())
        }
        // It leads, though nothing answers there yet.
        Err(_late) if is_led_since(&parts.masters, volume.id, parts.me, led) => Ok(()),
        Err(error) => {
            claim_again(parts, volume.id, led);
            Err(error)
        }
    }
}

/// Has this node ask for a volume again that it led under this epoch and released, unless another leads it by now: the
/// voters would refuse this one again and again.
pub(crate) fn claim_again(parts: &Parts, volume: VolumeId, led: Epoch) {
    let is_released = parts.holds(volume) != Some(led);
    if is_released && !is_led_since(&parts.masters, volume, parts.me, led) {
        parts.reopen(volume);
    }
}

/// Whether another node is known to lead it under a later epoch.
fn is_led_since(masters: &Masters, volume: VolumeId, me: StoreId, led: Epoch) -> bool {
    masters.another(volume, me).is_some_and(|theirs| theirs > led)
}

/// Time for the target to claim the lease and start the service.
pub(crate) const TAKEOVER_DEADLINE: Duration = Duration::from_secs(15);

pub(crate) async fn bring_up_to_date(
    parts: &Parts,
    volume: &VolumeSpec,
    target: StoreId,
    deadline: Duration,
) -> Result<(), ApiError> {
    // Boxed: a session's state is large, and every caller would carry it.
    Box::pin(parts.replicator.bring_up_to_date(volume.id, target, deadline))
        .await
        .map(drop)
        .map_err(|error| {
            let text =
                format!("cannot copy volume {} to {}: {error}", volume.name, parts.name_of(target));
            ApiError::internal(text).hint("it stays where it was; see the agents' logs")
        })
}

pub(crate) async fn release(
    parts: &Parts,
    volume: &VolumeSpec,
    to: StoreId,
) -> Result<(), ApiError> {
    let text = format!("{} gives {} to {}", parts.name, volume.name, parts.name_of(to));
    parts.events.add(parts.clock.wall(), "lease.given", volume.name.as_str(), text);
    let released = parts.leases.release(volume.id, Some(to)).await;
    released.map(drop).map_err(|e| {
        ApiError::new(ErrorCode::Fenced, format!("cannot hand {} over: {e}", volume.name))
            .hint("see which voters live: flocker status")
    })
}

pub(crate) async fn take_over(
    parts: &Parts,
    volume: &VolumeSpec,
    by: StoreId,
    on_trial: bool,
) -> Result<Epoch, ApiError> {
    let request = Request::TakeOver { volume: volume.id, on_trial };
    match ask(parts, by, &request, TAKEOVER_DEADLINE).await? {
        Reply::Serving { epoch } => Ok(epoch),
        other => Err(ApiError::internal(format!("an answer that makes no sense: {other:?}"))),
    }
}

/// Time for a node to say whether it would lead.
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);

/// Asks a node whether it would take over what it is given. One that refuses later keeps everybody else out meanwhile.
pub(crate) async fn would_lead(parts: &Parts, store: StoreId) -> Result<(), ApiError> {
    match ask(parts, store, &Request::MayLead, ANSWERED_WITHIN).await {
        Err(error) if !is_unknown(&error, "MayLead") => Err(error),
        Ok(_) | Err(_) => Ok(()),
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
