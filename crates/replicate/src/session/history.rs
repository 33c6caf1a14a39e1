//! A session that copies one earlier snapshot, or the tip of a branch, to a node that asks for it.
//!
//! ```text
//!   receiver                              holder
//!   hello(history), have(bases) ────────►
//!                               ◄──────── offer
//!   want ───────────────────────────────►
//!                               ◄──────── data ... end(checksum)
//!   ack (durable) ──────────────────────►
//! ```
//!
//! It needs no lease, because it changes no node's newest snapshot. A stream that is cut begins again.

use std::io::{self, Read};
use std::sync::Arc;

use flocker_base::{Epoch, VolumeId};
use tokio_util::sync::CancellationToken;

use super::receive::{Admit, take_content};
use super::send::{Right, send_one};
use super::wire::{HAVE_MAX, Link, Message, Purpose, VERSION, unexpected};
use super::{SessionError, Source, blocking};
use crate::backend::Backend;
use crate::backend::history::Destination;
use crate::error::BackendError;
use crate::model::{Ancestor, Guid, SnapshotInfo, StreamHeader, UNKNOWN_LENGTH};
use crate::space::PoolSpace;
use crate::transport::Stream;

/// The pool is measured after so many bytes. That is well within the margin between low space and thinning.
const MEASURE_EVERY: usize = 16 * 1024 * 1024;

/// Asks for a snapshot as changes to one of `bases`, the best first, and returns the holder's offer.
pub(crate) async fn ask<S: Stream>(
    link: &mut Link<S>,
    backend: &dyn Backend,
    snapshot: &SnapshotInfo,
    bases: &[Ancestor],
) -> Result<StreamHeader, SessionError> {
    let hello = Message::Hello {
        version: VERSION,
        purpose: Purpose::History(snapshot.guid),
        volume: snapshot.volume,
        epoch: Epoch::ZERO,
        backend: backend.name().to_owned(),
    };
    link.send(&hello).await?;
    let held = bases.iter().take(HAVE_MAX).copied().collect();
    if let Err(error) = link.send(&Message::Have { held, partial: None }).await {
        return Err(link.reason_for(error).await);
    }
    let doing = "waiting for an offer";
    match link.message(link.config().commit, doing).await? {
        Message::Offer(header)
            if header.snapshot.volume == snapshot.volume
                && header.snapshot.ancestor() == snapshot.ancestor() =>
        {
            Ok(*header)
        }
        other => Err(unexpected(&other, doing)),
    }
}

/// Takes the stream that was offered.
pub(crate) async fn take<S: Stream>(
    link: &mut Link<S>,
    backend: &Arc<dyn Backend>,
    header: StreamHeader,
    to: Destination,
) -> Result<(), SessionError> {
    let Ancestor { guid, head } = header.snapshot.ancestor();
    let asked = header.clone();
    let owner = Arc::clone(backend);
    let prepare = move |backend: &dyn Backend| {
        require_room(&*storage_of(&owner, asked.snapshot.volume), expected_bytes(&asked))?;
        backend.resume_token(&asked)
    };
    let token = blocking(backend, prepare).await?;
    link.send(&Message::Want { offset: 0, token }).await?;
    let stream = header.clone();
    let backend = Arc::clone(backend);
    let store = move |input: &mut dyn Read| {
        let storage = storage_of(&backend, stream.snapshot.volume);
        backend.receive_history(&stream, &to, &mut Metered { input, storage, unchecked: 0 })
    };
    take_content(link, &header, 0, &Admit::Pull, &CancellationToken::new(), store).await?;
    // The snapshot is durable, whether or not the holder hears of it.
    if link.send(&Message::Ack { guid, head }).await.is_ok() {
        link.close().await;
    }
    Ok(())
}

/// Answers [`ask`].
pub(crate) async fn give<S: Stream>(
    link: &mut Link<S>,
    backend: &Arc<dyn Backend>,
    volume: VolumeId,
    snapshot: Guid,
    source: &dyn Source,
) -> Result<(), SessionError> {
    let doing = "waiting for the peer's snapshot inventory";
    let bases: Vec<Guid> = match link.message(link.config().idle, doing).await? {
        Message::Have { held, .. } => held.iter().map(|known| known.guid).collect(),
        other => return Err(unexpected(&other, doing)),
    };
    let header =
        blocking(backend, move |backend| backend.plan_history(volume, &bases, snapshot)).await?;
    let _kept = source.keep(header.base, snapshot);
    send_one(link, backend, &header, &Right::Holder, source).await?;
    link.close().await;
    Ok(())
}

fn storage_of(backend: &Arc<dyn Backend>, volume: VolumeId) -> Arc<dyn Backend> {
    backend.outside_pool(volume).unwrap_or_else(|| Arc::clone(backend))
}

/// The space that a stream will take, as far as its header tells.
const fn expected_bytes(header: &StreamHeader) -> u64 {
    match (header.length, header.base) {
        (UNKNOWN_LENGTH, None) => header.snapshot.bytes,
        (UNKNOWN_LENGTH, Some(_)) => 0,
        (length, _) => length,
    }
}

/// History must not make space low, or thinning would remove other snapshots for it. Blocks.
fn require_room(storage: &dyn Backend, bytes: u64) -> Result<(), BackendError> {
    let afterwards = storage.pool_space()?.map(|pool| PoolSpace {
        used_bytes: pool.used_bytes.saturating_add(bytes.min(pool.free_bytes)),
        free_bytes: pool.free_bytes.saturating_sub(bytes),
    });
    if afterwards.is_some_and(PoolSpace::is_low) {
        return Err(BackendError::Full { action: "copy history to", path: storage.name().into() });
    }
    Ok(())
}

/// A stream that breaks off once the pool is low on space.
struct Metered<'a> {
    input: &'a mut dyn Read,
    storage: Arc<dyn Backend>,
    /// Bytes since the pool was last measured.
    unchecked: usize,
}

impl Read for Metered<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unchecked >= MEASURE_EVERY {
            self.unchecked = 0;
            require_room(&*self.storage, 0).map_err(io::Error::other)?;
        }
        let read = self.input.read(buffer)?;
        self.unchecked += read;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::memory::MemoryBackend;

    const GIB: u64 = 1 << 30;

    #[test]
    fn history_stops_before_it_makes_space_low() {
        let backend = Arc::new(MemoryBackend::new().expect("a backend"));
        let set_free = |free: u64| {
            backend.set_space(PoolSpace { used_bytes: (100 - free) * GIB, free_bytes: free * GIB });
        };
        set_free(30);
        require_room(&*backend, 19 * GIB).expect("more than a tenth stays free");
        assert!(matches!(require_room(&*backend, 21 * GIB), Err(BackendError::Full { .. })));

        let mut input = io::repeat(0).take(3 * MEASURE_EVERY as u64);
        let storage: Arc<dyn Backend> = backend.clone();
        let mut metered = Metered { input: &mut input, storage, unchecked: 0 };
        let mut part = metered.by_ref().take(MEASURE_EVERY as u64 + 1);
        io::copy(&mut part, &mut io::sink()).expect("there is room");
        set_free(9);
        io::copy(&mut metered, &mut io::sink()).expect_err("space is low");
    }
}
