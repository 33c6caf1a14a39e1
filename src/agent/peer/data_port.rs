//! The data port (4524/udp): a QUIC endpoint for replication, forwarded requests, images and exec
//! streams. It is separate from the control port so that data never delays a heartbeat. It
//! dispatches each stream by its first byte.

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::network;
use flocker_agent::node::data_dialer::{DataStream, StreamKind};
use flocker_agent::node::detour::{self, Header};
use flocker_agent::service::local_data::transfer;
use flocker_base::StoreId;
use flocker_gossip::control::Admission;
use flocker_quic::{Accepted, CloseCode, Connection, Endpoint, Peers, REMOVED};
use flocker_tasks::SpawnBoxed as _;
use flocker_transfers::context::TransferContext;
use flocker_transfers::endpoint;
use tokio::io::AsyncReadExt as _;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::udp_streams::UdpStreams;
use crate::agent::api::exec;

/// Time for a stream's first byte to come.
const FIRST_BYTE_DEADLINE: Duration = Duration::from_secs(10);

/// Who takes what arrives on the data port, and from whom nothing is taken.
pub(crate) struct DataPort {
    cx: Arc<TransferContext>,
    admission: Arc<dyn Admission>,
}

impl DataPort {
    pub(crate) fn of(cx: &Arc<TransferContext>, admission: &Arc<dyn Admission>) -> Self {
        Self { cx: Arc::clone(cx), admission: Arc::clone(admission) }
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
pub(crate) async fn run(endpoint: Endpoint, peers: Peers, port: DataPort, stop: CancellationToken) {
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
                    tracing::warn!("refused a join request on the data port");
                    continue;
                }
                None => return,
            },
            connection = peers.dialled() => connection,
        };
        connections.spawn_boxed(serve(connection, Arc::clone(&services)));
    }
}

/// Serves the streams that a peer opens on one connection. Their number is bounded by the
/// endpoint's configuration and by [`UdpStreams`].
async fn serve(connection: Connection, services: Arc<DataPort>) {
    let from = connection.peer();
    let (mut streams, flows) = (JoinSet::new(), UdpStreams::new());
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
                let flows = flows.clone();
                streams.spawn_boxed(async move {
                    serve_stream(&connection, &flows, DataStream { send, recv }, &services).await;
                });
            }
            Err(reason) => {
                tracing::debug!(%from, %reason, "a data connection ended");
                if connection.refused_as_no_member() {
                    services.admission.refused_by(from);
                }
                return;
            }
        }
    }
}

async fn serve_stream(
    connection: &Connection,
    flows: &UdpStreams,
    mut stream: DataStream,
    services: &DataPort,
) {
    let from = connection.peer();
    let first = tokio::time::timeout(FIRST_BYTE_DEADLINE, stream.recv.read_u8()).await;
    let first = first.map(|first| first.map(|byte| StreamKind::of(byte).ok_or(byte)));
    match first {
        Ok(Ok(Ok(kind @ (StreamKind::Detour | StreamKind::Detoured)))) => {
            if let Err(error) =
                Box::pin(serve_detour(connection, flows, kind, stream, services)).await
            {
                tracing::debug!(%from, %error, "a detour failed");
            }
        }
        Ok(Ok(Ok(kind))) => {
            let Ok(_flow) = flows.admit(connection, kind) else { return };
            kind.prepare(connection, &stream.send);
            dispatch(from, kind, stream, services).await;
        }
        Ok(Ok(Err(other))) => {
            tracing::warn!(%from, other, "refused a data stream of an unknown kind");
            stream.send.reset(CloseCode::Protocol);
        }
        Ok(Err(error)) => {
            tracing::debug!(%from, %error, "received an empty data stream");
        }
        Err(_late) => {
            tracing::warn!(%from, "closed a data stream that sent no data");
        }
    }
}

/// Serves a stream as the third node of a detour, or as its target.
async fn serve_detour(
    connection: &Connection,
    flows: &UdpStreams,
    first: StreamKind,
    mut stream: DataStream,
    services: &DataPort,
) -> std::io::Result<()> {
    let header = Header::read(&mut stream).await?;
    if services.admission.is_removed(header.node) || services.admission.is_stranger(header.node) {
        return Err(std::io::Error::other("the other end is not a node of the cluster"));
    }
    let _flow = flows.admit(connection, header.kind.unwrap_or(first))?;
    header.kind.unwrap_or(first).prepare(connection, &stream.send);
    if first == StreamKind::Detour {
        let onward = services.cx.dialer.pass_on(connection.peer(), header).await?;
        detour::splice(stream, onward).await;
        return Ok(());
    }
    detour::accept(&mut stream).await?;
    if let Some(kind) = header.kind {
        dispatch(header.node, kind, stream, services).await;
    }
    Ok(())
}

/// Serves packets and forwarded requests on the thread that drives their connection.
async fn dispatch(from: StoreId, kind: StreamKind, stream: DataStream, services: &DataPort) {
    let owned = DataPort::of(&services.cx, &services.admission);
    let serving = Box::pin(async move { serve_kind(from, kind, stream, &owned).await });
    if !matches!(kind, StreamKind::Packets | StreamKind::Forward | StreamKind::Udp) {
        serving.await;
    } else if let Err(error) = services.cx.dialer.thread().run(serving).await {
        tracing::error!(%error, "a data stream's task failed");
    }
}

async fn serve_kind(from: StoreId, kind: StreamKind, mut stream: DataStream, services: &DataPort) {
    match kind {
        StreamKind::Replicate => services.cx.replicator.serve(from, Box::new(stream)).await,
        StreamKind::Forward => services.cx.proxy.serve_forwarded(from, Box::new(stream)).await,
        StreamKind::Udp => services.cx.proxy.serve_forwarded_udp(Box::new(stream)).await,
        StreamKind::Look => {
            let (backend, replicator) = (Arc::clone(&services.cx.backend), &services.cx.replicator);
            let keep = |volume, snapshot| replicator.keep(volume, snapshot);
            let served = flocker_replicate::tree::serve(backend, keep, Box::new(stream));
            if let Err(error) = served.await {
                tracing::debug!(
                    %from,
                    %error,
                    "a remote snapshot read was interrupted"
                );
            }
        }
        StreamKind::Bundle => {
            if let Err(error) = services.cx.bundles.serve(&mut stream).await {
                tracing::debug!(%from, %error, "cannot send a bundle");
            }
        }
        StreamKind::Image => {
            if let Err(error) = services.cx.images.serve(&mut stream).await {
                tracing::debug!(%from, %error, "cannot send an image");
            }
        }
        StreamKind::Endpoints | StreamKind::Packets | StreamKind::Probe => {
            if let Err(error) = network::peers::serve(&services.cx, from, kind, stream).await {
                tracing::debug!(%from, %error, ?kind, "a stream of the container network ended");
            }
        }
        StreamKind::Layer => transfer::serve(&services.cx, stream).await,
        StreamKind::Transfer => endpoint::serve_peer(&services.cx, from, stream),
        StreamKind::Session => exec::session::serve(&services.cx, Box::new(stream)).await,
        StreamKind::Attach => exec::serve(&*services.cx.engine, Some(&services.cx), stream).await,
        StreamKind::Detour | StreamKind::Detoured => stream.send.reset(CloseCode::Protocol),
    }
}
