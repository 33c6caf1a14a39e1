//! A connection that has switched protocols: bytes go both ways until one side ends, nothing comes
//! for too long, or it is cut. What the bytes mean is nobody's business here.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use flocker_base::Protocol;
use hyper::header::HeaderValue;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use self::drain::{DrainTracker, Speaker};
use self::resumable::Resumable;
use crate::io::lazy_poll::LazyPoll;
use crate::io::read_buffer;
use crate::service::TunnelSlot;
use crate::upstream::connection::UpstreamIo;
use crate::upstream::pool::Route;

pub(crate) mod drain;
pub(crate) mod resumable;
pub(crate) mod splice;

/// For so long a client may say nothing more to a service that has ended its side.
const LAST_WORDS: Duration = Duration::from_secs(120);

/// For so long a client may take to hear that its conversation is over.
const FAREWELL: Duration = Duration::from_millis(100);

/// Carries bytes between the client and the tunnel's far side. `early` came from the client behind
/// its request.
pub(crate) async fn run<S>(
    client: S,
    early: Bytes,
    tunnel: Tunnel,
    idle: Duration,
    shutdown: &CancellationToken,
) where
    S: AsyncRead + AsyncWrite + Unpin,
{
    tunnel.note_early(&early);
    let Tunnel { mut io, early: from_far, slot, route, instance: _, is_file, protocol, kind } =
        tunnel;
    let (mut client, talk) = (client, DrainTracker::new(&slot, protocol));
    if matches!(kind, Kind::WebSocket) {
        talk.follow_websocket();
    }
    let carry = async {
        io.write_all(&early).await?;
        io.flush().await?;
        client.write_all(&from_far).await?;
        client.flush().await?;
        talk.note_early(&from_far, &early)?;
        both_ways(&mut client, &mut io, &talk, idle).await
    };
    if !until_cut(carry, &slot.cut, &route, shutdown).await && is_file {
        io.abort();
    }
    say_farewell(&mut client, &talk).await;
}

/// Tells the client why its conversation is over. Whoever does not take a few bytes at once goes without.
async fn say_farewell<S: AsyncWrite + Unpin>(client: &mut S, talk: &DrainTracker<'_>) {
    if let Some(farewell) = talk.farewell() {
        let said = async {
            client.write_all(&farewell).await?;
            client.shutdown().await
        };
        drop(tokio::time::timeout(FAREWELL, said).await);
    }
}

/// The same for a client's own socket. If the far side is one as well, a flood is not copied.
pub(crate) async fn run_plain(
    client: TcpStream,
    early: Bytes,
    tunnel: Tunnel,
    idle: Duration,
    shutdown: &CancellationToken,
) {
    // Only `run` can hold an encrypted database connection in a drain.
    tunnel.note_early(&early);
    let is_encrypted = tunnel.slot.activity.encrypted.protocol().is_some();
    let io = tunnel.io.unwatched(&early);
    let tunnel = Tunnel { io, ..tunnel };
    match tunnel {
        Tunnel {
            io: UpstreamIo::Backend(mut backend),
            early: from_far,
            slot,
            route,
            instance: _,
            is_file,
            protocol,
            kind: Kind::Plain | Kind::Resumable(_),
        } if !is_encrypted => {
            let (mut client, talk) = (client, DrainTracker::new(&slot, protocol));
            let carry = async {
                backend.write_all(&early).await?;
                client.write_all(&from_far).await?;
                talk.note_early(&from_far, &early)?;
                let (client_read, client_write) = client.split();
                let (backend_read, backend_write) = backend.split();
                let there = splice::one_way(client_read, backend_write, Speaker::Client, &talk);
                let back = splice::one_way(backend_read, client_write, Speaker::Service, &talk);
                until_quiet(there, back, &talk, idle).await
            };
            if !until_cut(carry, &slot.cut, &route, shutdown).await && is_file {
                UpstreamIo::Backend(backend).abort();
            }
            say_farewell(&mut client, &talk).await;
        }
        tunnel => run(client, early, tunnel, idle, shutdown).await,
    }
}

/// Carries on until it ends, the service is drained, its node is lost, or the proxy shuts down. Whether both sides
/// have said all.
pub(crate) async fn until_cut(
    carry: impl Future<Output = io::Result<()>>,
    cut: &CancellationToken,
    route: &Route,
    shutdown: &CancellationToken,
) -> bool {
    let cut = pin!(async {
        tokio::select! {
            () = cut.cancelled() => tracing::info!("closed a tunnel: its service is being drained"),
            () = route.until_lost() => tracing::info!(
                "closed a tunnel: its node is not responding, and its service now runs elsewhere"
            ),
            () = shutdown.cancelled() => {}
        }
    });
    let ended = tokio::select! {
        biased;
        ended = carry => ended,
        () = LazyPoll::new(cut) => return false,
    };
    let Err(error) = ended else { return true };
    tracing::debug!(%error, "tunnel ended");
    // Many clients end TLS by merely hanging up.
    error.kind() == io::ErrorKind::UnexpectedEof
}

/// Carries bytes until both directions have ended, or nothing came for `idle`.
async fn both_ways<A, B>(
    client: &mut A,
    service: &mut B,
    talk: &DrainTracker<'_>,
    idle: Duration,
) -> io::Result<()>
where
    A: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite + Unpin,
{
    let (mut client_read, mut client_write) = tokio::io::split(client);
    let (mut service_read, mut service_write) = tokio::io::split(service);
    let there = one_way(&mut client_read, &mut service_write, Speaker::Client, talk);
    let back = one_way(&mut service_read, &mut client_write, Speaker::Service, talk);
    until_quiet(there, back, talk, idle).await
}

/// Runs both directions until they have ended, nothing came for `idle`, or the conversation is to end and can.
async fn until_quiet(
    there: impl Future<Output = io::Result<()>>,
    back: impl Future<Output = io::Result<()>>,
    talk: &DrainTracker<'_>,
    idle: Duration,
) -> io::Result<()> {
    let over = pin!(async {
        tokio::select! {
            () = talk.silent_for(idle) => {
                io::Error::new(io::ErrorKind::TimedOut, format!("idle for {idle:?}"))
            }
            error = talk.ended() => error,
        }
    });
    let both = async {
        let (mut there, mut back) = (pin!(there), pin!(back));
        tokio::select! {
            ended = &mut there => {
                ended?;
                return back.await;
            }
            ended = &mut back => ended?,
        }
        // The service hung up. Many clients never do it in their turn.
        talk.note_hung_up();
        tokio::select! {
            ended = there => ended,
            () = talk.silent_for(idle.min(LAST_WORDS)) => Ok(()),
        }
    };
    tokio::select! {
        biased;
        ended = both => ended,
        error = LazyPoll::new(over) => Err(error),
    }
}

async fn one_way<R, W>(
    from: &mut R,
    to: &mut W,
    speaker: Speaker,
    talk: &DrainTracker<'_>,
) -> io::Result<()>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let mut buffer = BytesMut::new();
    loop {
        buffer.clear();
        let read = read_buffer::read(from, &mut buffer).await?;
        if read == 0 || !talk.admit(speaker, &buffer[..read]).await {
            return to.shutdown().await;
        }
        let said = &buffer[..read];
        let Some(passing) = talk.pass(speaker, said) else { return std::future::pending().await };
        to.write_all(said).await?;
        to.flush().await?;
        passing.done().await?;
    }
}

/// The far side of a tunnel.
pub(crate) struct Tunnel {
    pub(crate) io: UpstreamIo,
    pub(crate) early: Bytes,
    pub(crate) slot: TunnelSlot,
    pub(crate) route: Arc<Route>,
    /// Which of its node's instances it leads to, if that is another node.
    pub(crate) instance: Option<HeaderValue>,
    /// Whether the far side takes the end for that of a file: it is to hear of it if the client broke off.
    pub(crate) is_file: bool,
    /// What both sides speak, if that is known.
    pub(crate) protocol: Option<Protocol>,
    pub(crate) kind: Kind,
}

/// How a tunnel takes part in a drain.
#[derive(Clone, Debug)]
pub(crate) enum Kind {
    /// It is closed at a quiet moment.
    Plain,
    /// The same, after a close frame.
    WebSocket,
    /// This node has the client, and may suspend its session.
    Resumable(Resumable),
    /// The peer that has the client decides: see [`resumable::serve_peer`].
    ForPeer(Arc<crate::service::sessions::Sessions>),
}

impl Tunnel {
    /// Looks for a database's encryption in what both sides have sent before the tunnel began.
    fn note_early(&self, from_client: &[u8]) {
        self.slot.activity.encrypted.note_server(&self.early);
        self.slot.activity.encrypted.note_client(from_client);
    }
}

impl std::fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tunnel").finish_non_exhaustive()
    }
}
