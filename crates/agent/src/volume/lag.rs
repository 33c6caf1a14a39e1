//! Reports a master's writes to the lease core, whose voters enforce the lag limit.

use flocker_base::VolumeId;
use flocker_gossip::lease::{Stamp, Writes};

use crate::context::Context;

/// What storage knows about the writes to a volume, if this node replicates it as its master.
pub(crate) fn writes(cx: &Context, volume: VolumeId) -> Option<Writes> {
    cx.holds(volume)?;
    let progress = cx.replicator.progress();
    let progress = progress.borrow();
    let progress = progress.get(&volume)?;
    let stalled_at = progress.late_since.map(|_| cx.clock.wall());
    let (head, taken_at) = match &progress.newest {
        Some(newest) => (newest.head, newest.taken_at),
        // The first snapshot since this node became master, or since its agent started, is overdue.
        None if stalled_at.is_some() => cx.replicator.head(volume)?,
        None => return None,
    };
    let (complete_at, previous) = (progress.complete_at, progress.previous);
    Some(Writes { newest: Stamp { head, taken_at }, complete_at, previous, stalled_at })
}
