//! The routes of the usage history.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::get;
use flocker_base::Name;

use super::{Envelopeless, Server, Shared, answer};
use crate::error::{ApiError, ErrorCode};
use crate::usage::UsageSubject;

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/v1/usage/nodes/{node}", get(of_node))
        .route("/v1/usage/services/{name}", get(of_service))
}

async fn of_node(State(server): Shared, Path(node): Path<String>) -> Response {
    answer(server.within_deadline(server.operations.usage(UsageSubject::Node(node))).await)
}

async fn of_service(State(server): Shared, Path(name): Path<String>) -> Response {
    match Name::new(name).map(UsageSubject::Service) {
        Ok(subject) => answer(server.within_deadline(server.operations.usage(subject)).await),
        Err(why) => answer::<Envelopeless>(Err(ApiError::new(ErrorCode::Usage, why.to_string()))),
    }
}
