//! Ends a stream of server-sent events between two events when its service is drained. The client
//! sees a complete response and reconnects. Only responses to `GET` count: a client cannot resume
//! any other, and would take a shortened one for whole.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use tokio_util::sync::WaitForCancellationFutureOwned;

use crate::service::Service;

/// One stream.
#[derive(Debug)]
pub(crate) struct EventStream {
    service: Arc<Service>,
    drained: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The last bytes of the body.
    tail: [u8; 4],
}

/// Whether a `Content-Type` is that of an event stream.
pub(crate) fn is_event_stream(content_type: &[u8]) -> bool {
    let media_type = content_type.split(|byte| *byte == b';').next().unwrap_or_default();
    media_type.trim_ascii().eq_ignore_ascii_case(b"text/event-stream")
}

impl EventStream {
    pub(crate) fn new(service: &Arc<Service>) -> Self {
        let drained = Box::pin(service.streams_end().cancelled_owned());
        service.open_streams.fetch_add(1, Relaxed);
        Self { service: Arc::clone(service), drained, tail: [b'\n'; 4] }
    }

    /// Notes the next bytes of the body.
    pub(crate) fn note(&mut self, bytes: &[u8]) {
        for byte in &bytes[bytes.len().saturating_sub(4)..] {
            self.tail.rotate_left(1);
            self.tail[3] = *byte;
        }
    }

    /// Ready, once, when the stream is to end and is between two events.
    pub(crate) fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.drained.as_mut().poll(cx));
        if !matches!(self.tail, [.., b'\n', b'\n'] | [.., b'\r', b'\r'] | [_, b'\n', b'\r', b'\n'])
        {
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
