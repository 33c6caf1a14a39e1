//! The errors of storage backends. Each message says what to do about it.

use std::fmt::Debug;
use std::io;
use std::path::PathBuf;

use flocker_base::{Epoch, Head, VolumeId};
use rustix::io::Errno;

use crate::model::{Guid, short_guid};

/// Why a backend did not do what it was asked for.
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    /// The volume is not held here.
    #[error("volume {0} is not stored on this node")]
    NoVolume(VolumeId),
    /// The volume is held here already.
    #[error("volume {0} already exists on this node")]
    Exists(VolumeId),
    /// The snapshot is not held here.
    #[error(
        "volume {volume} has no snapshot {} on this node: it may have been pruned",
        short_guid(guid)
    )]
    NoSnapshot {
        /// The volume.
        volume: VolumeId,
        /// The snapshot asked for.
        guid: Guid,
    },
    /// The snapshot that is looked into has nothing of the kind there.
    #[error("the snapshot has no {what} at '{path}': list its parent directory")]
    NotThere {
        /// What was looked for: a file or a folder.
        what: &'static str,
        /// Where, as people may see it.
        path: String,
    },
    /// Another node, which holds the snapshot, could not be asked or did not do it.
    #[error("node {peer}: {text}")]
    Peer {
        /// The node.
        peer: flocker_base::StoreId,
        /// What it said.
        text: String,
    },
    /// There is no branch of this name.
    #[error("volume {volume} has no branch '{name}' on this node: list its branches")]
    NoBranch {
        /// The volume.
        volume: VolumeId,
        /// The name asked for.
        name: String,
    },
    /// The volume is a replica here.
    #[error("volume {0} is a replica on this node: promote it before writing to it")]
    NotWritable(VolumeId),
    /// The volume is writable here, and its line has gone on elsewhere.
    #[error(
        "volume {volume} advanced to {newest} on another node while it was writable on this node: \
         demote it, which saves the local writes as a branch"
    )]
    Superseded {
        /// The volume.
        volume: VolumeId,
        /// The newest snapshot received.
        newest: Head,
    },
    /// A snapshot was asked for under an epoch older than the line's.
    #[error("volume {volume} has reached epoch {newest}: epoch {epoch} can no longer write to it")]
    StaleEpoch {
        /// The volume.
        volume: VolumeId,
        /// The epoch of the attempt.
        epoch: Epoch,
        /// The epoch of the newest snapshot.
        newest: Epoch,
    },
    /// The stream's snapshot is not newer than what is held.
    #[error(
        "volume {volume} is at {newest} on this node, and the stream offers {offered}: nothing to \
         do"
    )]
    NotNewer {
        /// The volume.
        volume: VolumeId,
        /// What the stream offers.
        offered: Head,
        /// The newest snapshot here.
        newest: Head,
    },
    /// Another stream for the volume is coming in.
    #[error("volume {0} is receiving another stream: try again when it has finished")]
    Busy(VolumeId),
    /// The stream is not one that an honest sender makes.
    #[error("the stream for volume {volume} was refused: {why}")]
    BadStream {
        /// The volume.
        volume: VolumeId,
        /// What is wrong with it.
        why: String,
    },
    /// The stream broke off. What came is kept.
    #[error("the stream for volume {volume} was interrupted at byte {at}: {source}")]
    Cut {
        /// The volume.
        volume: VolumeId,
        /// Bytes held.
        at: u64,
        /// What the input said.
        source: io::Error,
    },
    /// The receiving end of a stream that is being sent is gone.
    #[error("cannot send the stream for volume {volume}: {source}")]
    Output {
        /// The volume.
        volume: VolumeId,
        /// What the output said.
        source: io::Error,
    },
    /// Something is there that no other node is known to hold.
    #[error("nothing was deleted from volume {volume}: {what} may not exist on any other node")]
    Unique {
        /// The volume.
        volume: VolumeId,
        /// What would be lost.
        what: String,
    },
    /// Stored data is not what was written.
    #[error(
        "{} is damaged ({reason}): move the volume's directory aside so that replication recreates \
         it",
        path.display()
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// A file of the volume is of a form that cannot be kept.
    #[error("volume {volume} cannot be stored: {what}")]
    Unsupported {
        /// The volume.
        volume: VolumeId,
        /// The file and why.
        what: String,
    },
    /// The disk is full.
    #[error(
        "not enough free space to {action} {}: free some space, and replication will resume",
        path.display()
    )]
    Full {
        /// What was attempted, as a verb.
        action: &'static str,
        /// The file or folder.
        path: PathBuf,
    },
    /// The system refused.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// What was attempted, as a verb.
        action: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
}

impl BackendError {
    /// Whether stored data cannot be read, or is not what was written: what another copy can mend.
    #[cfg(target_os = "linux")]
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Damaged { .. } => true,
            // What a disk says, and what file systems say of their own structures and sums.
            Self::Io { source, .. } => matches!(
                Errno::from_io_error(source),
                Some(Errno::IO | Errno::UCLEAN | Errno::BADMSG)
            ),
            _ => false,
        }
    }

    /// Wraps what the system said about this path.
    pub fn io(
        action: &'static str,
        path: impl Into<PathBuf>,
        source: impl Into<io::Error>,
    ) -> Self {
        let (path, source) = (path.into(), source.into());
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::Full { action, path }
            }
            _ => Self::Io { action, path, source },
        }
    }
}

impl From<flocker_base::durable::DurableError> for BackendError {
    fn from(error: flocker_base::durable::DurableError) -> Self {
        use flocker_base::durable::DurableError;
        match error {
            DurableError::Io { action, path, source } => Self::io(action, path, source),
            DurableError::Damaged { path, reason } => {
                Self::Damaged { path, reason: reason.to_owned() }
            }
            DurableError::Version { path, found, .. } => {
                Self::Damaged { path, reason: format!("its version {found} is not supported") }
            }
            DurableError::TooLarge { path, limit } => {
                Self::Damaged { path, reason: format!("it is larger than {limit} bytes") }
            }
        }
    }
}

/// What a backend answers.
pub type Result<T> = std::result::Result<T, BackendError>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_file_system_finds_spoilt_is_damage_and_a_missing_file_is_not() {
        let is_damage = |errno: Errno| BackendError::io("read", "/x", errno).is_damage();
        assert!([Errno::IO, Errno::UCLEAN, Errno::BADMSG].into_iter().all(is_damage));
        assert!(![Errno::NOENT, Errno::MFILE, Errno::NOSPC].into_iter().any(is_damage));
    }
}
