//! Threads, waiting, time and randomness.

use std::ffi::{c_int, c_long, c_uint, c_void};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use libc::{clockid_t, epoll_event, pthread_attr_t, pthread_t, timespec};
use rand::Rng as _;

use super::fail;
use crate::scheduler::{Thread, Wait};

/// The wall clock's value when a simulation begins: on 2030-01-01, soon before a schedule's next minute.
const FIRST_DAY: Duration = Duration::from_secs(1_893_456_040);

type Main = unsafe extern "C" fn(*mut c_void) -> *mut c_void;

struct Start {
    thread: &'static Thread,
    main: Main,
    argument: *mut c_void,
}

/// Its destructor ends a thread's last turn. It runs after those of the thread's variables, which may take locks.
static EXIT_KEY: LazyLock<libc::pthread_key_t> = LazyLock::new(|| {
    unsafe extern "C" fn end(thread: *mut c_void) {
        (*thread.cast::<Thread>()).end(libc::pthread_self());
    }
    let mut key = 0;
    // SAFETY: `begin` stores nothing but a `Thread` under the key.
    assert_eq!(unsafe { libc::pthread_key_create(&raw mut key, Some(end)) }, 0);
    key
});

unsafe extern "C" fn begin(start: *mut c_void) -> *mut c_void {
    let Start { thread, main, argument } = *Box::from_raw(start.cast());
    thread.begin();
    libc::pthread_setspecific(*EXIT_KEY, std::ptr::from_ref(thread).cast());
    main(argument)
}

unsafe fn duration(time: *const timespec) -> Duration {
    time.as_ref().map_or(Duration::MAX, |time| {
        Duration::from_secs(time.tv_sec.unsigned_abs())
            + Duration::from_nanos(time.tv_nsec.unsigned_abs())
    })
}

fn monotonic(me: &Thread) -> Duration {
    let world = me.world();
    world.origin + world.now
}

unsafe fn fill_randomly(me: &Thread, buffer: *mut u8, length: usize) {
    if length > 0 {
        buffer.write_bytes(0, length);
        me.world().random.fill_bytes(std::slice::from_raw_parts_mut(buffer, length));
    }
}

fn futex_wait(
    me: &'static Thread,
    word: &'static AtomicU32,
    value: u32,
    timeout: Duration,
) -> c_int {
    if word.load(Ordering::Relaxed) != value {
        fail(libc::EAGAIN)
    } else if me.wait(Wait::Futex(word, value), timeout) {
        fail(libc::ETIMEDOUT)
    } else {
        0
    }
}

/// A 32-bit argument of `syscall`, in which the upper half of the register is undefined.
#[expect(clippy::cast_possible_truncation, reason = "that is the purpose")]
const fn low(argument: usize) -> u32 {
    argument as u32
}

replace! {
    fn pthread_create(
        id: *mut pthread_t, attributes: *const pthread_attr_t, main: Main, argument: *mut c_void,
    ) -> c_int = |me, real| {
        let thread = me.child();
        let start = Box::into_raw(Box::new(Start { thread, main, argument }));
        assert_eq!(real(id, attributes, begin, start.cast()), 0, "cannot start a thread");
        if let Some(context) = thread.context {
            context.await_lent();
        }
        me.world().living.push(*id);
        0
    }

    fn pthread_join(id: pthread_t, result: *mut *mut c_void) -> c_int = |me, real| {
        me.wait(Wait::Exit(id), Duration::MAX);
        real(id, result)
    }

    fn syscall(number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long = |me, real| {
        let word = a as *const AtomicU32;
        let time = d as *const timespec;
        match (number, low(b).cast_signed() & libc::FUTEX_CMD_MASK) {
            (libc::SYS_getrandom, _) => {
                fill_randomly(me, a as *mut u8, b);
                b as c_long
            }
            (libc::SYS_futex, libc::FUTEX_WAIT) => futex_wait(me, &*word, low(c), duration(time)).into(),
            (libc::SYS_futex, libc::FUTEX_WAIT_BITSET) => {
                futex_wait(me, &*word, low(c), duration(time).saturating_sub(monotonic(me))).into()
            }
            // A thread outside the simulation may wait too.
            (libc::SYS_futex, libc::FUTEX_WAKE) => {
                real(number, a, b, c, d, e, f) + me.world().wake(word, low(c) as usize) as c_long
            }
            _ => real(number, a, b, c, d, e, f),
        }
    }

    fn epoll_wait(epoll: c_int, events: *mut epoll_event, capacity: c_int, millis: c_int) -> c_int = |me, real| {
        me.wait(Wait::Readable(epoll), u64::try_from(millis).map_or(Duration::MAX, Duration::from_millis));
        let has_events = me.world().has_events;
        if has_events { real(epoll, events, capacity, 0) } else { 0 }
    }

    fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int = |me, real| {
        me.wait(Wait::Deadline, duration(time));
        0
    }

    fn clock_nanosleep(clock: clockid_t, flags: c_int, time: *const timespec, left: *mut timespec) -> c_int = |me, real| {
        let start = if flags == libc::TIMER_ABSTIME { monotonic(me) } else { Duration::ZERO };
        me.wait(Wait::Deadline, duration(time).saturating_sub(start));
        0
    }

    fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int = |me, real| {
        let now = if clock == libc::CLOCK_REALTIME {
            let offset = me.host().map_or(0, |host| host.clock_offset_ms.load(Ordering::Relaxed));
            let right = FIRST_DAY + me.world().now;
            let error = Duration::from_millis(offset.unsigned_abs());
            if offset < 0 { right - error } else { right + error }
        } else {
            monotonic(me)
        };
        *time = timespec { tv_sec: now.as_secs().cast_signed(), tv_nsec: now.subsec_nanos().into() };
        0
    }

    fn getrandom(buffer: *mut u8, length: usize, flags: c_uint) -> isize = |me, real| {
        fill_randomly(me, buffer, length);
        length.cast_signed()
    } else {
        // The keys of hash maps, which also seed `select!`. A test's thread draws them before it enters a simulation.
        if flags == libc::GRND_INSECURE && length > 0 {
            buffer.write_bytes(1, length);
            return length.cast_signed();
        }
    }
}
