//! The routes about Compose projects.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Query, Request, State};
use axum::response::Response;
use axum::routing::{get, post};
use flocker_base::Name;
use serde::Deserialize;

use super::{Envelopeless, Server, Shared, answer, shows_values};
use crate::error::{ApiError, ErrorCode};
use crate::private::Hide as _;
use crate::projects::{DownRequest, ProjectOutcome, ProjectRequest};

/// The longest directory of a project, in bytes.
const MAX_DIRECTORY: usize = 4096;
/// The longest name of a Compose file, in bytes.
const MAX_FILE: usize = 1024;

#[derive(Deserialize)]
struct DeployQuery {
    directory: Option<String>,
    file: Option<String>,
}

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/v1/projects", get(list).post(deploy))
        .route("/v1/projects/down", post(down))
        .route("/v1/projects/{name}/history", get(history))
        .route("/v1/names", get(names))
        .route("/v1/backups", get(backups))
        .route("/v1/local-data", get(local_data))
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

async fn history(State(server): Shared, Path(name): Path<String>) -> Response {
    match Name::new(name) {
        Ok(name) => answer(server.within_deadline(server.operations.history(name)).await),
        Err(why) => answer::<Envelopeless>(Err(ApiError::new(ErrorCode::Usage, why.to_string()))),
    }
}

async fn backups(State(server): Shared) -> Response {
    answer(server.within_deadline(server.operations.backups()).await)
}

async fn local_data(State(server): Shared) -> Response {
    answer(server.within_deadline(server.operations.local_data()).await)
}

async fn names(State(server): Shared) -> Response {
    answer(server.within_deadline(server.operations.names()).await)
}

fn deploy_query(request: &Request) -> Result<DeployQuery, ApiError> {
    let usage = |text: String| ApiError::new(ErrorCode::Usage, text);
    let query = Query::<DeployQuery>::try_from_uri(request.uri());
    let query = query.map_err(|error| usage(error.to_string()))?.0;
    let limits =
        [("directory", &query.directory, MAX_DIRECTORY), ("file name", &query.file, MAX_FILE)];
    for (what, value, limit) in limits {
        if value.as_ref().is_some_and(|text| text.len() > limit) {
            return Err(usage(format!("the project's {what} is longer than {limit} bytes")));
        }
    }
    Ok(query)
}

async fn deploy(State(server): Shared, request: Request) -> Response {
    let query = deploy_query(&request);
    let shows_values = shows_values(&request);
    let (body, query): (ProjectRequest, DeployQuery) = match (server.body(request).await, query) {
        (Ok(body), Ok(query)) => (body, query),
        (Err(error), _) | (_, Err(error)) => return answer::<Envelopeless>(Err(error)),
    };
    let (operations, is_plan) = (Arc::clone(&server.operations), body.plan);
    let record = crate::call::take_record();
    let work = async move {
        let result = operations.release_project(body, query.directory, query.file).await;
        // The client repeats such a request, which has changed nothing yet.
        let delay = match result.as_ref().map(|own| &own.reply.outcome) {
            Ok(ProjectOutcome::Fetching(images)) if images.is_empty() => {
                Some("other deployments are ahead")
            }
            Ok(ProjectOutcome::Fetching(_)) => Some("images are being fetched"),
            _ => None,
        };
        let delay = delay.map(|text| ApiError::new(ErrorCode::TimedOut, text));
        if let Some(record) = record {
            record.end(result.as_ref().err().or(delay.as_ref()));
        }
        result.map(|reply| reply.hidden_unless(shows_values))
    };
    answer(if is_plan { server.within_deadline(work).await } else { server.to_the_end(work).await })
}

async fn down(State(server): Shared, request: Request) -> Response {
    let body: DownRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    answer(server.to_the_end(async move { operations.down(body).await }).await)
}
