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

use std::sync::Arc;

use flocker_base::{Epoch, VolumeId};
use tokio_util::sync::CancellationToken;

use super::receive::{Admit, take_content};
use super::send::{Right, send_one};
use super::wire::{HAVE_MAX, Link, Message, Purpose, VERSION, unexpected};
use super::{SessionError, Source, blocking};
use crate::backend::Backend;
use crate::backend::history::Destination;
use crate::model::{Ancestor, Guid, SnapshotInfo, StreamHeader};
use crate::transport::Stream;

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
    let token = blocking(backend, move |backend| backend.resume_token(&asked)).await?;
    link.send(&Message::Want { offset: 0, token }).await?;
    let stream = header.clone();
    let backend = Arc::clone(backend);
    let store = move |input: &mut dyn std::io::Read| backend.receive_history(&stream, &to, input);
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
