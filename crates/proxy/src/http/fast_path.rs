//! The HTTP/1.1 fast path: a simple request that arrived whole is parsed, rewritten and forwarded
//! in one pass, and so is its response. It costs half as much as the general path through hyper.
//! Anything unusual, and any request whose endpoint is unreachable, falls back to the general path
//! with the bytes read so far. The crate's invariants hold on both.

mod body;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod equivalence;
mod relay;
mod request;
mod response;

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use flocker_base::{BootTime, StoreId};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::WaitForCancellationFutureOwned;

use self::request::Asked;
use crate::codec::http_headers::{self, CHECKED, Forwarding, Origin, SERVICE};
use crate::context::RouteEntry;
use crate::context::sites::Routed;
use crate::http::access_log;
use crate::http::error_response::{self, ErrorResponse};
use crate::http::event_stream::EventStream;
use crate::http::session::Session;
use crate::io::deadlines::Phase;
use crate::io::stream::Wire;
use crate::routing::table::Place;
use crate::service::Service;
use crate::service::gate::{Entry, Pass};
use crate::service::pattern::Pattern;
use crate::upstream::pool::{Bare, Route, Source};

/// What is read at once.
const ROOM: usize = 16 * 1024;
/// What a client may say ahead while it waits for an answer.
const MAX_AHEAD: usize = 16 * 1024;

/// How it went on with a client.
pub(crate) enum Outcome {
    /// The connection is to be closed.
    Over,
    /// The rest takes the long way, beginning with what was said already.
    Long(Bytes),
}

/// What becomes of the connection after a request.
enum Next {
    Request,
    Over,
    /// The request takes the long way; nothing of it was acted on.
    Long,
}

/// Why a request got no answer from where it went.
enum Trouble {
    /// Nobody waits for one.
    Gone,
    /// Nothing of it was acted on, and there is another way. Since when it has been held, if it was.
    Unsent(Option<BootTime>),
    ErrorResponse(ErrorResponse),
}

/// One client's connection.
struct Line<'a, S> {
    session: &'a Session,
    client: &'a mut S,
    /// No further request is to be taken.
    ending: &'a AtomicBool,
    /// What the client said that nobody has dealt with.
    said: Vec<u8>,
}

/// A request on its way, with what must live until all of its answer has come.
struct Sent {
    upstream: Bare,
    pass: Pass,
    node: Option<StoreId>,
    losing: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// Where the rest of a long body is read to.
    room: Option<BytesMut>,
    events: Option<Box<EventStream>>,
}

/// Serves a client until it says something unusual or goes away, or until `ending` is set and it waits for nothing.
pub(crate) async fn serve<S>(session: &Session, client: &mut S, ending: &AtomicBool) -> Outcome
where
    S: Wire,
{
    let mut line = Line { session, client, ending, said: Vec::new() };
    loop {
        if line.said.is_empty() && !line.listen().await {
            return Outcome::Over;
        }
        // Boxed, so that an idle connection does not hold the state of a request.
        match Box::pin(line.exchange()).await {
            Next::Request => {}
            Next::Over => return Outcome::Over,
            Next::Long => {
                session.context.watch.enter(Phase::Head);
                return Outcome::Long(line.said.into());
            }
        }
    }
}

impl<S: Wire> Line<'_, S> {
    /// Waits for what the client says. Whether there is anything to do.
    async fn listen(&mut self) -> bool {
        let said = poll_fn(|cx| {
            if self.ending.load(Relaxed) {
                return Poll::Ready(Ok(Vec::new()));
            }
            poll_some(self.client, cx)
        });
        self.said = said.await.unwrap_or_default();
        !self.said.is_empty()
    }

    /// Deals with one request.
    async fn exchange(&mut self) -> Next {
        let said = std::mem::take(&mut self.said);
        let asked = request::read(&said, self.session.origin.is_peer());
        let asked = asked.filter(|asked| self.is_for_here(asked));
        let found = asked.as_ref().and_then(|asked| self.find(asked));
        let (Some(asked), Some(Routed { entry, is_checked, .. })) = (asked, found) else {
            self.said = said;
            return Next::Long;
        };
        let RouteEntry { service, counts } = entry;
        let clock = &self.session.shared.context.clock;
        let began = clock.boot();
        service.count_request();
        let note = |status: u16| {
            let now = clock.boot();
            if let Some(counts) = &counts {
                counts.note(now - began, status >= 500);
            }
            now
        };
        let answered = match self.send(&asked, &service, is_checked, began).await {
            Ok(mut sent) => {
                self.head(&mut sent, &service, asked.is_head).await.map(|it| (sent, it))
            }
            Err(trouble) => Err(trouble),
        };
        match answered {
            Ok((mut sent, (told, came))) => {
                if asked.lines.starts_with(b"GET ") && told.has_events() {
                    (sent.pass.work, sent.events) =
                        (None, Some(Box::new(EventStream::new(&service))));
                }
                let now = note(told.status);
                self.pass_on(sent, told, &came, &service, now).await
            }
            Err(Trouble::ErrorResponse(answer)) => {
                note(answer.status.as_u16());
                self.refuse(answer, &service, asked.is_head).await
            }
            Err(Trouble::Gone) => Next::Over,
            Err(Trouble::Unsent(since)) => {
                self.session.begun(since);
                let ahead = std::mem::replace(&mut self.said, said);
                self.said.extend_from_slice(&ahead);
                Next::Long
            }
        }
    }

    /// Whether nothing is to be said about it.
    fn is_for_here(&self, asked: &Asked<'_>) -> bool {
        let config = &self.session.shared.config;
        asked.lines.len() < config.max_header_bytes
            && config.max_body_bytes.is_none_or(|most| asked.body.len() as u64 <= most)
            && !access_log::is_enabled()
    }

    fn find(&self, asked: &Asked<'_>) -> Option<Routed> {
        match asked.service {
            Some(id) => {
                let service = self.session.shared.service(id.parse().ok()?)?;
                let is_admitted =
                    asked.is_checked || !self.session.shared.is_restricted(service.id);
                is_admitted.then(|| RouteEntry { service, counts: None }.into())
            }
            None if self.session.acme(asked.host).is_some() => None,
            None => self.session.named(asked.host, asked.path).ok().filter(|routed| {
                if routed.has_rules() {
                    return false;
                }
                match self.session.forwarding(routed) {
                    Forwarding::Replace => true,
                    Forwarding::Append => !asked.had_forwarding,
                    Forwarding::Verbatim => false,
                }
            }),
        }
    }

    /// Sends a request to where its service is, once it may go there.
    async fn send(
        &mut self,
        asked: &Asked<'_>,
        service: &Arc<Service>,
        is_checked: bool,
        now: BootTime,
    ) -> Result<Sent, Trouble> {
        let (session, from_peer) = (self.session, self.session.origin.is_peer());
        if from_peer && service.is_shared() && !service.gate.serves_here()
            || service.activities.held(|| Some(Pattern::of(asked.line().as_bytes()))).is_some()
        {
            return Err(Trouble::Unsent(None));
        }
        let (mut pass, now) = self.enter(service, asked.lines.len(), now).await?;
        let client = session.origin.client_ip(|| {
            let mut lines = asked.lines.rsplit(|byte| *byte == b'\n');
            lines.find_map(|line| line.strip_prefix(b"x-forwarded-for:"))
        });
        pass.work = Some(service.activities.requests.enter(client, asked.line()));
        let unsent = Trouble::Unsent(pass.since());
        if !pass.turn(from_peer, &[]) {
            return Err(unsent);
        }
        let node = match pass.route().place() {
            Place::Local { .. } => None,
            Place::Remote { node } if !from_peer => Some(node),
            Place::Remote { .. } | Place::Unknown | Place::Stopped => return Err(unsent),
        };
        let mut bytes = asked.lines.clone();
        if let Origin::Client(client) = &session.origin
            && !client.introduce(|name, value| http_headers::line(&mut bytes, name, value))
        {
            return Err(unsent);
        }
        if node.is_some() {
            service.count_forwarded();
            let id = service.id_text().as_bytes();
            http_headers::line(&mut bytes, SERVICE.as_str().as_bytes(), id);
            if is_checked {
                http_headers::line(&mut bytes, CHECKED.as_str().as_bytes(), b"0");
            }
        }
        bytes.extend_from_slice(b"\r\n");
        bytes.extend_from_slice(asked.body);
        let is_publisher = session.shared.publisher(service.id).is_some();
        session.context.watch.set_lasting(is_publisher);
        let source = session.source(client.filter(|_| is_publisher));
        let written = write_to(session, pass.route(), source, &bytes, now).await;
        let (upstream, now) = written.map_err(|error| match error {
            Some(error) => Trouble::ErrorResponse(ErrorResponse::broken(&service.label(), &error)),
            None => unsent,
        })?;
        session.context.watch.enter_waiting(node.is_some(), now);
        let losing = pass.route().losing();
        Ok(Sent { upstream, pass, node, losing, room: None, events: None })
    }

    /// Passes the gate, be it after a while, and says what time it is then.
    async fn enter(
        &mut self,
        service: &Service,
        length: usize,
        now: BootTime,
    ) -> Result<(Pass, BootTime), Trouble> {
        let (entered, now) = match service.gate.arrive(now, http_headers::weight_of(length), None) {
            Entry::Now(entered) => (entered, now),
            Entry::Held(held) => {
                self.session.context.watch.enter(Phase::Held);
                let mut held = Box::pin(held.verdict());
                let entered = poll_fn(|cx| match held.as_mut().poll(cx) {
                    Poll::Ready(entered) => Poll::Ready(Some(entered)),
                    Poll::Pending => self.poll_gone(cx).map(|()| None),
                });
                let entered = entered.await.ok_or(Trouble::Gone)?;
                (entered, self.session.shared.context.clock.boot())
            }
        };
        let refused = |why| ErrorResponse::refused(&self.session.shared, service, why);
        entered.map(|pass| (pass, now)).map_err(|why| Trouble::ErrorResponse(refused(why)))
    }

    /// Gives the proxy's own answer.
    async fn refuse(&mut self, answer: ErrorResponse, service: &Service, to_head: bool) -> Next {
        self.session.log(&answer, Some(service));
        let is_last = answer.close || self.ending.load(Relaxed);
        let date = error_response::date(&*self.session.shared.context.clock);
        let mut bytes = answer.head(&date, self.session.origin.is_peer(), is_last);
        if !to_head {
            bytes.extend_from_slice(&answer.body());
        }
        self.session.context.watch.enter(Phase::Idle);
        match self.write(&bytes).await {
            Ok(()) if !is_last => Next::Request,
            Ok(()) | Err(_) => Next::Over,
        }
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let watch = &self.session.context.watch;
        let mut left = bytes;
        poll_fn(|cx| {
            let before = left.len();
            let written = poll_write_all(self.client, &mut left, cx);
            if left.len() < before {
                // However slowly, it takes something.
                watch.write_blocked(false);
            }
            watch.write_blocked(written.is_pending());
            written
        })
        .await
    }

    /// Ready if the client went away. What it says meanwhile is kept.
    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.said.len() < MAX_AHEAD {
            match ready!(poll_some(self.client, cx)) {
                Ok(more) if !more.is_empty() => self.said.extend_from_slice(&more),
                Ok(_) | Err(_) => return Poll::Ready(()),
            }
        }
        Poll::Pending
    }
}

/// Writes a request to a connection that takes it, and says what time it is then. An error is one after a part of it was
/// written, if any was.
async fn write_to(
    session: &Session,
    route: &Route,
    source: Source,
    bytes: &[u8],
    mut now: BootTime,
) -> Result<(Bare, BootTime), Option<io::Error>> {
    loop {
        let (mut upstream, is_new) = match route.pool().reuse_bare(now, source) {
            Some(upstream) => (upstream, false),
            None => {
                session.context.watch.enter(Phase::Held);
                let connecting = Box::pin(async {
                    tokio::select! {
                        connected = route.pool().get_bare(source) => connected.ok(),
                        () = route.until_lost() => None,
                    }
                });
                let connected = connecting.await.ok_or(None)?;
                now = session.shared.context.clock.boot();
                connected
            }
        };
        let mut left = bytes;
        let written = poll_fn(|cx| poll_write_all(&mut upstream.io, &mut left, cx)).await;
        match written {
            Ok(()) => return Ok((upstream, now)),
            Err(_) if left.len() == bytes.len() && is_new => return Err(None),
            // It was closed while it lay unused.
            Err(_) if left.len() == bytes.len() => {}
            Err(error) => return Err(Some(error)),
        }
    }
}

/// Reads what is there; nothing at the end.
fn poll_some<R: AsyncRead + Unpin>(
    from: &mut R,
    cx: &mut Context<'_>,
) -> Poll<io::Result<Vec<u8>>> {
    let mut space = [MaybeUninit::uninit(); ROOM];
    let mut buffer = ReadBuf::uninit(&mut space);
    ready!(Pin::new(from).poll_read(cx, &mut buffer))?;
    Poll::Ready(Ok(buffer.filled().to_vec()))
}

/// Writes all that is left.
fn poll_write_all<W: AsyncWrite + Unpin>(
    to: &mut W,
    left: &mut &[u8],
    cx: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    while !left.is_empty() {
        match ready!(Pin::new(&mut *to).poll_write(cx, left))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => *left = &left[written..],
        }
    }
    Pin::new(to).poll_flush(cx)
}

#[cfg(test)]
mod tests;
