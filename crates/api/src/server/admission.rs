//! What happens to every request before its handler: its route is checked against the caller's permission, and a
//! call that may change something gets an entry in the audit log.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{MatchedPath, Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::Response;
use axum::routing::{get, post};

use super::{Envelopeless, Server, Shared, answer};
use crate::call::{self, Call};
use crate::error::ApiError;

/// These become streams. Their requests and results pass only through the agent, which records them.
const STREAMS: [&str; 3] = ["/v1/attach", "/v1/sessions", "/v1/transfers"];

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new().route("/v1/access", post(access)).route("/v1/audit", get(audit))
}

async fn access(State(server): Shared, request: Request) -> Response {
    let operations = Arc::clone(&server.operations);
    match server.body(request).await {
        Ok(body) => answer(server.to_the_end(async move { operations.access(body).await }).await),
        Err(error) => answer::<Envelopeless>(Err(error)),
    }
}

async fn audit(State(server): Shared) -> Response {
    answer(server.within_deadline(server.operations.audit()).await)
}

pub(super) async fn admit(State(server): Shared, request: Request, next: Next) -> Response {
    let route =
        request.extensions().get::<MatchedPath>().map_or("", MatchedPath::as_str).to_owned();
    let method = request.method().as_str();
    let verdict = server.permission.map_or(Ok(()), |permission| permission.check(method, &route));
    let is_recorded = request.method() != Method::GET
        && !route.is_empty()
        && (verdict.is_err() || !STREAMS.contains(&route.as_str()));
    let request =
        if is_recorded { begin_record(&server, &route, request).await } else { Ok(request) };
    let response = match (verdict, request) {
        (Ok(()), Ok(request)) => next.run(request).await,
        (Err(error), Ok(request)) => {
            server.discard(request);
            answer::<Envelopeless>(Err(error))
        }
        (Err(error), _) | (_, Err(error)) => answer::<Envelopeless>(Err(error)),
    };
    if let Some(record) = call::take_record() {
        record.end(response.extensions().get::<ApiError>());
    }
    response
}

/// Returns the request with its body in memory.
async fn begin_record(server: &Server, route: &str, request: Request) -> Result<Request, ApiError> {
    let (head, body) = request.into_parts();
    let body = server.bytes(Request::new(body)).await;
    let call = Call { route, path: head.uri.path(), body: body.as_deref().unwrap_or_default() };
    call::keep_record(server.operations.record(call));
    Ok(Request::from_parts(head, Body::from(body?)))
}
