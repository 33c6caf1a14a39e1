//! Reads an upstream's response, rewrites it and sends it to the client.

use std::fmt::Display;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use flocker_base::BootTime;
use tokio_util::io::poll_read_buf;

use super::body::{LAST, Rest};
use super::response::{self, Extent, Told};
use super::{Line, Next, Sent, Trouble, poll_some};
use crate::codec::http_headers;
use crate::http::error_response::{self, ErrorResponse};
use crate::io::deadlines::{Expired, Phase};
use crate::io::lazy_poll::LazyPoll;
use crate::io::stream::Wire;
use crate::service::Service;
use crate::tunnel::splice::{self, Broke};

/// What is read of a long body at once.
const ROOM: usize = 64 * 1024;
/// The head of a response may be as long as that.
const MAX_HEAD_BYTES: usize = 256 * 1024;

/// What there was to hear of an upstream.
enum Heard {
    Bytes(Bytes),
    End,
    Failed(io::Error),
    /// The client is gone.
    Gone,
    /// Nothing is to be expected from there any more.
    Lost,
    Expired(Expired),
    /// An event stream ends here, for its service is drained.
    Drained,
}

/// Why an answer did not get over whole.
enum Cut {
    /// By the upstream.
    Broken(String),
    /// The client takes no more.
    Gone,
}

/// Whether an upstream's connection serves another request, and for how long.
struct Keep {
    goes_on: bool,
    idle_seconds: Option<u64>,
}

impl Keep {
    /// All of the answer has come: the request is no longer in flight. `is_clean`: nothing came behind it.
    fn finish(&self, mut sent: Sent, is_clean: bool, now: BootTime) {
        if is_clean && self.goes_on {
            sent.upstream.limit(self.idle_seconds);
            sent.pass.route().pool().put_bare(sent.upstream, now);
        }
    }
}

impl<S: Wire> Line<'_, S> {
    /// Waits for the head of the answer, and what came with it.
    pub(super) async fn head(
        &mut self,
        sent: &mut Sent,
        service: &Service,
        to_head: bool,
    ) -> Result<(Told, Bytes), Trouble> {
        let broken = |why: &dyn Display| {
            Trouble::ErrorResponse(ErrorResponse::broken(&service.label(), why))
        };
        let mut head = BytesMut::new();
        loop {
            match self.hear(sent).await {
                Heard::Bytes(more) => head.extend_from_slice(&more),
                Heard::End | Heard::Drained => {
                    return Err(broken(&"the upstream closed the connection"));
                }
                Heard::Failed(error) => return Err(broken(&error)),
                Heard::Gone => return Err(Trouble::Gone),
                Heard::Lost => {
                    return Err(Trouble::ErrorResponse(ErrorResponse::lost(&service.label())));
                }
                Heard::Expired(what) => {
                    return Err(Trouble::ErrorResponse(ErrorResponse::expired(
                        &service.label(),
                        what,
                    )));
                }
            }
            while let Some(told) = response::read(&head, to_head).map_err(|why| broken(&why))? {
                if told.is_refusal && sent.node.is_some() {
                    return Err(Trouble::Unsent(sent.pass.since()));
                }
                match told.status {
                    101 => {
                        return Err(Trouble::ErrorResponse(ErrorResponse::switched(
                            &service.label(),
                        )));
                    }
                    // More than a word on the way nobody asked for.
                    100..=199 => head.advance(told.length),
                    _ => {
                        let came = head.split_off(told.length).freeze();
                        return Ok((told, came));
                    }
                }
            }
            if head.len() > MAX_HEAD_BYTES {
                return Err(broken(&"the response headers are too long"));
            }
        }
    }

    /// Hands the answer over.
    pub(super) async fn pass_on(
        &mut self,
        mut sent: Sent,
        told: Told,
        came: &Bytes,
        service: &Service,
        now: BootTime,
    ) -> Next {
        self.session.context.watch.enter_at(Phase::Sending, now);
        let is_last = self.ending.load(Relaxed);
        let (mut rest, mut bytes) = (Rest::new(told.body), told.lines);
        if !told.is_dated {
            let date = error_response::date(&*self.session.shared.context.clock);
            http_headers::line(&mut bytes, b"date", date.as_bytes());
        }
        if rest.is_in_pieces() {
            http_headers::line(&mut bytes, b"transfer-encoding", b"chunked");
        }
        if is_last {
            http_headers::line(&mut bytes, b"connection", b"close");
        }
        bytes.extend_from_slice(b"\r\n");
        let keep = Keep { goes_on: told.goes_on, idle_seconds: told.idle_seconds };
        let passed = match rest.take_events(came, &mut bytes, sent.events.as_deref_mut()) {
            Ok(taken) if rest.is_over() => {
                keep.finish(sent, taken == came.len(), now);
                self.write(&bytes).await.map(|()| now).map_err(|_gone| Cut::Gone)
            }
            Ok(_) => {
                let ending = service.answers_end();
                sent.pass.note_answer();
                let passing = self.pass_rest(sent, keep, rest, bytes);
                let ended = pin!(ending.cancelled());
                tokio::select! {
                    biased;
                    passed = passing => passed,
                    () = LazyPoll::new(ended) => {
                        Err(broken(&"the service is moving or stopping, and the response did not \
                            finish in time"))
                    }
                }
            }
            Err(why) => Err(broken(&why)),
        };
        match passed {
            Ok(now) => {
                self.session.context.watch.enter_at(Phase::Idle, now);
                if is_last { Next::Over } else { Next::Request }
            }
            Err(Cut::Gone) => Next::Over,
            Err(Cut::Broken(why)) => {
                // The client can't be told but by the end of its connection.
                service.count_failure();
                tracing::warn!(service = %service.label(), why,
                    "response interrupted; closing the client connection");
                Next::Over
            }
        }
    }

    /// Passes on `bytes` and what is still to come of a body. When it was over.
    async fn pass_rest(
        &mut self,
        mut sent: Sent,
        keep: Keep,
        mut rest: Rest,
        mut bytes: Vec<u8>,
    ) -> Result<BootTime, Cut> {
        let watch = Arc::clone(&self.session.context.watch);
        let clock = Arc::clone(&self.session.shared.context.clock);
        sent.room = Some(BytesMut::new());
        loop {
            self.write(&bytes).await.map_err(|_gone| Cut::Gone)?;
            bytes.clear();
            if let Some(left) = rest.flood()
                && let (Some(from), Some(to)) = (sent.upstream.io.socket(), self.client.socket())
            {
                let left =
                    splice::exactly(from, to, left, &watch).await.map_err(|cut| match cut {
                        Broke::Sender(error) => broken(&error),
                        Broke::Receiver => Cut::Gone,
                    })?;
                rest = Rest::new(Extent::Bytes(left));
                if rest.is_over() {
                    let now = clock.boot();
                    keep.finish(sent, true, now);
                    return Ok(now);
                }
            }
            let heard = self.hear(&mut sent).await;
            let now = clock.boot();
            watch.enter_at(Phase::Sending, now);
            let (whole, is_clean) = match heard {
                Heard::Bytes(mut more) => match rest.whole(&mut more) {
                    Some(whole) => (whole, more.is_empty()),
                    None => {
                        let taken = rest.take_events(&more, &mut bytes, sent.events.as_deref_mut());
                        let taken = taken.map_err(|why| broken(&why))?;
                        (Bytes::new(), taken == more.len())
                    }
                },
                Heard::End if rest.end(&mut bytes) => (Bytes::new(), false),
                Heard::Drained => {
                    drop(sent);
                    return self.write(LAST).await.map(|()| now).map_err(|_gone| Cut::Gone);
                }
                Heard::End => return Err(broken(&"the response is truncated")),
                Heard::Failed(error) => return Err(broken(&error)),
                Heard::Gone => return Err(Cut::Gone),
                Heard::Lost | Heard::Expired(_) => {
                    return Err(broken(&"the service's node stopped responding"));
                }
            };
            if rest.is_over() {
                keep.finish(sent, is_clean, now);
                self.write_whole(whole).await?;
                return self.write(&bytes).await.map(|()| now).map_err(|_gone| Cut::Gone);
            }
            self.write_whole(whole).await?;
        }
    }

    /// Writes bytes that need not be copied.
    async fn write_whole(&mut self, mut bytes: Bytes) -> Result<(), Cut> {
        let watch = &self.session.context.watch;
        let written = poll_fn(|cx| {
            while !bytes.is_empty() {
                let written = self.client.poll_write_bytes(cx, &mut bytes);
                watch.write_blocked(written.is_pending());
                ready!(written)?;
            }
            Poll::Ready(io::Result::Ok(()))
        });
        written.await.map_err(|_gone| Cut::Gone)
    }

    /// Waits for something from an upstream, for as long as there is a reason to.
    async fn hear(&mut self, sent: &mut Sent) -> Heard {
        poll_fn(|cx| {
            if sent.events.as_mut().is_some_and(|events| events.poll_end(cx).is_ready()) {
                return Poll::Ready(Heard::Drained);
            }
            match poll_upstream(sent, cx) {
                Poll::Ready(Ok(bytes)) if bytes.is_empty() => return Poll::Ready(Heard::End),
                Poll::Ready(Ok(bytes)) => return Poll::Ready(Heard::Bytes(bytes)),
                Poll::Ready(Err(error)) => return Poll::Ready(Heard::Failed(error)),
                Poll::Pending => {}
            }
            if self.poll_gone(cx).is_ready() {
                return Poll::Ready(Heard::Gone);
            }
            if sent.losing.as_mut().is_some_and(|losing| losing.as_mut().poll(cx).is_ready()) {
                return Poll::Ready(Heard::Lost);
            }
            let expired = self.session.context.watch.expired();
            expired.map_or(Poll::Pending, |what| Poll::Ready(Heard::Expired(what)))
        })
        .await
    }
}

fn poll_upstream(sent: &mut Sent, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
    match &mut sent.room {
        None => poll_some(&mut sent.upstream.io, cx).map_ok(Bytes::from),
        Some(room) => {
            room.reserve(ROOM);
            ready!(poll_read_buf(Pin::new(&mut sent.upstream.io), cx, room))?;
            Poll::Ready(Ok(room.split().freeze()))
        }
    }
}

fn broken(why: &dyn Display) -> Cut {
    Cut::Broken(why.to_string())
}
