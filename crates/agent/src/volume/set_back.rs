//! Takes the files of a volume, or of some of its members, back to a snapshot. What is replaced is always kept as a
//! branch. No service of the volume may be running.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use flocker_base::{Head, Name, VolumeId};
use flocker_engine::layout;
use flocker_replicate::tree::{self, Tree};
use flocker_replicate::{BackendError, BranchInfo, Guid, Keep};
use flocker_tasks::spawn_blocking;

use super::log_directory;
use crate::catalog::selector::format_time;
use crate::context::Context;
use crate::context::error::StepError;
use crate::service::updates::snapshot_present;
use crate::state::gate::Permit;

/// The name of what is replaced now.
pub fn backup_name(cx: &Context) -> String {
    format!("before-{}", format_time(cx.clock.wall()).trim_end_matches('Z').replace(':', "-"))
}

/// Keeps the volume's state as a branch, and returns the volume to a snapshot. Returns the new snapshot and the branch.
pub async fn branch_and_return(
    cx: &Context,
    volume: VolumeId,
    to: Guid,
    _permit: &Permit,
) -> Result<(Head, String), StepError> {
    let keep = Keep {
        name: backup_name(cx),
        epoch: cx.writable_epoch(volume).ok_or(BackendError::NotWritable(volume))?,
        now: cx.clock.wall(),
        guid: cx.guid(),
    };
    let guid = cx.guid();
    let backend = Arc::clone(&cx.backend);
    let returning = spawn_blocking(move || {
        let info = backend.rollback(volume, to, guid, &keep)?;
        let branches = backend.branches(volume)?;
        let holds = |branch: &&BranchInfo| {
            branch.snapshots.iter().any(|snapshot| snapshot.guid == keep.guid)
        };
        let kept = branches.iter().find(holds).map_or(keep.name, |branch| branch.name.clone());
        Ok::<_, StepError>((info.head, kept))
    });
    returning.await?
}

/// Keeps the volume's state as a branch before some of its members are changed. `None` if it has no snapshot.
pub async fn branch(
    cx: &Context,
    volume: VolumeId,
    permit: &Permit,
) -> Result<Option<String>, StepError> {
    let Some(newest) = Box::pin(snapshot_present(cx, volume)).await? else { return Ok(None) };
    // A rollback to the present state changes no file, and makes the branch.
    let (_, kept) = branch_and_return(cx, volume, newest, permit).await?;
    log_directory::join(cx, volume).await?;
    Ok(Some(kept))
}

/// Gives members of the group at `live` the files of a snapshot. Returns how many sockets and devices were left out.
/// `aside` names the replaced files until they are deleted, and `may` fails once the lease has ended. Blocks.
pub fn restore_members(
    snapshot: &dyn Tree,
    members: &[Name],
    live: &Path,
    aside: &str,
    may: &dyn Fn() -> Result<(), BackendError>,
) -> Result<u64, BackendError> {
    let mut left_out = 0;
    for member in members {
        let restored = tree::restore(snapshot, member.as_str().as_bytes(), live, aside, may)?;
        if let Some(replaced) = restored.kept {
            let discarded = layout::discard(live, &live.join(OsStr::from_bytes(&replaced)));
            discarded.map_err(|error| BackendError::io("change", live, error))?;
        }
        left_out += restored.copied.left_out;
    }
    Ok(left_out)
}
