//! The functions of the C library that a simulation replaces. Each has the contract of the original, which is what
//! makes its use of the caller's pointers sound.
//!
//! `syscall`, `fcntl` and `open64` are variadic. On x86-64 and arm64 Linux, integers are passed to such functions as to others.

#![expect(unsafe_code, unsafe_op_in_unsafe_fn, reason = "these are C functions")]

use std::ffi::c_int;
use std::os::fd::{AsRawFd as _, BorrowedFd, RawFd};

use rustix::fs::{Mode, OFlags};

/// Defines functions whose bodies run in a simulation only, with the calling thread and the original function.
/// An `else` block runs outside one, before the original.
macro_rules! replace {
    ($(fn $name:ident($($argument:ident: $type:ty),* $(,)?) -> $result:ty = |$me:pat_param, $real:ident| $body:block $(else $outside:block)?)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            use std::sync::atomic::{AtomicPtr, Ordering::Relaxed as RELAXED};
            type Original = unsafe extern "C" fn($($type),*) -> $result;
            static ORIGINAL: AtomicPtr<libc::c_void> = AtomicPtr::new(std::ptr::null_mut());
            if ORIGINAL.load(RELAXED).is_null() {
                let name = concat!(stringify!($name), "\0");
                ORIGINAL.store(libc::dlsym(libc::RTLD_NEXT, name.as_ptr().cast()), RELAXED);
            }
            let $real = std::mem::transmute::<*mut libc::c_void, Original>(ORIGINAL.load(RELAXED));
            match crate::scheduler::current() {
                Some($me) => $body,
                None => {
                    $($outside)?
                    $real($($argument),*)
                }
            }
        }
    )*};
}

mod files;
mod sockets;
mod threads;

fn fail(errno: c_int) -> c_int {
    // SAFETY: each thread has this location.
    unsafe { *libc::__errno_location() = errno };
    -1
}

/// Makes a simulated socket readable.
pub(crate) fn notify(socket: RawFd) {
    // SAFETY: the network forgets a socket before it is closed.
    let socket = unsafe { BorrowedFd::borrow_raw(socket) };
    rustix::io::write(socket, &1_u64.to_ne_bytes()).expect("it is an eventfd");
}

/// Closes a file of a killed process. The number stays taken, because its owner still has it.
pub(crate) fn revoke(fd: RawFd) {
    let null = rustix::fs::open("/dev/null", OFlags::RDWR, Mode::empty()).expect("it exists");
    // SAFETY: this takes no pointer, and leaves the descriptor open.
    unsafe { libc::dup3(null.as_raw_fd(), fd, libc::O_CLOEXEC) };
}
