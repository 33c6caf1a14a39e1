//! The receiving side: reports what it has, stores what is offered, and acknowledges it once it is
//! durable. The live directory is updated after the acknowledgement.

use std::io::Read;
use std::sync::Arc;

use flocker_base::{Epoch, StoreId, VolumeId};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::sync::CancellationToken;

use super::pipe::{self, Piece};
use super::wire::{Frame, HAVE_MAX, Link, Message, Purpose, VERSION, unexpected};
use super::{LONG_BYTES, SessionConfig, SessionError, blocking};
use crate::backend::Backend;
use crate::error::BackendError;
use crate::fence::{Fence, Reason};
use crate::model::{Ancestor, SnapshotInfo, StreamHeader, UNKNOWN_LENGTH};
use crate::transport::Stream;

/// Most snapshots taken in one session.
const ROUNDS: usize = 64;

/// Whether what comes may still be taken: asked before anything is touched and before a snapshot
/// counts.
pub(crate) enum Admit<'a> {
    /// A push: the fence decides by its epoch, and a long stream needs one of these places.
    Push(&'a dyn Fence, StoreId, Epoch, &'a Semaphore),
    /// This side asked for it.
    Pull,
}

impl<'a> Admit<'a> {
    pub(crate) fn check(&self, volume: VolumeId) -> Result<(), SessionError> {
        let Self::Push(fence, from, epoch, _) = self else { return Ok(()) };
        fence.admit(volume, *from, *epoch).map_err(|refusal| SessionError::Refused {
            reason: refusal.reason(),
            text: refusal.to_string(),
        })
    }

    /// A pushed snapshot may not carry an epoch beyond its session's.
    fn covers(&self, header: &StreamHeader) -> Result<(), SessionError> {
        match self {
            Self::Push(_, _, epoch, _) if header.snapshot.head.epoch > *epoch => {
                Err(SessionError::Protocol(format!(
                    "received a snapshot of epoch {} in a session of epoch {epoch}",
                    header.snapshot.head.epoch
                )))
            }
            _ => Ok(()),
        }
    }

    /// The place that a long stream takes while it comes in.
    pub(super) fn place(
        &self,
        header: &StreamHeader,
    ) -> Result<Option<SemaphorePermit<'a>>, SessionError> {
        match self {
            Self::Push(.., places) if is_long(header) => match places.try_acquire() {
                Ok(place) => Ok(Some(place)),
                Err(_taken) => Err(SessionError::Refused {
                    reason: Reason::Busy,
                    text:
                        "this node is receiving its maximum number of large transfers: try again \
                         later"
                            .to_owned(),
                }),
            },
            _ => Ok(None),
        }
    }
}

/// Whether a stream is expected to be a long one. Where its length is not known a whole copy alone is.
fn is_long(header: &StreamHeader) -> bool {
    let bytes = match (header.length, header.base) {
        (UNKNOWN_LENGTH, None) => header.snapshot.bytes,
        (UNKNOWN_LENGTH, Some(_)) => 0,
        (length, _) => length,
    };
    bytes > LONG_BYTES
}

/// Told of each snapshot that has become durable, before the giver is.
pub(crate) type Taken<'a> = &'a (dyn Fn(&SnapshotInfo) + Sync);

/// Opens a pull: fetches the newest snapshot that the peer holds, as far as `admit` lets it in.
pub(crate) async fn pull<S: Stream>(
    stream: S,
    config: SessionConfig,
    backend: &Arc<dyn Backend>,
    volume: VolumeId,
    admit: &Admit<'_>,
    taken: Taken<'_>,
    cancel: &CancellationToken,
) -> Result<Option<SnapshotInfo>, SessionError> {
    let mut link = Link::new(stream, config);
    let hello = Message::Hello {
        version: VERSION,
        purpose: Purpose::Pull,
        volume,
        epoch: Epoch::ZERO,
        backend: backend.name().to_owned(),
    };
    link.send(&hello).await?;
    take(&mut link, backend, volume, admit, taken, cancel).await
}

/// Takes until the giver is done. Answers the last snapshot taken.
pub(crate) async fn take<S: Stream>(
    link: &mut Link<S>,
    backend: &Arc<dyn Backend>,
    volume: VolumeId,
    admit: &Admit<'_>,
    taken: Taken<'_>,
    cancel: &CancellationToken,
) -> Result<Option<SnapshotInfo>, SessionError> {
    let result = rounds(link, backend, volume, admit, taken, cancel).await;
    match &result {
        Ok(_) => link.close().await,
        // The giver said why, or is gone.
        Err(SessionError::Broken { .. }) => {}
        Err(error) => link.refuse(error).await,
    }
    result
}

async fn rounds<S: Stream>(
    link: &mut Link<S>,
    backend: &Arc<dyn Backend>,
    volume: VolumeId,
    admit: &Admit<'_>,
    taken: Taken<'_>,
    cancel: &CancellationToken,
) -> Result<Option<SnapshotInfo>, SessionError> {
    admit.check(volume)?;
    let (held, partial) = blocking(backend, move |backend| have(backend, volume)).await?;
    let theirs: Option<flocker_base::Head> = held.iter().map(|known| known.head).max();
    tracing::debug!(%volume, ?theirs, "sending the snapshot inventory");
    if let Err(error) = link.send(&Message::Have { held, partial }).await {
        // A giver that refuses a pull at its hello does not wait for this.
        return Err(link.reason_for(error).await);
    }
    let mut last = None;
    for _round in 0..ROUNDS {
        let doing = "waiting for an offer";
        // Planning a stream may take the giver as long as committing takes the taker.
        let next = link.message(link.config().commit, doing);
        let message = tokio::select! {
            message = next => message?,
            () = cancel.cancelled() => return Err(SessionError::Replaced(volume)),
        };
        let header = match message {
            Message::Offer(header) if header.snapshot.volume == volume => *header,
            Message::Done => return Ok(last),
            other => return Err(unexpected(&other, doing)),
        };
        admit.covers(&header)?;
        let place = admit.place(&header)?;
        let info = take_one(link, backend, header, admit, cancel).await?;
        drop(place);
        taken(&info);
        link.send(&Message::Ack { guid: info.guid, head: info.head }).await?;
        if let Err(error) = blocking(backend, move |backend| backend.settle(volume)).await {
            tracing::warn!(
                %volume, %error, "cannot update the live directory; the snapshot is safe"
            );
        }
        last = Some(info);
    }
    Err(SessionError::Protocol("too many snapshots in one session".to_owned()))
}

type Have = (Vec<Ancestor>, Option<(Option<crate::model::Guid>, crate::model::Guid)>);

fn have(backend: &dyn Backend, volume: VolumeId) -> crate::error::Result<Have> {
    let held: Vec<Ancestor> = match backend.list(volume) {
        Ok(line) => line.iter().rev().take(HAVE_MAX).map(SnapshotInfo::ancestor).collect(),
        Err(BackendError::NoVolume(_)) => return Ok((Vec::new(), None)),
        Err(error) => return Err(error),
    };
    let partial = backend.partial(volume)?.map(|header| (header.base, header.snapshot.guid));
    Ok((held, partial))
}

async fn take_one<S: Stream>(
    link: &mut Link<S>,
    backend: &Arc<dyn Backend>,
    header: StreamHeader,
    admit: &Admit<'_>,
    cancel: &CancellationToken,
) -> Result<SnapshotInfo, SessionError> {
    let header = Arc::new(header);
    let asked = header.clone();
    let (offset, token) = blocking(backend, move |backend| {
        Ok((backend.received(&asked)?, backend.resume_token(&asked)?))
    })
    .await?;
    link.send(&Message::Want { offset, token }).await?;
    let stream = Arc::clone(&header);
    let backend = Arc::clone(backend);
    let store = move |input: &mut dyn Read| backend.receive(&stream, offset, input);
    take_content(link, &header, offset, admit, cancel, store).await
}

/// Passes a stream's content from `offset` on to `store`, which runs on a blocking thread.
pub(super) async fn take_content<S: Stream, T: Send + 'static>(
    link: &mut Link<S>,
    header: &StreamHeader,
    offset: u64,
    admit: &Admit<'_>,
    cancel: &CancellationToken,
    store: impl FnOnce(&mut dyn Read) -> crate::error::Result<T> + Send + 'static,
) -> Result<T, SessionError> {
    let (sender, mut reader) = pipe::to_backend();
    let task = tokio::task::spawn_blocking(move || store(&mut reader));
    let volume = header.snapshot.volume;
    let fed = tokio::select! {
        fed = feed(link, &sender, left_of(header, offset)) => fed,
        () = cancel.cancelled() => Err(SessionError::Replaced(volume)),
        // The backend gave up: its own word is the better one.
        () = sender.closed() => Ok(None),
    };
    let fed = match fed {
        // The epoch may have been overtaken while the content came.
        Ok(Some(checksum)) => match admit.check(volume) {
            Ok(()) => {
                let _told = sender.send(Piece::End(checksum)).await;
                Ok(())
            }
            Err(error) => Err(error),
        },
        Ok(None) => Ok(()),
        Err(error) => Err(error),
    };
    drop(sender);
    let received = task
        .await
        .map_err(|_ended| SessionError::Protocol("the backend's thread ended early".to_owned()))?;
    fed?;
    Ok(received?)
}

/// How much is still to come, where that is known beforehand.
fn left_of(header: &StreamHeader, offset: u64) -> Option<u64> {
    (header.length != UNKNOWN_LENGTH).then(|| header.length.saturating_sub(offset))
}

/// Leads content to the backend until its end mark, and answers the hash that the giver names, which
/// the backend's thread compares. `None` if the backend gave up.
async fn feed<S: Stream>(
    link: &mut Link<S>,
    sender: &tokio::sync::mpsc::Sender<Piece>,
    mut left: Option<u64>,
) -> Result<Option<[u8; 32]>, SessionError> {
    let doing = "receiving data";
    loop {
        match link.next(link.config().idle, doing).await? {
            Frame::Data(content) => {
                if let Some(left) = &mut left {
                    *left = left.checked_sub(content.len() as u64).ok_or_else(|| {
                        SessionError::Protocol("received more data than was offered".to_owned())
                    })?;
                }
                if sender.send(Piece::Content(content)).await.is_err() {
                    return Ok(None);
                }
            }
            Frame::Message(Message::End { checksum }) if left.unwrap_or(0) == 0 => {
                return Ok(Some(checksum));
            }
            Frame::Message(Message::End { .. }) => {
                return Err(SessionError::Protocol(
                    "received less data than was offered".to_owned(),
                ));
            }
            Frame::Message(Message::Refused { reason, text }) => {
                return Err(SessionError::Refused { reason, text });
            }
            Frame::Message(other) => return Err(unexpected(&other, doing)),
        }
    }
}
