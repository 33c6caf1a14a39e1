//! Flushes a file in the background while it is written, so that the final sync is short. This
//! gives no durability by itself. The kernel reports a write error only once, so a caller that
//! syncs through a descriptor opened later must also check here.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

/// Bytes after which it is worth a sync. Less than this is left to the end.
const STEP: u64 = 16 * 1024 * 1024;

/// How to sync: a file, or all of its file system.
type How = fn(&File) -> rustix::io::Result<()>;

/// The thread that syncs. It ends with this.
pub(crate) struct Writeback {
    path: PathBuf,
    sync: How,
    since: u64,
    thread: Option<(SyncSender<()>, JoinHandle<io::Result<()>>)>,
}

impl Writeback {
    /// For the file at this path.
    pub(crate) const fn file(path: PathBuf) -> Self {
        Self { path, sync: |file| rustix::fs::fdatasync(file), since: 0, thread: None }
    }

    /// For the file system that this path is on.
    pub(crate) const fn file_system(path: PathBuf) -> Self {
        Self { path, sync: |file| rustix::fs::syncfs(file), since: 0, thread: None }
    }

    /// Learns that so many bytes more have been written.
    pub(crate) fn wrote(&mut self, bytes: usize) {
        self.since += bytes as u64;
        if self.since < STEP {
            return;
        }
        self.since = 0;
        if self.thread.is_none() {
            self.thread = self
                .start()
                .inspect_err(|error| tracing::debug!(%error, "cannot start background writeback"))
                .ok();
        }
        if let Some((wake, _)) = &self.thread {
            // One that is still at it is not waited for: the next step comes soon.
            let _at_it = wake.try_send(());
        }
    }

    /// Waits for what is being synced; an error if something of it was lost.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        let Some((wake, thread)) = self.thread.take() else { return Ok(()) };
        drop(wake);
        thread.join().unwrap_or_else(|_died| {
            Err(io::Error::other("the sync thread terminated unexpectedly"))
        })
    }

    fn start(&self) -> io::Result<(SyncSender<()>, JoinHandle<io::Result<()>>)> {
        let (file, sync) = (File::open(&self.path)?, self.sync);
        let (wake, woken) = sync_channel(0);
        let thread =
            std::thread::Builder::new().name("write-behind".to_owned()).spawn(move || {
                let mut synced = Ok(());
                while woken.recv().is_ok() {
                    let again = sync(&file).map_err(io::Error::from);
                    synced = synced.and(again);
                }
                synced
            })?;
        Ok((wake, thread))
    }
}

impl Drop for Writeback {
    fn drop(&mut self) {
        if let Some((wake, thread)) = self.thread.take() {
            drop(wake);
            // It only syncs, and a thread that died has nothing to say.
            let _ended = thread.join();
        }
    }
}
