//! Relays a database session past its [`Follower`], and in a drain brings it to an idle point by
//! holding back the client's next request.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Buf as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::io::poll_read_buf;

use crate::io::lazy_poll::LazyPoll;
use crate::protocol::{Backend, ClientIo, Side};
use crate::tunnel::drain::FIRST_QUESTION;

const READ_BYTES: usize = 16 * 1024;
/// A client that has been silent for this long is not in the middle of a burst of statements.
pub(super) const QUIET: Duration = Duration::from_millis(100);
/// A session this young may be about to end by itself, which needs no password and loses no state.
const YOUNG: Duration = Duration::from_millis(500);
/// A request or transaction that lasts so long is waited for before a move holds others.
const LONG: Duration = Duration::from_millis(250);
/// How often a drain checks the time.
const TICK: Duration = Duration::from_millis(5);

/// Follows one session. It does no I/O, and where the bytes are cut makes no difference.
pub(super) trait Follower: Send {
    /// Looks at the client's next bytes. With `pause`, a request that can wait for the next server is held.
    fn client(&mut self, bytes: &[u8], pause: bool) -> Step;

    /// Looks at the server's next bytes.
    fn server(&mut self, bytes: &[u8]) -> Step;

    fn phase(&self) -> Phase;

    /// The service is being drained.
    fn drain(&mut self) {}

    /// Whether the next request may read a result that only this server has.
    fn expects_follow_up(&self) -> bool {
        false
    }

    /// Whether the connection has become a WebSocket. The follower holds all further bytes for a tunnel.
    fn is_websocket(&self) -> bool {
        false
    }

    /// Whether the phase is [`Phase::Busy`]. It is asked after every message.
    fn is_busy(&self) -> bool {
        self.phase() == Phase::Busy
    }
}

/// What becomes of the bytes that a follower was shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// So many of them, at least one, are passed on.
    Pass(usize),
    /// So many of them, at least one, are replaced by these, which are passed on.
    Replace(usize, Vec<u8>),
    /// They are the start of a message that has to be seen whole.
    Incomplete,
    /// They wait.
    Hold,
    /// They wait until the server is known to accept commands, or a move no longer holds them.
    AwaitServer,
    /// The session cannot be followed from here on, and is relayed as any other connection.
    Unfollow,
    /// They depend on state that a move has lost: the session ends.
    End(&'static str),
}

/// Whether a session can be suspended now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Idle,
    /// A request or a transaction is in progress.
    Busy,
    /// Not now, for this reason. If both sides stay silent for so long, the session ends.
    Unless(Duration, &'static str),
}

/// Why relaying has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The service is being drained, and the session is idle.
    Idle,
    AwaitServer,
    /// The session's status may have changed.
    Report,
    /// Also when a side has hung up. What was read and not passed on is still in its buffer.
    Unfollowed,
    End(&'static str),
    Closed,
}

/// One direction.
#[derive(Debug, Default)]
struct Flow {
    /// How many bytes at the start of the sender's buffer the follower has passed.
    passed: usize,
    needs_flush: bool,
    /// Whether anything was written since this was last cleared.
    has_moved: bool,
    has_ever_moved: bool,
}

/// Both directions of one session.
#[derive(Debug)]
pub(super) struct Relay {
    requests: Flow,
    replies: Flow,
    /// When the client logged in, if it did.
    began: Option<Instant>,
    last_active: Instant,
    idle_timeout: Duration,
    /// When the request or transaction in progress began.
    busy_since: Option<Instant>,
}

impl Flow {
    const fn is_flushed(&self) -> bool {
        self.passed == 0 && !self.needs_flush
    }

    /// Moves bytes until one side has to be waited for, or the follower stops them.
    fn poll<R: AsyncRead + Unpin, W: AsyncWrite + Unpin>(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut Side<R>,
        to: &mut W,
        mut follow: impl FnMut(&[u8]) -> Step,
    ) -> Poll<io::Result<Step>> {
        loop {
            let mut step = Step::Incomplete;
            while self.passed < from.read.len() {
                match follow(&from.read[self.passed..]) {
                    Step::Pass(length) => self.passed += length,
                    Step::Replace(length, bytes) if length == bytes.len() => {
                        from.read[self.passed..][..length].copy_from_slice(&bytes);
                        self.passed += length;
                    }
                    Step::Replace(length, bytes) => {
                        let rest = from.read.split_off(self.passed);
                        from.read.extend_from_slice(&bytes);
                        self.passed = from.read.len();
                        from.read.extend_from_slice(&rest[length..]);
                    }
                    // The buffer goes to the tunnel as it is.
                    Step::Unfollow => return Poll::Ready(Ok(Step::Unfollow)),
                    other => {
                        step = other;
                        break;
                    }
                }
            }
            while self.passed > 0 {
                let written = ready!(Pin::new(&mut *to).poll_write(cx, &from.read[..self.passed]))?;
                if written == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
                from.read.advance(written);
                self.passed -= written;
                (self.needs_flush, self.has_moved, self.has_ever_moved) = (true, true, true);
            }
            if self.needs_flush {
                ready!(Pin::new(&mut *to).poll_flush(cx))?;
                self.needs_flush = false;
            }
            if step != Step::Incomplete {
                return Poll::Ready(Ok(step));
            }
            if from.read.is_empty() && from.read.try_reclaim(4 * READ_BYTES) {
                // Gives back the room that a long statement took.
                from.read = bytes::BytesMut::new();
            }
            from.read.reserve(READ_BYTES);
            if ready!(poll_read_buf(Pin::new(&mut from.io), cx, &mut from.read))? == 0 {
                return Poll::Ready(Ok(Step::Unfollow));
            }
        }
    }
}

impl Relay {
    pub(super) fn new(began: Option<Instant>, idle_timeout: Duration) -> Self {
        let (requests, replies) = Default::default();
        Self {
            requests,
            replies,
            began,
            last_active: began.unwrap_or_else(Instant::now),
            idle_timeout,
            busy_since: None,
        }
    }

    /// Whether a request or transaction has been in progress for long.
    pub(super) fn is_busy(&self) -> bool {
        self.busy_since.is_some_and(|since| since.elapsed() >= LONG)
    }

    /// Has the connection to the server flushed, which sends the session's status to its node.
    pub(super) const fn flush_to_server(&mut self) {
        self.requests.needs_flush = true;
    }

    /// Relays until the driver has something to do.
    pub(super) async fn run(
        &mut self,
        client: &mut Side<ClientIo>,
        server: &mut Backend,
        follower: &mut dyn Follower,
    ) -> io::Result<Event> {
        let asked = server.slot.asked.clone();
        if !asked.is_cancelled() {
            let (was_active, was_busy) =
                (self.last_active, self.is_busy().then_some(self.busy_since));
            if was_active.elapsed() >= self.idle_timeout {
                return Err(io::ErrorKind::TimedOut.into());
            }
            // An active session reports at intervals, and a silent one when it stops being so.
            let is_silent = was_active.elapsed() >= LONG;
            let deadline =
                if is_silent { was_active + self.idle_timeout } else { Instant::now() + LONG };
            let interrupted = pin!(asked.run_until_cancelled(sleep_until(deadline)));
            let relayed = poll_fn(|cx| {
                let event = self.poll(cx, client, server, follower, false);
                let has_changed = is_silent && self.last_active != was_active
                    || was_busy.is_some_and(|since| since != self.busy_since);
                if event.is_pending() && has_changed {
                    Poll::Ready(Ok(Event::Report))
                } else {
                    event
                }
            });
            return tokio::select! {
                biased;
                event = relayed => event,
                _ = LazyPoll::new(interrupted) => Ok(Event::Report),
            };
        }
        follower.drain();
        let quiet = self.last_active.elapsed();
        let patience = if self.requests.has_ever_moved { QUIET } else { FIRST_QUESTION };
        let pause = self.began.is_none_or(|began| began.elapsed() >= YOUNG) || quiet >= patience;
        if let Phase::Unless(limit, reason) = follower.phase()
            && quiet >= limit
            && self.replies.is_flushed()
        {
            return Ok(Event::End(reason));
        }
        tokio::select! {
            biased;
            event = poll_fn(|cx| self.poll(cx, client, server, follower, pause)) => event,
            () = sleep(TICK) => Ok(Event::Report),
        }
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        client: &mut Side<ClientIo>,
        Backend { side: server, .. }: &mut Backend,
        follower: &mut dyn Follower,
        pause: bool,
    ) -> Poll<io::Result<Event>> {
        loop {
            let request =
                self.requests.poll(cx, client, &mut server.io, |it| follower.client(it, pause))?;
            if request == Poll::Ready(Step::Unfollow) {
                return Poll::Ready(Ok(Event::Unfollowed));
            }
            let reply = self.replies.poll(cx, server, &mut client.io, |it| follower.server(it))?;
            let has_replied = std::mem::take(&mut self.replies.has_moved);
            if std::mem::take(&mut self.requests.has_moved) || has_replied {
                self.last_active = Instant::now();
                let since = self.busy_since.unwrap_or(self.last_active);
                self.busy_since = follower.is_busy().then_some(since);
            }
            let is_flushed = self.requests.is_flushed() && self.replies.is_flushed();
            let is_idle =
                || is_flushed && server.read.is_empty() && follower.phase() == Phase::Idle;
            let awaits_request = pause
                && request.is_pending()
                && follower.expects_follow_up()
                && self.last_active.elapsed() < QUIET;
            let event = match (request, reply) {
                _ if is_flushed && follower.is_websocket() => Event::Unfollowed,
                (_, Poll::Ready(Step::End(reason))) => Event::End(reason),
                (_, Poll::Ready(Step::Hold)) => return Poll::Pending,
                (_, Poll::Ready(_)) => Event::Unfollowed,
                (Poll::Ready(Step::End(reason)), _) => Event::End(reason),
                // The reply may have opened a transaction, which needs the held request.
                (Poll::Ready(_), _) if has_replied => continue,
                (Poll::Ready(Step::AwaitServer), _) if is_idle() => Event::AwaitServer,
                _ if pause && !awaits_request && is_idle() => Event::Idle,
                _ => return Poll::Pending,
            };
            return Poll::Ready(Ok(event));
        }
    }
}

/// Shows a follower these bytes, `piece` more at a time. The step at which it stopped, if it did.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn feed(
    bytes: &[u8],
    piece: usize,
    mut follow: impl FnMut(&[u8]) -> Step,
) -> Option<Step> {
    let (mut start, mut end) = (0, piece.min(bytes.len()));
    while start < bytes.len() {
        match if start < end { follow(&bytes[start..end]) } else { Step::Incomplete } {
            Step::Pass(length) | Step::Replace(length, _) => {
                assert!((1..=end - start).contains(&length), "it passes what it was shown");
                start += length;
            }
            Step::Incomplete if end < bytes.len() => {
                end = end.saturating_add(piece).min(bytes.len());
            }
            step => return Some(step),
        }
    }
    None
}

/// Checks that a follower makes the same of these bytes whole and in pieces, as requests and as replies.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn follow_any<F: Follower>(bytes: &[u8], new: impl Fn() -> F) {
    let (requests, replies) = bytes.split_at(bytes.len() / 2);
    for (requests, replies) in [(bytes, replies), (requests, replies), (&[], bytes)] {
        let followed = |piece| {
            let mut follower = new();
            let stop = feed(requests, piece, |it| follower.client(it, false));
            let stop = stop.or_else(|| feed(replies, piece, |it| follower.server(it)));
            stop.map_or_else(|| Ok(follower.phase()), Err)
        };
        assert_eq!(followed(usize::MAX), followed(3), "however it is cut");
    }
}
