//! Relays a database session past its [`Follower`], and in a drain brings it to an idle point by
//! holding back the client's next request.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Buf as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep};

use super::backlog::Backlog;
use crate::io::lazy_poll::LazyPoll;
use crate::io::read_buffer;
use crate::protocol::{Backend, ClientIo, Side};
use crate::tunnel::drain::{FIRST_QUESTION, UNANSWERED};
use crate::upstream::splice::End;

/// So much is read behind a blocked command, to notice if the client leaves.
const MAX_READ_AHEAD: usize = 64 * 1024;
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

    /// Whether it would change and refuse nothing, so that it may see the bytes after their delivery.
    fn is_transparent(&self) -> bool {
        false
    }

    /// Whether the response is an endless stream, which cannot pause.
    fn is_stream(&self) -> bool {
        false
    }

    /// The stream is to end.
    fn end_stream(&mut self) {}

    /// An inspection or a drain begins.
    fn begin_round(&mut self) {}

    /// Whether the server waits for an event before it replies, and the request can be repeated on another.
    fn is_blocked(&self) -> bool {
        false
    }

    /// Whether the server has been told to close the connection, and no reply is incomplete.
    fn expects_close(&self) -> bool {
        false
    }

    /// Whether a request that was passed has yet to be answered. A session does not end before that.
    fn awaits_reply(&self) -> bool {
        false
    }

    /// Whether a reply is outstanding that the client must not see.
    fn expects_own_reply(&self) -> bool {
        false
    }

    /// Whether these bytes, at which the follower has stopped, are the client's logout.
    fn is_logout(&self, _bytes: &[u8]) -> bool {
        false
    }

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

/// What becomes of the client's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Open,
    /// Those that can wait are held, until [`Event::Idle`] or [`Event::Stuck`].
    Pausing,
    /// All are held.
    Paused,
    /// All are held, until [`Event::Idle`] says that no reply is on its way.
    Settling,
}

/// Why relaying has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    Idle,
    /// It has been silent for long, and is not idle for this reason.
    Stuck(&'static str),
    AwaitServer,
    /// The client's buffer has the request that [`Relay::offer_requests`] has asked for, and nothing else is under way.
    Request,
    /// The session's status may have changed.
    Report,
    /// Also when a side has hung up. What was read and not passed on is still in its buffer.
    Unfollowed,
    End(&'static str),
}

/// One direction.
#[derive(Debug, Default)]
struct Flow {
    /// How many bytes at the start of the sender's buffer the follower has passed.
    passed: usize,
    needs_flush: bool,
    /// Whether anything was written since this was last cleared.
    has_moved: bool,
    writes: u64,
    has_ended: bool,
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
    /// Whether the master pauses all sessions before any leaves. Otherwise a blocked command may be served just then.
    is_coordinated: bool,
    /// Why the follower has refused a request. The replies to earlier ones still pass.
    refusal: Option<&'static str>,
    backlog: Backlog,
    is_offering: bool,
    /// How many requests had been sent at the last [`Event::Request`].
    offered_at: u64,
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
                (self.needs_flush, self.has_moved, self.writes) = (true, true, self.writes + 1);
            }
            if self.needs_flush {
                ready!(Pin::new(&mut *to).poll_flush(cx))?;
                self.needs_flush = false;
            }
            if step != Step::Incomplete {
                return Poll::Ready(Ok(step));
            }
            if ready!(read_buffer::poll_read(&mut from.io, cx, &mut from.read))? == 0 {
                self.has_ended = true;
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
            is_coordinated: false,
            refusal: None,
            backlog: Backlog::default(),
            is_offering: false,
            offered_at: 0,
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

    /// Changes whenever something is sent to the server.
    pub(super) const fn requests_sent(&self) -> u64 {
        self.requests.writes
    }

    pub(super) fn silence(&self) -> Duration {
        self.last_active.elapsed()
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.silence() >= QUIET
    }

    /// Whether the client has closed its side, or has logged out while the session was spliced.
    pub(super) fn has_client_quit(&self, follower: &dyn Follower) -> bool {
        self.requests.has_ended || follower.is_logout(&self.backlog.requests)
    }

    /// Says whether to stop once at each request.
    pub(super) const fn offer_requests(&mut self, is_offering: bool) {
        self.is_offering = is_offering;
    }

    /// Shows the follower what the kernel has carried.
    pub(super) fn catch_up(&mut self, follower: &mut dyn Follower, carried: Vec<(End, Vec<u8>)>) {
        let now = Instant::now();
        for (from, bytes) in carried {
            self.requests.writes += u64::from(from == End::Client);
            self.backlog.add(follower, from, &bytes);
            self.note_traffic(follower, now);
        }
    }

    /// Whether the follower could not catch up.
    pub(super) const fn is_lost(&self) -> bool {
        self.backlog.is_lost
    }

    fn note_traffic(&mut self, follower: &dyn Follower, now: Instant) {
        self.last_active = now;
        self.busy_since = follower.is_busy().then_some(self.busy_since.unwrap_or(now));
    }

    const fn has_offer(&self) -> bool {
        self.is_offering && self.offered_at != self.requests.writes
    }

    /// Whether the server has closed its connection, and the client has all that it sent. It is true only once.
    pub(super) fn take_server_close(&mut self, server: &Backend) -> bool {
        std::mem::take(&mut self.replies.has_ended) && server.side.read.is_empty()
    }

    fn phase(&self, follower: &dyn Follower) -> Phase {
        match follower.phase() {
            _ if !self.backlog.is_clear() => Phase::Busy,
            Phase::Idle if !self.is_coordinated && follower.is_blocked() => {
                Phase::Unless(UNANSWERED, "it is waiting in a blocking command")
            }
            phase => phase,
        }
    }

    /// Relays until the driver has something to do. Cancel safe.
    pub(super) async fn run(
        &mut self,
        client: &mut Side<ClientIo>,
        server: &mut Backend,
        follower: &mut dyn Follower,
        mode: Mode,
    ) -> io::Result<Event> {
        let (asked, activity) = (server.slot.asked.clone(), Arc::clone(&server.slot.activity));
        self.is_coordinated = activity.is_coordinated();
        let (was_active, was_busy) = (self.last_active, self.is_busy().then_some(self.busy_since));
        let quiet = was_active.elapsed();
        if quiet >= self.idle_timeout {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let patience = if self.requests.writes > 0 { QUIET } else { FIRST_QUESTION };
        let is_young = self.began.is_some_and(|began| began.elapsed() < YOUNG) && quiet < patience;
        // An active session reports at intervals, and a silent one when it stops being so.
        let is_silent = quiet >= LONG;
        let heeds_drain = mode == Mode::Open && (!self.is_coordinated || follower.is_stream());
        let (mode, wait) = match (mode, self.phase(follower)) {
            (Mode::Pausing, Phase::Unless(limit, reason))
                if quiet >= limit && self.replies.is_flushed() =>
            {
                return Ok(Event::Stuck(reason));
            }
            (Mode::Pausing, _) if is_young => (Mode::Open, TICK),
            (Mode::Pausing, _) => (mode, if quiet < FIRST_QUESTION { TICK } else { QUIET }),
            _ => (mode, if is_silent { self.idle_timeout - quiet } else { LONG }),
        };
        let interrupted = pin!(async {
            tokio::select! {
                () = sleep(wait) => {}
                () = activity.changed.notified() => {}
                () = asked.cancelled(), if heeds_drain => {}
            }
        });
        let relayed = poll_fn(|cx| {
            let event = self.poll(cx, client, server, follower, mode);
            let has_changed = is_silent && self.last_active != was_active
                || was_busy.is_some_and(|since| since != self.busy_since);
            if event.is_pending() && has_changed { Poll::Ready(Ok(Event::Report)) } else { event }
        });
        tokio::select! {
            biased;
            event = relayed => event,
            () = LazyPoll::new(interrupted) => Ok(Event::Report),
        }
    }

    /// Moves the client's bytes. Behind a blocked command it reads on, because the server has to learn if the client
    /// leaves: it would hand a job to nobody.
    fn poll_requests(
        &mut self,
        cx: &mut Context<'_>,
        client: &mut Side<ClientIo>,
        server: &mut Backend,
        follower: &mut dyn Follower,
        mode: Mode,
    ) -> Poll<io::Result<Step>> {
        let has_offer = self.has_offer();
        let follow = |bytes: &[u8]| {
            let step = match (self.refusal, mode) {
                (Some(reason), _) => Step::End(reason),
                _ if !self.backlog.is_clear() => self.backlog.pass(follower, End::Client, bytes),
                (_, Mode::Open) if has_offer => Step::Hold,
                (_, Mode::Open | Mode::Pausing) => follower.client(bytes, mode == Mode::Pausing),
                (_, Mode::Paused | Mode::Settling) => Step::Hold,
            };
            if let Step::End(reason) = step {
                self.refusal = Some(reason);
            }
            step
        };
        let step = ready!(self.requests.poll(cx, client, &mut server.side.io, follow))?;
        if step == Step::Unfollow && follower.expects_own_reply() {
            return Poll::Ready(Ok(Step::Hold));
        }
        while step == Step::Hold && follower.is_blocked() && client.read.len() < MAX_READ_AHEAD {
            match read_buffer::poll_read(&mut client.io, cx, &mut client.read)? {
                Poll::Ready(0) => {
                    client.read.clear();
                    self.requests.has_ended = true;
                    return Poll::Ready(Ok(Step::Unfollow));
                }
                Poll::Ready(_) => {}
                Poll::Pending => break,
            }
        }
        Poll::Ready(Ok(step))
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        client: &mut Side<ClientIo>,
        backend: &mut Backend,
        follower: &mut dyn Follower,
        mode: Mode,
    ) -> Poll<io::Result<Event>> {
        loop {
            let request = self.poll_requests(cx, client, backend, follower, mode)?;
            if request == Poll::Ready(Step::Unfollow) {
                return Poll::Ready(Ok(Event::Unfollowed));
            }
            let (server, mut has_heard) = (&mut backend.side, false);
            let reply = self.replies.poll(cx, server, &mut client.io, |bytes| {
                let step = match self.backlog.is_clear() {
                    true => follower.server(bytes),
                    false => self.backlog.pass(follower, End::Server, bytes),
                };
                has_heard |= matches!(step, Step::Pass(_) | Step::Replace(..));
                step
            })?;
            let has_replied = std::mem::take(&mut self.replies.has_moved) || has_heard;
            if std::mem::take(&mut self.requests.has_moved) || has_replied {
                self.note_traffic(follower, Instant::now());
            }
            let is_flushed = self.requests.is_flushed() && self.replies.is_flushed();
            let is_at_rest = is_flushed && server.read.is_empty();
            let awaits_request = || {
                request.is_pending()
                    && follower.expects_follow_up()
                    && self.last_active.elapsed() < QUIET
            };
            let is_idle = || is_at_rest && self.phase(follower) == Phase::Idle;
            let event = match (&request, reply) {
                _ if is_flushed && follower.is_websocket() => Event::Unfollowed,
                (_, Poll::Ready(Step::End(reason))) => Event::End(reason),
                (_, Poll::Ready(Step::Hold)) => return Poll::Pending,
                (_, Poll::Ready(_)) => Event::Unfollowed,
                (Poll::Ready(Step::End(reason)), _) if is_at_rest && !follower.awaits_reply() => {
                    Event::End(reason)
                }
                // The reply may have opened a transaction, which needs the held request.
                (Poll::Ready(_), _) if has_replied => continue,
                (Poll::Ready(Step::Hold), _) if mode == Mode::Open && self.has_offer() => {
                    self.offered_at = self.requests.writes;
                    if !is_at_rest {
                        continue;
                    }
                    Event::Request
                }
                (Poll::Ready(Step::AwaitServer), _) if is_idle() => Event::AwaitServer,
                _ if mode == Mode::Pausing && !awaits_request() && is_idle() => Event::Idle,
                _ if mode == Mode::Settling && is_at_rest && !follower.is_busy() => Event::Idle,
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
