//! The sending side: offers the newest snapshot on top of the newest common base, sends what the
//! receiver lacks, and counts only what the receiver acknowledges as durable.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flocker_base::{Epoch, VolumeId};

use super::outlet::{Ending, Source};
use super::wire::{Link, Message, Purpose, VERSION, unexpected};
use super::{SessionConfig, SessionError, blocking, pipe};
use crate::backend::Backend;
use crate::fence::{Fence, Reason};
use crate::model::{Ancestor, Guid, SnapshotInfo, StreamHeader, UNKNOWN_LENGTH};
use crate::transport::Stream;

/// Most snapshots sent in one session: a resumed one, and the newest, and some that came since. Others wait for
/// the place of one that would go on for good.
const ROUNDS: usize = 8;
/// A stream of at most so many bytes does not wait behind larger ones.
const SMALL_BYTES: u64 = 1024 * 1024;

/// Under which right a side gives.
pub(crate) enum Right<'a> {
    /// As the master at this epoch; asked again before every end mark.
    Master(&'a dyn Fence, Epoch),
    /// As anyone who holds a copy and was asked for it.
    Holder,
}

impl Right<'_> {
    pub(super) fn check(&self, volume: VolumeId) -> Result<(), SessionError> {
        match self {
            Self::Master(fence, epoch) if fence.may_write(volume) != Some(*epoch) => {
                Err(SessionError::Fenced { volume, epoch: *epoch })
            }
            _ => Ok(()),
        }
    }
}

/// What a taker holds durably in the end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Delivered {
    /// The newest snapshot.
    pub(crate) info: SnapshotInfo,
    /// Bytes of content that were sent for it.
    pub(crate) bytes: u64,
    /// The time that this node worked to send them.
    pub(crate) cost: Duration,
}

/// What one stream took, as in [`Delivered`].
pub(super) struct Sent {
    bytes: u64,
    cost: Duration,
}

/// Opens a push: brings the peer up to the newest snapshot, and answers which one it then holds: an older one if
/// the volume changes faster than it can be sent.
pub(crate) async fn push<S: Stream>(
    stream: S,
    config: SessionConfig,
    backend: &Arc<dyn Backend>,
    fence: &dyn Fence,
    volume: VolumeId,
    source: &dyn Source,
) -> Result<Delivered, SessionError> {
    let Some(epoch) = fence.may_write(volume) else {
        return Err(SessionError::Fenced { volume, epoch: Epoch::ZERO });
    };
    let mut link = Link::new(stream, config);
    let backend_name = backend.name().to_owned();
    let hello = Message::Hello {
        version: VERSION,
        purpose: Purpose::Push,
        volume,
        epoch,
        backend: backend_name,
    };
    link.send(&hello).await?;
    let result = give(&mut link, backend, volume, &Right::Master(fence, epoch), source).await;
    if let Err(error) = &result
        && !matches!(error, SessionError::Refused { .. })
    {
        link.refuse(error).await;
    }
    result
}

/// Gives until the taker holds the newest snapshot, or has got so many that it is for the next session to go on.
pub(crate) async fn give<S: Stream>(
    link: &mut Link<S>,
    backend: &Arc<dyn Backend>,
    volume: VolumeId,
    right: &Right<'_>,
    source: &dyn Source,
) -> Result<Delivered, SessionError> {
    let doing = "waiting for the peer's snapshot inventory";
    let (mut held, mut partial) = match link.message(link.config().idle, doing).await? {
        Message::Have { held, partial } => (held, partial),
        other => return Err(unexpected(&other, doing)),
    };
    let mut total = Sent { bytes: 0, cost: Duration::ZERO };
    let mut last = None;
    let mut planner = Planner { backend, volume, source, kept: Vec::new() };
    for _round in 0..ROUNDS {
        right.check(volume)?;
        let line = blocking(backend, move |backend| backend.list(volume)).await?;
        let newest = line.last().cloned().ok_or(SessionError::Nothing(volume))?;
        let theirs = held.iter().map(|known| known.head).max().unwrap_or_default();
        // One who only asked is told that there is nothing newer here; a master must know.
        let nothing_newer = matches!(right, Right::Holder) && theirs >= newest.head;
        if nothing_newer || held.iter().any(|known| known.guid == newest.guid) {
            last = Some(newest);
            break;
        }
        if theirs >= newest.head {
            return Err(SessionError::Ahead { volume, theirs, ours: newest.head });
        }
        last.iter().for_each(|snapshot| source.acknowledged(snapshot));
        let (base, mut to) = choose(&line, &held, partial.take());
        // A candidate that fetches the newest snapshot for a failover has no time for others.
        if to == newest.guid && matches!(right, Right::Master(..)) {
            to = next_named(&line, &held, &source.named()).unwrap_or(to);
        }
        let mut header = planner.plan(base, to).await?;
        if header.fault().is_some() {
            // The line of descent does not reach back to the stream that was cut.
            let (base, newest) = choose(&line, &held, None);
            to = newest;
            header = planner.plan(base, newest).await?;
        }
        let usable = |base| held.iter().any(|known| known.guid == base) && source.is_usable(base);
        if !header.base.is_none_or(usable) {
            header = planner.plan(None, to).await?;
        }
        let sent = send_one(link, backend, &header, right, source).await;
        if let Some(ending) = ending_of(&sent) {
            source.ended(header.base, ending);
        }
        let sent = sent?;
        total.bytes += sent.bytes;
        total.cost += sent.cost;
        held.push(header.snapshot.ancestor());
        last = Some(header.snapshot);
    }
    let info = last.ok_or(SessionError::Nothing(volume))?;
    link.send(&Message::Done).await?;
    link.close().await;
    Ok(Delivered { info, bytes: total.bytes, cost: total.cost })
}

/// What the taker made of a stream, unless that was cut or not its turn.
const fn ending_of(sent: &Result<Sent, SessionError>) -> Option<Ending> {
    match sent {
        Ok(_) => Some(Ending::Taken),
        Err(SessionError::Refused { reason: Reason::BadStream, .. }) => Some(Ending::NotSound),
        Err(SessionError::Refused { reason: Reason::Full, .. }) => Some(Ending::NoRoom),
        Err(_) => None,
    }
}

/// Plans the streams of one session. What they are made of is kept until that ends: a first copy may take days.
struct Planner<'a> {
    backend: &'a Arc<dyn Backend>,
    volume: VolumeId,
    source: &'a dyn Source,
    kept: Vec<Box<dyn Send>>,
}

impl Planner<'_> {
    async fn plan(&mut self, base: Option<Guid>, to: Guid) -> Result<StreamHeader, SessionError> {
        self.kept.push(self.source.keep(base, to));
        let volume = self.volume;
        blocking(self.backend, move |backend| backend.plan(volume, base, to)).await
    }
}

/// The stream to send: the one that was cut, if it can be gone on with, else from the newest
/// common snapshot to the newest.
fn choose(
    line: &[SnapshotInfo],
    held: &[Ancestor],
    partial: Option<(Option<Guid>, Guid)>,
) -> (Option<Guid>, Guid) {
    let find = |guid: Guid| line.iter().find(|info| info.guid == guid);
    let holds = |guid: Guid| held.iter().any(|known| known.guid == guid);
    if let Some((base, to)) = partial {
        let theirs = held.iter().map(|known| known.head).max();
        let newer = find(to).is_some_and(|to| theirs.is_none_or(|theirs| theirs < to.head));
        if newer && base.is_none_or(|base| find(base).is_some() && holds(base)) {
            return (base, to);
        }
    }
    let base = line.iter().rev().find(|info| holds(info.guid)).map(|info| info.guid);
    (base, line.last().map_or([0; 16], |info| info.guid))
}

/// The oldest named snapshot that the peer would skip, if its history is a part of this one.
fn next_named(line: &[SnapshotInfo], held: &[Ancestor], named: &[Guid]) -> Option<Guid> {
    let first_missing = match held.iter().max_by_key(|known| known.head) {
        Some(newest) => line.iter().position(|info| info.guid == newest.guid)? + 1,
        None => 0,
    };
    line[first_missing..].iter().map(|info| info.guid).find(|guid| named.contains(guid))
}

pub(super) async fn send_one<S: Stream>(
    link: &mut Link<S>,
    backend: &Arc<dyn Backend>,
    header: &StreamHeader,
    right: &Right<'_>,
    source: &dyn Source,
) -> Result<Sent, SessionError> {
    let outlet = source.outlet();
    let volume = header.snapshot.volume;
    link.send(&Message::Offer(Box::new(header.clone()))).await?;
    let doing = "waiting for the start offset";
    let (offset, token) = match link.message(link.config().commit, doing).await? {
        Message::Want { offset, token } if offset <= header.length => (offset, token),
        other => return Err(unexpected(&other, doing)),
    };
    let (mut writer, mut pieces) = pipe::from_backend(outlet.clock.clone());
    let task = {
        let (backend, header) = (backend.clone(), header.clone());
        tokio::task::spawn_blocking(move || {
            let sent = backend.send_rest(&header, offset, &token, &mut writer);
            sent.map(|()| (writer.checksum(), writer.working()))
        })
    };
    let (mut broken, mut bytes) = (None, 0);
    // A backend may read for long before it has something new, and silence looks like a dead peer.
    let silence = link.config().idle / 3;
    loop {
        let piece = match tokio::time::timeout(silence, pieces.recv()).await {
            Ok(Some(piece)) => piece,
            Ok(None) => break,
            Err(_elapsed) => pipe::Content::Plain(Bytes::new()),
        };
        bytes += piece.len() as u64;
        // A stream of unknown length may be a small one until it is not.
        let small = match header.length {
            UNKNOWN_LENGTH => bytes <= SMALL_BYTES,
            length => length - offset <= SMALL_BYTES,
        };
        source.give_way().await;
        if let Err(error) = outlet.send(link, &piece, small && !source.is_history()).await {
            broken = Some(error);
            break;
        }
    }
    drop(pieces);
    let sent = task
        .await
        .map_err(|_ended| SessionError::Protocol("the backend's thread ended early".to_owned()))?;
    if let Some(error) = broken {
        return Err(link.reason_for(error).await);
    }
    let (checksum, cost) = sent?;
    right.check(volume)?;
    if let Err(error) = link.send(&Message::End { checksum }).await {
        return Err(link.reason_for(error).await);
    }
    let (doing, guid) = ("waiting for the acknowledgement", header.snapshot.guid);
    // The taker commits meanwhile. It is not waited for: the next stream sees to it if it did not come about.
    if !source.is_history() {
        let backend = Arc::clone(backend);
        drop(tokio::task::spawn_blocking(move || backend.will_build_on(volume, guid)));
    }
    match link.message(link.config().commit, doing).await? {
        Message::Ack { guid, .. } if guid == header.snapshot.guid => Ok(Sent { bytes, cost }),
        other => Err(unexpected(&other, doing)),
    }
}
