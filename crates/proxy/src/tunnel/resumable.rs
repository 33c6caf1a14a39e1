//! Tunnels whose drain is handled by the node that has the client. Between two nodes they are
//! [`Framed`]: the service's node signals that a drain has begun, and the client's node signals that
//! it has suspended the session instead of ending it.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};

use bytes::BytesMut;
use flocker_base::sync::locked;
use futures_util::FutureExt as _;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_util::io::poll_write_buf;
use tokio_util::sync::CancellationToken;

use super::{Kind, Tunnel, until_cut};
use crate::io::framed::{Framed, Report};
use crate::io::lazy_poll::LazyPoll;
use crate::io::read_buffer;
use crate::io::stream::Stream;
use crate::service::TunnelSlot;
use crate::service::activity::Activity;
use crate::upstream::connection::UpstreamIo;

/// What the client's node knows of such a tunnel.
#[derive(Clone, Debug)]
pub(crate) struct Resumable {
    /// The id of the history of the data behind it.
    pub(crate) history: u64,
    /// Cancel and flush to tell a peer that the session is suspended. None if the service is local.
    pub(crate) suspended: Option<CancellationToken>,
}

impl Resumable {
    pub(crate) const fn local(history: u64) -> Self {
        Self { history, suspended: None }
    }

    pub(crate) fn remote(history: u64) -> Self {
        Self { history, suspended: Some(CancellationToken::new()) }
    }
}

impl Stream for Framed<UpstreamIo> {
    fn abort(&mut self) {
        self.get_mut().abort();
    }
}

/// Makes a framed tunnel to a peer look like a local one: the peer's drain cancels `slot.asked`.
pub(crate) fn unframe(mut tunnel: Tunnel) -> Tunnel {
    let Kind::Resumable(Resumable { suspended: Some(suspended), .. }) = &tunnel.kind else {
        return tunnel;
    };
    tunnel.slot.asked = tunnel.slot.asked.child_token();
    let early = std::mem::take(&mut tunnel.early);
    let report = Report::Send(Arc::<Activity>::clone(&tunnel.slot.activity), 0);
    let framed =
        Framed::new(tunnel.io, &early, tunnel.slot.asked.clone(), suspended.clone(), report);
    Tunnel { io: UpstreamIo::Peer(Box::new(framed)), ..tunnel }
}

/// Relays between a peer and the local service. In a drain it signals the peer and waits for it to let go.
pub(crate) async fn serve_peer<S>(peer: S, tunnel: Tunnel, shutdown: &CancellationToken)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let Tunnel { io, slot, route, kind: Kind::ForPeer(sessions), .. } = tunnel else { return };
    let (suspended, draining) = (CancellationToken::new(), CancellationToken::new());
    let report = Report::Receive(Arc::<Activity>::clone(&slot.activity), 0);
    let peer = Mutex::new(Framed::new(peer, &[], suspended.clone(), draining.clone(), report));
    let (mut from_service, mut to_service) = tokio::io::split(io);
    let there = async {
        let mut buffer = BytesMut::new();
        loop {
            buffer.clear();
            poll_fn(|cx| read_buffer::poll_read(&mut *locked(&peer), cx, &mut buffer)).await?;
            if buffer.is_empty() || !slot.activity.encrypted.admit(&buffer).await {
                return to_service.shutdown().await;
            }
            let _piece = slot.activity.piece(true, buffer.len());
            to_service.write_all(&buffer).await?;
        }
    };
    let back = async {
        let mut buffer = BytesMut::new();
        let mut asked = LazyPoll::new(Box::pin(slot.asked.cancelled()));
        let next_change = || LazyPoll::new(Box::pin(slot.activity.changed.notified()));
        let (mut changed, mut is_first) = (next_change(), true);
        loop {
            let read = tokio::select! {
                biased;
                () = &mut asked, if !draining.is_cancelled() => {
                    draining.cancel();
                    0
                }
                () = &mut changed => {
                    changed = next_change();
                    // A reply that has begun goes before an order, so that the session does not look idle.
                    match read_buffer::read(&mut from_service, &mut buffer).now_or_never().transpose()? {
                        Some(0) => return poll_fn(|cx| Pin::new(&mut *locked(&peer)).poll_shutdown(cx)).await,
                        read => read.unwrap_or(0),
                    }
                }
                read = read_buffer::read(&mut from_service, &mut buffer) => match read? {
                    0 => return poll_fn(|cx| Pin::new(&mut *locked(&peer)).poll_shutdown(cx)).await,
                    read => read,
                }
            };
            if read > 0 && std::mem::take(&mut is_first) {
                slot.activity.note_greeting(&buffer[..read]);
            }
            slot.activity.encrypted.note_server(&buffer[..read]);
            let _piece = (read > 0).then(|| slot.activity.piece(false, read));
            while !buffer.is_empty() {
                poll_fn(|cx| poll_write_buf(Pin::new(&mut *locked(&peer)), cx, &mut buffer))
                    .await?;
            }
            poll_fn(|cx| Pin::new(&mut *locked(&peer)).poll_flush(cx)).await?;
        }
    };
    let closed = poll_fn(|cx| locked(&peer).poll_closed(cx));
    until_cut(both(there, back, closed, &slot), &slot.cut, &route, shutdown).await;
    if suspended.is_cancelled() {
        sessions.count_carried();
    }
}

/// Runs both directions until they have ended, or the peer has `closed` the stream.
async fn both(
    there: impl Future<Output = io::Result<()>>,
    back: impl Future<Output = io::Result<()>>,
    closed: impl Future<Output = ()>,
    slot: &TunnelSlot,
) -> io::Result<()> {
    let (mut there, mut back) = (pin!(there), pin!(back));
    tokio::select! {
        biased;
        ended = &mut there => ended?,
        ended = &mut back => {
            ended?;
            slot.activity.encrypted.forget();
            // The peer reads no signal behind the end.
            return slot.asked.run_until_cancelled(there).await.unwrap_or(Ok(()));
        }
    }
    tokio::select! {
        biased;
        ended = back => ended,
        () = closed => Ok(()),
    }
}
