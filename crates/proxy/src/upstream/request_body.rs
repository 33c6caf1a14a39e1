//! A request body on its way upstream, with its size limit and the client's deadline.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{EXPECT, HeaderValue};
use hyper::{Request, StatusCode};

use crate::io::deadlines::Watch;
use crate::upstream::replay::Replay;

/// Why a request's body broke off.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    /// It is longer than `max_body_bytes`.
    #[error("the request body exceeds this node's size limit")]
    TooLarge,
    /// The client's connection failed, or what it sent is no body.
    #[error("reading the request body from the client failed: {0}")]
    Client(#[from] hyper::Error),
}

/// What became of a request's body, told to the exchange.
#[derive(Debug, Default)]
pub(crate) struct BodyFate(AtomicU8);

const FATE_TOO_LARGE: u8 = 1;
const FATE_CLIENT: u8 = 2;

impl BodyFate {
    pub(crate) fn reset(&self) {
        self.0.store(0, Relaxed);
    }

    pub(crate) fn is_too_large(&self) -> bool {
        self.0.load(Relaxed) == FATE_TOO_LARGE
    }

    pub(crate) fn is_client_fault(&self) -> bool {
        self.0.load(Relaxed) == FATE_CLIENT
    }
}

/// What request bodies of one client connection share.
#[derive(Debug)]
pub(crate) struct BodyContext {
    pub(crate) watch: Arc<Watch>,
    pub(crate) fate: BodyFate,
}

/// A request's body.
#[derive(Debug)]
pub(crate) struct RequestBody {
    source: Source,
    /// Bytes that may still come.
    left: u64,
    context: Option<Arc<BodyContext>>,
    waits_for: Option<Arc<Continue>>,
}

/// Holds a body back until the upstream answers `100 Continue`.
#[derive(Debug, Default)]
pub(crate) struct Continue {
    is_released: AtomicBool,
    body: AtomicWaker,
}

impl Continue {
    /// Makes the request expect `100 Continue`.
    pub(crate) fn expect(request: &mut Request<RequestBody>) -> Arc<Self> {
        let proceed = Arc::<Self>::default();
        request.headers_mut().insert(EXPECT, HeaderValue::from_static("100-continue"));
        request.body_mut().waits_for = Some(Arc::clone(&proceed));
        let on_continue = Arc::clone(&proceed);
        hyper::ext::on_informational(request, move |response| {
            if response.status() == StatusCode::CONTINUE {
                on_continue.release();
            }
        });
        proceed
    }

    pub(crate) fn release(&self) {
        self.is_released.store(true, Release);
        self.body.wake();
    }
}

#[derive(Debug)]
enum Source {
    Empty,
    Live(Incoming),
    Replay(Replay),
}

impl RequestBody {
    /// No body.
    pub(crate) const fn empty() -> Self {
        Self { source: Source::Empty, left: 0, context: None, waits_for: None }
    }

    /// A client's body of at most `limit` bytes.
    pub(crate) const fn live(body: Incoming, limit: u64, context: Arc<BodyContext>) -> Self {
        Self { source: Source::Live(body), left: limit, context: Some(context), waits_for: None }
    }

    /// A body that can be given out again. See [`Replay`].
    pub(crate) const fn replay(body: Replay, limit: u64, context: Arc<BodyContext>) -> Self {
        Self { source: Source::Replay(body), left: limit, context: Some(context), waits_for: None }
    }

    /// The client's body itself, if it has not been wrapped.
    pub(crate) fn take_live(&mut self) -> Option<Incoming> {
        match std::mem::replace(&mut self.source, Source::Empty) {
            Source::Live(body) => Some(body),
            other => {
                self.source = other;
                None
            }
        }
    }

    fn fail(&self, fate: u8, error: BodyError) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if let Some(context) = &self.context {
            context.fate.0.store(fate, Relaxed);
        }
        Poll::Ready(Some(Err(error)))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if let Some(proceed) = &self.waits_for {
            proceed.body.register(cx.waker());
            if !proceed.is_released.load(Acquire) {
                return Poll::Pending;
            }
            self.waits_for = None;
        }
        let polled = match &mut self.source {
            Source::Empty => return Poll::Ready(None),
            Source::Live(body) => Pin::new(body).poll_frame(cx),
            Source::Replay(body) => body.poll_frame(cx),
        };
        if let Some(context) = &self.context {
            context.watch.body_awaited(polled.is_pending());
        }
        match polled {
            Poll::Pending => Poll::Pending,
            Poll::Ready(None) => Poll::Ready(None),
            Poll::Ready(Some(Err(error))) => self.fail(FATE_CLIENT, BodyError::Client(error)),
            Poll::Ready(Some(Ok(frame))) => {
                let len = frame.data_ref().map_or(0, |data| data.len() as u64);
                let Some(left) = self.left.checked_sub(len) else {
                    return self.fail(FATE_TOO_LARGE, BodyError::TooLarge);
                };
                self.left = left;
                if let Some(context) = &self.context {
                    // An upstream that takes what comes is not late with its answer.
                    context.watch.progress();
                }
                Poll::Ready(Some(Ok(frame)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Empty => true,
            Source::Live(body) => body.is_end_stream(),
            Source::Replay(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Empty => SizeHint::with_exact(0),
            Source::Live(body) => body.size_hint(),
            Source::Replay(body) => body.size_hint(),
        }
    }
}
