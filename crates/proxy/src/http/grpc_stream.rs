//! Ends a streaming gRPC call with `UNAVAILABLE` when its service is drained, so that the client calls again.
//! Nothing on the wire marks a call as streaming: one counts as such once it has delivered a message and
//! then stayed open without sending more.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::HeaderValue;
use tokio::time::Sleep;
use tokio_util::sync::WaitForCancellationFutureOwned;

use crate::service::Service;
use crate::service::gate::Pass;

/// A unary call's trailers follow its message sooner than this.
const QUIET: Duration = Duration::from_millis(200);

/// Finds the ends of length-prefixed messages.
#[derive(Debug, Default, PartialEq, Eq)]
struct Messages {
    /// How many of the five bytes before a message have been read.
    prefix: u8,
    /// The length so far while the prefix is read, and then the bytes that are left.
    length: u32,
    has_any: bool,
}

impl Messages {
    fn note(&mut self, mut bytes: &[u8]) {
        while let [first, rest @ ..] = bytes {
            if self.prefix < 5 {
                self.length =
                    if self.prefix == 0 { 0 } else { self.length << 8 | u32::from(*first) };
                (self.prefix, bytes) = (self.prefix + 1, rest);
            } else {
                let taken = self.length.min(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
                (self.length, bytes) = (self.length - taken, &bytes[taken as usize..]);
            }
            if self.prefix == 5 && self.length == 0 {
                (self.prefix, self.has_any) = (0, true);
            }
        }
    }

    const fn is_between(&self) -> bool {
        self.has_any && self.prefix == 0
    }
}

/// Asserts that the ends of messages do not depend on how a body is split.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(bytes: &[u8]) {
    let (mut whole, mut split) = (Messages::default(), Messages::default());
    whole.note(bytes);
    bytes.chunks(1).for_each(|byte| split.note(byte));
    assert_eq!(whole, split);
}

#[derive(Debug)]
enum State {
    /// With the timer that runs while it is quiet.
    Undecided(Option<Pin<Box<Sleep>>>),
    Streaming(Pin<Box<WaitForCancellationFutureOwned>>),
}

/// One call's response.
#[derive(Debug)]
pub(crate) struct GrpcStream {
    service: Arc<Service>,
    messages: Messages,
    state: State,
}

impl GrpcStream {
    pub(crate) fn new(service: &Arc<Service>) -> Self {
        let (messages, state) = (Messages::default(), State::Undecided(None));
        Self { service: Arc::clone(service), messages, state }
    }

    /// Notes the next bytes of the body.
    pub(crate) fn note(&mut self, bytes: &[u8]) {
        self.messages.note(bytes);
        if let State::Undecided(timer) = &mut self.state {
            *timer = None;
        }
    }

    /// Call it when the service has nothing to send. Ready, once, with the trailers that end the call.
    pub(crate) fn poll_end(&mut self, pass: &mut Pass, cx: &mut Context<'_>) -> Poll<HeaderMap> {
        if !self.messages.is_between() {
            return Poll::Pending;
        }
        loop {
            match &mut self.state {
                State::Undecided(timer) => {
                    let timer = timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(QUIET)));
                    ready!(timer.as_mut().poll(cx));
                    pass.work = None;
                    self.service.open_streams.fetch_add(1, Relaxed);
                    let drained = self.service.streams_end().cancelled_owned();
                    self.state = State::Streaming(Box::pin(drained));
                }
                State::Streaming(drained) => break ready!(drained.as_mut().poll(cx)),
            }
        }
        self.service.count_stream_ended();
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("14"));
        trailers.insert("grpc-message", HeaderValue::from_static("the service is restarting"));
        Poll::Ready(trailers)
    }
}

impl Drop for GrpcStream {
    fn drop(&mut self) {
        if matches!(self.state, State::Streaming(_)) {
            self.service.open_streams.fetch_sub(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_end_where_their_prefix_says_however_they_are_split() {
        let bytes = [&b"\0\0\0\0\x02hi\x01\0\0\0\0\0\0\0\x01\0"[..], &[7; 256]].concat();
        for length in 0..=bytes.len() {
            for piece in [1, 3, 1000] {
                let mut messages = Messages::default();
                bytes[..length].chunks(piece).for_each(|it| messages.note(it));
                assert_eq!(messages.is_between(), [7, 12, 273].contains(&length), "{length}");
            }
        }
    }
}
