//! Streams that peers open: a push is admitted by its epoch and takes the place of an older one
//! for the same volume; a pull is given what is held.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::Bytes;
use flocker_base::sync::locked;
use flocker_base::{Epoch, StoreId, VolumeId};
use tokio::sync::{OwnedMutexGuard, Semaphore};
use tokio_util::sync::CancellationToken;

use super::{Inner, history};
use crate::fence::Reason;
use crate::model::SnapshotInfo;
use crate::session::pipe::Content;
use crate::session::wire::{Link, Message, Purpose, VERSION, unexpected};
use crate::session::{self, Admit, SessionError};
use crate::transport::Stream;

/// One stream a volume comes in at a time; the newest has the right of way.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    slots: Mutex<BTreeMap<VolumeId, Slot>>,
    /// Places for long streams.
    long: OnceLock<Semaphore>,
}

#[derive(Debug, Default)]
struct Slot {
    turn: Arc<tokio::sync::Mutex<()>>,
    /// The epoch of the stream that is coming in (`None`: one fetched), and how to end it.
    current: Option<(Option<Epoch>, CancellationToken)>,
}

/// The right to take a stream in.
pub(super) struct Entered {
    _turn: OwnedMutexGuard<()>,
    cancel: CancellationToken,
}

impl Entered {
    /// Tells when another stream takes this one's place.
    pub(super) const fn cancelled(&self) -> &CancellationToken {
        &self.cancel
    }
}

impl Incoming {
    fn slots(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Slot>> {
        locked(&self.slots)
    }

    /// Places for long streams, of so many for all. The rest is left to others: many masters may send a node that was
    /// away whole copies, each as many as it may.
    fn long(&self, served: usize) -> &Semaphore {
        self.long.get_or_init(|| Semaphore::new((served * 3 / 4).max(1)))
    }

    /// Waits for the volume's turn; ends the stream that has it, unless that one is of a higher
    /// epoch or this one is a mere fetch.
    pub(super) async fn enter(&self, volume: VolumeId, epoch: Option<Epoch>) -> Entered {
        let cancel = CancellationToken::new();
        let turn = {
            let mut slots = self.slots();
            // Slots that nobody uses are forgotten, so that there are never many.
            if slots.len() > 1024 {
                slots.retain(|_, slot| Arc::strong_count(&slot.turn) > 1);
            }
            let slot = slots.entry(volume).or_default();
            if let Some((current, ending)) = slot.current.as_ref().filter(|_| epoch.is_some())
                && *current <= epoch
            {
                ending.cancel();
            }
            slot.turn.clone()
        };
        let turn = turn.lock_owned().await;
        let mut slots = self.slots();
        slots.entry(volume).or_default().current = Some((epoch, cancel.clone()));
        Entered { _turn: turn, cancel }
    }
}

impl Inner {
    /// Lets in what a master of this epoch sends, or has sent.
    fn admit(&self, master: StoreId, epoch: Epoch) -> Admit<'_> {
        let long = self.incoming.long(self.config.limits.served);
        Admit::Push(&*self.fence, master, epoch, long)
    }
}

pub(super) async fn serve(inner: &Arc<Inner>, from: StoreId, stream: Box<dyn Stream>) {
    let mut link = Link::new(stream, inner.config.session.clone());
    let Ok(_permit) = inner.served.try_acquire() else {
        tracing::warn!(%from, "refused a stream: too many concurrent streams");
        let busy = "this node is serving its maximum number of streams: try again later";
        link.refuse(&SessionError::Refused { reason: Reason::Busy, text: busy.to_owned() }).await;
        return;
    };
    let serving = serve_link(inner, from, &mut link);
    let result = tokio::time::timeout(inner.config.limits.session, serving).await;
    match result {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%from, %error, "cannot serve a stream"),
        Err(_elapsed) => tracing::warn!(%from, "a stream exceeded the time limit"),
    }
}

async fn serve_link(
    inner: &Arc<Inner>,
    from: StoreId,
    link: &mut Link<Box<dyn Stream>>,
) -> Result<(), SessionError> {
    let doing = "waiting for a hello";
    let hello = link.message(link.config().idle, doing).await?;
    let Message::Hello { version, purpose, volume, epoch, backend } = hello else {
        let error = unexpected(&hello, doing);
        link.refuse(&error).await;
        return Err(error);
    };
    let ours = inner.backend.name();
    if version != VERSION || backend != ours {
        let text = format!(
            "this node uses protocol version {VERSION} and the {ours} backend, not version \
             {version} and {}",
            backend.chars().take(32).collect::<String>()
        );
        let error = SessionError::Refused { reason: Reason::Incompatible, text };
        link.refuse(&error).await;
        return Err(error);
    }
    match purpose {
        Purpose::Push => serve_push(inner, from, link, volume, epoch).await,
        Purpose::Follow(relay) => serve_follow(inner, (from, epoch), link, volume, relay).await,
        Purpose::History(snapshot) => history::serve(inner, from, link, volume, snapshot).await,
        Purpose::Log => {
            let admit = inner.admit(from, epoch);
            let taken = session::log::take(link, &inner.backend, volume, epoch, &admit).await;
            if let Err(error) = &taken {
                link.refuse(error).await;
            }
            taken
        }
        Purpose::LogAfter { base, position } => {
            let outlet = inner.outlet(from);
            let given =
                session::log::give(link, &inner.backend, volume, base, position, &outlet).await;
            if let Err(error) = &given {
                link.refuse(error).await;
            }
            given
        }
        Purpose::Pull => {
            let (right, source) = (session::Right::Holder, inner.source(volume, from));
            let given = session::give(link, &inner.backend, volume, &right, &source).await;
            if let Err(error) = &given {
                link.refuse(error).await;
            }
            given.map(|_delivered| ())
        }
    }
}

async fn serve_push(
    inner: &Inner,
    from: StoreId,
    link: &mut Link<Box<dyn Stream>>,
    volume: VolumeId,
    epoch: Epoch,
) -> Result<(), SessionError> {
    let admit = inner.admit(from, epoch);
    if let Err(error) = admit.check(volume) {
        link.refuse(&error).await;
        return Err(error);
    }
    let slot = inner.incoming.enter(volume, Some(epoch)).await;
    // If someone moved the copy away, nobody is to count on it until it is whole again.
    drop(inner.refresh(volume).await);
    let note = |info: &SnapshotInfo| inner.note(volume, Some(info));
    let taken = session::take(link, &inner.backend, volume, &admit, &note, slot.cancelled()).await;
    if let Err(error) = inner.refresh(volume).await {
        tracing::warn!(%volume, %error, "cannot read a volume's latest snapshot");
    }
    drop(slot);
    if taken?.is_some() {
        inner.tidy(volume).await;
    }
    Ok(())
}

/// Fetches from another replica what this volume's master has, and tells that one what came.
async fn serve_follow(
    inner: &Inner,
    (master, epoch): (StoreId, Epoch),
    link: &mut Link<Box<dyn Stream>>,
    volume: VolumeId,
    relay: StoreId,
) -> Result<(), SessionError> {
    let admit = inner.admit(master, epoch);
    if let Err(error) = admit.check(volume) {
        link.refuse(&error).await;
        return Err(error);
    }
    let slot = inner.incoming.enter(volume, Some(epoch)).await;
    let note = |info: &SnapshotInfo| inner.note(volume, Some(info));
    let fetching = async {
        let stream = inner.open(relay).await.map_err(|error| SessionError::Refused {
            reason: Reason::Failed,
            text: error.to_string(),
        })?;
        let (config, cancel) = (inner.config.session.clone(), slot.cancelled());
        session::pull(stream, config, &inner.backend, volume, &admit, &note, cancel).await
    };
    let fetched = go_on_telling(link, fetching).await;
    let newest = inner.refresh(volume).await?;
    drop(slot);
    let answered = match (fetched, newest) {
        (Ok(_), Some(newest)) => {
            let head = newest.head;
            tracing::debug!(
                %volume, %head, %relay, "fetched from another replica at the master's request"
            );
            link.send(&Message::Ack { guid: newest.guid, head: newest.head }).await?;
            link.close().await;
            Ok(())
        }
        (Ok(_), None) => Err(SessionError::Nothing(volume)),
        (Err(error), _) => Err(error),
    };
    if let Err(error) = &answered {
        link.refuse(error).await;
    }
    inner.tidy(volume).await;
    answered
}

/// Tells the other side now and then that the work goes on. If it is gone the work ends all the same.
async fn go_on_telling<T>(link: &mut Link<Box<dyn Stream>>, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    let pause = link.config().idle / 3;
    loop {
        match tokio::time::timeout(pause, &mut work).await {
            Ok(done) => return done,
            Err(_elapsed) => {
                if let Err(error) = link.data(&Content::Plain(Bytes::new())).await {
                    tracing::debug!(%error, "the master is no longer waiting for this fetch");
                    return work.await;
                }
            }
        }
    }
}
