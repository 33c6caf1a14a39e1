//! Read-only access to the files of one snapshot, on this node or on another.
//!
//! Paths are bytes, relative to the volume, without `.` or `..`; the empty path is the volume's
//! root. No symbolic link is followed, so no path leads out of the snapshot.

pub use crate::file_tree::*;
#[cfg(target_os = "linux")]
pub use crate::remote_tree::{RemoteTree, serve};
