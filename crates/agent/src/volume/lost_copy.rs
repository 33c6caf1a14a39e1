//! What a master does once it has lost its copy of a volume: it stops the services, gives up the lease, and does not
//! campaign. A replica then takes over as after a crash, within the failover policy and the lag limit.
//!
//! The copy stays as it is until another node is the master or an operator promotes this one, so files that are put
//! back end the loss.

use std::sync::Arc;

use flocker_base::Epoch;
use flocker_gossip::model::VolumeSpec;
use flocker_replicate::BackendError;
use flocker_tasks::spawn_blocking;

use super::reconcile::{Lease, ObservedState};
use super::{presence, services};
use crate::context::Context;
use crate::context::error::StepError;
use crate::state::events::About;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Kill,
    Release,
    /// Continue with what is left.
    Accept(Epoch),
    /// Nothing may be done, or it was tried a moment ago.
    Wait,
}

/// What comes before the usual steps. Pure.
pub(super) fn next_action(
    observed: &ObservedState<'_>,
    is_accepted: bool,
    is_mounted: bool,
) -> Option<Action> {
    let action = match observed.lease {
        _ if observed.in_hand => return None,
        _ if observed.instance.is_some() => Action::Kill,
        Lease::Held { epoch } if is_accepted => Action::Accept(epoch),
        // Containers that Docker has started cannot be stopped from here, so no other node may write.
        Lease::Held { .. } if is_mounted => Action::Wait,
        Lease::Held { .. } => Action::Release,
        Lease::None | Lease::Campaigning => return None,
    };
    Some(if observed.now < observed.tries.retry_at && action != Action::Kill {
        Action::Wait
    } else {
        action
    })
}

pub(super) async fn run(cx: &Context, spec: &VolumeSpec, action: Action) -> Result<(), StepError> {
    let volume = spec.id;
    match action {
        Action::Kill => services::kill_all(cx, volume).await.into_iter().collect(),
        Action::Release => {
            // A job may run without a service.
            services::kill_all(cx, volume).await.into_iter().collect::<Result<(), _>>()?;
            cx.leases.release(volume, None).await?;
            presence::publish(cx).await;
            Ok(())
        }
        Action::Accept(epoch) => accept(cx, spec, epoch).await,
        Action::Wait => Ok(()),
    }
}

async fn accept(cx: &Context, spec: &VolumeSpec, epoch: Epoch) -> Result<(), StepError> {
    let (backend, volume, keep) = (Arc::clone(&cx.backend), spec.id, presence::keep(cx, epoch));
    let is_writable = spawn_blocking(move || match backend.reset_lost_live(volume, &keep) {
        Ok(()) => backend.live(volume).map(|live| live.is_some()),
        // Only a member that starts empty is promoted without a snapshot.
        Err(BackendError::Damaged { .. }) => backend.set_aside(volume, &keep).map(|()| false),
        Err(BackendError::NoVolume(_)) => Ok(false),
        Err(error) => Err(error),
    });
    if !is_writable.await?? {
        cx.volumes.promoted.clear(volume)?;
    }
    super::rewinds::note_replacement(cx, volume).await;
    cx.volumes.presence.forget(volume);
    let text = format!("volume {} continues on {} with the data that was left", spec.name, cx.name);
    cx.events.add(cx.clock.wall(), "volume.lost", About::Volume(spec.name.as_str()), text);
    presence::publish(cx).await;
    Ok(())
}
