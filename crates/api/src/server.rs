//! Serves the API on its socket: HTTP/1.1, bounded in connections, bytes and time.
//!
//! It must never cut short what changes something: such calls run to their end on the server's
//! own task set, whether or not their caller still listens.

use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use axum::{Extension, Router};
use flocker_base::Name;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::conflicts::MapRequest;
use super::error::{ApiError, ErrorCode};
use super::events::EventQuery;
use super::export::{ExportEvent, ExportRequest};
use super::promote::PromoteRequest;
use super::requests::{DeployRequest, MoveEvent, MoveRequest};
use super::socket::ApiSocket;
use super::{Duplex, Envelope, Operations, Schema, call};

mod access;
mod addresses;
mod admission;
mod anonymous;
mod members;
mod notifications;
mod progress;
mod projects;
mod services;
mod tls;
mod transfers;
mod usage;
mod volumes;

pub use access::Role;
use progress::{Told, line};
pub use tls::{Bearer, Credentials, serve_tls, serve_with_tokens};

/// The API's OpenAPI description. A test generates it from the types, and fails if it differs.
pub const OPENAPI: &str = include_str!("../openapi.json");
/// The pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long the body of a refused request is still read.
const LINGER: Duration = Duration::from_secs(2);

/// Limits of the API.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// Connections at a time; more wait in the kernel's queue.
    pub max_connections: usize,
    /// Largest request body.
    pub max_request_bytes: usize,
    /// Time for a request's head, and for an idle connection.
    pub head_deadline: Duration,
    /// Time for a request's body.
    pub body_deadline: Duration,
    /// Time for an answer. What changes something goes on beyond it.
    pub answer_deadline: Duration,
    /// Changing calls at a time, including waits for services; more queue.
    pub max_operations: usize,
    /// Time in that queue, after which a call is refused.
    pub queue_deadline: Duration,
    /// Connections that became streams at a time; more are refused.
    pub max_attached: usize,
    /// Lines of progress that wait for a slow reader.
    pub progress_queue: usize,
    /// Time that changing calls are given to end when the server stops.
    pub drain_deadline: Duration,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            max_connections: 256,
            max_request_bytes: 8 * 1024 * 1024,
            head_deadline: Duration::from_secs(10),
            body_deadline: Duration::from_secs(10),
            answer_deadline: Duration::from_secs(60),
            max_operations: 128,
            queue_deadline: Duration::from_secs(20),
            max_attached: 128,
            progress_queue: 64,
            drain_deadline: Duration::from_secs(10),
        }
    }
}

/// Serves until told to stop, then lets running operations end within the drain deadline.
pub async fn serve(
    socket: ApiSocket,
    operations: Arc<dyn Operations>,
    config: ServerConfig,
    shutdown: CancellationToken,
) {
    let state = Server::new(operations, config, shutdown.clone());
    let router = router(Arc::clone(&state));
    let mut connections = JoinSet::new();
    loop {
        let full = connections.len() >= state.config.max_connections;
        tokio::select! {
            () = shutdown.cancelled() => break,
            Some(ended) = connections.join_next(), if !connections.is_empty() => {
                if let Err(error) = ended {
                    tracing::error!(%error, "API connection task failed");
                }
            }
            accepted = socket.accept(), if !full => match accepted {
                Ok(stream) => {
                    let head = state.config.head_deadline;
                    let user = stream.peer_cred().map(|peer| format!("uid {}", peer.uid()));
                    let origin = user.unwrap_or_else(|_unknown| "socket".to_owned());
                    let router = router.clone();
                    let respond = move |request: Request| {
                        let name = request.headers().get(call::HEADER);
                        let name = name.and_then(|name| name.to_str().ok()).map(call::printable);
                        let name = name.filter(|name| !name.is_empty());
                        call::serve(name, origin.clone(), dispatch(router.clone(), request))
                    };
                    connections.spawn(connection(Box::new(stream), respond, head));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection on the API socket");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    drop(socket);
    state.finish().await;
    connections.shutdown().await;
}

async fn dispatch(router: Router, request: Request) -> Response {
    let Ok(response) = TowerToHyperService::new(router).call(request).await;
    response
}

async fn connection<F: Future<Output = Response> + Send + 'static>(
    stream: Box<dyn Duplex>,
    respond: impl Fn(Request) -> F + Send + 'static,
    head_deadline: Duration,
) {
    let service = service_fn(move |request: Request<Incoming>| {
        let response = respond(request.map(Body::new));
        async move { Ok::<_, Infallible>(response.await) }
    });
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(head_deadline)
        .max_buf_size(64 * 1024)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "API connection failed");
    }
}

#[derive(Clone)]
struct Server {
    operations: Arc<dyn Operations>,
    /// `None` on the unix socket.
    permission: Option<access::Permission>,
    running: TaskTracker,
    slots: Arc<Semaphore>,
    attached: Arc<Semaphore>,
    stopping: CancellationToken,
    config: ServerConfig,
}

type Shared = State<Arc<Server>>;

fn router(server: Arc<Server>) -> Router {
    Router::new()
        .route("/v1/status", get(status))
        .route("/v1/cluster", get(cluster))
        .route("/v1/deploy", post(deploy))
        .route("/v1/services", get(services))
        .route("/v1/services/{name}", delete(remove_service))
        .route("/v1/volumes", get(volumes))
        .route("/v1/moves", post(moves::<false>))
        .route("/v1/moves/forced", post(moves::<true>))
        .route("/v1/exports", post(exports))
        .route("/v1/promotions", post(promotions::<false>))
        .route("/v1/promotions/empty", post(promotions::<true>))
        .route("/v1/events", get(events))
        .route("/v1/map", post(map))
        .route("/v1/version", get(version))
        .route("/v1/openapi.json", get(([(header::CONTENT_TYPE, "application/json")], OPENAPI)))
        .route("/v1/addresses", post(addresses::address))
        .route("/v1/notifications", post(notifications::notify))
        .merge(admission::routes())
        .merge(members::routes())
        .merge(projects::routes())
        .merge(services::routes())
        .merge(transfers::routes())
        .merge(usage::routes())
        .merge(volumes::routes())
        .fallback(no_such_call)
        .method_not_allowed_fallback(no_such_call)
        .layer(axum::middleware::from_fn_with_state(Arc::clone(&server), admission::admit))
        .with_state(server)
}

async fn status(State(server): Shared) -> Response {
    answer(server.within_deadline(server.operations.status_report()).await)
}

async fn cluster(State(server): Shared) -> Response {
    answer(server.within_deadline(server.operations.cluster()).await)
}

async fn services(State(server): Shared) -> Response {
    answer(server.within_deadline(server.operations.services()).await)
}

async fn volumes(State(server): Shared) -> Response {
    answer(server.within_deadline(server.operations.volumes()).await)
}

async fn events(
    State(server): Shared,
    query: Result<Query<EventQuery>, QueryRejection>,
) -> Response {
    match query {
        Ok(Query(query)) => answer(server.within_deadline(server.operations.events(query)).await),
        Err(error) => {
            let refused = ApiError::new(ErrorCode::Usage, error.to_string());
            answer::<Envelopeless>(Err(refused))
        }
    }
}

async fn version(State(server): Shared) -> Response {
    answer(server.within_deadline(async { Ok(server.operations.version().await) }).await)
}

async fn deploy(State(server): Shared, request: Request) -> Response {
    let body: DeployRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    answer(server.to_the_end(async move { operations.deploy(body.deployment).await }).await)
}

async fn remove_service(State(server): Shared, Path(name): Path<String>) -> Response {
    let name = match Name::new(name) {
        Ok(name) => name,
        Err(error) => {
            let refused = ApiError::new(ErrorCode::Usage, error.to_string());
            return answer::<Envelopeless>(Err(refused));
        }
    };
    let operations = Arc::clone(&server.operations);
    answer(server.to_the_end(async move { operations.remove_service(name).await }).await)
}

async fn exports(State(server): Shared, request: Request) -> Response {
    let body: ExportRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    let work = move |progress| async move { operations.export(body, progress).await };
    server
        .told(work, |told| match told {
            Told::Step(step) => line(ExportEvent::Step(step)),
            Told::Ended(ended) => line(ended.map_or_else(ExportEvent::Failed, ExportEvent::Done)),
        })
        .await
}

async fn promotions<const ALLOWS_EMPTY: bool>(State(server): Shared, request: Request) -> Response {
    let body: PromoteRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    let work = async move {
        if ALLOWS_EMPTY {
            operations.promote_allowing_empty(body).await
        } else {
            operations.promote(body).await
        }
    };
    answer(server.to_the_end(work).await)
}

async fn map(State(server): Shared, request: Request) -> Response {
    let body: MapRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    answer(server.to_the_end(async move { operations.map(body).await }).await)
}

async fn moves<const FORCED: bool>(State(server): Shared, request: Request) -> Response {
    let body: MoveRequest = match server.body(request).await {
        Ok(body) => body,
        Err(error) => return answer::<Envelopeless>(Err(error)),
    };
    let operations = Arc::clone(&server.operations);
    let work = move |progress| async move {
        if FORCED {
            operations.force_move(body, progress).await
        } else {
            operations.move_service(body, progress).await
        }
    };
    server
        .told(work, |told| match told {
            Told::Step(step) => line(MoveEvent::Step(step)),
            Told::Ended(ended) => line(ended.map_or_else(MoveEvent::Failed, MoveEvent::Done)),
        })
        .await
}

async fn no_such_call(State(server): Shared, request: Request) -> Response {
    let shown: String = request.uri().path().chars().take(200).collect();
    let error = ApiError::not_found(format!("the API has no {} {shown}", request.method()))
        .hint("the CLI and agent versions may differ: see 'flocker version'");
    server.discard(request);
    answer::<Envelopeless>(Err(error))
}

impl Server {
    fn new(
        operations: Arc<dyn Operations>,
        config: ServerConfig,
        stopping: CancellationToken,
    ) -> Arc<Self> {
        let slots = Arc::new(Semaphore::new(config.max_operations));
        let attached = Arc::new(Semaphore::new(config.max_attached));
        Arc::new(Self {
            operations,
            permission: None,
            running: TaskTracker::new(),
            slots,
            attached,
            stopping,
            config,
        })
    }

    /// Lets running operations end, within the drain deadline.
    async fn finish(&self) {
        self.running.close();
        if timeout(self.config.drain_deadline, self.running.wait()).await.is_err() {
            tracing::warn!(
                running = self.running.len(),
                "stopping while API operations are still running"
            );
        }
    }

    /// Reads and drops the body of a refused request. If the connection closed at once, a client that is still
    /// sending would get a broken pipe in place of the response.
    fn discard(&self, request: Request) {
        let mut body = request.into_body();
        let reading = async move { while let Some(Ok(_)) = body.frame().await {} };
        self.running.spawn(timeout(LINGER, reading));
    }

    /// Reads a request's body within its limits.
    async fn bytes(&self, request: Request) -> Result<bytes::Bytes, ApiError> {
        let limit = self.config.max_request_bytes;
        let announced = request.body().size_hint().lower();
        if announced > u64::try_from(limit).unwrap_or(u64::MAX) {
            let what = format!("the request is {announced} bytes, over the limit {limit} bytes");
            self.discard(request);
            return Err(ApiError::new(ErrorCode::Usage, what));
        }
        let read = axum::body::to_bytes(request.into_body(), limit);
        timeout(self.config.body_deadline, read)
            .await
            .map_err(|_elapsed| ApiError::new(ErrorCode::Usage, "timed out reading the request"))?
            .map_err(|error| {
                ApiError::new(
                    ErrorCode::Usage,
                    format!("cannot read the request (limit {limit} bytes): {error}"),
                )
            })
    }

    /// Reads a request's body as JSON.
    async fn body<T: DeserializeOwned>(&self, request: Request) -> Result<T, ApiError> {
        serde_json::from_slice(&self.bytes(request).await?).map_err(|error| {
            ApiError::new(ErrorCode::Usage, format!("invalid request: {error}"))
                .hint("the CLI and agent versions may differ: see 'flocker version'")
        })
    }

    async fn within_deadline<T>(
        &self,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        match timeout(self.config.answer_deadline, work).await {
            Ok(ended) => ended.map_err(|error| self.operations.describe(error)),
            Err(_elapsed) => {
                Err(ApiError::internal("the agent did not complete its response in time"))
            }
        }
    }

    async fn slot(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        let queued = timeout(self.config.queue_deadline, Arc::clone(&self.slots).acquire_owned());
        queued.await.ok().and_then(Result::ok).ok_or_else(|| {
            let running = self.config.max_operations;
            ApiError::new(ErrorCode::Busy, format!("{running} operations are already in progress"))
                .hint("wait for one to finish: 'flocker status' lists them")
        })
    }

    /// Runs work that must not be cut short when the caller goes away.
    async fn to_the_end<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Result<T, ApiError> {
        let slot = self.slot().await?;
        let work = call::inherit(call::recorded(work));
        let task = self.running.spawn(async move {
            let _slot = slot;
            work.await
        });
        match timeout(self.config.answer_deadline, task).await {
            Ok(Ok(ended)) => ended.map_err(|error| self.operations.describe(error)),
            Ok(Err(error)) => {
                tracing::error!(%error, "API operation failed unexpectedly");
                Err(ApiError::internal("the agent failed during the operation")
                    .hint("check the agent's log; 'flocker status' shows the current state"))
            }
            Err(_elapsed) => Err(ApiError::new(
                ErrorCode::TimedOut,
                "timed out; the operation continues in the agent",
            )
            .hint("follow its progress with 'flocker status'")),
        }
    }
}

/// The document type of answers that are errors only.
#[derive(Serialize)]
struct Envelopeless;

impl Schema for Envelopeless {
    const SCHEMA: &'static str = "flocker.none/1";
}

fn answer<T: Serialize + Schema>(result: Result<T, ApiError>) -> Response {
    let headers = [(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))];
    match result {
        Ok(document) => (StatusCode::OK, headers, encode(&Envelope::new(document))).into_response(),
        Err(error) => {
            let body = encode(&Envelope::new(error.clone()));
            // The audit log reads the extension.
            (error.code.http_status(), headers, Extension(error), body).into_response()
        }
    }
}

/// Whether the request asks for private values. Only routes that the role `read` cannot call may heed it.
fn shows_values(request: &Request) -> bool {
    let mut pairs = request.uri().query().unwrap_or_default().split('&');
    pairs.any(|pair| pair.split_once('=') == Some((crate::private::SHOW_VALUES, "true")))
}

/// Our documents have string keys only and so always have a JSON form; should one not, the reader
/// gets an empty body, which it refuses.
fn encode<T: Serialize>(document: &T) -> Vec<u8> {
    serde_json::to_vec(document).unwrap_or_else(|error| {
        tracing::error!(%error, "cannot encode a document as JSON");
        Vec::new()
    })
}

#[cfg(test)]
mod tests;
