//! The calls about volumes, snapshots and branches. What changes something runs to its end.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use bytes::Bytes;
use hyper::body::Frame;
use tokio::sync::mpsc;

use super::{Envelopeless, Server, Shared, Told, answer, line, shows_values};
use crate::error::{ApiError, ErrorCode};
use crate::private::Hide as _;
use crate::volumes::{FileRequest, VolumeEdit, VolumeEvent, VolumeReply, VolumeRequest};

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/v1/volumes", post(volume))
        .route("/v1/volumes/edits", post(edit))
        .route("/v1/files", post(file))
}

async fn volume(State(server): Shared, request: Request) -> Response {
    let shows_values = shows_values(&request);
    let is_remote = server.permission.is_some();
    let body: VolumeRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let uses_path = matches!(
        body,
        VolumeRequest::Mount { .. }
            | VolumeRequest::Unmount { .. }
            | VolumeRequest::Restore { into: Some(_), .. }
    );
    if is_remote && uses_path {
        let text = "requests with a host path are not allowed over TLS";
        return answer::<Envelopeless>(Err(ApiError::new(ErrorCode::NotPermitted, text)));
    }
    let operations = Arc::clone(&server.operations);
    let work = move |progress| async move {
        operations.volume(body, progress).await.map(|reply| reply.hidden_unless(shows_values))
    };
    server.told(work, |told| line(event(told))).await
}

async fn edit(State(server): Shared, request: Request) -> Response {
    let body: VolumeEdit = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    let work = move |progress| async move {
        operations.edit_volume(body, progress).await.map(VolumeReply::Changed)
    };
    server.told(work, |told| line(event(told))).await
}

fn event(told: Told<VolumeReply>) -> VolumeEvent {
    match told {
        Told::Step(step) => VolumeEvent::Step(step),
        Told::Ended(ended) => ended.map_or_else(VolumeEvent::Failed, VolumeEvent::Done),
    }
}

/// Answers with the file's bytes. An error in the middle breaks the answer off.
async fn file(State(server): Shared, request: Request) -> Response {
    let body: FileRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    match server.within_deadline(server.operations.file(body)).await {
        Ok(pieces) => {
            let kind = HeaderValue::from_static("application/octet-stream");
            ([(header::CONTENT_TYPE, kind)], Body::new(Pieces(pieces))).into_response()
        }
        Err(error) => answer::<Envelopeless>(Err(error)),
    }
}

/// A response body of pieces as they come.
struct Pieces(mpsc::Receiver<io::Result<Bytes>>);

impl hyper::body::Body for Pieces {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        self.0.poll_recv(cx).map(|piece| piece.map(|piece| piece.map(Frame::data)))
    }
}
