//! Volumes and their replication.
//!
//! ```text
//!   replicator (what to do when: schedule core, tasks) ──► session (one stream to or from a peer)
//!        │                                                   │ hello, have, offer, want, data, ack
//!        ▼                                                   ▼
//!   backend (trait) ◄── dir, btrfs, zfs                 transport, fence (given by the agent)
//! ```
//!
//! Invariants:
//! - A stream is sent only while the fence says that this node may write, and taken in only while
//!   the fence admits its epoch; both are asked again before it counts.
//! - A snapshot is acknowledged only when it is durable, and is visible only when it is whole.
//! - Nothing that a user wrote is destroyed: what leaves the main line becomes a branch.
//! - Nothing here decides who is master, and nothing here starts or stops a service.

pub mod backend;
pub mod bandwidth;
mod behind;
pub mod btrfs;
mod cached;
pub mod dir;
pub mod fence;
pub mod hooks;
mod lock;
pub mod model;
mod path;
mod reflink;
pub mod replicator;
pub mod retention;
pub mod session;
mod spare;
pub mod transport;
pub mod tree;
pub mod zfs;

pub use backend::{Backend, BackendError};
pub use bandwidth::{BandwidthError, BandwidthLimit};
pub use btrfs::BtrfsBackend;
pub use dir::DirBackend;
pub use fence::Reason;
pub use fence::{Fence, FenceRefusal};
pub use hooks::{Hooks, NoHooks};
pub use hooks::{Quiesce, Still};
pub use model::{
    Ancestor, BranchInfo, Destroy, Duty, Guid, Keep, ReplicaProgress, SnapshotInfo, StreamHeader,
    Usage, VolumeProgress, short_guid,
};
pub use replicator::{
    BeingRead, Deferred, Heads, Limits, Reading, ReplicateError, Replicator, ReplicatorConfig,
    ScheduleConfig,
};
pub use retention::{Retention, Rule, Scale};
pub use session::{SessionConfig, SessionError};
pub use transport::{Stream, Transport};
pub use tree::{FileInfo, FileKind, FolderTree, Mounted, RemoteTree, Sound, Tree};
pub use zfs::ZfsBackend;
