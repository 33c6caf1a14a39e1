//! Streams the steps of a long operation, and then its result, as lines of JSON.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::body::Frame;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{Envelopeless, Server, answer, encode};
use crate::error::ApiError;
use crate::requests::Progress;
use crate::{Envelope, Schema};

impl Server {
    /// Runs work to its end and answers with a stream of lines; the last one is how it ended.
    pub(super) async fn told<T, Fut>(
        &self,
        work: impl FnOnce(mpsc::Sender<Progress>) -> Fut + Send + 'static,
        as_line: fn(Told<T>) -> Bytes,
    ) -> Response
    where
        T: Send + 'static,
        Fut: Future<Output = Result<T, ApiError>> + Send + 'static,
    {
        let slot = match self.slot().await {
            Ok(slot) => slot,
            Err(error) => return answer::<Envelopeless>(Err(error)),
        };
        let (lines, reader) = mpsc::channel(self.config.progress_queue);
        let (queue, patience) = (self.config.progress_queue, self.config.body_deadline);
        let operations = Arc::clone(&self.operations);
        let (progress, steps) = mpsc::channel(queue);
        let work = crate::call::recorded(work(progress));
        self.running.spawn(crate::call::inherit(async move {
            let _slot = slot;
            let work = async move { work.await.map_err(|error| operations.describe(error)) };
            tell(Box::pin(work), steps, lines, patience, as_line).await;
        }));
        let kind = HeaderValue::from_static("application/x-ndjson");
        ([(header::CONTENT_TYPE, kind)], Body::new(Lines(reader))).into_response()
    }
}

/// What is told of work while it goes on.
pub(super) enum Told<T> {
    /// A step.
    Step(Progress),
    /// The last thing: how it ended.
    Ended(Result<T, ApiError>),
}

pub(super) fn line<T: Serialize + Schema>(event: T) -> Bytes {
    let mut text = encode(&Envelope::new(event));
    text.push(b'\n');
    text.into()
}

/// Passes on what work says for as long as someone reads it.
async fn tell<T>(
    mut work: Pin<Box<impl Future<Output = Result<T, ApiError>>>>,
    mut steps: mpsc::Receiver<Progress>,
    lines: mpsc::Sender<Bytes>,
    patience: Duration,
    as_line: fn(Told<T>) -> Bytes,
) {
    let ended = loop {
        tokio::select! {
            biased;
            Some(step) = steps.recv() => {
                // A reader that is gone or slow loses lines; the work does not wait for it.
                let _lost = lines.try_send(as_line(Told::Step(step)));
            }
            ended = &mut work => break ended,
        }
    };
    while let Ok(step) = steps.try_recv() {
        let _lost = lines.try_send(as_line(Told::Step(step)));
    }
    let last = as_line(Told::Ended(ended));
    if !matches!(timeout(patience, lines.send(last)).await, Ok(Ok(()))) {
        tracing::debug!("the client did not read the operation's result");
    }
}

/// A response body of lines as they come.
struct Lines(mpsc::Receiver<Bytes>);

impl hyper::body::Body for Lines {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|line| line.map(|line| Ok(Frame::data(line))))
    }
}
