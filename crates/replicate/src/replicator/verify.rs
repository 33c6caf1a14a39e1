//! Verifies replicas by reading them whole, at a limited rate. A snapshot is not pruned while it is
//! being read.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Clock, StoreId, VolumeId};
use tokio_util::sync::CancellationToken;

use super::{Inner, Replicator};
use crate::backend::Backend;
use crate::error::BackendError;
use crate::file_tree::{Pace, Sound, Tree};
use crate::model::Guid;
use crate::session::{SessionError, blocking};
use crate::wal;

/// Under whose name snapshots are kept that are being read: no replica's.
const READERS: StoreId = StoreId::from_bytes([1; 16]);
/// Longest pause at a time, so that the end of an agent does not wait for it.
const NAP_MILLIS: u64 = 100;

/// How a whole copy is read.
#[derive(Clone, Debug)]
pub struct Reading {
    /// At most so many bytes a second.
    pub bytes_a_second: u64,
    /// Ends it.
    pub stop: CancellationToken,
}

/// A snapshot that is not pruned here while this lives.
#[derive(Debug)]
pub struct BeingRead(Arc<Inner>, (VolumeId, Guid));

impl Drop for BeingRead {
    fn drop(&mut self) {
        let mut read = locked(&self.0.read);
        if let Some(at) = read.iter().position(|it| *it == self.1) {
            read.swap_remove(at);
        }
    }
}

impl Inner {
    fn keep(self: &Arc<Self>, volume: VolumeId, snapshot: Guid) -> BeingRead {
        locked(&self.read).push((volume, snapshot));
        BeingRead(Arc::clone(self), (volume, snapshot))
    }

    /// The snapshots of a volume that are being read, as pruning has to know them.
    pub(super) fn being_read(&self, volume: VolumeId) -> Option<(StoreId, Vec<Guid>)> {
        let read = locked(&self.read);
        let of = read.iter().filter(|(of, _)| *of == volume).map(|(_, guid)| *guid);
        Some((READERS, of.collect::<Vec<_>>())).filter(|(_, guids)| !guids.is_empty())
    }
}

impl Replicator {
    /// Keeps a snapshot from being pruned here for as long as it is being read, or is to be.
    #[must_use]
    pub fn keep(&self, volume: VolumeId, snapshot: Guid) -> BeingRead {
        self.inner.keep(volume, snapshot)
    }

    /// Whether a snapshot of this volume is being read, or is to be.
    #[must_use]
    pub fn is_read(&self, volume: VolumeId) -> bool {
        self.inner.being_read(volume).is_some()
    }

    /// Reads all of a snapshot that is held here. Ends early if told to.
    ///
    /// # Errors
    /// What cannot be read ([`BackendError::is_damage`]), or what the backend said.
    pub async fn check(
        &self,
        volume: VolumeId,
        snapshot: Guid,
        reading: Reading,
    ) -> Result<Sound, BackendError> {
        self.read_all(volume, snapshot, reading, move |backend, pace| {
            backend.check(volume, snapshot, pace)
        })
        .await
    }

    /// Puts right what cannot be read of it, see [`Backend::mend`].
    ///
    /// # Errors
    /// What either side says.
    pub async fn mend(
        &self,
        volume: VolumeId,
        snapshot: Guid,
        good: impl Fn() -> Result<Box<dyn Tree>, BackendError> + Send + 'static,
        reading: Reading,
    ) -> Result<Option<u64>, BackendError> {
        self.read_all(volume, snapshot, reading, move |backend, pace| {
            backend.mend(volume, snapshot, &good, pace)
        })
        .await
    }

    /// Writes a snapshot that is held here into a new folder, with the shipped log that continues it. It is kept until
    /// that is done, also if nobody waits.
    ///
    /// # Errors
    /// What the backend said.
    pub async fn export(
        &self,
        volume: VolumeId,
        snapshot: Guid,
        into: PathBuf,
    ) -> Result<(), BackendError> {
        let inner = Arc::clone(&self.inner);
        let done = blocking(&self.inner.backend, move |backend| {
            let _kept = inner.keep(volume, snapshot);
            let log = backend.shipped_log(volume)?.map(|spool| spool.load(snapshot)).transpose()?;
            backend.export(volume, snapshot, &into)?;
            log.map_or(Ok(()), |log| wal::write_into(&into, log.into_iter().map(Ok)))
        });
        done.await.map_err(of_backend)
    }

    async fn read_all<T: Send + 'static>(
        &self,
        volume: VolumeId,
        snapshot: Guid,
        reading: Reading,
        work: impl FnOnce(&dyn Backend, Pace<'_>) -> Result<T, BackendError> + Send + 'static,
    ) -> Result<T, BackendError> {
        let _kept = self.inner.keep(volume, snapshot);
        let clock = Arc::clone(&self.inner.clock);
        let done = blocking(&self.inner.backend, move |backend| {
            let (began, mut read) = (clock.boot(), 0_u64);
            work(backend, &mut |bytes| {
                read = read.saturating_add(bytes);
                wait(&*clock, began, read, &reading)
            })
        });
        done.await.map_err(of_backend)
    }
}

fn of_backend(error: SessionError) -> BackendError {
    match error {
        SessionError::Backend(error) => error,
        other => BackendError::io("read", "a snapshot", io::Error::other(other.to_string())),
    }
}

/// Waits until so many bytes may have been read.
fn wait(clock: &dyn Clock, began: BootTime, read: u64, reading: &Reading) -> io::Result<()> {
    let millis = u128::from(read) * 1000 / u128::from(reading.bytes_a_second.max(1));
    let due = began + std::time::Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX));
    loop {
        if reading.stop.is_cancelled() {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "it was cancelled"));
        }
        let left = due.saturating_since(clock.boot());
        if left.is_zero() {
            return Ok(());
        }
        let nap = u64::try_from(left.as_millis()).unwrap_or(u64::MAX).clamp(1, NAP_MILLIS);
        std::thread::park_timeout(std::time::Duration::from_millis(nap));
    }
}
