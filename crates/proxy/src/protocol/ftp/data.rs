//! FTP data connections, one for each file or listing. The client's end must have the address of
//! its control connection, and the server's end is a port of the same instance. A transfer may
//! outlast a control connection that closes, but not one that is cut.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::dialogue::Way;
use crate::codec::ftp;
use crate::config::ProxyConfig;
use crate::http::side_channel::SideChannelDialer;
use crate::tunnel::{self, Tunnel};

/// The most that a client may have at once. It has one at a time, but the next may begin before the last is over.
const MAX_TRANSFERS: usize = 8;
/// Time for a client to connect once it knows where.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The data connections of one client.
pub(super) struct Transfers {
    further: SideChannelDialer,
    /// Where the client's control connection ends on this node.
    here: SocketAddr,
    pub(super) client: IpAddr,
    running: JoinSet<()>,
    /// Ends the wait for the client, who has asked for another connection since, or is gone.
    awaited: CancellationToken,
    /// Where the client listens for the next, and the server.
    meeting: Option<(SocketAddr, u16)>,
    shutdown: CancellationToken,
}

impl Transfers {
    pub(super) fn new(
        further: SideChannelDialer,
        control: &TcpStream,
        shutdown: &CancellationToken,
    ) -> io::Result<Self> {
        let here = canonical(control.local_addr()?);
        Ok(Self {
            further,
            here,
            client: canonical(control.peer_addr()?).ip(),
            running: JoinSet::new(),
            awaited: CancellationToken::new(),
            meeting: None,
            shutdown: shutdown.clone(),
        })
    }

    /// Prepares for the next one, by whose end the server listens at `port`. The answer to the client.
    pub(super) async fn prepare(
        &mut self,
        way: Way,
        port: u16,
        tls: Option<Arc<ServerConfig>>,
    ) -> String {
        while self.running.try_join_next().is_some() {}
        self.forget();
        if self.running.len() >= MAX_TRANSFERS {
            return "425 Too many data connections in progress.".to_owned();
        }
        if let Way::Active(at) = way {
            self.meeting = Some((at, port));
            return "200 Command okay.".to_owned();
        }
        let config = &self.further.shared.config;
        let listener = match listen(self.here, config).await {
            Ok(listener) => listener,
            Err(error) => {
                tracing::warn!(%error, "no FTP data port available: see 'up --ftp-ports'");
                return "425 No data port is available on this node.".to_owned();
            }
        };
        let own = listener.local_addr().map_or(0, |at| at.port());
        let answer = match (way, self.here.ip()) {
            (Way::Passive, IpAddr::V4(here)) => {
                ftp::passive(told(here, self.client, config.public_address), own)
            }
            _ => format!("229 Entering Extended Passive Mode (|||{own}|)"),
        };
        let (further, shutdown) = (self.further.clone(), self.shutdown.clone());
        let (client, awaited) = (self.client, self.awaited.clone());
        self.running.spawn(async move {
            let coming = tokio::time::timeout(MAX_WAIT, accept(listener, client));
            let Some(Ok(Ok(stream))) = awaited.run_until_cancelled(coming).await else { return };
            // The server waits for this one, not for the client's TLS, which may wait for the server.
            match further.open(port).await {
                Ok(tunnel) => carry(stream, tunnel, tls, &further, &shutdown).await,
                Err(error) => {
                    tracing::info!(%error, "cannot open a data connection to the FTP server");
                }
            }
        });
        answer
    }

    /// Connects to a client that listens, before the server hears that it is to send or take something. Else it
    /// would take a connection that ends at once for an empty file.
    pub(super) async fn meet(&mut self, tls: Option<Arc<ServerConfig>>) -> io::Result<()> {
        let Some((at, port)) = self.meeting.take() else { return Ok(()) };
        let stream = connect(self.here.ip(), at, self.further.shared.config.header_timeout).await?;
        let tunnel = self.further.open(port).await?;
        let (further, shutdown) = (self.further.clone(), self.shutdown.clone());
        self.running.spawn(async move { carry(stream, tunnel, tls, &further, &shutdown).await });
        Ok(())
    }

    /// Whether one is under way, or awaited.
    pub(super) fn is_any(&self) -> bool {
        !self.running.is_empty()
    }

    /// Waits until one has ended. Cancel safe.
    pub(super) async fn next_end(&mut self) {
        self.running.join_next().await;
    }

    /// Waits until what is under way has come to its end.
    pub(super) async fn finish(mut self) {
        self.forget();
        while self.running.join_next().await.is_some() {}
    }

    /// Nobody comes for what was prepared.
    fn forget(&mut self) {
        std::mem::take(&mut self.awaited).cancel();
        self.meeting = None;
    }
}

impl Drop for Transfers {
    fn drop(&mut self) {
        self.awaited.cancel();
    }
}

/// The same address for one that came by IPv4 to a socket of both families.
fn canonical(at: SocketAddr) -> SocketAddr {
    match at.ip().to_canonical() {
        // What else is known of an IPv6 address stays.
        IpAddr::V6(_) => at,
        ip => SocketAddr::new(ip, at.port()),
    }
}

/// Listens at the address that the client knows, on some port of those for it: not the next one, which others could
/// foresee.
async fn listen(here: SocketAddr, config: &ProxyConfig) -> io::Result<TcpListener> {
    let (first, last) = (*config.data_ports.start(), *config.data_ports.end());
    let width = u32::from(last - first) + 1;
    let mut random = [0; 4];
    let source = flocker_base::tls::provider().secure_random;
    source
        .fill(&mut random)
        .map_err(|_none| io::Error::other("cannot generate a random number"))?;
    let begin = u32::from_ne_bytes(random) % width;
    for step in 0..width {
        let offset = u16::try_from((begin + step) % width).unwrap_or_default();
        let mut at = here;
        at.set_port(first + offset);
        match TcpListener::bind(at).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            outcome => return outcome,
        }
    }
    Err(io::Error::new(io::ErrorKind::AddrInUse, format!("ports {first} to {last} are all in use")))
}

/// The address that the answer to PASV names: this node's as the client reached it, unless both have an address that
/// means nothing to the other.
fn told(here: Ipv4Addr, client: IpAddr, public: Option<Ipv4Addr>) -> Ipv4Addr {
    let is_inner = |ip: Ipv4Addr| {
        let shared = ip.octets()[0] == 100 && ip.octets()[1] & 0xc0 == 64;
        ip.is_private() || ip.is_loopback() || ip.is_link_local() || shared
    };
    let is_outside = matches!(client, IpAddr::V4(client) if !is_inner(client));
    public.filter(|_| is_outside && is_inner(here)).unwrap_or(here)
}

/// The client's connection. Those of others are closed.
async fn accept(listener: TcpListener, client: IpAddr) -> io::Result<TcpStream> {
    loop {
        let (stream, from) = listener.accept().await?;
        if from.ip().to_canonical() == client {
            return Ok(stream);
        }
        tracing::info!(%from, "refused an FTP data connection from an unexpected address");
    }
}

async fn connect(here: IpAddr, at: SocketAddr, limit: Duration) -> io::Result<TcpStream> {
    let socket = if at.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // From the address that the client's firewall knows.
    socket.bind(SocketAddr::new(here, 0))?;
    tokio::time::timeout(limit, socket.connect(at)).await?
}

async fn carry(
    client: TcpStream,
    mut tunnel: Tunnel,
    tls: Option<Arc<ServerConfig>>,
    further: &SideChannelDialer,
    shutdown: &CancellationToken,
) {
    let config = &further.shared.config;
    let (none, idle) = (Bytes::new(), config.tunnel_idle);
    let Some(tls) = tls else {
        return tunnel::run_plain(client, none, tunnel, idle, shutdown).await;
    };
    // A client that only sends would leave tickets unread, and its system then cuts what it still has to send. It has
    // those of the control connection.
    let mut tls = ServerConfig::clone(&tls);
    tls.send_tls13_tickets = 0;
    let agreed = TlsAcceptor::from(Arc::new(tls)).accept(client);
    let error = match tokio::time::timeout(config.header_timeout, agreed).await {
        Ok(Ok(client)) => return tunnel::run(client, none, tunnel, idle, shutdown).await,
        Ok(Err(error)) => error,
        Err(late) => late.into(),
    };
    tracing::info!(%error, "TLS handshake failed on an FTP data connection");
    tunnel.io.abort();
}
