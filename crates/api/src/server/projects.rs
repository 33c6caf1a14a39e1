//! The routes about Compose projects.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::{get, post};

use super::{Envelopeless, Server, Shared, answer};
use crate::projects::{DownRequest, ProjectRequest};

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/v1/projects", get(list).post(deploy))
        .route("/v1/projects/down", post(down))
        .route("/v1/bundles", post(bundle))
}

async fn bundle(State(server): Shared, request: Request) -> Response {
    match server.body(request).await {
        Ok(body) => answer(server.within_deadline(server.operations.bundle(body)).await),
        Err(error) => answer::<Envelopeless>(Err(error)),
    }
}

async fn list(State(server): Shared) -> Response {
    answer(server.within_deadline(server.operations.projects()).await)
}

async fn deploy(State(server): Shared, request: Request) -> Response {
    let body: ProjectRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    if body.plan {
        return answer(server.within_deadline(server.operations.deploy_project(body)).await);
    }
    let operations = Arc::clone(&server.operations);
    answer(server.to_the_end(async move { operations.deploy_project(body).await }).await)
}

async fn down(State(server): Shared, request: Request) -> Response {
    let body: DownRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    answer(server.to_the_end(async move { operations.down(body).await }).await)
}
