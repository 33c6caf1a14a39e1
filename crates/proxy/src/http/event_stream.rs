//! Ends a stream of server-sent events between two events when its service is drained. The client
//! sees a complete response and reconnects. Only responses to `GET` count: a client cannot resume
//! any other, and would take a shortened one for whole.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::service::Service;

/// One stream.
#[derive(Debug)]
pub(crate) struct EventStream {
    service: Arc<Service>,
    drained: Pin<Box<WaitForCancellationFutureOwned>>,
    token: CancellationToken,
    events: Events,
}

/// Finds the ends of events. Comments, `retry` and other heartbeats are no part of one, and need no empty line.
#[derive(Debug, Default)]
pub(crate) struct Events {
    is_in_event: bool,
    is_in_line: bool,
    is_behind_return: bool,
}

impl Events {
    /// Follows the next bytes of the body, with `stop` only up to the end of an event. Returns how many it took.
    pub(crate) fn take(&mut self, bytes: &[u8], stop: bool) -> usize {
        for (at, &byte) in bytes.iter().enumerate() {
            let is_line_end_rest = self.is_behind_return && byte == b'\n';
            if stop && !self.is_in_event && !is_line_end_rest {
                return at;
            }
            self.is_behind_return = byte == b'\r';
            if matches!(byte, b'\r' | b'\n') {
                self.is_in_event &= std::mem::take(&mut self.is_in_line) || is_line_end_rest;
            } else if !std::mem::replace(&mut self.is_in_line, true) {
                // `data`, `event`, `id`, or a byte order mark before one.
                self.is_in_event |= matches!(byte, b'd' | b'e' | b'i' | 0xef);
            }
        }
        bytes.len()
    }

    pub(crate) const fn is_between(&self) -> bool {
        !self.is_in_event
    }
}

/// Whether a `Content-Type` is that of an event stream.
pub(crate) fn is_event_stream(content_type: &[u8]) -> bool {
    let media_type = content_type.split(|byte| *byte == b';').next().unwrap_or_default();
    media_type.trim_ascii().eq_ignore_ascii_case(b"text/event-stream")
}

impl EventStream {
    pub(crate) fn new(service: &Arc<Service>) -> Self {
        let token = service.streams_end();
        let drained = Box::pin(token.clone().cancelled_owned());
        service.open_streams.fetch_add(1, Relaxed);
        Self { service: Arc::clone(service), drained, token, events: Events::default() }
    }

    /// Follows the next bytes of the body. Returns how many of them the client is to get.
    pub(crate) fn take(&mut self, bytes: &[u8]) -> usize {
        self.events.take(bytes, self.token.is_cancelled())
    }

    /// Ready, once, when the stream is to end and is between two events.
    pub(crate) fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.drained.as_mut().poll(cx));
        if !self.events.is_between() {
            return Poll::Pending;
        }
        self.service.count_stream_ended();
        Poll::Ready(())
    }
}

impl Drop for EventStream {
    fn drop(&mut self) {
        self.service.open_streams.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_stops_behind_the_event_in_progress_and_at_once_among_heartbeats() {
        let cases = [
            ("", ""),
            ("data: a\n\n: ping\n", ""),
            (":\r\n:", ""),
            ("retry: 500\n ", ""),
            ("data: a\n\n\n", ""),
            ("id: 1\n: ping\n", "data: a\n\n"),
            ("da", "ta: a\r\ndata: b\r\n\r\n"),
            ("data: a\r", "\r"),
        ];
        for (before, rest) in cases {
            let mut events = Events::default();
            before.bytes().for_each(|byte| assert_eq!(events.take(&[byte], false), 1));
            assert_eq!(events.is_between(), rest.is_empty(), "{before:?}");
            assert_eq!(events.take(format!("{rest}data: next").as_bytes(), true), rest.len());
            assert!(events.is_between(), "{before:?}");
        }
    }
}
