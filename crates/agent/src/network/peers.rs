//! The streams between the routers of two nodes: reports of containers, probes of ports, and packets.
//! Reports and probes are JSON, each after its length (4 bytes, big-endian).

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{Incarnation, StoreId};
use flocker_network::admission::Probe;
use flocker_network::tunnel::{NextHop, Outbox};
use flocker_tasks::SpawnBoxed as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

use super::probes;
use crate::context::Context;
use crate::node::data_dialer::{DataStream, StreamKind};
use crate::state::network::Report;

const MAX_MESSAGE_BYTES: u32 = 8 << 20;
const RETRY: Duration = Duration::from_millis(250);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// For this long after its start, an agent may not know its peers.
const DISCOVERY: Duration = Duration::from_secs(30);

async fn write(stream: &mut DataStream, message: &(impl Serialize + Sync)) -> io::Result<()> {
    let bytes = serde_json::to_vec(message)?;
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], &bytes].concat()).await
}

async fn read<T: DeserializeOwned>(stream: &mut DataStream) -> io::Result<T> {
    let (length, mut bytes) = (stream.read_u32().await?.min(MAX_MESSAGE_BYTES), Vec::new());
    stream.take(length.into()).read_to_end(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Serves a stream that a peer has opened.
pub async fn serve(
    cx: &Context,
    from: StoreId,
    kind: StreamKind,
    mut stream: DataStream,
) -> io::Result<()> {
    match kind {
        StreamKind::Probe => {
            let probe = probes::local(cx, read(&mut stream).await?);
            write(&mut stream, &probe).await
        }
        StreamKind::Packets => {
            let router = cx.network.router.borrow().clone().ok_or(io::ErrorKind::NetworkDown)?;
            let is_allowed = |source| locked(&cx.network.owners).may_send(source, from);
            router.tunnel.receive_from(&mut stream, is_allowed).await
        }
        _ => receive_reports(cx, from, stream).await,
    }
}

/// Ends when the peer has opened a newer stream.
async fn receive_reports(cx: &Context, from: StoreId, mut stream: DataStream) -> io::Result<()> {
    let (mut own, mut is_newest) = (None, true);
    while is_newest {
        let mut report: Report = read(&mut stream).await?;
        report.endpoints.retain(|it| it.node == from);
        cx.network.peers.send_modify(|peers| {
            let known = peers.entry(from).or_default();
            let number = *own.get_or_insert(known.0 + 1);
            is_newest = number >= known.0;
            if is_newest {
                *known = (number, report);
            }
        });
        cx.network.wake();
    }
    Ok(())
}

/// A task for each peer that sends it this node's reports.
#[derive(Default)]
pub(super) struct Reporters(BTreeMap<(StoreId, Option<Incarnation>), JoinSet<()>>);

impl Reporters {
    pub(super) fn sync(&mut self, cx: &Arc<Context>, peers: &BTreeSet<StoreId>) {
        self.0
            .retain(|(peer, start), _| peers.contains(peer) && *start == cx.incarnation_of(*peer));
        for &peer in peers {
            let task = self.0.entry((peer, cx.incarnation_of(peer))).or_default();
            if task.is_empty() {
                let cx = Arc::clone(cx);
                task.spawn_boxed(async move {
                    loop {
                        drop(send_reports(&cx, peer).await);
                        tokio::time::sleep(RETRY).await;
                    }
                });
            }
        }
    }
}

async fn send_reports(cx: &Context, peer: StoreId) -> io::Result<()> {
    let (mut stream, mut reports) =
        (cx.dialer.open(peer, StreamKind::Endpoints).await?, cx.network.report.subscribe());
    loop {
        let report = reports.borrow_and_update().clone();
        write(&mut stream, &report).await?;
        tokio::select! {
            changed = reports.changed() => changed.map_err(io::Error::other)?,
            closed = stream.read_u8() => return closed.map(drop),
        }
    }
}

pub(super) async fn probe(cx: &Context, node: StoreId, at: SocketAddrV4) -> Option<Probe> {
    let asking = async {
        let mut stream = cx.dialer.open(node, StreamKind::Probe).await?;
        write(&mut stream, &at).await?;
        read(&mut stream).await
    };
    tokio::time::timeout(PROBE_TIMEOUT, asking).await.ok()?.ok()?
}

pub(super) async fn send_packets(cx: Arc<Context>) -> anyhow::Result<()> {
    cx.dialer.thread().run(Box::pin(route_packets(Arc::clone(&cx)))).await?
}

async fn route_packets(cx: Arc<Context>) -> anyhow::Result<()> {
    let next_hop = |from, to| {
        let directory = cx.network.directory.borrow();
        let is_inside = directory.range.contains(to);
        if !is_inside && let Some(node) = cx.dialer.trusted().routers.get(&to) {
            return NextHop::Node(*node);
        }
        let endpoint = if is_inside { directory.endpoint(to) } else { directory.gateway(from, to) };
        match endpoint {
            Some(endpoint) if endpoint.node != cx.me => NextHop::Node(endpoint.node),
            None if directory.owner(to).is_some() && cx.now() >= cx.node.started + DISCOVERY => {
                NextHop::Gone
            }
            _ => NextHop::Unknown,
        }
    };
    let carry = |node, outbox: Arc<Outbox>| {
        let cx = Arc::clone(&cx);
        Box::pin(async move { drop(carry(&cx, node, &outbox).await) })
    };
    Ok(super::router(&cx).await?.tunnel.send_from(next_hop, carry).await?)
}

async fn carry(cx: &Context, node: StoreId, outbox: &Outbox) -> io::Result<()> {
    let DataStream { mut send, mut recv } = cx.dialer.open(node, StreamKind::Packets).await?;
    let sending = async {
        while let Some(mut frames) = outbox.take().await {
            while !frames.is_empty() {
                poll_fn(|task| send.poll_write_bytes(task, &mut frames)).await?;
            }
        }
        Ok(())
    };
    tokio::select! {
        sent = sending => sent,
        closed = recv.read_u8() => closed.map(drop),
    }
}
