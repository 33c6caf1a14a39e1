//! The data port (4524/udp): one QUIC endpoint for replication and forwarded requests, apart from
//! the control port so that no amount of data delays a heartbeat. It moves streams and never looks
//! into them beyond their first byte.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flocker_base::{Name, StoreId};
use flocker_gossip::control::Admission;
use flocker_gossip::map::Map;
use flocker_proxy::Proxy;
use flocker_quic::{
    Accepted, CloseCode, Connection, Endpoint, Peers, REMOVED, RecvStream, SendStream,
};
use flocker_replicate::{Backend, Replicator};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio_util::context::TokioContext;
use tokio_util::sync::CancellationToken;

use super::control_plane::ControlPlane;
use super::images::Images;
use super::operations::attaching;
use super::parts::Parts;
use crate::api::Duplex;
use crate::engine::Engine;

/// Time for a connection to a peer to stand.
const CONNECT_DEADLINE: Duration = Duration::from_secs(2);
/// Time for a stream's first byte to come.
const FIRST_BYTE_DEADLINE: Duration = Duration::from_secs(10);

/// The priority of bulk streams, below that of all others.
const BULK: i32 = -1;

/// What a stream is for: its first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum Use {
    Replicate = 1,
    Forward = 2,
    Look = 3,
    Image = 4,
    Attach = 5,
}

impl Use {
    /// Whether much may come of it, for which nobody waits at that moment: requests go before it.
    const fn is_bulk(self) -> bool {
        matches!(self, Self::Replicate | Self::Look | Self::Image)
    }

    /// Has a connection carry a stream of this use as it should.
    fn prepare(self, connection: &Connection, send: &SendStream) {
        if self.is_bulk() {
            send.set_priority(BULK);
            connection.expect_bulk();
        }
    }

    const fn of(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Replicate),
            2 => Some(Self::Forward),
            3 => Some(Self::Look),
            4 => Some(Self::Image),
            5 => Some(Self::Attach),
            _ => None,
        }
    }
}

/// Opens streams to peers' data ports.
#[derive(Clone)]
pub(super) struct DataDialer {
    peers: Peers,
    admission: Arc<dyn Admission>,
    map: Map,
    /// Where connections live, whoever asks for a stream first.
    home: Handle,
}

impl std::fmt::Debug for DataDialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DataDialer")
    }
}

impl DataDialer {
    pub(super) fn new(peers: Peers, plane: &ControlPlane) -> Self {
        let (admission, map) = (Arc::clone(&plane.standing.admission), plane.map.clone());
        Self { peers, admission, map, home: Handle::current() }
    }

    /// Has the connection made over which requests will soon go to this node, so that none waits for it.
    pub(super) fn expect_requests(&self, to: StoreId) {
        self.peers.expect_requests(to);
    }

    async fn open(&self, to: StoreId, for_what: Use) -> io::Result<DataStream> {
        if self.admission.is_removed(to) {
            return Err(io::Error::other("that node was removed from the cluster"));
        }
        let connection = match for_what {
            Use::Replicate | Use::Image | Use::Look => {
                self.peers.connection(to, CONNECT_DEADLINE).await
            }
            // Who reads these may be slow, and nobody else is to wait for that.
            Use::Forward | Use::Attach => {
                self.peers.connection_for_requests(to, CONNECT_DEADLINE).await
            }
        };
        let connection = connection.map_err(io::Error::other)?;
        let (mut send, recv) = connection.open_bi().await.map_err(io::Error::other)?;
        for_what.prepare(&connection, &send);
        send.write_all(&[for_what as u8]).await?;
        Ok(DataStream { send, recv })
    }
}

#[async_trait]
impl flocker_replicate::Transport for DataDialer {
    async fn open(&self, to: StoreId) -> io::Result<Box<dyn flocker_replicate::Stream>> {
        Ok(Box::new(self.open(to, Use::Replicate).await?))
    }

    fn region_of(&self, peer: StoreId) -> Option<Name> {
        self.map.view().node(&peer).map(|node| node.spec.region.clone())
    }
}

#[async_trait]
impl flocker_proxy::Dial for DataDialer {
    async fn open(&self, node: StoreId) -> io::Result<Box<dyn flocker_proxy::Stream>> {
        let opening = TokioContext::new(self.open(node, Use::Forward), self.home.clone());
        Ok(Box::new(opening.await?))
    }
}

/// Opens streams of one use to peers.
#[derive(Debug)]
struct Opener(DataDialer, Use);

impl DataDialer {
    /// To look into snapshots that peers hold.
    pub(super) fn looks(&self) -> Arc<dyn flocker_replicate::Transport> {
        Arc::new(Opener(self.clone(), Use::Look))
    }

    /// To read logs of services that run elsewhere, and to run commands beside them.
    pub(super) async fn attach(&self, to: StoreId) -> io::Result<impl Duplex + use<>> {
        self.open(to, Use::Attach).await
    }

    /// To ask peers for images.
    pub(super) fn images(&self) -> Arc<dyn flocker_replicate::Transport> {
        Arc::new(Opener(self.clone(), Use::Image))
    }
}

#[async_trait]
impl flocker_replicate::Transport for Opener {
    async fn open(&self, to: StoreId) -> io::Result<Box<dyn flocker_replicate::Stream>> {
        Ok(Box::new(self.0.open(to, self.1).await?))
    }

    fn region_of(&self, peer: StoreId) -> Option<Name> {
        flocker_replicate::Transport::region_of(&self.0, peer)
    }
}

/// Who takes what arrives on the data port, and from whom nothing is taken.
pub(super) struct DataPort {
    replicator: Replicator,
    backend: Arc<dyn Backend>,
    proxy: Proxy,
    images: Arc<Images>,
    engine: Arc<dyn Engine>,
    admission: Arc<dyn Admission>,
}

impl DataPort {
    pub(super) fn of(parts: &Parts, admission: &Arc<dyn Admission>) -> Self {
        Self {
            replicator: parts.replicator.clone(),
            backend: Arc::clone(&parts.backend),
            proxy: parts.proxy.clone(),
            images: Arc::clone(&parts.images),
            engine: Arc::clone(&parts.engine),
            admission: Arc::clone(admission),
        }
    }

    /// Whether the peer is of the cluster; if it was removed, its connection is closed.
    fn counts(&self, connection: &Connection) -> bool {
        if self.admission.is_stranger(connection.peer()) {
            connection.close(CloseCode::Busy, "this node was not told of your admission yet");
            return false;
        }
        let removed = self.admission.is_removed(connection.peer());
        if removed {
            tracing::warn!(
                peer = %connection.peer(), remote = %connection.remote_addr(),
                "refused a data connection: this node was removed from the cluster"
            );
            connection.close(CloseCode::NotAMember, REMOVED);
        }
        !removed
    }
}

/// Serves the data port until told to stop.
pub(super) async fn run(endpoint: Endpoint, peers: Peers, port: DataPort, stop: CancellationToken) {
    let mut connections = JoinSet::new();
    let services = Arc::new(port);
    loop {
        let connection = tokio::select! {
            () = stop.cancelled() => return,
            Some(done) = connections.join_next() => {
                if let Err(error) = done {
                    tracing::error!(%error, "a data connection's task failed");
                }
                continue;
            }
            accepted = endpoint.accept() => match accepted {
                Some(Accepted::Peer(connection)) => {
                    if !services.counts(&connection) {
                        continue;
                    }
                    peers.adopt(connection.clone());
                    connection
                }
                Some(Accepted::Joiner(_)) => {
                    tracing::warn!("a join on the data port: refused");
                    continue;
                }
                None => return,
            },
            connection = peers.dialled() => connection,
        };
        connections.spawn(serve(connection, Arc::clone(&services)));
    }
}

/// Serves the streams that a peer opens on one connection. Their number is bounded by the
/// endpoint's configuration.
async fn serve(connection: Connection, services: Arc<DataPort>) {
    let from = connection.peer();
    let mut streams = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = connection.accept_bi() => accepted,
            Some(done) = streams.join_next() => {
                if let Err(error) = done {
                    tracing::error!(%error, "a data stream's task failed");
                }
                continue;
            }
        };
        match accepted {
            Ok(_) if !services.counts(&connection) => return,
            Ok((send, recv)) => {
                let (services, connection) = (Arc::clone(&services), connection.clone());
                streams.spawn(async move {
                    serve_stream(&connection, DataStream { send, recv }, &services).await;
                });
            }
            Err(reason) => {
                tracing::debug!(from = %from.short(), %reason, "a data connection ended");
                if connection.refused_as_no_member() {
                    services.admission.refused_by(from);
                }
                return;
            }
        }
    }
}

async fn serve_stream(connection: &Connection, mut stream: DataStream, services: &DataPort) {
    let from = connection.peer();
    let first = tokio::time::timeout(FIRST_BYTE_DEADLINE, stream.recv.read_u8()).await;
    let first = first.map(|first| first.map(|byte| Use::of(byte).ok_or(byte)));
    if let Ok(Ok(Ok(known))) = &first {
        known.prepare(connection, &stream.send);
    }
    match first {
        Ok(Ok(Ok(Use::Replicate))) => {
            services.replicator.serve(from, Box::new(stream)).await;
        }
        Ok(Ok(Ok(Use::Forward))) => {
            services.proxy.serve_forwarded(from, Box::new(stream)).await;
        }
        Ok(Ok(Ok(Use::Look))) => {
            let (backend, replicator) = (Arc::clone(&services.backend), &services.replicator);
            let keep = |volume, snapshot| replicator.keep(volume, snapshot);
            let served = flocker_replicate::tree::serve(backend, keep, Box::new(stream));
            if let Err(error) = served.await {
                tracing::debug!(from = %from.short(), %error, "a look into a snapshot broke off");
            }
        }
        Ok(Ok(Ok(Use::Image))) => {
            if let Err(error) = services.images.serve(&mut stream).await {
                tracing::debug!(from = %from.short(), %error, "an image was not given");
            }
        }
        Ok(Ok(Ok(Use::Attach))) => attaching::serve(&*services.engine, stream).await,
        Ok(Ok(Err(other))) => {
            tracing::warn!(from = %from.short(), other, "a data stream of no known use: refused");
            stream.send.reset(CloseCode::Protocol);
        }
        Ok(Err(error)) => tracing::debug!(from = %from.short(), %error, "an empty data stream"),
        Err(_late) => tracing::warn!(from = %from.short(), "a data stream said nothing: closed"),
    }
}

/// Both halves of a QUIC stream as one.
struct DataStream {
    send: SendStream,
    recv: RecvStream,
}

impl flocker_replicate::Stream for DataStream {
    fn poll_write_bytes(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &mut Bytes,
    ) -> Poll<io::Result<()>> {
        self.send.poll_write_bytes(cx, bytes)
    }
}

impl flocker_proxy::Stream for DataStream {
    fn abort(&mut self) {
        self.send.reset(CloseCode::Done);
    }

    fn poll_write_bytes(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &mut Bytes,
    ) -> Poll<io::Result<()>> {
        self.send.poll_write_bytes(cx, bytes)
    }
}

impl AsyncRead for DataStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.recv).poll_read(cx, buf)
    }
}

impl AsyncWrite for DataStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.send).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.send).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.send).poll_shutdown(cx)
    }
}
