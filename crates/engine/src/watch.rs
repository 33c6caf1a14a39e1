//! One running service: its holds, its signals, and the watch that notices its end.
//!
//! The leader is reaped last, for while it is there no one else can get the group's number.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flocker_base::{BootTime, Clock};
use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions};
use rustix::time::Timespec;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;

use super::cgroup::Cgroup;
use super::docker::shim::UNKNOWN_EXIT;
use super::health::{self, Health};
use super::holds::Holds;
use super::process::Inner;
use super::process_tree::Family;
use super::record::Record;
use super::{Ended, EngineError, Exit, Hold, Instance, ProcessGroup, Stop};

/// The interval of polling for an exit, if the process cannot be waited for.
const EXIT_POLL: Duration = Duration::from_millis(500);
/// Between two looks at a group that is being stopped.
const FREEZE_LOOK: Duration = Duration::from_micros(200);
/// Between two looks whether a container that is to stop is empty.
const STILL_LOOK: Duration = Duration::from_millis(1);
/// What is left of a group when its leader has ended gets this long to go.
const REST_LIMIT: Duration = Duration::from_secs(5);

pub(super) struct Running {
    pub(super) record: Record,
    /// Its address and the time of its start, which `docker start` renews. A stop counts as a change.
    pub(super) run: watch::Sender<(SocketAddr, BootTime)>,
    /// Whether the record's file is still this instance's. It is locked while that is rewritten.
    pub(super) is_recorded: Mutex<bool>,
    handle: OwnedFd,
    /// Where its container is, if it attends one: frozen in its place, for the attendant's output
    /// must not stop.
    container: Option<Cgroup>,
    family: Mutex<Family>,
    holds: Mutex<Holds>,
    pub(super) asked: AtomicBool,
    pub(super) has_been_ready: AtomicBool,
    pub(super) health: watch::Sender<Health>,
    /// Held while its health check runs, and to keep that from running.
    pub(super) checking: Arc<tokio::sync::Mutex<()>>,
    pub(super) exit: watch::Sender<Option<Exit>>,
}

impl Running {
    /// With the control group that it is in, if it is in one.
    pub(super) fn new(record: Record, handle: OwnedFd, cgroup: Option<Cgroup>) -> Self {
        let health = Health::at_first(record.check());
        let boxed = cgroup.as_ref().filter(|_| record.launch.container.is_some());
        Self {
            container: boxed.map(Cgroup::container_box),
            family: Mutex::new(Family::new(record.group(), cgroup)),
            run: watch::Sender::new((record.address, record.started)),
            is_recorded: Mutex::new(true),
            record,
            handle,
            holds: Mutex::default(),
            asked: AtomicBool::new(false),
            has_been_ready: AtomicBool::new(false),
            health: watch::Sender::new(health),
            checking: Arc::default(),
            exit: watch::Sender::new(None),
        }
    }

    /// Takes the process over if it is proven to be the recorded one. The handle comes first, so
    /// that what is proven is what is held. One found frozen was frozen for its lease, as far as
    /// anyone knows.
    pub(super) fn adopt(record: Record, cgroup: Option<Cgroup>) -> Option<Self> {
        let handle = Self::handle(record.pid).ok()?;
        let group = record.group();
        if !group.leader_stands() || group.is_gone() {
            return None;
        }
        let mut running = Self::new(record, handle, cgroup);
        running.holds = Mutex::new(Holds::in_doubt());
        if running.is_frozen() {
            running.hold_for_lease();
            // Whoever stopped them, all are to run on together.
            drop(running.family().learn());
        }
        Some(running)
    }

    /// It was found frozen: it does not run on before its lease is known to stand.
    pub(super) fn hold_for_lease(&self) {
        self.holds().add(Hold::Lease);
    }

    pub(super) fn handle(pid: u32) -> io::Result<OwnedFd> {
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
        Ok(rustix::process::pidfd_open(pid, PidfdFlags::NONBLOCK)?)
    }

    /// Waits for the child to end and takes its status; anyone else's child tells nothing.
    pub(super) fn reap(handle: &OwnedFd) -> Ended {
        loop {
            let id = WaitId::PidFd(handle.as_fd());
            match rustix::process::waitid(id, WaitIdOptions::EXITED) {
                Ok(Some(status)) => {
                    let code = status.exit_status().map(Ended::Code);
                    let signal = || status.terminating_signal().map(Ended::Signal);
                    return code.or_else(signal).unwrap_or(Ended::Unknown);
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(rustix::io::Errno::AGAIN) => look_again(FREEZE_LOOK * 5),
                _ => return Ended::Unknown,
            }
        }
    }

    fn group(&self) -> ProcessGroup {
        self.record.group()
    }

    fn family(&self) -> MutexGuard<'_, Family> {
        self.family.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn holds(&self) -> MutexGuard<'_, Holds> {
        self.holds.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn instance(&self) -> Instance {
        let launch = &self.record.launch;
        let holds = self.holds().clone();
        let (address, started) = *self.run.borrow();
        Instance {
            service: launch.service,
            volume: launch.volume,
            epoch: launch.epoch,
            pid: self.record.pid,
            start_ticks: self.record.start_ticks,
            address,
            started,
            frozen: !holds.are_none() || (self.is_fenced() && self.is_frozen()),
            to_resume: holds.to_resume(),
            one_of: launch.one_of,
            wanted_as: launch.wanted_as.clone(),
            unhealthy: matches!(*self.health.borrow(), Health::Bad(_)),
            may_take: self.record.check().map(health::start_limit).unwrap_or_default(),
        }
    }

    /// Whether the guard may freeze it. Only then is it worth asking the kernel.
    pub(super) const fn is_fenced(&self) -> bool {
        self.record.launch.one_of.is_none()
    }

    fn refused(&self, action: &'static str) -> impl FnOnce(io::Error) -> EngineError + use<> {
        let service = self.record.launch.service;
        move |source| EngineError::System { action, service, source }
    }

    /// Kills its processes. Blocks for some milliseconds if they are in no control group.
    pub(super) fn kill(&self, action: &'static str) -> Result<(), EngineError> {
        self.family().kill().map_err(self.refused(action))
    }

    /// Begins to freeze it, or lets it run on.
    fn hold_still(&self, action: &'static str, still: bool) -> Result<(), EngineError> {
        let held = match &self.container {
            Some(container) if still => container.freeze(),
            Some(container) => container.thaw(),
            None if still => self.family().stop(),
            None => self.family().release(),
        };
        held.map_err(self.refused(action))
    }

    /// Whether all of it stands still that was told to.
    fn stands(&self) -> bool {
        let looked = || self.family().is_still().unwrap_or(false);
        self.container.as_ref().map_or_else(looked, Cgroup::is_frozen)
    }

    fn is_frozen(&self) -> bool {
        self.container.as_ref().map_or_else(|| self.group().is_frozen(), Cgroup::is_frozen)
    }

    /// Blocks for up to the limit, mostly for less than a millisecond. Meanwhile nobody learns what runs
    /// here, so the clock ends it and not a number of looks: on a busy machine each may take long.
    pub(super) fn freeze(
        &self,
        hold: Hold,
        limit: Duration,
        clock: &dyn Clock,
    ) -> Result<(), EngineError> {
        let until = clock.boot() + limit;
        let mut holds = self.holds();
        holds.add(hold);
        self.hold_still("freeze", true)?;
        loop {
            if self.stands() {
                return Ok(());
            }
            if clock.boot() >= until {
                break;
            }
            look_again(FREEZE_LOOK);
        }
        let (service, pid) = (self.record.launch.service, self.record.pid);
        Err(EngineError::Stuck { service, pid, action: "freeze", within: limit })
    }

    pub(super) fn thaw(&self, hold: Hold) -> Result<(), EngineError> {
        let mut holds = self.holds();
        self.lift(&mut holds, hold)
    }

    pub(super) fn hand_over(&self) {
        self.holds().hand_over();
    }

    pub(super) fn resumed(&self, stop: Stop) {
        self.holds().resumed(stop);
    }

    fn lift(&self, holds: &mut Holds, hold: Hold) -> Result<(), EngineError> {
        if holds.lift(hold) { self.hold_still("thaw", false) } else { Ok(()) }
    }

    /// Blocks until none of its killed processes is left, within a bound.
    fn is_rest_gone(&self, clock: &dyn Clock) -> bool {
        const LOOK: Duration = Duration::from_millis(2);
        let (group, until) = (self.group(), clock.boot() + REST_LIMIT);
        loop {
            if self.family().is_gone() {
                return true;
            }
            if clock.boot() >= until {
                break;
            }
            group.signal(Signal::KILL).ok();
            look_again(LOOK);
        }
        tracing::error!(
            service = %group.service, pid = group.leader,
            "a killed process of the service is stuck in the kernel: its volume is in use until \
             it exits"
        );
        false
    }

    /// Asks the service to end; false if it may not run on to do so.
    pub(super) fn ask_to_end(&self) -> Result<bool, EngineError> {
        let mut holds = self.holds();
        self.asked.store(true, Ordering::Release);
        if holds.has(Hold::Lease) {
            return Ok(false);
        }
        self.group().signal(Signal::TERM).map_err(self.refused("stop"))?;
        self.lift(&mut holds, Hold::Snapshot)?;
        Ok(true)
    }

    /// Waits for the end at most this long. Cancel safe.
    pub(super) async fn ended(&self, limit: Duration) -> Option<Exit> {
        tokio::time::timeout(limit, self.has_ended()).await.ok()
    }

    /// Waits until no process of it is left. Cancel safe.
    pub(super) async fn until_still(&self) {
        let emptied = async {
            if self.container.is_none() {
                return std::future::pending().await;
            }
            while !self.is_still() {
                tokio::time::sleep(STILL_LOOK).await;
            }
        };
        tokio::select! {
            () = emptied => {}
            _exit = self.has_ended() => {}
        }
    }

    /// Whether nothing of it can run at this moment.
    pub(super) fn is_still(&self) -> bool {
        // What cannot be read says nothing.
        let is_empty = |pids: Vec<_>| pids.is_empty();
        self.exit.borrow().is_some()
            || self.container.as_ref().is_some_and(|container| container.pids().is_ok_and(is_empty))
    }

    /// Cancel safe.
    pub(super) async fn has_ended(&self) -> Exit {
        let mut exit = self.exit.subscribe();
        loop {
            if let Some(exit) = exit.borrow_and_update().clone() {
                return exit;
            }
            if exit.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}

/// The watcher's whole life. Aborted, it leaves the service running and its record in place.
pub(super) async fn until_gone(inner: Arc<Inner>, running: Arc<Running>) {
    wait_for_exit(&running).await;
    let how = loop {
        let (shared, ended) = (Arc::clone(&inner), Arc::clone(&running));
        let gone = tokio::task::spawn_blocking(move || {
            if let Err(e) = ended.kill("kill the remaining processes of") {
                tracing::warn!("{e}");
            }
            shared.kill_strays(&ended);
            let enclosed = shared.cgroup(&ended);
            let gone = ended.is_rest_gone(&*shared.clock) && enclosed.is_none_or(|c| c.is_empty());
            gone.then(|| Running::reap(&ended.handle))
        });
        match gone.await {
            Ok(Some(how)) => break how,
            Ok(None) => {}
            Err(e) => tracing::error!("cannot scan for the service's remaining processes: {e}"),
        }
    };
    let launch = &running.record.launch;
    let asked = running.asked.load(Ordering::Acquire);
    let exit = Exit {
        service: launch.service,
        volume: launch.volume,
        epoch: launch.epoch,
        pid: running.record.pid,
        how: if launch.container.is_some() { of_container(how, asked) } else { how },
        asked,
    };
    inner.has_ended(&running, exit);
}

/// The shim exits with Docker's code, which is 128 plus the signal if one ended the container. If the
/// guard killed the shim itself, the container has no result.
const fn of_container(how: Ended, asked: bool) -> Ended {
    match how {
        Ended::Signal(signal) if !asked || signal == UNKNOWN_EXIT.as_raw() => Ended::Unknown,
        Ended::Code(code @ 129..=192) => Ended::Signal(code - 128),
        how => how,
    }
}

/// The handle becomes readable when the leader ends.
async fn wait_for_exit(running: &Running) {
    match running.handle.try_clone().and_then(readable_fd) {
        Ok(handle) => drop(handle.readable().await),
        Err(e) => {
            tracing::warn!("cannot wait on a process handle, polling instead: {e}");
            while !running.group().is_gone() {
                tokio::time::sleep(EXIT_POLL).await;
            }
        }
    }
}

#[expect(unsafe_code, reason = "tokio has no safe way to wait for a process handle")]
pub(super) fn readable_fd(handle: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` is open, and the same file, for as long as it lives, and the `AsyncFd`
    // owns this one.
    Ok(unsafe { AsyncFd::register_with_interest(handle, Interest::READABLE) }?)
}

pub(super) fn look_again(after: Duration) {
    let pause = Timespec { tv_sec: 0, tv_nsec: i64::from(after.subsec_nanos()) };
    let _ = rustix::thread::nanosleep(&pause);
}
