//! Compares a volume with the base of a trial, and sets it back to that.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{Head, Name, VolumeId};
use flocker_gossip::model::ServiceSpec;
use flocker_records::trials::{self, Change, Parts, Stage, Trial};
use flocker_records::{ensembles, groups};
use flocker_replicate::tree::{self, Difference, FileInfo, FileKind, Tree};
use flocker_replicate::{BackendError, Guid};
use flocker_tasks::spawn_blocking;
use futures_util::future::select_ok;

use super::newest_head;
use crate::context::Context;
use crate::context::error::StepError;
use crate::context::trials::{amend, synchronise};
use crate::state::events::About;
use crate::state::gate::Permit;
use crate::volume::{members, services, set_back};

/// So much of a file's start, and of its earlier end, must be the same for it to count as appended to.
const SAMPLE_BYTES: u32 = 64 << 10;
/// How long the previous version waits for a live replica that takes no data.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(300);
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
const SEND_RETRY: Duration = Duration::from_secs(1);
/// How long jobs and runs on the volume have to finish before they are stopped.
const WORK_TIMEOUT: Duration = Duration::from_secs(30);
const WORK_RETRY: Duration = Duration::from_millis(250);

/// The snapshot with the volume's present state.
pub(super) async fn snapshot(cx: &Context, volume: VolumeId) -> Result<(Guid, Head), StepError> {
    let taken = Box::pin(cx.replicator.snapshot_as_is(volume)).await?;
    let present = taken.present.ok_or(BackendError::NotWritable(volume))?;
    Ok((present.guid, present.head))
}

/// How the parts of a trial differ from its base.
pub(super) async fn compare(
    cx: &Context,
    volume: VolumeId,
    trial: &Trial,
) -> Result<Change, StepError> {
    let (present, _) = snapshot(cx, volume).await?;
    if present == trial.base {
        return Ok(Change::None);
    }
    let backend = Arc::clone(&cx.backend);
    let base = trial.base;
    let parts = trial.parts.clone();
    let comparing = spawn_blocking(move || {
        let old = backend.open(volume, base)?;
        let new = backend.open(volume, present)?;
        let parts = match parts {
            Parts::All => Parts::All,
            Parts::Members(all) => Parts::Members(saved(&*old, all)?.into_iter().collect()),
        };
        let mut change = Change::None;
        tree::diff(&*old, &*new, &mut |difference| {
            if parts.contain(difference.path) {
                let is_added = is_addition(&*old, &*new, &difference);
                change = if is_added { Change::Additions } else { Change::Other };
            }
            if change == Change::Other { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok::<_, StepError>(change)
    });
    comparing.await?
}

/// Those of the members that a snapshot has. The others came with the new version, and keep their data.
fn saved(
    snapshot: &dyn Tree,
    members: impl IntoIterator<Item = Name>,
) -> Result<Vec<Name>, BackendError> {
    let mut found = Vec::new();
    for member in members {
        if snapshot.look(member.as_str().as_bytes())?.is_some() {
            found.push(member);
        }
    }
    Ok(found)
}

fn is_addition(old: &dyn Tree, new: &dyn Tree, difference: &Difference<'_>) -> bool {
    let Some(before) = difference.old else { return true };
    let has_grown = |after: &FileInfo| after.kind == FileKind::File && after.bytes > before.bytes;
    let is_kept = |offset: u64| {
        let piece = |tree: &dyn Tree| tree.piece(difference.path, offset, SAMPLE_BYTES).ok();
        piece(old).zip(piece(new)).is_some_and(|(was, is)| is.starts_with(&was))
    };
    before.kind == FileKind::File
        && difference.new.is_some_and(has_grown)
        && is_kept(0)
        && is_kept(before.bytes.saturating_sub(SAMPLE_BYTES.into()))
}

/// Sets the data back if the service's trial says so, and returns whether it does. It can be repeated after a crash.
pub(super) async fn go_back_if_due(
    cx: &Context,
    service: &ServiceSpec,
    volume: VolumeId,
) -> Result<bool, StepError> {
    let newest = trials::newest(&cx.map_view(), service).map(|(_, trial)| trial);
    let Some(trial) = newest.filter(|trial| trial.stage == Stage::GoingBack) else {
        return Ok(false);
    };
    let branch = Box::pin(replace(cx, volume, &trial)).await.map_err(|error| match error {
        StepError::Blocked(_) | StepError::LeaseEnded(_) => error,
        error => StepError::Unfit(format!(
            "cannot set back the data of the failed update of {}: {error}",
            service.name
        )),
    })?;
    let head = newest_head(cx, volume);
    if let Some((branch, listed)) = branch.as_ref().zip(cx.map_view().volume(&volume)) {
        let name = &listed.spec.name;
        let text = format!(
            "volume {name} went back to before the update of {}; its previous state is kept as branch {branch}",
            service.name
        );
        cx.events.add(cx.clock.wall(), "volume.rolled-back", About::Volume(name.as_str()), text);
    }
    Box::pin(until_replicated(cx, volume)).await;
    amend(cx, service, |trial| trial.stage = Stage::SetBack { head, branch })?;
    // A master that lacked this would set back what the previous version is about to write.
    synchronise(cx, volume).await?;
    Ok(true)
}

/// Returns the branch, unless an earlier attempt has left nothing to replace.
async fn replace(
    cx: &Context,
    volume: VolumeId,
    trial: &Trial,
) -> Result<Option<String>, StepError> {
    if compare(cx, volume, trial).await? == Change::None {
        return Ok(None);
    }
    let permit = Box::pin(permit_after_work(cx, volume)).await?;
    Box::pin(services::stop_all(cx, volume, &permit)).await?;
    let view = cx.map_view();
    let branch = match &trial.parts {
        Parts::Members(own)
            if groups::members(&view, volume).keys().any(|it| !own.contains(*it)) =>
        {
            let branch = set_back::branch(cx, volume, &permit).await?;
            restore(cx, volume, trial.base, own.iter().cloned().collect()).await?;
            branch
        }
        _ => Some(set_back::branch_and_return(cx, volume, trial.base, &permit).await?.1),
    };
    cx.replicator.refresh(volume).await?;
    snapshot(cx, volume).await?;
    Ok(branch)
}

/// A job or a run may be waiting for the failed service, which cannot start before its data is back. So they get
/// only a limited time.
async fn permit_after_work(cx: &Context, volume: VolumeId) -> Result<Permit, StepError> {
    let deadline = cx.now() + WORK_TIMEOUT;
    while cx.now() < deadline {
        cx.refresh_instances().await;
        match members::permit_or_restart(cx, volume, |_| true) {
            Err(obstacle) if obstacle.is_work() => {}
            outcome => return outcome.map_err(StepError::Blocked),
        }
        tokio::time::sleep(WORK_RETRY).await;
        cx.holds(volume).ok_or(StepError::LeaseEnded(volume))?;
    }
    // A member of an ensemble still needs its turn.
    let member = ensembles::member_with(&cx.map_view(), volume).map(|member| member.id);
    members::permit_or_restart(cx, volume, |id| Some(id) == member).map_err(StepError::Blocked)
}

async fn restore(
    cx: &Context,
    volume: VolumeId,
    base: Guid,
    members: Vec<Name>,
) -> Result<(), StepError> {
    let backend = Arc::clone(&cx.backend);
    let leases = cx.leases.clone();
    let clock = Arc::clone(&cx.clock);
    let aside = set_back::backup_name(cx);
    let restoring = spawn_blocking(move || {
        let live = backend.live(volume)?.ok_or(BackendError::NotWritable(volume))?;
        let snapshot = backend.open(volume, base)?;
        let may =
            || leases.held(volume, clock.boot()).map(drop).ok_or(BackendError::NotWritable(volume));
        set_back::restore_members(&*snapshot, &saved(&*snapshot, members)?, &live, &aside, &may)
    });
    restoring.await??;
    Ok(())
}

/// Waits until a replica has the volume's state, unless all are down. One that takes over without it sets the data
/// back again.
async fn until_replicated(cx: &Context, volume: VolumeId) {
    let deadline = cx.now() + REPLICA_TIMEOUT;
    while cx.holds(volume).is_some() && cx.now() < deadline {
        let mut sends = Vec::new();
        for node in cx.placement(volume).map(|placed| placed.replicas).unwrap_or_default() {
            if node != cx.me && cx.is_live(node) {
                sends.push(Box::pin(cx.replicator.bring_up_to_date(volume, node, SEND_TIMEOUT)));
            }
        }
        if sends.is_empty() || select_ok(sends).await.is_ok() {
            return;
        }
        tokio::time::sleep(SEND_RETRY).await;
    }
}
