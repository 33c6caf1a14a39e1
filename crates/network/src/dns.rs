//! One container's DNS server. It runs in the container's shim, so it needs neither the agent nor Docker.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

pub(crate) mod message;
pub mod resolv_conf;

use crate::kernel::Namespace;
use crate::runtime_file::DirectoryFile;
use message::Query;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// Queries that wait for an outside server's reply, as in Docker. Further ones wait for their turn.
const MAX_FORWARDED: usize = 1024;
/// Queries over UDP that are forwarded or wait for their turn.
const MAX_PENDING: usize = 8 * MAX_FORWARDED;
const MAX_CONNECTIONS: usize = 256;
/// Room for a burst of queries, as far as `net.core.rmem_max` allows.
const RECEIVE_BUFFER_BYTES: usize = 2 << 20;
const MAX_QUERY_BYTES: usize = 4096;
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(4);
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// SERVFAIL and REFUSED, after which the next server is asked.
const FAILURES: [u8; 2] = [2, 5];

/// A server for the names that are not the cluster's.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Upstream {
    address: SocketAddr,
    /// It is the node's resolver, and is asked from the node's network namespace.
    pub is_nodes: bool,
}

/// A server that does not accept connections yet.
#[derive(Debug)]
pub struct Server {
    resolver: Arc<Resolver>,
    udp: Arc<UdpSocket>,
    tcp: TcpSocket,
}

#[derive(Debug)]
struct Resolver {
    directory: Arc<DirectoryFile>,
    client: Ipv4Addr,
    namespace: Namespace,
    upstreams: Vec<Upstream>,
    turns: Semaphore,
}

impl Server {
    /// Binds in the namespace of the container at `client`. Port 53 is redirected to other ports, so that
    /// the container can be a DNS server itself.
    ///
    /// # Errors
    /// If the sockets or the rules cannot be made.
    pub async fn bind(
        namespace: Namespace,
        client: Ipv4Addr,
        directory: Arc<DirectoryFile>,
        upstreams: Vec<Upstream>,
    ) -> io::Result<Self> {
        let server = Self::bind_at((ADDRESS, 0).into(), namespace, client, directory, upstreams)?;
        let Self { resolver, udp, tcp } = &server;
        let rules = [("udp", udp.local_addr()?), ("tcp", tcp.local_addr()?)].map(|(protocol, to)| {
            format!("-A OUTPUT -d {ADDRESS} -p {protocol} --dport 53 -j DOCKER_OUTPUT\n-A DOCKER_OUTPUT -d {ADDRESS} -p {protocol} -j DNAT --to-destination {to}\n")
        });
        // Containers that replace their firewall preserve the chain of this name.
        resolver
            .namespace
            .restore_rules(&format!("*nat\n:DOCKER_OUTPUT -\n{}COMMIT\n", rules.concat()), false)
            .await?;
        Ok(server)
    }

    /// Binds to this address, and redirects nothing.
    ///
    /// # Errors
    /// If the sockets cannot be made.
    pub fn bind_at(
        address: SocketAddr,
        namespace: Namespace,
        client: Ipv4Addr,
        directory: Arc<DirectoryFile>,
        upstreams: Vec<Upstream>,
    ) -> io::Result<Self> {
        let (udp, tcp) =
            namespace.enter(|| Ok((std::net::UdpSocket::bind(address)?, TcpSocket::new_v4()?)))?;
        udp.set_nonblocking(true)?;
        SockRef::from(&udp).set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        tcp.bind(address)?;
        let turns = Semaphore::new(MAX_FORWARDED);
        let resolver = Arc::new(Resolver { directory, client, namespace, upstreams, turns });
        Ok(Self { resolver, udp: Arc::new(UdpSocket::from_std(udp)?), tcp })
    }

    /// Opens the TCP port, and returns the server's endless task.
    ///
    /// # Errors
    /// If it cannot listen.
    pub fn listen(self) -> io::Result<impl Future<Output = ()>> {
        let Self { resolver, udp, tcp } = self;
        let listener = tcp.listen(128)?;
        Ok(async move {
            let (mut pending, mut buffer) = (JoinSet::new(), vec![0; MAX_QUERY_BYTES]);
            let mut connections = JoinSet::new();
            loop {
                let (resolver, has_room) = (Arc::clone(&resolver), pending.len() < MAX_PENDING);
                tokio::select! {
                    Some(_ended) = pending.join_next() => {}
                    Some(_ended) = connections.join_next() => {}
                    Ok((mut stream, _)) = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                        connections.spawn(async move { while let Ok(Ok(())) = timeout(IDLE_TIMEOUT, resolver.serve(&mut stream)).await {} });
                    }
                    received = udp.recv_from(&mut buffer) => {
                        let Ok((length, client)) = received else { continue };
                        let Some(query) = Query::parse(&buffer[..length], false) else { continue };
                        if let Some(reply) = resolver.answer(&query).or_else(|| (!has_room).then(|| query.failure())) {
                            drop(udp.send_to(&reply, client).await);
                            continue;
                        }
                        let (udp, message, failure) = (Arc::clone(&udp), buffer[..length].to_vec(), query.failure());
                        pending.spawn(async move {
                            let reply = resolver.forward(&message, Type::DGRAM).await;
                            drop(udp.send_to(&reply.unwrap_or(failure), client).await);
                        });
                    }
                }
            }
        })
    }
}

impl Resolver {
    fn answer(&self, query: &Query<'_>) -> Option<Vec<u8>> {
        query.answer(&self.directory.get(), self.client)
    }

    async fn serve(&self, stream: &mut TcpStream) -> io::Result<()> {
        let message = receive(stream).await?;
        let query = Query::parse(&message, true).ok_or(io::ErrorKind::InvalidData)?;
        let reply = match self.answer(&query) {
            Some(reply) => reply,
            None => self.forward(&message, Type::STREAM).await.unwrap_or_else(|| query.failure()),
        };
        send(stream, &reply).await
    }

    async fn forward(&self, message: &[u8], kind: Type) -> Option<Vec<u8>> {
        let _turn = timeout(UPSTREAM_TIMEOUT, self.turns.acquire()).await.ok()?.ok()?;
        for upstream in &self.upstreams {
            if let Ok(Ok(reply)) =
                timeout(UPSTREAM_TIMEOUT, self.ask(*upstream, message, kind)).await
                && reply.starts_with(&message[..2])
                && reply.get(3).is_some_and(|flags| !FAILURES.contains(&(flags & 15)))
            {
                return Some(reply);
            }
        }
        None
    }

    async fn ask(&self, upstream: Upstream, message: &[u8], kind: Type) -> io::Result<Vec<u8>> {
        let open = || Socket::new(Domain::for_address(upstream.address), kind.nonblocking(), None);
        let socket = if upstream.is_nodes { open() } else { self.namespace.enter(open) }?;
        if kind == Type::STREAM {
            let mut stream =
                TcpSocket::from_std_stream(socket.into()).connect(upstream.address).await?;
            send(&mut stream, message).await?;
            return receive(&mut stream).await;
        }
        socket.connect(&upstream.address.into())?;
        let socket = UdpSocket::from_std(socket.into())?;
        socket.send(message).await?;
        // A query that waits needs no buffer yet.
        socket.peek(&mut [0]).await?;
        let mut reply = Vec::with_capacity(u16::MAX.into());
        socket.recv_buf(&mut reply).await.map(|_| reply)
    }
}

async fn receive(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await.map(|_| message)
}

async fn send(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}
