//! Watches a whole btrfs with fanotify. An event has the file handle of a directory, which names its subvolume.
//!
//! It needs root and Linux 5.9, and the kernel accepts only a path in the file system's top subvolume.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use super::Key;

/// Room for 4,096 events.
const BUFFER_BYTES: usize = 256 * 1024;
/// Offsets in an event. `fanotify_event_metadata` is followed by `fanotify_event_info_fid`, whose handle is a `btrfs_fid`.
const PID_OFFSET: usize = 20;
const SUBVOLUME_OFFSET: usize = 52;

#[expect(unsafe_code, reason = "rustix has no fanotify, and nix has none with file handles")]
pub(super) fn open(pool: &Path) -> io::Result<OwnedFd> {
    const EVENTS: u64 = libc::FAN_MODIFY
        | libc::FAN_ATTRIB
        | libc::FAN_CREATE
        | libc::FAN_DELETE
        | libc::FAN_MOVE
        | libc::FAN_ONDIR;
    let pool = File::open(pool)?;
    let flags = libc::FAN_CLOEXEC | libc::FAN_NONBLOCK | libc::FAN_REPORT_DIR_FID;
    // SAFETY: the call takes numbers alone.
    let queue = unsafe { libc::fanotify_init(flags, 0) };
    if queue < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, and has no other owner.
    let queue = unsafe { OwnedFd::from_raw_fd(queue) };
    let how = libc::FAN_MARK_ADD | libc::FAN_MARK_FILESYSTEM;
    // SAFETY: both descriptors are open, and the path is a C string that outlives the call.
    let marked = unsafe {
        libc::fanotify_mark(queue.as_raw_fd(), how, EVENTS, pool.as_raw_fd(), c".".as_ptr())
    };
    if marked < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(queue)
}

/// The subvolumes to which other processes have written. This one writes to a volume for each snapshot of a split log.
pub(super) fn read(queue: &OwnedFd) -> Vec<Key> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    // One read only: the queue of a busy pool is never empty for long.
    let _empty = rustix::io::read(queue, rustix::buffer::spare_capacity(&mut buffer));
    let mut rest = buffer.as_slice();
    let events = std::iter::from_fn(|| {
        let length = u32::from_ne_bytes(field(rest, 0)?);
        rest.split_off(..length as usize).filter(|event| !event.is_empty())
    });
    let own = std::process::id();
    events
        .filter(|event| field(event, PID_OFFSET).map(u32::from_ne_bytes) != Some(own))
        .filter_map(|event| field(event, SUBVOLUME_OFFSET))
        .map(|id| Key::Subvolume(u64::from_ne_bytes(id)))
        .collect()
}

fn field<const N: usize>(event: &[u8], offset: usize) -> Option<[u8; N]> {
    event.get(offset..)?.first_chunk().copied()
}
