//! The call about notifications.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::Response;

use super::{Envelopeless, Shared, answer};
use crate::NotifyRequest;

pub(super) async fn notify(State(server): Shared, request: Request) -> Response {
    let body: NotifyRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    answer(server.to_the_end(async move { operations.notify(body).await }).await)
}
