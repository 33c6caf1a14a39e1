//! Runs ordinary threaded and asynchronous code deterministically.
//!
//! A program that links this crate has its own versions of a few functions of the C library. For a thread that has
//! called [`enter`], and for all threads that it starts:
//! - one thread runs at a time, until it waits, and the seed chooses the next;
//! - time is virtual, and jumps ahead when all threads wait;
//! - random bytes come from the seed, and with them the order of hash maps and of `select!`;
//! - UDP is simulated, and TCP is refused. Files and Unix sockets are real.
//!
//! All other threads get the C library's functions, but the keys of their hash maps are fixed.
//!
//! A thread must not wait for another in a call that is not simulated: a blocking `read`, or any call of `rustix`,
//! which bypasses the C library. [`flocker_base::SystemClock`] is such a caller; use [`NodeClock`].

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Waker};
use std::time::{Duration, SystemTime};

use flocker_base::{BootTime, Clock, WallTime};

mod allocator;
mod context;
pub mod guard;
mod interpose;
mod network;
mod readiness;
mod scheduler;
#[cfg(test)]
mod tests;

pub use allocator::Allocator;
use scheduler::{ProcessState, World};

/// Puts the calling thread into a new simulation, for the rest of its life. Monotonic time continues from its real
/// value, so existing timers stay valid. For a repeatable run, create all threads and runtimes afterwards, and run
/// one simulation in a program.
pub fn enter(seed: u64) {
    if scheduler::current().is_none() {
        scheduler::create_world(seed, false);
    }
}

/// Like [`enter`], for a repeatable run in a runtime that exists but has not waited yet, as that of a new test.
///
/// Its timers count whole milliseconds from its creation, so the monotonic clock goes back to that moment.
pub fn enter_in_runtime(seed: u64) {
    if scheduler::current().is_none() {
        scheduler::create_world(seed, false);
        let age = runtime_age();
        world(|world| world.origin -= age);
    }
}

/// Until a runtime first waits, a new timer is due exactly if its deadline is not after the runtime's creation.
fn runtime_age() -> Duration {
    const MAX_NANOS: u64 = 1 << 40;
    let now = tokio::time::Instant::now();
    let is_due = |nanos: u64| {
        let timer = tokio::time::sleep_until(now - Duration::from_nanos(nanos));
        let timer = pin!(tokio::task::unconstrained(timer));
        timer.poll(&mut Context::from_waker(Waker::noop())).is_ready()
    };
    let mut ages = 0..MAX_NANOS;
    while !ages.is_empty() {
        let middle = ages.start.midpoint(ages.end);
        ages = if is_due(middle) { ages.start..middle } else { middle + 1..ages.end };
    }
    Duration::from_nanos(ages.start)
}

/// Like [`enter`], with a monotonic clock that does not depend on the real one.
///
/// On x86-64, all of its threads also run on the caller's kernel thread. That is faster and gives the same trace, but
/// they share what the kernel keeps for a thread, such as its namespaces, and a debugger shows only the running one.
pub fn enter_at_fixed_time(seed: u64) {
    if scheduler::current().is_none() {
        scheduler::create_world(seed, context::Context::is_supported());
    }
    world(|world| world.origin = Duration::from_secs(1_000_000));
}

fn world<T>(work: impl FnOnce(&mut World) -> T) -> T {
    work(&mut scheduler::current().expect("the thread is in a simulation").world())
}

/// The virtual time since the simulation began.
#[must_use]
pub fn now() -> Duration {
    world(|world| world.now)
}

/// A hash of which thread has run at which time, and of every datagram.
#[must_use]
pub fn trace() -> u64 {
    world(|world| std::hash::Hasher::finish(&world.trace))
}

/// Sets the share of the datagrams from one address to another that are lost, from 0 to 1.
pub fn set_loss(from: Ipv4Addr, to: Ipv4Addr, loss: f64) {
    world(|world| world.network.loss.insert((from, to), loss));
}

/// What the processes of one machine share.
#[derive(Debug)]
pub struct Host {
    address: Ipv4Addr,
    root: PathBuf,
    clock_offset_ms: std::sync::atomic::AtomicI64,
    has_slow_disk: AtomicBool,
}

impl Host {
    /// Its processes find `/etc`, `/proc`, `/run` and `/sys` below `root`.
    #[must_use]
    pub fn new(address: Ipv4Addr, root: PathBuf) -> &'static Self {
        Box::leak(Box::new(Self {
            address,
            root,
            clock_offset_ms: 0.into(),
            has_slow_disk: false.into(),
        }))
    }

    /// Moves the calling thread's process to this host.
    pub fn enter(&'static self) {
        let me = scheduler::current().expect("the thread is in a simulation");
        me.world().processes[me.process].host = Some(self);
    }

    /// Sets how far its wall clock is ahead.
    pub fn set_clock_offset(&self, millis: i64) {
        self.clock_offset_ms.store(millis, Ordering::Relaxed);
    }

    /// While this is set, `fsync` takes a hundred times as long.
    pub fn set_slow_disk(&self, is_slow: bool) {
        self.has_slow_disk.store(is_slow, Ordering::Relaxed);
    }

    /// Starts a process. What it prints is kept for [`Process::output`].
    pub fn spawn(&'static self, name: &str, main: impl FnOnce() + Send + 'static) -> Process {
        let process = world(|world| {
            world.processes.push(ProcessState {
                name: name.to_owned(),
                host: Some(self),
                ..ProcessState::default()
            });
            world.next_process = Some(world.processes.len() - 1);
            world.processes.len() - 1
        });
        std::thread::Builder::new().stack_size(16 << 20).spawn(main).expect("a thread starts");
        Process(process)
    }
}

/// A group of threads with their files.
#[derive(Clone, Copy, Debug)]
pub struct Process(usize);

impl Process {
    /// The name of the calling thread's process.
    #[must_use]
    pub fn current_name() -> String {
        scheduler::current()
            .map(|me| me.world().processes[me.process].name.clone())
            .unwrap_or_default()
    }

    /// As SIGSTOP and SIGCONT.
    pub fn set_paused(self, is_paused: bool) {
        world(|world| world.set_paused(self.0, is_paused));
    }

    /// As SIGKILL: its threads never run again, no destructor runs, and its files and sockets are closed.
    pub fn kill(self) {
        world(|world| world.kill(self.0)).into_iter().for_each(interpose::revoke);
    }

    /// What it has written to standard output and to standard error.
    #[must_use]
    pub fn output(self) -> [String; 2] {
        let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).into_owned();
        world(|world| world.processes[self.0].output.each_ref().map(text))
    }
}

/// The clocks of a machine: virtual in a simulation, and real outside one.
#[derive(Clone, Copy, Debug)]
pub struct NodeClock(tokio::time::Instant);

impl NodeClock {
    /// Of a machine that has been up for so long.
    #[must_use]
    pub fn with_uptime(uptime: Duration) -> Self {
        Self(tokio::time::Instant::now() - uptime)
    }
}

impl Clock for NodeClock {
    fn boot(&self) -> BootTime {
        BootTime::from_duration(self.0.elapsed())
    }

    fn wall(&self) -> WallTime {
        WallTime::default() + SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
    }
}
