//! Deletes a replica that is no longer in its volume's placement, once other nodes hold all of its
//! snapshots. A new replica starts from the newest snapshot, so an old one stays until retention
//! would have pruned the history that only it has.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{StoreId, WallTime};
use flocker_gossip::model::{Keeping, VolumeSpec};
use flocker_replicate::{Destroy, Guid, SnapshotInfo};
use flocker_tasks::spawn_blocking;

use crate::catalog::inventory;
use crate::context::capabilities::{Capability, lacks};
use crate::context::error::StepError;
use crate::context::rpc_client::call_peer;
use crate::context::{Context, barrier};
use crate::rpc::{Reply, Request};
use crate::state::snapshot_names;

/// Time for a master to say which snapshots it has.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Whether this snapshot was on the line of the master that holds these, and is pruned there. Those of one epoch
/// follow one another; what was taken back is on a branch of its own.
fn is_followed(newest: &SnapshotInfo, masters: &[SnapshotInfo]) -> bool {
    let follows = |info: &SnapshotInfo| {
        info.head.epoch == newest.head.epoch && info.head.seq > newest.head.seq
    };
    masters.iter().any(follows)
}

/// The first snapshot of a copy that still has its place on the scale and has none like it elsewhere: none as near
/// to it in time as snapshots of its age are kept.
fn alone<'a>(
    line: &'a [SnapshotInfo],
    elsewhere: &BTreeSet<WallTime>,
    keep: &Keeping,
    now: WallTime,
) -> Option<&'a SnapshotInfo> {
    line.iter().find(|info| {
        let taken = info.taken_at;
        let age = now.saturating_since(taken);
        let near = if age < keep.all {
            MINUTE.min(keep.all / 60)
        } else if age < keep.hourly {
            HOUR
        } else if age < keep.daily {
            DAY
        } else {
            return false;
        };
        let after = elsewhere.range(taken..).next().map(|at| at.saturating_since(taken));
        let before = elsewhere.range(..taken).next_back().map(|at| taken.saturating_since(*at));
        !after.into_iter().chain(before).any(|apart| apart <= near)
    })
}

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
    let now = cx.replicator.proven_time().ok_or(StepError::TimeUnproven)?;
    let kept = |error: &dyn std::fmt::Display| StepError::Kept(error.to_string());
    let masters = inventory::snapshots(cx, master, id).await.map_err(|e| kept(&e))?;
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
    let backend = Arc::clone(&cx.backend);
    let line = spawn_blocking(move || backend.list(id)).await??;
    if cx.volumes.promoted.epoch(id).is_some() || cx.holds(id).is_some() {
        return Err(StepError::Kept(format!("{} is its master, or was and wrote to it", cx.name)));
    }
    if cx.replicator.is_read(id) {
        return Err(StepError::Kept("one of its snapshots is being read".to_owned()));
    }
    let newest = line.last().filter(|newest| {
        held.contains(&newest.guid)
            || cx.volumes.verification.archives.of(id) == Some(newest.guid)
            || is_followed(newest, &masters)
    });
    if let Some(newest) = newest {
        held.push(newest.guid);
        let mut elsewhere: BTreeSet<WallTime> = masters.iter().map(|it| it.taken_at).collect();
        let placement = cx.placement(id);
        let copies = placement.iter().flat_map(|placement| &placement.replicas).copied();
        for copy in copies.filter(|it| *it != master && *it != cx.me && cx.is_live(*it)) {
            if alone(&line, &elsewhere, &volume.policy.keep, now).is_none() {
                break;
            }
            match inventory::snapshots(cx, copy, id).await {
                Ok(theirs) => elsewhere.extend(theirs.iter().map(|it| it.taken_at)),
                Err(error) => tracing::debug!(%copy, %error, "cannot list a replica's snapshots"),
            }
        }
        let named = snapshot_names::permanent(&cx.map_view(), id);
        let is_irreplaceable = |info: &&SnapshotInfo| {
            named.iter().any(|(_, guid)| *guid == info.guid)
                && masters.iter().all(|theirs| theirs.guid != info.guid)
        };
        let named = || line.iter().find(is_irreplaceable);
        if let Some(first) = alone(&line, &elsewhere, &volume.policy.keep, now).or_else(named) {
            return Err(match why {
                Why::Unwanted => archive(cx, volume, newest.guid, first).await,
                Why::Damaged => StepError::Kept(format!(
                    "no other replica has a snapshot equivalent to {}",
                    first.head
                )),
            });
        }
    }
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
    cx.events.add(cx.clock.wall(), "copy.discarded", volume.name.as_str(), text);
    forget(cx, volume).await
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
        clearing.volumes.verification.unmended.note(id, None)?;
        clearing.volumes.verification.archives.note(id, None)
    });
    if let Err(error) = forgotten.await? {
        tracing::warn!(volume = %volume.name, %error, "cannot clear the replica's scrub record");
    }
    Ok(())
}

/// Keeps the copy for its past, and says so once.
async fn archive(
    cx: &Arc<Context>,
    volume: &VolumeSpec,
    newest: Guid,
    first: &SnapshotInfo,
) -> StepError {
    let (noting, id) = (Arc::clone(cx), volume.id);
    let noted =
        spawn_blocking(move || noting.volumes.verification.archives.note(id, Some(newest))).await;
    let text = format!(
        "the replica of {} on {} is kept for its older snapshots: no other replica has one \
         equivalent to {}",
        volume.name, cx.name, first.head
    );
    match noted {
        Ok(Ok(true)) => {
            cx.events.add(cx.clock.wall(), "copy.archived", volume.name.as_str(), text.clone());
        }
        Ok(Ok(false)) => {}
        Ok(Err(error)) => return StepError::Kept(format!("{text}; cannot record this: {error:#}")),
        Err(error) => return error.into(),
    }
    StepError::Archived(text)
}

#[cfg(test)]
mod tests {
    use flocker_base::{Epoch, Head, VolumeId};

    use super::*;

    const NOW: u64 = 1_800_000_000_000;

    /// Taken so long ago, under this epoch.
    fn snapshot(epoch: u64, seq: u64, ago: Duration) -> SnapshotInfo {
        let mut guid = [0; 16];
        guid[..8].copy_from_slice(&epoch.to_be_bytes());
        guid[8..].copy_from_slice(&seq.to_be_bytes());
        SnapshotInfo {
            volume: VolumeId::from_bytes([1; 16]),
            head: Head::new(Epoch::new(0, epoch), seq),
            guid,
            parent: None,
            taken_at: ago_at(ago),
            bytes: 0,
            files: 0,
        }
    }

    fn ago_at(ago: Duration) -> WallTime {
        WallTime::from_millis(NOW - u64::try_from(ago.as_millis()).expect("fits"))
    }

    /// The age of what the copy that was taken at these ages has alone.
    fn alone_of(here: &[Duration], elsewhere: &[Duration]) -> Option<Duration> {
        let line: Vec<_> = (1..).zip(here).map(|(seq, ago)| snapshot(1, seq, *ago)).collect();
        let elsewhere = elsewhere.iter().map(|ago| ago_at(*ago)).collect();
        let now = WallTime::from_millis(NOW);
        let first = alone(&line, &elsewhere, &Keeping::default(), now);
        first.map(|info| now.saturating_since(info.taken_at))
    }

    #[test]
    fn a_copy_stays_for_what_it_alone_has_of_the_past() {
        let month = [25 * DAY, 10 * DAY, 3 * DAY, 5 * HOUR, 2 * MINUTE];
        assert_eq!(alone_of(&month, &[MINUTE]), Some(25 * DAY), "moved a minute ago");
        assert_eq!(alone_of(&month, &month), None);
        // It was away in between, or led it before and leads it again.
        let gap = [25 * DAY, 5 * HOUR, 2 * MINUTE];
        assert_eq!(alone_of(&month, &gap), Some(10 * DAY));
    }

    #[test]
    fn snapshots_near_one_another_stand_for_each_other() {
        assert_eq!(alone_of(&[90 * MINUTE], &[40 * MINUTE]), None);
        assert_eq!(alone_of(&[50 * MINUTE], &[40 * MINUTE]), Some(50 * MINUTE));
        assert_eq!(alone_of(&[50 * MINUTE], &[51 * MINUTE]), None);
        assert_eq!(alone_of(&[5 * DAY], &[4 * DAY]), None);
        assert_eq!(alone_of(&[5 * DAY], &[3 * DAY]), Some(5 * DAY));
    }

    #[test]
    fn what_has_no_place_on_the_scale_keeps_no_copy() {
        assert_eq!(alone_of(&[31 * DAY], &[MINUTE]), None, "the newest that was left");
        assert_eq!(alone_of(&[], &[]), None);
    }

    #[test]
    fn a_snapshot_is_on_the_line_if_later_ones_of_its_epoch_are() {
        let newest = snapshot(3, 7, DAY);
        assert!(is_followed(&newest, &[snapshot(3, 9, HOUR), snapshot(4, 1, MINUTE)]));
        // The next master may have begun without it.
        assert!(!is_followed(&newest, &[snapshot(3, 6, DAY), snapshot(4, 1, MINUTE)]));
    }
}
