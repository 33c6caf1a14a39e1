//! Takes a writable volume, on which nothing runs, from one storage of a node to the other. Until the destination
//! has its snapshot, the source is the current copy, and its files are unchanged.

use std::io::Read;

use flocker_base::VolumeId;

use super::{PREVIOUS_STORAGE, newest};
use crate::backend::Backend;
use crate::backend::history::Destination;
use crate::error::{BackendError, Result};
use crate::fs::copy;
use crate::hooks::Still;
use crate::model::{Destroy, Guid, Keep, SnapshotInfo, StreamHeader};

/// The same with another guid, for a step that needs a snapshot of its own.
pub(super) fn derived(keep: &Keep, step: u8) -> Keep {
    let mut guid = [0; 16];
    blake3::Hasher::new().update(&keep.guid).update(&[step]).finalize_xof().fill(&mut guid);
    Keep { guid, ..keep.clone() }
}

pub(super) fn convert(
    volume: VolumeId,
    from: &dyn Backend,
    to: &dyn Backend,
    keep: &Keep,
) -> Result<()> {
    from.join_log(volume)?;
    let source = from.live(volume)?.ok_or(BackendError::NotWritable(volume))?;
    from.snapshot(volume, keep.epoch, keep.now, derived(keep, 1).guid, &Still)?;
    let last = newest(from, volume)?.ok_or(BackendError::NotWritable(volume))?;
    if to.exists(volume)? {
        abandon(volume, to, &derived(keep, 2))?;
    }
    // `dir` stores everything a second time, for its snapshots.
    let copies = if to.name() == "dir" { 2 } else { 1 };
    let needed = from.volume_space(volume)?.live_bytes.saturating_mul(copies);
    if to.pool_space()?.is_some_and(|it| it.free_bytes.saturating_sub(it.reserve()) < needed) {
        return Err(BackendError::Full { action: "change the storage of", path: source });
    }
    if !to.exists(volume)? {
        to.create(volume)?;
    }
    let copied = to.promote(volume).and_then(|live| {
        copy::clear(&live)?;
        copy::archive(&source, &live)?;
        let synced = std::fs::File::open(&live).and_then(|it| Ok(rustix::fs::syncfs(it)?));
        synced.map_err(|error| BackendError::io("sync", &live, error))?;
        to.limit(volume, from.usage(volume)?.limit_bytes)?;
        to.snapshot_after(volume, last.head, keep)
    });
    if let Err(error) = copied {
        if let Err(error) = abandon(volume, to, &derived(keep, 3)) {
            tracing::warn!(%volume, %error, "cannot remove an unfinished copy");
        }
        return Err(error);
    }
    from.demote(volume, &derived(keep, 4)).map(drop)
}

/// Removes what an unfinished change has left in the other copy of a writable volume. That is never a service's
/// data: `promote` makes no copy writable while the other is.
pub(super) fn abandon(volume: VolumeId, other: &dyn Backend, keep: &Keep) -> Result<()> {
    let Some(live) = other.live(volume)? else { return Ok(()) };
    if other.list(volume)?.is_empty() && other.branches(volume)?.is_empty() {
        return other.destroy(volume, &Destroy::Everything);
    }
    copy::clear(&live)?;
    let empty = other.demote(volume, keep)?.filter(|it| it.snapshots.len() == 1);
    empty.map_or(Ok(()), |it| other.drop_branch(volume, &it.name))
}

/// Rolls back to a snapshot on the previous storage, which becomes the current one.
pub(super) fn roll_back(
    volume: VolumeId,
    (current, previous): (&dyn Backend, &dyn Backend),
    to: Guid,
    guid: Guid,
    keep: &Keep,
) -> Result<SnapshotInfo> {
    let last = newest(current, volume)?.ok_or(BackendError::NotWritable(volume))?;
    // This keeps the present state as the branch that the caller expects.
    let taken = current.snapshot(volume, keep.epoch, keep.now, derived(keep, 1).guid, &Still)?;
    let last = current.rollback(volume, taken.unwrap_or(last).guid, derived(keep, 2).guid, keep)?;
    previous.demote(volume, &derived(keep, 3))?;
    previous.promote(volume)?;
    // It only repeats the newest snapshot of that copy.
    let redundant = Keep { name: format!("{PREVIOUS_STORAGE}-rollback"), ..derived(keep, 4) };
    previous.rollback(volume, to, derived(keep, 5).guid, &redundant)?;
    let info = previous.snapshot_after(volume, last.head, &Keep { guid, ..keep.clone() })?;
    previous.drop_branch(volume, &redundant.name)?;
    current.demote(volume, &derived(keep, 6))?;
    Ok(info)
}

/// Takes in a snapshot from before a change of storage. It goes to the storage that it was taken on.
pub(super) fn receive_previous(
    (current, previous): (&dyn Backend, &dyn Backend),
    header: &StreamHeader,
    to: &Destination,
    input: &mut dyn Read,
) -> Result<()> {
    let volume = header.snapshot.volume;
    // The copy with the newer snapshot is the current one, and that must stay so.
    let whole = StreamHeader { base: None, ..header.clone() };
    to.check(&whole, &current.list(volume)?, false)?;
    if !previous.exists(volume)? {
        previous.create(volume)?;
    }
    let is_newest = newest(previous, volume)?.is_none_or(|it| it.head < header.snapshot.head);
    if *to == Destination::Line && is_newest {
        previous.receive(header, 0, input).map(drop)
    } else {
        previous.receive_history(header, to, input)
    }
}
