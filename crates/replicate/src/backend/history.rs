//! Where a copy of an earlier snapshot or of a branch goes, and what every backend checks before it takes one. Pure.
//!
//! Such a copy never becomes the newest snapshot, so it changes neither the live folder nor what a failover starts from.

use flocker_base::WallTime;

use crate::error::{BackendError, Result};
use crate::model::{Guid, SnapshotInfo, StreamHeader};

/// The longest name of a branch that is copied here, in bytes.
const MAX_BRANCH_NAME: usize = 256;

/// Where [`super::Backend::receive_history`] puts a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// On the main line, before its newest snapshot. The caller knows that the line descends from it.
    Line,
    /// In this branch, which is created if there is none.
    Branch {
        /// The branch's name.
        name: String,
        /// When the branch was first set aside.
        kept_at: WallTime,
    },
}

impl Destination {
    /// Whether the stream may be taken by a volume with this main line. `is_held` says that it has the snapshot already.
    pub(crate) fn check(
        &self,
        header: &StreamHeader,
        line: &[SnapshotInfo],
        is_held: bool,
    ) -> Result<()> {
        let SnapshotInfo { volume, head, .. } = header.snapshot;
        let fits_line = line.last().is_some_and(|newest| newest.head > head)
            && line.iter().all(|info| info.head != head);
        let fault = match self {
            _ if is_held => Some("this node already has its snapshot"),
            Self::Line if !fits_line => Some("its snapshot is not a missing part of the history"),
            Self::Branch { name, .. } if !(1..=MAX_BRANCH_NAME).contains(&name.len()) => {
                Some("the name of its branch is empty or too long")
            }
            _ => header.fault(),
        };
        if let Some(why) = fault {
            return Err(BackendError::BadStream { volume, why: why.to_owned() });
        }
        match header.base {
            Some(guid) if line.iter().all(|info| info.guid != guid) => {
                Err(BackendError::NoSnapshot { volume, guid })
            }
            _ => Ok(()),
        }
    }
}

/// Inserts a snapshot among others that are ordered by their heads.
pub(crate) fn insert<T>(snapshots: &mut Vec<T>, new: T, info: impl Fn(&T) -> &SnapshotInfo) {
    let head = info(&new).head;
    let at = snapshots.partition_point(|held| info(held).head <= head);
    snapshots.insert(at, new);
}

/// The first of `bases` that is on the line, for a backend that makes a stream between any two snapshots.
pub(crate) fn first_base(bases: &[Guid], line: &[SnapshotInfo], to: Guid) -> Option<Guid> {
    let is_on_line = |base: &Guid| line.iter().any(|info| info.guid == *base);
    bases.iter().copied().find(|base| *base != to && is_on_line(base))
}
