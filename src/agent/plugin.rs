//! Docker's volume plugin: `docker run -v pg:/data --volume-driver flocker` on any node.
//!
//! ```text
//!   dockerd ── unix socket ──▶ protocol ─▶ volumes ─▶ the map, the volume's master, the trash
//!                                 names, options ┘  └─ mounts (counted, durable)
//! ```
//!
//! `readers` serves the volumes of projects under their `aliases`, and `shadows` reports where Docker bypasses it.
//!
//! Docker waits for its answers, so only a service's snapshot commands may call Docker during a request.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, Request as HttpRequest, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use flocker_agent::context::Context;
use flocker_snapshots::context::SnapshotContext;
use flocker_tasks::supervisor::Supervisor;
use flocker_tasks::{SpawnBoxed as _, spawn_blocking};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

mod aliases;
mod options;
mod protocol;
mod readers;
mod shadows;
mod volumes;

use crate::api::socket::ApiSocket;
use crate::engine::docker;
use protocol::{Call, MAX_BYTES, Reply, Request};
use readers::Readers;
use shadows::Shadows;

/// Time from one look whether there is a Docker to the next.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The same while another agent has the socket.
const TRY_EVERY: Duration = Duration::from_secs(10);
/// Connections at a time; more wait in the kernel's queue.
const MAX_CONNECTIONS: usize = 64;
/// Time for a request to arrive.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Docker's name for this plugin.
const DRIVER: &str = "flocker";
/// Containers that lack a volume are looked for so often, and so many times.
const REVIVED_EVERY: Duration = Duration::from_secs(15);
const REVIVALS: u32 = 40;
/// A container whose mount an earlier agent granted has started after this time.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval of the work on aliases.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// What Docker wants answers to be.
const KIND: &str = "application/vnd.docker.plugins.v1.1+json";

/// Serves the plugin for as long as there is a Docker that may ask.
pub(crate) fn spawn(supervisor: &Supervisor, cx: &Arc<SnapshotContext>) {
    let Some(socket) = cx.docker_volumes.socket.clone() else { return };
    let cx = Arc::clone(cx);
    supervisor.spawn("docker plugin", move |stop| {
        let (cx, socket) = (Arc::clone(&cx), socket.clone());
        async move {
            stop.run_until_cancelled(run(&cx, &socket, &stop)).await;
            Ok(())
        }
    });
}

/// Has Docker start what it could not for want of a volume, for as long after a start as that may still come about.
async fn revive(socket: &Path) {
    for _ in 0..REVIVALS {
        match docker::revive::revive(socket, DRIVER).await {
            Ok(names) if names.is_empty() => {}
            Ok(names) => tracing::info!(
                ?names,
                "started containers that had failed because their volume was unavailable"
            ),
            Err(error) => {
                tracing::debug!(error, "cannot check for containers with unavailable volumes");
            }
        }
        tokio::time::sleep(REVIVED_EVERY).await;
    }
}

/// Forgets the mounts of containers that ended while no agent ran.
async fn forget_lost_mounts(cx: &Arc<Context>) {
    let (cx, before) = (Arc::clone(cx), cx.docker_volumes.mounts.all());
    tokio::time::sleep(START_TIMEOUT).await;
    let work = move || cx.docker_volumes.forget_lost_mounts(&*cx.backend, before);
    if let Ok(Err(error)) = spawn_blocking(work).await {
        tracing::warn!(%error, "cannot update the list of Docker's mounts");
    }
}

async fn maintain_aliases(cx: &Arc<SnapshotContext>, readers: &Readers) {
    let mut shadows = Shadows::new(cx.clock.wall());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        readers.expire(cx, readers::MAX_AGE).await;
        let unregistered = Box::pin(readers.unregister(&cx.docker_volumes.docker)).await;
        if let Err(error) = Box::pin(shadows.poll(cx)).await.and(unregistered) {
            tracing::debug!(%error, "cannot check Docker's volumes");
        }
    }
}

async fn run(cx: &Arc<SnapshotContext>, path: &Path, stop: &CancellationToken) {
    let mut told = false;
    loop {
        // Docker makes this folder before it starts a container that may need a volume.
        if !path.parent().and_then(Path::parent).is_some_and(Path::is_dir) {
            tokio::time::sleep(LOOK_EVERY).await;
            continue;
        }
        match ApiSocket::bind(path).await {
            Ok(socket) => {
                tracing::info!(
                    socket = %path.display(),
                    "serving the Docker volume driver 'flocker'"
                );
                let readers = Arc::new(Readers::default());
                tokio::join!(
                    forget_lost_mounts(cx),
                    serve(cx, &readers, socket, stop),
                    maintain_aliases(cx, &readers),
                    revive(&cx.docker_volumes.docker)
                );
                return;
            }
            Err(error) if !told => {
                told = true;
                tracing::info!(%error, "this agent cannot serve the Docker volume plugin for now");
            }
            Err(_) => {}
        }
        tokio::time::sleep(TRY_EVERY).await;
    }
}

async fn serve(
    cx: &Arc<SnapshotContext>,
    readers: &Arc<Readers>,
    socket: ApiSocket,
    stop: &CancellationToken,
) {
    let mut connections = JoinSet::new();
    while !stop.is_cancelled() {
        let full = connections.len() >= MAX_CONNECTIONS;
        tokio::select! {
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            accepted = socket.accept(), if !full => match accepted {
                Ok(stream) => {
                    connections.spawn_boxed(connection(Arc::clone(cx), Arc::clone(readers), stream));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection on the plugin socket");
                    tokio::time::sleep(LOOK_EVERY).await;
                }
            },
        }
    }
}

async fn connection(cx: Arc<SnapshotContext>, readers: Arc<Readers>, stream: UnixStream) {
    let service = service_fn(move |request| {
        let (cx, readers) = (Arc::clone(&cx), Arc::clone(&readers));
        async move { Ok::<_, Infallible>(answer(&cx, &readers, request).await) }
    });
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_TIMEOUT)
        .max_buf_size(MAX_BYTES)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "a connection from Docker failed");
    }
}

async fn answer(
    cx: &Arc<SnapshotContext>,
    readers: &Readers,
    request: HttpRequest<Incoming>,
) -> Response {
    let call = Call::at(request.uri().path()).filter(|_| request.method() == Method::POST);
    let Some(call) = call else { return StatusCode::NOT_FOUND.into_response() };
    let body = axum::body::to_bytes(Body::new(request.into_body()), MAX_BYTES);
    let mut reply = match tokio::time::timeout(REQUEST_TIMEOUT, body).await {
        Ok(Ok(body)) => match Request::read(&body) {
            Ok(request) => match readers.answer(cx, call, &request).await {
                Some(reply) => reply,
                None => volumes::answer(cx, call, request).await,
            },
            Err(why) => Reply::refused(why),
        },
        Ok(Err(_)) => Reply::refused(format!("the request exceeds {MAX_BYTES} bytes")),
        Err(_late) => Reply::refused("timed out reading the request"),
    };
    reply.err = cx.with_names(&reply.err);
    // It asks for each volume that it is about to make.
    if !reply.err.is_empty() && call != Call::Get {
        tracing::info!(?call, why = reply.err, "refused a volume request from Docker");
    }
    let body = serde_json::to_vec(&reply).unwrap_or_default();
    ([(header::CONTENT_TYPE, KIND)], body).into_response()
}
