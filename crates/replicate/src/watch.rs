//! Has the kernel report the next write to a volume.
//!
//! A report is only a hint, and costs nothing while nothing is written. Polling finds what it misses: writes through a
//! memory map or asynchronous I/O, and writes to directories beyond the limits here.
//!
//! One fanotify mark covers all subvolumes of a btrfs pool. Anything else takes an inotify watch for each directory.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::task::Waker;

use flocker_base::VolumeId;
use flocker_base::sync::locked;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, pipe_with};

use crate::error::{BackendError, Result};

mod directories;
mod subvolumes;

/// The pause after each read of the kernel's queue. The kernel merges the events of a busy writer meanwhile.
const PAUSE: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

/// A place where a volume's files are written.
#[derive(Debug)]
pub(crate) enum Place {
    /// A directory with all that is below it.
    Tree(PathBuf),
    /// The subvolume with this number, in a pool for which [`Watcher::covers_pool`] holds.
    Subvolume(u64),
}

/// What the kernel names in an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Key {
    Directory(i32),
    Subvolume(u64),
}

/// Watches the volumes of one backend. It starts a thread when it is first used, which ends with it.
#[derive(Debug, Default)]
pub(crate) struct Watcher(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    waiting: HashMap<VolumeId, (Waker, Vec<Key>)>,
    volumes: HashMap<Key, VolumeId>,
    inotify: Option<Queue>,
    /// A refusal is remembered: it depends on the kernel and on how the pool is mounted.
    fanotify: Option<io::Result<Queue>>,
}

impl Watcher {
    /// Whether writes to the subvolumes of the btrfs at this path are reported. Pass the same path each time.
    pub(crate) fn covers_pool(&self, pool: &Path) -> bool {
        let open = || {
            let queue = subvolumes::open(pool).and_then(|fd| self.listen(fd, subvolumes::read));
            queue.inspect_err(|error| tracing::debug!(%error, "cannot watch the whole pool"))
        };
        locked(&self.0).fanotify.get_or_insert_with(open).is_ok()
    }

    /// Wakes once, at the next write to one of these places. Replaces what was asked for the volume before.
    pub(crate) fn watch(&self, volume: VolumeId, places: &[Place], waker: Waker) -> Result<()> {
        let mut keys = Vec::new();
        let mut paths = Vec::new();
        for place in places {
            match place {
                Place::Tree(top) => paths.extend(directories::list(top)),
                Place::Subvolume(id) => keys.push(Key::Subvolume(*id)),
            }
        }
        let mut state = locked(&self.0);
        state.forget(volume);
        if !paths.is_empty() && state.inotify.is_none() {
            let queue = directories::open().and_then(|fd| self.listen(fd, directories::read));
            state.inotify =
                Some(queue.map_err(|error| BackendError::io("watch", &paths[0], error))?);
        }
        if let Some(queue) = &state.inotify {
            let allowed = directories::allowance().saturating_sub(state.volumes.len());
            let added = paths.iter().filter_map(|path| directories::add(&queue.fd, path).ok());
            keys.extend(added.take(allowed).map(Key::Directory));
        }
        state.volumes.extend(keys.iter().map(|key| (*key, volume)));
        state.waiting.insert(volume, (waker, keys));
        Ok(())
    }

    fn listen(&self, fd: OwnedFd, read: fn(&OwnedFd) -> Vec<Key>) -> io::Result<Queue> {
        let (stopped, stop) = pipe_with(PipeFlags::CLOEXEC)?;
        let queue = Queue { fd: Arc::new(fd), _stop: stop };
        let fd = Arc::clone(&queue.fd);
        let state = Arc::downgrade(&self.0);
        std::thread::Builder::new().name("watch-writes".to_owned()).spawn(move || {
            let mut fds = [PollFd::new(&stopped, PollFlags::IN), PollFd::new(&*fd, PollFlags::IN)];
            while let Ok(_) | Err(Errno::INTR) = poll(&mut fds, None) {
                let Some(state) = state.upgrade() else { return };
                for key in read(&fd) {
                    locked(&state).report(key);
                }
                drop(state);
                let _interrupted = poll(&mut fds[..1], Some(&PAUSE));
            }
        })?;
        Ok(queue)
    }
}

impl State {
    fn report(&mut self, key: Key) {
        let volume = self.volumes.get(&key).copied();
        if let Some(waker) = volume.and_then(|volume| self.forget(volume)) {
            waker.wake();
        }
    }

    fn forget(&mut self, volume: VolumeId) -> Option<Waker> {
        let (waker, keys) = self.waiting.remove(&volume)?;
        for key in keys {
            self.volumes.remove(&key);
            if let (Key::Directory(watch), Some(queue)) = (key, &self.inotify) {
                directories::remove(&queue.fd, watch);
            }
        }
        Some(waker)
    }
}

/// A queue of the kernel's events that a thread reads.
#[derive(Debug)]
struct Queue {
    fd: Arc<OwnedFd>,
    /// Closing this wakes the thread, which then finds its state gone.
    _stop: OwnedFd,
}

#[cfg(test)]
pub(crate) mod tests {
    use std::process::Command;
    use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
    use std::task::Wake;
    use std::time::Duration;

    use super::*;

    /// Collects the names of the wakers that were woken.
    pub(crate) struct Reports(SyncSender<&'static str>, Receiver<&'static str>);

    struct Named(&'static str, SyncSender<&'static str>);

    impl Wake for Named {
        fn wake(self: Arc<Self>) {
            self.1.send(self.0).expect("the test listens");
        }
    }

    impl Reports {
        pub(crate) fn new() -> Self {
            let (sender, receiver) = sync_channel(16);
            Self(sender, receiver)
        }

        pub(crate) fn waker(&self, name: &'static str) -> Waker {
            Arc::new(Named(name, self.0.clone())).into()
        }

        pub(crate) fn next(&self) -> &'static str {
            self.1.recv_timeout(Duration::from_secs(60)).expect("a write is reported")
        }
    }

    /// Runs a script as a service would: in another process.
    pub(crate) fn run_in(directory: &Path, script: &str) {
        let status = Command::new("sh").args(["-ec", script]).current_dir(directory).status();
        assert!(status.expect("starts").success(), "{script}");
    }

    #[test]
    fn the_next_write_to_a_tree_is_reported_once_and_a_read_is_not() {
        let top = tempfile::tempdir().expect("a directory");
        run_in(top.path(), "mkdir -p one/a/b two; echo x > one/a/b/file");
        let watcher = Watcher::default();
        let reports = Reports::new();
        let watch = |id, name| {
            let places = [Place::Tree(top.path().join(name))];
            let volume = VolumeId::from_bytes([id; 16]);
            watcher.watch(volume, &places, reports.waker(name)).expect("watches");
        };
        for write in ["echo y >> file", "mv file other", "mkdir new", "touch new/x", "rm other"] {
            watch(1, "one");
            watch(2, "two");
            run_in(top.path(), "ls -R one > /dev/null; echo x > two/a; echo x > two/b");
            assert_eq!(reports.next(), "two");
            run_in(&top.path().join("one/a/b"), write);
            assert_eq!(reports.next(), "one", "{write}");
        }
        assert!(locked(&watcher.0).volumes.is_empty(), "no watch is left");
    }
}
