//! Deletes a replica that is no longer in its volume's placement, once the remaining replicas have copied its
//! snapshots and branches.

use std::sync::Arc;
use std::time::Duration;

use flocker_base::StoreId;
use flocker_gossip::model::VolumeSpec;
use flocker_records::history::only_copies;
use flocker_replicate::Destroy;
use flocker_tasks::spawn_blocking;

use crate::context::capabilities::{Capability, lacks};
use crate::context::error::StepError;
use crate::context::rpc_client::call_peer;
use crate::context::{Context, barrier};
use crate::history::survey;
use crate::rpc::{Reply, Request};
use crate::state::events::About;

/// Time for a master to say which snapshots it has.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a copy is to go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// The volume's placement does not name it.
    Unwanted,
    /// Its master wants to make it anew.
    Damaged,
}

/// Gives the room of a copy back that is no longer wanted here, if others have all of it. The caller has
/// the volume alone, so that it is not made writable meanwhile.
pub async fn discard(
    cx: &Arc<Context>,
    volume: &VolumeSpec,
    master: StoreId,
    why: Why,
) -> Result<(), StepError> {
    let id = volume.id;
    cx.replicator.proven_time().ok_or(StepError::TimeUnproven)?;
    if why == Why::Unwanted {
        // This spares the other nodes a survey at each attempt.
        require_copied(only_copies(&cx.map_view(), id, cx.me))?;
    }
    let kept = |error: &dyn std::fmt::Display| StepError::Kept(error.to_string());
    // Only who leads the volume answers this.
    let mut held =
        match call_peer(cx, master, &Request::Snapshots { volume: id }, RPC_TIMEOUT).await {
            Ok(Reply::Snapshots(guids)) => guids,
            Ok(other) => return Err(StepError::Kept(format!("{other:?}"))),
            Err(error) => return Err(kept(&error)),
        };
    if why == Why::Unwanted && is_placed_here(cx, volume, master).await? {
        return Ok(());
    }
    let survey = Box::pin(survey(cx, id, cx.me)).await;
    let survey = survey.filter(|it| it.has_answered(cx.me) && it.has_answered(master));
    let survey = survey.ok_or_else(|| kept(&"it cannot be compared with the master's copy"))?;
    if cx.volumes.promoted.epoch(id).is_some() || cx.holds(id).is_some() {
        return Err(StepError::Kept(format!("{} is its master, or was and wrote to it", cx.name)));
    }
    // This comes first, because a copy in progress reads snapshots too, and is worth an earlier retry.
    require_copied(survey.only_copies(cx.me))?;
    if cx.replicator.is_read(id) {
        return Err(StepError::Kept("one of its snapshots is being read".to_owned()));
    }
    held.extend(survey.dispensable(cx.me));
    let epoch =
        cx.placement(id).filter(|placed| placed.holder == master).map(|placed| placed.epoch);
    let logs = cx.replicator.logs_of_master(id, survey.lineage(master), epoch).await;
    held.extend(logs.map_err(|error| kept(&error))?);
    let (backend, mode) = (Arc::clone(&cx.backend), Destroy::OnlyIfHeldElsewhere(held));
    let destroyed = spawn_blocking(move || backend.destroy(id, &mode)).await?;
    destroyed.map_err(|error| kept(&error))?;
    let text = format!(
        "the replica of {} on {} was discarded: {} and others have all its data",
        volume.name,
        cx.name,
        cx.name_of(master)
    );
    tracing::info!(volume = %volume.name, "{text}");
    cx.events.add(cx.clock.wall(), "copy.discarded", About::Volume(volume.name.as_str()), text);
    forget(cx, volume).await
}

fn require_copied(only_here: impl IntoIterator<Item = String>) -> Result<(), StepError> {
    match only_here.into_iter().next() {
        Some(what) => Err(StepError::Uncopied(what)),
        None => Ok(()),
    }
}

/// Waits for the master's map: a new replica's first snapshot can arrive before the placement that names it.
async fn is_placed_here(
    cx: &Context,
    volume: &VolumeSpec,
    master: StoreId,
) -> Result<bool, StepError> {
    let answers = Box::pin(barrier::exchange(cx, vec![master])).await;
    if answers.is_empty() && !lacks(cx, master, Capability::Operations) {
        return Err(StepError::Kept("its master did not confirm the placement".to_owned()));
    }
    Ok(cx.placement(volume.id).is_some_and(|placement| placement.replicas.contains(&cx.me)))
}

/// Forgets what was known of a copy that is gone.
async fn forget(cx: &Arc<Context>, volume: &VolumeSpec) -> Result<(), StepError> {
    let id = volume.id;
    cx.replicator.refresh(id).await?;
    // It must not stand for election with what it had.
    cx.leases.clear_local_head(id);
    // What was thought of it says nothing of one that comes later.
    let clearing = Arc::clone(cx);
    let forgotten = spawn_blocking(move || {
        clearing.volumes.verification.note(id, None)?;
        clearing.volumes.verification.unmended.note(id, None)
    });
    if let Err(error) = forgotten.await? {
        tracing::warn!(volume = %volume.name, %error, "cannot clear the replica's scrub record");
    }
    Ok(())
}
