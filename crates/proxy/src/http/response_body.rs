//! A response body. It keeps its request in flight until the client has received all of it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio_util::sync::WaitForCancellationFutureOwned;

use crate::http::access_log::Logged;
use crate::http::event_stream::EventStream;
use crate::http::grpc_stream::GrpcStream;
use crate::io::deadlines::{Phase, Watch};
use crate::routing::table::Place;
use crate::service::Service;
use crate::service::gate::Pass;
use crate::upstream::connection::Upstream;

/// What a client is sent.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a box would cost each response an allocation")]
pub(crate) enum ResponseBody {
    /// A text of the proxy's own, or nothing.
    Full(Option<Bytes>),
    /// An upstream's body.
    Passed(Passed),
    /// Either, which a line of the log is to tell of.
    Logged(Box<Logged>),
}

/// An upstream's response body, with all that must live as long as it does.
#[derive(Debug)]
pub(crate) struct Passed {
    incoming: Incoming,
    upstream: Option<Upstream>,
    /// Dropped when the body ends: then the request is no longer in flight.
    pass: Option<Pass>,
    /// Ready when nothing more is to be expected; there once something was waited for.
    losing: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    service: Arc<Service>,
    watch: Arc<Watch>,
    events: Option<Box<EventStream>>,
    call: Option<Box<GrpcStream>>,
}

/// Why the rest of a response does not come.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BrokenResponse {
    /// The connection failed.
    #[error("the upstream response was interrupted: {0}")]
    Upstream(#[from] hyper::Error),
    /// Its node answers nobody, and the service is elsewhere.
    #[error("the service's node stopped responding, and the service now runs elsewhere")]
    Lost,
    /// It would have taken too long.
    #[error("the service is moving or stopping, and the response did not finish in time")]
    Ended,
}

impl ResponseBody {
    /// A text of the proxy's own.
    pub(crate) const fn text(text: Bytes) -> Self {
        Self::Full(Some(text))
    }

    /// Passes on what the upstream sends.
    pub(crate) fn passed(
        incoming: Incoming,
        upstream: Upstream,
        pass: Pass,
        service: Arc<Service>,
        watch: Arc<Watch>,
    ) -> Self {
        let (upstream, pass) = (Some(upstream), Some(pass));
        let mut passed = Passed {
            incoming,
            upstream,
            pass,
            losing: None,
            service,
            watch,
            events: None,
            call: None,
        };
        if passed.incoming.is_end_stream() {
            passed.finish();
            passed.watch.enter(Phase::Idle);
            return Self::Full(None);
        }
        if let Some(pass) = &mut passed.pass {
            pass.note_answer();
        }
        Self::Passed(passed)
    }

    /// Marks it as a stream of server-sent events.
    pub(crate) fn follow_events(&mut self) {
        if let Self::Passed(Passed { incoming, pass: Some(pass), service, events, .. }) = self
            && incoming.size_hint().exact().is_none()
        {
            (pass.work, *events) = (None, Some(Box::new(EventStream::new(service))));
        }
    }

    /// Marks it as the response to a gRPC call.
    pub(crate) fn follow_call(&mut self) {
        if let Self::Passed(Passed { service, call, .. }) = self {
            *call = Some(Box::new(GrpcStream::new(service)));
        }
    }
}

impl Passed {
    /// All of it came: the connection may serve another request.
    fn finish(&mut self) {
        if let (Some(upstream), Some(pass)) = (self.upstream.take(), &self.pass) {
            upstream.give_back(pass.route());
        }
        self.pass = None;
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BrokenResponse>>> {
        if self.events.as_mut().is_some_and(|events| events.poll_end(cx).is_ready()) {
            (self.upstream, self.pass, self.events) = (None, None, None);
            return Poll::Ready(None);
        }
        let mut polled = Pin::new(&mut self.incoming).poll_frame(cx);
        if let (Poll::Pending, Some(upstream)) = (&polled, &mut self.upstream) {
            upstream.drive(cx);
            polled = Pin::new(&mut self.incoming).poll_frame(cx);
        }
        if let (Poll::Pending, Some(call), Some(pass)) = (&polled, &mut self.call, &mut self.pass)
            && let Poll::Ready(trailers) = call.poll_end(pass, cx)
        {
            (self.call, self.upstream, self.pass) = (None, None, None);
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        if polled.is_pending()
            && let Poll::Ready(why) = self.poll_lost(cx)
        {
            return Poll::Ready(Some(Err(self.broken(why))));
        }
        match polled {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Some(Ok(mut frame))) => {
                self.watch.progress();
                if let (Some(events), Some(data)) = (&mut self.events, frame.data_mut()) {
                    data.truncate(events.take(data));
                }
                if let (Some(call), Some(data)) = (&mut self.call, frame.data_ref()) {
                    call.note(data);
                }
                if self.incoming.is_end_stream() {
                    if let Some(upstream) = &mut self.upstream {
                        upstream.drive(cx);
                    }
                    self.finish();
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(None) => {
                if let Some(upstream) = &mut self.upstream {
                    upstream.drive(cx);
                }
                self.finish();
                Poll::Ready(None)
            }
            Poll::Ready(Some(Err(error))) => Poll::Ready(Some(Err(self.broken(error.into())))),
        }
    }

    /// Ready once there is nothing to wait for.
    fn poll_lost(&mut self, cx: &mut Context<'_>) -> Poll<BrokenResponse> {
        let Some(pass) = &self.pass else { return Poll::Pending };
        let losing = self.losing.get_or_insert_with(|| {
            let ending = || Box::pin(self.service.answers_end().cancelled_owned());
            pass.route().losing().unwrap_or_else(ending)
        });
        let is_away = matches!(pass.route().place(), Place::Remote { .. });
        let why = || if is_away { BrokenResponse::Lost } else { BrokenResponse::Ended };
        losing.as_mut().poll(cx).map(|()| why())
    }

    fn broken(&mut self, error: BrokenResponse) -> BrokenResponse {
        self.upstream = None;
        self.pass = None;
        self.losing = None;
        self.service.count_failure();
        tracing::warn!(service = %self.service.label(), %error,
            "response interrupted; closing the client connection");
        error
    }
}

impl Drop for Passed {
    fn drop(&mut self) {
        self.watch.enter(Phase::Idle);
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BrokenResponse;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BrokenResponse>>> {
        match &mut *self {
            Self::Full(text) => Poll::Ready(text.take().map(|text| Ok(Frame::data(text)))),
            Self::Passed(passed) => passed.poll(cx),
            Self::Logged(told) => told.poll(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Full(text) => text.is_none(),
            Self::Passed(passed) => passed.incoming.is_end_stream(),
            Self::Logged(told) => told.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Full(text) => {
                SizeHint::with_exact(text.as_ref().map_or(0, |text| text.len() as u64))
            }
            Self::Passed(passed) => passed.incoming.size_hint(),
            Self::Logged(told) => told.size_hint(),
        }
    }
}
