//! Shipments of a database's log. They have streams of their own, so that no snapshot holds them up.
//!
//! ```text
//!   master                     replica        new master                       another replica
//!   hello(log, epoch) ───────►                hello(log after a position) ───►
//!   label, data, end ────────►                                            ◄─── label, data, end ...
//!                    ◄──────── stored                                     ◄─── done
//! ```
//!
//! The fence is asked as for a snapshot: on both sides, before a shipment and again before it counts.

use std::sync::Arc;

use bytes::BytesMut;
use flocker_base::{Epoch, VolumeId};

use super::pipe::Content;
use super::wire::{DATA_MAX, Frame, Link, Message, Purpose, VERSION, unexpected};
use super::{Admit, Outlet, Right, SessionError, blocking};
use crate::backend::Backend;
use crate::error::{BackendError, Result as Stored};
use crate::model::Guid;
use crate::transport::Stream;
use crate::wal::{Label, MAX_PACKED_BYTES, Shipment, Spool};

fn hello(backend: &dyn Backend, purpose: Purpose, volume: VolumeId, epoch: Epoch) -> Message {
    Message::Hello { version: VERSION, purpose, volume, epoch, backend: backend.name().to_owned() }
}

fn spool(backend: &dyn Backend, volume: VolumeId) -> Stored<Arc<Spool>> {
    let what = "a shipped log needs a btrfs pool".to_owned();
    backend.shipped_log(volume)?.ok_or(BackendError::Unsupported { volume, what })
}

/// Sends a shipment to a replica. Returns whether that can then recover to its end.
pub(crate) async fn push<S: Stream>(
    link: &mut Link<S>,
    backend: &dyn Backend,
    volume: VolumeId,
    shipment: &Shipment,
    right: &Right<'_>,
    outlet: &Outlet,
) -> Result<bool, SessionError> {
    right.check(volume)?;
    let sending = async {
        link.send(&hello(backend, Purpose::Log, volume, shipment.label.contained_in.epoch)).await?;
        send(link, volume, shipment, right, outlet).await
    };
    match sending.await {
        Err(error @ SessionError::Broken { .. }) => return Err(link.reason_for(error).await),
        sent => sent?,
    }
    let doing = "waiting for the acknowledgement";
    let answer = link.message(link.config().idle, doing).await?;
    link.close().await;
    match answer {
        Message::LogStored { recovers } => Ok(recovers),
        other => Err(unexpected(&other, doing)),
    }
}

/// Takes the shipment that a master of this epoch pushes.
pub(crate) async fn take<S: Stream>(
    link: &mut Link<S>,
    backend: &Arc<dyn Backend>,
    volume: VolumeId,
    epoch: Epoch,
    admit: &Admit<'_>,
) -> Result<(), SessionError> {
    admit.check(volume)?;
    let shipment = receive(link).await?.filter(|it| it.label.contained_in.epoch == epoch);
    let shipment = shipment.ok_or_else(|| {
        SessionError::Protocol(format!("received no log of the session's epoch {epoch}"))
    })?;
    admit.check(volume)?;
    let recovers = blocking(backend, move |backend| {
        let spool = spool(backend, volume)?;
        spool.add(volume, &shipment)?;
        let Label { chain, end, .. } = shipment.label;
        let last = recoverable(backend, &spool, volume)?;
        Ok(last.is_some_and(|last| last.chain == chain && last.end >= end))
    })
    .await?;
    admit.check(volume)?;
    link.send(&Message::LogStored { recovers }).await?;
    link.close().await;
    Ok(())
}

/// The newest snapshot, and the last of the shipments that continue it.
pub(crate) fn end_of_log(
    backend: &dyn Backend,
    spool: &Spool,
    volume: VolumeId,
) -> Stored<Option<(Guid, Option<Label>)>> {
    let Some(newest) = backend.list(volume)?.pop() else { return Ok(None) };
    Ok(Some((newest.guid, spool.run(newest.guid)?.pop())))
}

/// The last shipment that a promotion would use. There is none unless the pool has room for the log, and for as much
/// again that its recovery writes.
pub(crate) fn recoverable(
    backend: &dyn Backend,
    spool: &Spool,
    volume: VolumeId,
) -> Stored<Option<Label>> {
    let Some((base, last)) = end_of_log(backend, spool, volume)? else { return Ok(None) };
    let needed = 2 * spool.length(base)?;
    let has_room = backend.pool_space()?.is_none_or(|pool| needed <= pool.room_for_replicas());
    Ok(last.filter(|_| has_room))
}

/// Fetches what another replica has of the log that continues a snapshot, beyond a position.
pub(crate) async fn pull<S: Stream>(
    link: &mut Link<S>,
    backend: &Arc<dyn Backend>,
    volume: VolumeId,
    base: Guid,
    position: u64,
) -> Result<(), SessionError> {
    let purpose = Purpose::LogAfter { base, position };
    link.send(&hello(&**backend, purpose, volume, Epoch::ZERO)).await?;
    while let Some(shipment) = receive(link).await? {
        blocking(backend, move |backend| spool(backend, volume)?.add(volume, &shipment)).await?;
    }
    link.close().await;
    Ok(())
}

/// Answers [`pull`].
pub(crate) async fn give<S: Stream>(
    link: &mut Link<S>,
    backend: &Arc<dyn Backend>,
    volume: VolumeId,
    base: Guid,
    position: u64,
    outlet: &Outlet,
) -> Result<(), SessionError> {
    let run = blocking(backend, move |backend| spool(backend, volume)?.run(base)).await?;
    for label in run.into_iter().filter(|label| label.end >= position) {
        let shipment = blocking(backend, move |backend| spool(backend, volume)?.read(&label));
        send(link, volume, &shipment.await?, &Right::Holder, outlet).await?;
    }
    link.send(&Message::Done).await?;
    link.close().await;
    Ok(())
}

async fn send<S: Stream>(
    link: &mut Link<S>,
    volume: VolumeId,
    shipment: &Shipment,
    right: &Right<'_>,
    outlet: &Outlet,
) -> Result<(), SessionError> {
    let Shipment { label, packed } = shipment;
    link.send(&Message::Log(Box::new(label.clone()))).await?;
    for piece in packed.chunks(DATA_MAX) {
        outlet.send(link, &Content::Plain(packed.slice_ref(piece)), true).await?;
    }
    right.check(volume)?;
    link.send(&Message::End { checksum: *blake3::hash(packed).as_bytes() }).await
}

/// The next shipment, or `None` if the sender is done.
async fn receive<S: Stream>(link: &mut Link<S>) -> Result<Option<Shipment>, SessionError> {
    let doing = "receiving a database's log";
    let idle = link.config().idle;
    let label = match link.message(idle, doing).await? {
        Message::Log(label) => *label,
        Message::Done => return Ok(None),
        other => return Err(unexpected(&other, doing)),
    };
    let mut packed = BytesMut::new();
    let why = loop {
        match link.next(idle, doing).await? {
            Frame::Data(Content::Plain(piece))
                if packed.len() + piece.len() <= MAX_PACKED_BYTES =>
            {
                packed.extend_from_slice(&piece);
            }
            Frame::Data(_) => break "a shipment of the log exceeds the size limit",
            Frame::Message(Message::End { checksum }) if blake3::hash(&packed) == checksum => {
                return Ok(Some(Shipment { label, packed: packed.freeze() }));
            }
            Frame::Message(Message::End { .. }) => {
                break "a shipment of the log does not match its checksum";
            }
            Frame::Message(other) => return Err(unexpected(&other, doing)),
        }
    };
    Err(SessionError::Protocol(why.to_owned()))
}
