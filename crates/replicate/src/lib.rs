//! Volumes and their replication.
//!
//! ```text
//!   replicator (what to do when: schedule core, tasks) ──► session (one stream to or from a peer)
//!        │                                                   │ hello, have, offer, want, data, ack
//!        ▼                                                   ▼
//!   backend (trait) ◄── dir, btrfs, zfs                 transport, fence (given by the agent)
//! ```
//!
//! A module imports only from lower lines; modules on one line are independent. In particular, no
//! backend imports another.
//!
//! ```layers
//! replicator tree
//! session dir dual missing btrfs zfs remote_tree transfer
//! backend
//! wal
//! file_tree watch
//! fs
//! error space
//! retention
//! model
//! hooks fence bandwidth transport
//! ```
//!
//! Invariants:
//! - A stream is sent only while the fence says that this node may write, and taken in only while
//!   the fence admits its epoch; both are asked again before it counts.
//! - A snapshot is acknowledged only when it is durable, and is visible only when it is whole.
//! - Nothing that a user wrote is destroyed: what leaves the main line becomes a branch.
//! - Nothing here decides who is master, and nothing here starts or stops a service.

#![cfg_attr(
    not(target_os = "linux"),
    allow(unused, unreachable_pub, reason = "only the client is built")
)]

pub mod bandwidth;
mod error;
pub mod fence;
mod file_tree;
mod fs;
pub mod hooks;
pub mod model;
pub mod retention;
pub mod space;
pub mod transfer;
pub mod transport;
pub mod tree;

pub use bandwidth::{BandwidthError, BandwidthLimit};
pub use error::BackendError;
pub use fence::Reason;
pub use fence::{Fence, FenceRefusal};
pub use file_tree::{FileInfo, FileKind, Sound, Tree};
pub use hooks::{Hooks, NoHooks};
pub use hooks::{Quiesce, Still};
pub use model::{
    Ancestor, BranchInfo, Destroy, Duty, Guid, Keep, ReplicaProgress, SnapshotInfo, StreamHeader,
    Usage, VolumeProgress, passes_through, short_guid,
};
pub use retention::{Retention, Rule, Scale};
pub use space::{PoolSpace, VolumeSpace};
pub use transport::{Stream, Transport};

cfg_if::cfg_if! {
    if #[cfg(target_os = "linux")] {
        pub mod backend;
        pub mod btrfs;
        pub mod dir;
        mod dual;
        mod missing;
        mod remote_tree;
        pub mod replicator;
        pub mod session;
        mod watch;
        pub mod wal;
        pub mod zfs;

        pub use backend::Backend;
        pub use backend::history::Destination;
        pub use btrfs::BtrfsBackend;
        pub use dir::DirBackend;
        pub use dual::{DualBackend, PREVIOUS_STORAGE};
        pub use file_tree::{FolderTree, Mounted};
        pub use missing::MissingBackend;
        pub use remote_tree::RemoteTree;
        pub use replicator::{
            BeingRead, Deferred, Heads, HistoryCopy, Limits, Reading, ReplicateError, Replicator, ReplicatorConfig,
            ScheduleConfig, SnapshotPause, Taken, Thinned,
        };
        pub use session::{SessionConfig, SessionError};
        pub use zfs::ZfsBackend;
    }
}
