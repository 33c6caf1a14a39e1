//! Asks the kernel about the processes that write to a file, in any mount namespace.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::LazyLock;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;

const F_SETSIG: libc::c_int = 10;

/// Whether a process has this file open or mapped for writing. `false` where the kernel cannot tell.
///
/// The kernel refuses a read lease on such a file.
#[expect(unsafe_code, reason = "there is no safe function for leases")]
pub(crate) fn exist(file: &File) -> bool {
    // SAFETY: these commands take numbers alone, and the file is open for as long as they last.
    let control =
        |command, value: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, value) == 0 };
    // A broken lease would otherwise send SIGIO, which ends the process.
    if !control(F_SETSIG, libc::SIGURG) {
        return false;
    }
    if control(libc::F_SETLEASE, libc::F_RDLCK) {
        control(libc::F_SETLEASE, libc::F_UNLCK);
        return false;
    }
    io::Error::last_os_error().kind() == io::ErrorKind::WouldBlock
}

/// Waits for the `write` calls that have already set the file's change time. Returns whether it could.
///
/// On ext4 and XFS they hold the inode's lock until their data is in place. Removing an attribute takes that lock,
/// and changes nothing if the attribute does not exist. Nothing writes to a read-only snapshot.
pub(crate) fn wait(file: &File) -> bool {
    let removed = rustix::fs::fremovexattr(file, "user.flocker.never-set");
    matches!(removed, Err(Errno::NODATA | Errno::NOTSUP | Errno::PERM | Errno::ROFS))
}

/// Whether a process that could write to this file has closed it since the last call. `true` at the first call for
/// a file, and where the kernel cannot tell.
///
/// Each call leaves a watch that the first such close removes, so the question is whether the watch still exists.
pub(crate) fn have_closed(file: &File) -> bool {
    // A user may have only 128 of these, and containers count as the same user.
    static WATCHES: LazyLock<Option<OwnedFd>> =
        LazyLock::new(|| inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok());
    let Some(watches) = &*WATCHES else { return true };
    // The events are of no use, and would take the kernel's memory.
    let _none_waiting = rustix::io::read(watches, &mut [0_u8; 4096]);
    let flags = WatchFlags::CLOSE_WRITE | WatchFlags::ONESHOT | WatchFlags::MASK_CREATE;
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    inotify::add_watch(watches, path, flags) != Err(Errno::EXIST)
}
