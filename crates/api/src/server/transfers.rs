//! The connection over which files are imported, exported and taken over from Docker Compose.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use hyper_util::rt::TokioIo;

use super::{Envelopeless, Server, Shared, answer, no_such_call};
use crate::TRANSFER_PROTOCOL;
use crate::error::{ApiError, ErrorCode};

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new().route("/v1/transfers", post(transfer))
}

async fn transfer(State(server): Shared, mut request: Request) -> Response {
    if !server.operations.accepts_transfers() {
        return no_such_call(State(server), request).await;
    }
    if request.headers().get(header::UPGRADE).is_none_or(|asked| asked != TRANSFER_PROTOCOL) {
        server.discard(request);
        let text = format!("this request requires an upgrade to {TRANSFER_PROTOCOL}");
        return answer::<Envelopeless>(Err(ApiError::new(ErrorCode::Usage, text)));
    }
    let slot = match server.slot().await {
        Ok(slot) => slot,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let upgrade = hyper::upgrade::on(&mut request);
    let (operations, stop) = (Arc::clone(&server.operations), server.stopping.clone());
    server.running.spawn(crate::call::inherit(async move {
        let _slot = slot;
        match upgrade.await {
            Ok(stream) => operations.transfer(Box::new(TokioIo::new(stream)), stop).await,
            Err(error) => tracing::debug!(%error, "API connection upgrade failed"),
        }
    }));
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, TRANSFER_PROTOCOL)];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}
