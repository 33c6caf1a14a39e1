//! Files are real. Their owners are recorded, `fsync` takes virtual time, and a host has its own system directories.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::RngExt as _;

use crate::scheduler::{Thread, Wait};

const SYNC_MICROS: Range<u64> = 200..4000;
const HOST_DIRECTORIES: [&[u8]; 4] = [b"/etc/", b"/proc/", b"/run/", b"/sys/"];

/// Records the owner of a file that may just have been opened.
pub(super) fn own(me: &Thread, fd: c_int) -> c_int {
    if fd >= 0 {
        me.world().files.insert(fd, me.process);
    }
    fd
}

fn on_host(me: &Thread, path: &[u8]) -> Option<CString> {
    let is_own = HOST_DIRECTORIES.iter().any(|directory| path.starts_with(directory));
    let host = me.host().filter(|_| is_own && !path.starts_with(b"/proc/self/fd/"))?;
    CString::new([host.root.as_os_str().as_bytes(), path].concat()).ok()
}

fn sync(me: &'static Thread) -> c_int {
    let is_slow = me.host().is_some_and(|host| host.has_slow_disk.load(Ordering::Relaxed));
    let usual = Duration::from_micros(me.world().random.random_range(SYNC_MICROS));
    me.wait(Wait::Deadline, if is_slow { usual * 100 } else { usual });
    0
}

replace! {
    fn open64(path: *const c_char, flags: c_int, mode: libc::mode_t) -> c_int = |me, real| {
        let moved = on_host(me, CStr::from_ptr(path).to_bytes());
        own(me, real(moved.as_deref().map_or(path, CStr::as_ptr), flags, mode))
    }

    fn fcntl(fd: c_int, command: c_int, argument: usize) -> c_int = |me, real| {
        let result = real(fd, command, argument);
        if command == libc::F_DUPFD_CLOEXEC { own(me, result) } else { result }
    }

    fn close(fd: c_int) -> c_int = |me, real| {
        me.world().forget_file(fd);
        real(fd)
    }

    fn write(fd: c_int, bytes: *const c_void, length: usize) -> isize = |me, real| {
        if me.process == 0 || !matches!(fd, 1 | 2) {
            return real(fd, bytes, length);
        }
        let bytes = std::slice::from_raw_parts(bytes.cast::<u8>(), length);
        me.world().processes[me.process].output[usize::from(fd == 2)].extend(bytes);
        length.cast_signed()
    }

    fn fsync(fd: c_int) -> c_int = |me, real| {
        sync(me)
    }

    fn fdatasync(fd: c_int) -> c_int = |me, real| {
        sync(me)
    }
}
