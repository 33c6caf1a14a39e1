//! Opens streams to peers' data ports. The first byte of a stream says what it carries; bulk
//! streams have a lower priority than requests.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flocker_api::Duplex;
use flocker_base::sync::locked;
use flocker_base::{Name, StoreId};
use flocker_gossip::control::Admission;
use flocker_gossip::map::Map;
use flocker_quic::{CloseCode, Connection, Peers, RecvStream, SendStream};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_util::context::TokioContext;

use super::control_plane::ControlPlane;
use super::data_thread::DataThread;
use super::detour::{self, Header};
use super::trusted_paths::TrustedPaths;

/// Time for a connection to a peer to stand.
const CONNECT_DEADLINE: Duration = Duration::from_secs(2);

/// The priority of bulk streams, below that of all others.
const BULK: i32 = -1;

/// What a stream is for: its first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum StreamKind {
    Replicate = 1,
    Forward = 2,
    Look = 3,
    Image = 4,
    Bundle = 8,
    Attach = 5,
    Udp = 6,
    /// To be passed on to another node. Unknown to release 0.1, as is the next.
    Detour = 9,
    /// Passed on from another node.
    Detoured = 10,
    /// An import, an export or a takeover. Unknown to release 0.2.
    Transfer = 11,
    /// A node's containers, one container's packets, and a question about a port. Unknown to release 0.2.
    Endpoints = 12,
    Packets = 13,
    Probe = 14,
    /// One of Compose's commands. Unknown to release 0.2.
    Session = 15,
    /// A container's writable layer. Unknown to release 0.5.
    Layer = 16,
}

impl StreamKind {
    /// Whether much may come of it, for which nobody waits at that moment: requests go before it.
    const fn is_bulk(self) -> bool {
        matches!(
            self,
            Self::Replicate
                | Self::Look
                | Self::Image
                | Self::Bundle
                | Self::Transfer
                | Self::Layer
        )
    }

    /// Has a connection carry a stream of this use as it should.
    pub fn prepare(self, connection: &Connection, send: &SendStream) {
        if self.is_bulk() {
            send.set_priority(BULK);
            connection.expect_bulk();
        }
    }

    pub const fn of(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Replicate),
            2 => Some(Self::Forward),
            3 => Some(Self::Look),
            4 => Some(Self::Image),
            8 => Some(Self::Bundle),
            5 => Some(Self::Attach),
            6 => Some(Self::Udp),
            9 => Some(Self::Detour),
            10 => Some(Self::Detoured),
            11 => Some(Self::Transfer),
            12 => Some(Self::Endpoints),
            13 => Some(Self::Packets),
            14 => Some(Self::Probe),
            15 => Some(Self::Session),
            16 => Some(Self::Layer),
            _ => None,
        }
    }
}

/// Opens streams to peers' data ports.
#[derive(Clone)]
pub struct DataDialer {
    peers: Peers,
    admission: Arc<dyn Admission>,
    map: Map,
    /// Where connections live, whoever asks for a stream first.
    home: Handle,
    thread: DataThread,
    /// For each peer without a direct link, the node that passes streams on to it.
    detours: Arc<Mutex<BTreeMap<StoreId, StoreId>>>,
    trusted: Arc<Mutex<TrustedPaths>>,
}

impl std::fmt::Debug for DataDialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DataDialer")
    }
}

impl DataDialer {
    pub fn new(peers: Peers, plane: &ControlPlane, thread: DataThread) -> Self {
        let (admission, map) = (Arc::clone(&plane.standing.admission), plane.map.clone());
        let (detours, trusted) = Default::default();
        Self { peers, admission, map, home: Handle::current(), thread, detours, trusted }
    }

    pub(crate) fn trusted(&self) -> MutexGuard<'_, TrustedPaths> {
        locked(&self.trusted)
    }

    /// The thread that drives the connections for requests.
    pub const fn thread(&self) -> &DataThread {
        &self.thread
    }

    /// Has the connection made over which requests will soon go to this node, so that none waits for it.
    pub fn expect_requests(&self, to: StoreId) {
        self.peers.expect_requests(to);
    }

    /// Whether there is a connection to this node's data port, or one can be made.
    pub async fn reaches(&self, to: StoreId) -> bool {
        self.peers.connection(to, CONNECT_DEADLINE).await.is_ok()
    }

    /// Whether a third node passes streams on to this one.
    pub async fn reaches_through(&self, third: StoreId, to: StoreId) -> bool {
        self.open_through(third, Header { node: to, kind: None }).await.is_ok()
    }

    pub fn detours(&self) -> BTreeMap<StoreId, StoreId> {
        locked(&self.detours).clone()
    }

    /// Sets the peers that are reached through a third node, each with that node.
    pub fn set_detours(&self, detours: BTreeMap<StoreId, StoreId>) {
        *locked(&self.detours) = detours;
    }

    /// Passes a peer's stream on to the node that its header names.
    pub async fn pass_on(&self, origin: StoreId, header: Header) -> io::Result<DataStream> {
        let mut stream = self.open_direct(header.node, StreamKind::Detoured, header.kind).await?;
        Header { node: origin, ..header }.write(&mut stream).await?;
        Ok(stream)
    }

    pub async fn open(&self, to: StoreId, kind: StreamKind) -> io::Result<DataStream> {
        let third = locked(&self.detours).get(&to).copied();
        match third {
            // Boxed: it is rare, and every request's future would carry it.
            Some(third) => {
                Box::pin(self.open_through(third, Header { node: to, kind: Some(kind) })).await
            }
            None => self.open_direct(to, kind, Some(kind)).await,
        }
    }

    async fn open_through(&self, third: StoreId, header: Header) -> io::Result<DataStream> {
        let mut stream = self.open_direct(third, StreamKind::Detour, header.kind).await?;
        header.write(&mut stream).await?;
        detour::until_accepted(&mut stream).await?;
        Ok(stream)
    }

    /// Opens a stream with this first byte. What it will carry chooses the connection.
    async fn open_direct(
        &self,
        to: StoreId,
        first: StreamKind,
        carries: Option<StreamKind>,
    ) -> io::Result<DataStream> {
        if self.admission.is_removed(to) {
            return Err(io::Error::other("that node was removed from the cluster"));
        }
        let for_what = carries.unwrap_or(first);
        let connection = if for_what.is_bulk() {
            self.peers.connection(to, CONNECT_DEADLINE).await
        } else {
            // Who reads these may be slow, and nobody else is to wait for that.
            self.peers.connection_for_requests(to, CONNECT_DEADLINE).await
        };
        let connection = connection.map_err(io::Error::other)?;
        let (mut send, recv) = connection.open_bi().await.map_err(io::Error::other)?;
        for_what.prepare(&connection, &send);
        send.write_all(&[first as u8]).await?;
        Ok(DataStream { send, recv })
    }
}

#[async_trait]
impl flocker_replicate::Transport for DataDialer {
    async fn open(&self, to: StoreId) -> io::Result<Box<dyn flocker_replicate::Stream>> {
        Ok(Box::new(self.open(to, StreamKind::Replicate).await?))
    }

    fn region_of(&self, peer: StoreId) -> Option<Name> {
        self.map.view().node(&peer).map(|node| node.spec.region.clone())
    }
}

#[async_trait]
impl flocker_proxy::Dial for DataDialer {
    async fn open(&self, node: StoreId) -> io::Result<Box<dyn flocker_proxy::Stream>> {
        let opening = TokioContext::new(self.open(node, StreamKind::Forward), self.home.clone());
        Ok(Box::new(opening.await?))
    }

    fn is_trusted(&self, node: StoreId) -> bool {
        self.trusted().used.contains(&node)
    }

    async fn open_trusted(&self, node: StoreId) -> io::Result<TcpStream> {
        let vxlan = self.trusted().vxlan.clone().ok_or(io::ErrorKind::NetworkDown)?;
        vxlan.connect(node).await
    }

    async fn open_udp(&self, node: StoreId) -> io::Result<Box<dyn flocker_proxy::Stream>> {
        let opening = TokioContext::new(self.open(node, StreamKind::Udp), self.home.clone());
        Ok(Box::new(opening.await?))
    }
}

/// Opens streams of one use to peers.
#[derive(Debug)]
struct Opener(DataDialer, StreamKind);

impl DataDialer {
    /// To look into snapshots that peers hold.
    pub fn looks(&self) -> Arc<dyn flocker_replicate::Transport> {
        Arc::new(Opener(self.clone(), StreamKind::Look))
    }

    /// To read logs of services that run elsewhere, and to run commands beside them.
    pub async fn attach(&self, to: StoreId) -> io::Result<impl Duplex + use<>> {
        self.open(to, StreamKind::Attach).await
    }

    pub async fn session(&self, to: StoreId) -> io::Result<impl Duplex + use<>> {
        self.open(to, StreamKind::Session).await
    }

    /// To import, export and take over files.
    pub async fn transfer(&self, to: StoreId) -> io::Result<impl Duplex + use<>> {
        self.open(to, StreamKind::Transfer).await
    }

    /// To ask peers for deployed files.
    pub fn bundles(&self) -> Arc<dyn flocker_replicate::Transport> {
        Arc::new(Opener(self.clone(), StreamKind::Bundle))
    }

    /// To ask peers for images.
    pub fn images(&self) -> Arc<dyn flocker_replicate::Transport> {
        Arc::new(Opener(self.clone(), StreamKind::Image))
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

/// Both halves of a QUIC stream as one.
pub struct DataStream {
    pub send: SendStream,
    pub recv: RecvStream,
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
