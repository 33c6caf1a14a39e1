//! Decides which thread runs, and advances virtual time. While the world is locked, nothing here may call a
//! function that `interpose` replaces.

#![expect(unsafe_code, reason = "it decides which context is the running one")]

use std::cell::Cell;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _};
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use flocker_base::sync::locked;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::thread::futex;

use crate::Host;
use crate::allocator::FreeLists;
use crate::context::Context;
use crate::network::Network;
use crate::readiness::Readiness;

/// The time that a thread's turn takes, so that a busy loop does not stop the clock.
const TURN: Duration = Duration::from_micros(10);
/// A thread outside the simulation can release a lock, so time never jumps further without a look at the locks.
const MAX_JUMP: Duration = Duration::from_secs(1);

thread_local! {
    static CURRENT: Cell<Option<&'static Thread>> = const { Cell::new(None) };
    static CREATOR: Cell<Option<Creator>> = const { Cell::new(None) };
}

/// Closes a world's own file when the thread that has created the world ends. A test program creates many.
struct Creator(&'static Mutex<World>);

impl Drop for Creator {
    fn drop(&mut self) {
        let readiness = std::mem::take(&mut locked(self.0).readiness);
        drop(readiness);
    }
}

#[inline]
pub(crate) fn current() -> Option<&'static Thread> {
    CURRENT.get()
}

/// What a thread waits for, besides a deadline.
#[derive(Clone, Copy)]
pub(crate) enum Wait {
    Nothing,
    Deadline,
    /// A wake-up, or another value than this. The word lives as long as the thread waits.
    Futex(&'static AtomicU32, u32),
    Readable(RawFd),
    Exit(libc::pthread_t),
}

struct Waiting {
    thread: &'static Thread,
    /// Whether its process runs. Each turn reads this for all threads, so it is copied here.
    is_running: bool,
    wait: Wait,
    deadline: Duration,
    /// Whether the file that it waits for has been found readable.
    is_readable: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Status {
    #[default]
    Running,
    Paused,
    Killed,
}

#[derive(Default)]
pub(crate) struct ProcessState {
    pub(crate) name: String,
    pub(crate) host: Option<&'static Host>,
    pub(crate) status: Status,
    pub(crate) output: [Vec<u8>; 2],
}

pub(crate) struct World {
    pub(crate) now: Duration,
    /// The monotonic clock's value when `now` was zero.
    pub(crate) origin: Duration,
    pub(crate) random: StdRng,
    pub(crate) trace: DefaultHasher,
    pub(crate) network: Network,
    pub(crate) processes: Vec<ProcessState>,
    /// The process of the next thread that starts, if that is not its parent's.
    pub(crate) next_process: Option<usize>,
    /// The process that has opened each file.
    pub(crate) files: BTreeMap<RawFd, usize>,
    pub(crate) living: Vec<libc::pthread_t>,
    waiting: Vec<Waiting>,
    /// The indices in `waiting` of the threads that can run. It is kept for its allocation.
    ready: Vec<usize>,
    readiness: Readiness,
    /// Whether the running thread was chosen with a readable file.
    pub(crate) has_events: bool,
}

pub(crate) struct Thread {
    world: &'static Mutex<World>,
    pub(crate) process: usize,
    pub(crate) free_lists: &'static FreeLists,
    has_turn: Signal,
    /// Either all threads of a world have one, or none does.
    pub(crate) context: Option<&'static Context>,
}

/// A binary semaphore between kernel threads.
#[derive(Default)]
pub(crate) struct Signal(AtomicU32);

impl Signal {
    pub(crate) fn give(&self) {
        self.0.store(1, Ordering::Release);
        futex::wake(&self.0, futex::Flags::PRIVATE, 1).expect("the word is valid");
    }

    pub(crate) fn take(&self) {
        while self.0.swap(0, Ordering::Acquire) == 0 {
            futex::wait(&self.0, futex::Flags::PRIVATE, 0, None).ok();
        }
    }
}

pub(crate) fn create_world(seed: u64, has_contexts: bool) {
    let real = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    let world = Box::leak(Box::new(Mutex::new(World {
        now: Duration::ZERO,
        origin: real.try_into().expect("the time is positive"),
        random: StdRng::seed_from_u64(seed),
        trace: DefaultHasher::new(),
        network: Network::default(),
        processes: vec![ProcessState::default()],
        next_process: None,
        files: BTreeMap::new(),
        living: Vec::new(),
        waiting: Vec::new(),
        ready: Vec::new(),
        readiness: Readiness::default(),
        has_events: false,
    })));
    CREATOR.set(Some(Creator(world)));
    CURRENT.set(Some(Thread::new(world, Box::leak(Box::new(FreeLists::new())), 0, has_contexts)));
}

impl Thread {
    fn new(
        world: &'static Mutex<World>,
        free_lists: &'static FreeLists,
        process: usize,
        has_context: bool,
    ) -> &'static Self {
        let context = has_context.then(Context::new);
        Box::leak(Box::new(Self {
            world,
            process,
            free_lists,
            has_turn: Signal::default(),
            context,
        }))
    }

    pub(crate) fn world(&self) -> MutexGuard<'static, World> {
        locked(self.world)
    }

    pub(crate) fn host(&self) -> Option<&'static Host> {
        self.world().processes[self.process].host
    }

    /// Registers a new thread, which has to call [`Self::begin`].
    pub(crate) fn child(&self) -> &'static Self {
        let mut world = self.world();
        let process = world.next_process.take().unwrap_or(self.process);
        let thread = Self::new(self.world, self.free_lists, process, self.context.is_some());
        world.enqueue(thread, Wait::Nothing, Duration::MAX);
        thread
    }

    pub(crate) fn begin(&'static self) {
        CURRENT.set(Some(self));
        match self.context {
            // SAFETY: the thread is the current one, and begins once.
            Some(context) => unsafe { context.lend() },
            None => self.has_turn.take(),
        }
    }

    pub(crate) fn end(&self, id: libc::pthread_t) {
        let mut world = self.world();
        world.living.retain(|other| *other != id);
        let next = world.next();
        drop(world);
        CURRENT.set(None);
        match self.context.zip(next.context) {
            // SAFETY: this thread has begun and runs, and the other was waiting.
            Some((own, next)) => unsafe { own.leave(next) },
            None => next.has_turn.give(),
        }
    }

    /// Lets other threads run. Returns whether the timeout has passed.
    pub(crate) fn wait(&'static self, wait: Wait, timeout: Duration) -> bool {
        let mut world = self.world();
        let deadline = world.now.saturating_add(timeout);
        world.enqueue(self, wait, deadline);
        let next = world.next();
        drop(world);
        if !std::ptr::eq(next, self) {
            if let Some((own, next)) = self.context.zip(next.context) {
                // SAFETY: this thread runs, and the other was waiting.
                unsafe { own.switch(next) };
            } else {
                next.has_turn.give();
                self.has_turn.take();
            }
        }
        self.world().now >= deadline
    }
}

impl World {
    /// Wakes up to `limit` threads that wait on the word, and returns their number.
    pub(crate) fn wake(&mut self, word: *const AtomicU32, limit: usize) -> usize {
        let waits = |entry: &&mut Waiting| matches!(entry.wait, Wait::Futex(own, _) if std::ptr::eq(own, word));
        let mut woken = 0;
        for entry in self.waiting.iter_mut().filter(waits).take(limit) {
            entry.wait = Wait::Nothing;
            woken += 1;
        }
        woken
    }

    pub(crate) fn set_paused(&mut self, process: usize, is_paused: bool) {
        let status = &mut self.processes[process].status;
        if *status != Status::Killed {
            *status = if is_paused { Status::Paused } else { Status::Running };
            let own = self.waiting.iter_mut().filter(|entry| entry.thread.process == process);
            own.for_each(|entry| entry.is_running = !is_paused);
        }
    }

    /// Returns the process's open files.
    pub(crate) fn kill(&mut self, process: usize) -> Vec<RawFd> {
        self.processes[process].status = Status::Killed;
        self.waiting.retain(|entry| entry.thread.process != process);
        let own = self.files.iter().filter(|(_, owner)| **owner == process);
        let files: Vec<RawFd> = own.map(|(fd, _)| *fd).collect();
        files.iter().for_each(|fd| self.forget_file(*fd));
        files
    }

    pub(crate) fn forget_file(&mut self, fd: RawFd) {
        self.files.remove(&fd);
        self.network.sockets.remove(&fd);
        self.readiness.forget(fd);
    }

    fn enqueue(&mut self, thread: &'static Thread, wait: Wait, deadline: Duration) {
        if let Wait::Readable(fd) = wait {
            self.readiness.watch(fd);
        }
        let is_running = self.processes[thread.process].status == Status::Running;
        self.waiting.push(Waiting { thread, is_running, wait, deadline, is_readable: false });
    }

    /// Chooses the next thread, after advancing time until there is one.
    fn next(&mut self) -> &'static Thread {
        self.now += TURN;
        let mut must_poll = true;
        loop {
            if self.network.deliver(self.now) || must_poll {
                self.poll_files();
            }
            must_poll = false;
            let mut next = self.network.next_arrival().unwrap_or(Duration::MAX);
            self.ready.clear();
            for (index, entry) in self.waiting.iter().enumerate() {
                if entry.is_running {
                    next = next.min(entry.deadline);
                    if self.is_ready(entry) {
                        self.ready.push(index);
                    }
                }
            }
            if !self.ready.is_empty() {
                let index = self.ready[self.random.random_range(..self.ready.len())];
                (self.now, index).hash(&mut self.trace);
                let chosen = self.waiting.remove(index);
                self.has_events = chosen.is_readable;
                return chosen.thread;
            }
            must_poll |= next > self.now + MAX_JUMP;
            self.now = next.min(self.now + MAX_JUMP);
        }
    }

    fn is_ready(&self, entry: &Waiting) -> bool {
        entry.deadline <= self.now
            || match entry.wait {
                Wait::Nothing => true,
                Wait::Deadline => false,
                Wait::Readable(_) => entry.is_readable,
                Wait::Futex(word, value) => word.load(Ordering::Relaxed) != value,
                Wait::Exit(id) => !self.living.contains(&id),
            }
    }

    fn poll_files(&mut self) {
        self.readiness.poll(|fd| {
            let mut is_awaited = false;
            for entry in &mut self.waiting {
                if matches!(entry.wait, Wait::Readable(own) if own == fd) {
                    entry.is_readable = true;
                    is_awaited = true;
                }
            }
            is_awaited
        });
    }
}
