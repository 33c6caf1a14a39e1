//! The first process of a container that is started before its service may run: it waits, and becomes the
//! service's command when it is told to.
//!
//! ```text
//!   gate FOLDER COMMAND [ARGUMENT]...
//! ```
//!
//! FOLDER is where it goes before, if it is not empty. One byte on standard input is the word; its end without one
//! ends the container. The program is found as Docker finds it. This is built by itself, for any image: it needs no
//! library and no file but this one.
//!
//! With `-` for FOLDER it leaves standard input alone, and waits until the container's resolver accepts a connection.
//! With `+` it waits until `/.flocker-ready` has content instead: a sandbox has no resolver on its loopback.

#![no_std]
#![no_main]
// Else the compiler makes calls of loops, to functions that nobody has here.
#![no_builtins]

use core::arch::{asm, global_asm};
use core::mem::MaybeUninit;

/// What Linux calls a call on this processor.
#[cfg(target_arch = "x86_64")]
mod call {
    pub const READ: usize = 0;
    pub const WRITE: usize = 1;
    pub const CLOSE: usize = 3;
    pub const NANOSLEEP: usize = 35;
    pub const SOCKET: usize = 41;
    pub const CONNECT: usize = 42;
    pub const CHDIR: usize = 80;
    pub const EXECVE: usize = 59;
    pub const EXIT_GROUP: usize = 231;
    pub const OPENAT: usize = 257;
    pub const DUP3: usize = 292;
}
#[cfg(target_arch = "aarch64")]
mod call {
    pub const READ: usize = 63;
    pub const WRITE: usize = 64;
    pub const CLOSE: usize = 57;
    pub const NANOSLEEP: usize = 101;
    pub const SOCKET: usize = 198;
    pub const CONNECT: usize = 203;
    pub const CHDIR: usize = 49;
    pub const EXECVE: usize = 221;
    pub const EXIT_GROUP: usize = 94;
    pub const OPENAT: usize = 56;
    pub const DUP3: usize = 24;
}

/// The codes that Docker gives: nobody said go, it can't be run, it isn't there.
const NOT_LET_GO: usize = 125;
const CANNOT_RUN: usize = 126;
const NOT_FOUND: usize = 127;

const EPERM: isize = -1;
const EBADF: isize = -9;
const EACCES: isize = -13;
const ENOSYS: isize = -38;
const ENOENT: isize = -2;
const ENOTDIR: isize = -20;
const EINTR: isize = -4;
const AT_FDCWD: usize = -100_isize as usize;
/// Where programs are if the image says nothing: as for Docker.
const USUAL_PATH: &[u8] = b"/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin\0";
const O_CLOEXEC: usize = 0o2_000_000;
/// A `struct timespec` of 5 ms.
const PAUSE: &[usize; 2] = &[0, 5_000_000];
const LONGEST_PATH: usize = 4096;

#[cfg(target_arch = "x86_64")]
global_asm!(".globl _start", "_start:", "xor ebp, ebp", "mov rdi, rsp", "and rsp, -16", "call {}", sym main);
#[cfg(target_arch = "aarch64")]
global_asm!(".globl _start", "_start:", "mov x29, 0", "mov x0, sp", "bl {}", sym main);

/// `stack` has the number of arguments, the arguments, nothing, the environment, nothing.
unsafe extern "C" fn main(stack: *const usize) -> ! {
    // SAFETY: the kernel puts them there so, each a text with a zero at its end.
    unsafe {
        let count = *stack;
        let arguments = stack.add(1).cast::<*const u8>();
        let environment = arguments.add(count + 1);
        if count >= 3 && **arguments.add(1) == b'-' {
            await_resolver();
            exit(run_or_explain(arguments.add(2), environment));
        }
        if count >= 3 && **arguments.add(1) == b'+' {
            await_file();
            exit(run_or_explain(arguments.add(2), environment));
        }
        if count < 3 || !is_let_go() {
            exit(NOT_LET_GO);
        }
        // What came over standard input was for this program alone.
        let nothing = call(call::OPENAT, [AT_FDCWD, c"/dev/null".as_ptr() as usize, O_CLOEXEC, 0]);
        if nothing > 0 {
            call(call::DUP3, [nothing as usize, 0, 0, 0]);
        }
        // The volume may have come over the folder that this process was started in.
        let folder = *arguments.add(1);
        if *folder != 0 && call(call::CHDIR, [folder as usize, 0, 0, 0]) < 0 {
            exit(CANNOT_RUN);
        }
        exit(run_or_explain(arguments.add(2), environment))
    }
}

unsafe fn is_let_go() -> bool {
    let mut word = [0_u8];
    loop {
        // SAFETY: it has room for one byte.
        match unsafe { call(call::READ, [0, word.as_mut_ptr() as usize, 1, 0]) } {
            EINTR => {}
            read => return read == 1,
        }
    }
}

/// A container that may not use sockets has no need to wait.
unsafe fn await_resolver() {
    const RESOLVER: &[u8; 16] = &[2, 0, 0, 53, 127, 0, 0, 11, 0, 0, 0, 0, 0, 0, 0, 0];
    loop {
        // SAFETY: the constants are a `struct sockaddr_in` and a `struct timespec`.
        unsafe {
            let socket = call(call::SOCKET, [2, 1, 0, 0]) as usize;
            let outcome =
                call(call::CONNECT, [socket, RESOLVER.as_ptr() as usize, RESOLVER.len(), 0]);
            call(call::CLOSE, [socket, 0, 0, 0]);
            if matches!(outcome, 0 | EPERM | EBADF | EACCES | ENOSYS) {
                return;
            }
            call(call::NANOSLEEP, [PAUSE.as_ptr() as usize, 0, 0, 0]);
        }
    }
}

/// Gives up after half a minute, because a runtime may be set to cache the file.
unsafe fn await_file() {
    let mut byte = [0_u8];
    for _ in 0..6000 {
        // SAFETY: the path ends in a zero, and the buffer has room for one byte.
        unsafe {
            let file =
                call(call::OPENAT, [AT_FDCWD, c"/.flocker-ready".as_ptr() as usize, O_CLOEXEC, 0])
                    as usize;
            let read = call(call::READ, [file, byte.as_mut_ptr() as usize, 1, 0]);
            call(call::CLOSE, [file, 0, 0, 0]);
            if read == 1 {
                return;
            }
            call(call::NANOSLEEP, [PAUSE.as_ptr() as usize, 0, 0, 0]);
        }
    }
}

unsafe fn run_or_explain(command: *const *const u8, environment: *const *const u8) -> usize {
    // SAFETY: as for `run`.
    unsafe {
        let code = run(command, environment);
        let why: &[u8] = match code {
            NOT_FOUND => b": no such file or directory (the program or its interpreter)\n",
            _ => b": permission denied, or exec format error\n",
        };
        call(call::WRITE, [2, *command as usize, length(*command, 0).0, 0]);
        call(call::WRITE, [2, why.as_ptr() as usize, why.len(), 0]);
        code
    }
}

/// Becomes the command; answers the code to end with if that can't be.
unsafe fn run(command: *const *const u8, environment: *const *const u8) -> usize {
    // SAFETY: both are lists of texts with nothing at their ends, as the kernel gives and takes them.
    unsafe {
        let program = *command;
        let exec = |path: *const u8| {
            call(call::EXECVE, [path as usize, command as usize, environment as usize, 0])
        };
        if length(program, b'/').1 {
            return code(exec(program));
        }
        let mut folders = path_of(environment);
        let mut outcome = NOT_FOUND;
        let mut path = MaybeUninit::<[u8; LONGEST_PATH]>::uninit();
        let path = path.as_mut_ptr().cast::<u8>();
        loop {
            let (end, is_more) = length(folders, b':');
            let (name, _) = length(program, 0);
            if end + name + 2 <= LONGEST_PATH {
                copy(folders, path, end);
                *path.add(end) = b'/';
                copy(program, path.add(end + 1), name + 1);
                // An empty one is the folder that it is in.
                let from = if end == 0 { 1 } else { 0 };
                match code(exec(path.add(from))) {
                    NOT_FOUND => {}
                    other => outcome = other,
                }
            }
            if !is_more {
                return outcome;
            }
            folders = folders.add(end + 1);
        }
    }
}

const fn code(error: isize) -> usize {
    if error == ENOENT || error == ENOTDIR { NOT_FOUND } else { CANNOT_RUN }
}

unsafe fn path_of(mut environment: *const *const u8) -> *const u8 {
    // SAFETY: as for `run`; no byte after one that differs is looked at.
    unsafe {
        while !(*environment).is_null() {
            let variable = *environment;
            let mut same = 0;
            while same < 5 && *variable.add(same) == b"PATH="[same] {
                same += 1;
            }
            if same == 5 {
                return variable.add(5);
            }
            environment = environment.add(1);
        }
    }
    USUAL_PATH.as_ptr()
}

/// How many bytes come before the first `end` or the text's own, and whether it was the former.
unsafe fn length(text: *const u8, end: u8) -> (usize, bool) {
    let mut length = 0;
    loop {
        // SAFETY: the text has a zero at its end, and nothing after it is looked at.
        match unsafe { *text.add(length) } {
            0 => return (length, false),
            byte if byte == end => return (length, true),
            _ => length += 1,
        }
    }
}

unsafe fn copy(from: *const u8, to: *mut u8, length: usize) {
    for number in 0..length {
        // SAFETY: who calls has counted both.
        unsafe { *to.add(number) = *from.add(number) };
    }
}

unsafe fn exit(code: usize) -> ! {
    loop {
        // SAFETY: nothing comes after it.
        unsafe { call(call::EXIT_GROUP, [code, 0, 0, 0]) };
    }
}

/// Asks the kernel; what is below zero is an error's number.
#[cfg(target_arch = "x86_64")]
unsafe fn call(number: usize, with: [usize; 4]) -> isize {
    let answer;
    // SAFETY: the registers are those of the kernel's own convention (syscall(2)).
    unsafe {
        asm!("syscall", inlateout("rax") number => answer, in("rdi") with[0], in("rsi") with[1], in("rdx") with[2],
            in("r10") with[3], lateout("rcx") _, lateout("r11") _, options(nostack));
    }
    answer
}

#[cfg(target_arch = "aarch64")]
unsafe fn call(number: usize, with: [usize; 4]) -> isize {
    let answer;
    // SAFETY: the registers are those of the kernel's own convention (syscall(2)).
    unsafe {
        asm!("svc 0", in("x8") number, inlateout("x0") with[0] => answer, in("x1") with[1], in("x2") with[2],
            in("x3") with[3], options(nostack));
    }
    answer
}

#[panic_handler]
fn panic(_why: &core::panic::PanicInfo<'_>) -> ! {
    // SAFETY: nothing comes after it.
    unsafe { exit(CANNOT_RUN) }
}
