//! Docker's volume plugin: `docker run -v pg:/data --volume-driver flocker` on any node.
//!
//! ```text
//!   dockerd ── unix socket ──▶ protocol ─▶ volumes ─▶ the map, the volume's master, the trash
//!                                 names, options ┘  └─ mounts (counted, durable)
//! ```
//!
//! It must never ask Docker anything: Docker waits for its answers.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use axum::body::Body;
use axum::http::{Method, Request as HttpRequest, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use flocker_base::VolumeId;
use flocker_gossip::model::VolumeSpec;
use flocker_replicate::Quiesce;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::parts::Parts;
use crate::api::socket::ApiSocket;
use crate::api::{ApiError, ErrorCode};
use crate::cli::options::UpOptions;
use crate::engine::{docker, outsiders};
use crate::supervisor::Supervisor;

mod mounts;
mod names;
mod options;
mod protocol;
mod stillness;
mod volumes;

use mounts::Mounts;
use protocol::{Call, MOST_BYTES, Reply, Request};
use stillness::Users;

/// Time from one look whether there is a Docker to the next.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The same while another agent has the socket.
const TRY_EVERY: Duration = Duration::from_secs(10);
/// Connections at a time; more wait in the kernel's queue.
const MOST_CONNECTIONS: usize = 64;
/// Time for a request to arrive.
const REQUEST_WITHIN: Duration = Duration::from_secs(10);
/// Docker's name for this plugin.
const DRIVER: &str = "flocker";
/// Containers that lack a volume are looked for so often, and so many times.
const REVIVED_EVERY: Duration = Duration::from_secs(15);
const REVIVALS: u32 = 40;
/// What Docker wants answers to be.
const KIND: &str = "application/vnd.docker.plugins.v1.1+json";

/// This node's volumes as its Docker has them.
#[derive(Debug)]
pub(super) struct Plugin {
    /// Where Docker looks for it, if it is to.
    socket: Option<PathBuf>,
    /// Where Docker itself listens.
    docker: PathBuf,
    mounts: Arc<Mounts>,
    /// The guard's folder.
    guard: PathBuf,
}

impl Plugin {
    /// With what an earlier agent has noted in this folder.
    pub(super) fn open(options: &UpOptions, folder: &Path) -> Result<Self> {
        let guard = folder.join("guard");
        // An agent that died may have held some.
        outsiders::let_go(&guard);
        let (socket, docker) = (options.plugin.clone(), options.docker.clone());
        Ok(Self { socket, docker, mounts: Arc::new(Mounts::open(folder)?), guard })
    }

    /// How to hold still whatever Docker runs with the volume.
    pub(super) fn users(&self, parts: &Parts, volume: VolumeId) -> Arc<dyn Quiesce> {
        Arc::new(Users {
            mounts: Arc::clone(&self.mounts),
            backend: Arc::clone(&parts.backend),
            volume,
            guard: self.guard.clone(),
            held: Mutex::default(),
        })
    }

    /// Whether Docker has the volume mounted here.
    pub(super) fn has_mounted(&self, volume: VolumeId) -> bool {
        self.mounts.count(volume) > 0
    }

    /// The same, whenever it is asked.
    pub(super) fn watch_mounts(&self, volume: VolumeId) -> impl Fn() -> bool + use<> {
        let mounts = Arc::clone(&self.mounts);
        move || mounts.count(volume) > 0
    }

    /// Refuses what a volume is not for while Docker has it mounted here.
    pub(super) fn unused(&self, parts: &Parts, volume: &VolumeSpec) -> Result<(), ApiError> {
        if !self.has_mounted(volume.id) {
            return Ok(());
        }
        let docker = names::to_docker(&volume.name);
        let text =
            format!("volume {docker} is used by a container that Docker runs on {}", parts.name);
        Err(ApiError::new(ErrorCode::Busy, text).hint(format!(
            "stop that first: 'docker ps --filter volume={docker}' on {} names it",
            parts.name
        )))
    }
}

/// Serves the plugin for as long as there is a Docker that may ask.
pub(super) fn spawn(supervisor: &Supervisor, parts: &Arc<Parts>) {
    let Some(socket) = parts.plugin.socket.clone() else { return };
    let parts = Arc::clone(parts);
    supervisor.spawn("docker plugin", move |stop| {
        let (parts, socket) = (Arc::clone(&parts), socket.clone());
        async move {
            stop.run_until_cancelled(run(&parts, &socket, &stop)).await;
            Ok(())
        }
    });
}

/// Has Docker start what it could not for want of a volume, for as long after a start as that may still come about.
async fn revive(socket: &Path) {
    for _ in 0..REVIVALS {
        match docker::revive::revive(socket, DRIVER).await {
            Ok(names) if names.is_empty() => {}
            Ok(names) => tracing::info!(?names, "started containers that Docker had no volume for"),
            Err(error) => tracing::debug!(error, "no container is looked for that lacks a volume"),
        }
        tokio::time::sleep(REVIVED_EVERY).await;
    }
}

async fn run(parts: &Arc<Parts>, path: &Path, stop: &CancellationToken) {
    let mut told = false;
    loop {
        // Docker makes this folder before it starts a container that may need a volume.
        if !path.parent().and_then(Path::parent).is_some_and(Path::is_dir) {
            tokio::time::sleep(LOOK_EVERY).await;
            continue;
        }
        match ApiSocket::bind(path).await {
            Ok(socket) => {
                tracing::info!(socket = %path.display(), "Docker has volumes of the driver 'flocker'");
                tokio::join!(serve(parts, socket, stop), revive(&parts.plugin.docker));
                return;
            }
            Err(error) if !told => {
                told = true;
                tracing::info!(%error, "this agent is not Docker's volume plugin for now");
            }
            Err(_) => {}
        }
        tokio::time::sleep(TRY_EVERY).await;
    }
}

async fn serve(parts: &Arc<Parts>, socket: ApiSocket, stop: &CancellationToken) {
    let mut connections = JoinSet::new();
    while !stop.is_cancelled() {
        let full = connections.len() >= MOST_CONNECTIONS;
        tokio::select! {
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            accepted = socket.accept(), if !full => match accepted {
                Ok(stream) => drop(connections.spawn(connection(Arc::clone(parts), stream))),
                Err(error) => {
                    tracing::warn!(%error, "could not accept on the plugin's socket");
                    tokio::time::sleep(LOOK_EVERY).await;
                }
            },
        }
    }
}

async fn connection(parts: Arc<Parts>, stream: UnixStream) {
    let service = service_fn(move |request| {
        let parts = Arc::clone(&parts);
        async move { Ok::<_, Infallible>(answer(&parts, request).await) }
    });
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_WITHIN)
        .max_buf_size(MOST_BYTES)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "a connection of Docker's broke");
    }
}

async fn answer(parts: &Arc<Parts>, request: HttpRequest<Incoming>) -> Response {
    let call = Call::at(request.uri().path()).filter(|_| request.method() == Method::POST);
    let Some(call) = call else { return StatusCode::NOT_FOUND.into_response() };
    let body = axum::body::to_bytes(Body::new(request.into_body()), MOST_BYTES);
    let reply = match tokio::time::timeout(REQUEST_WITHIN, body).await {
        Ok(Ok(body)) => match Request::read(&body) {
            Ok(request) => volumes::answer(parts, call, request).await,
            Err(why) => Reply::refused(why),
        },
        Ok(Err(_)) => Reply::refused(format!("a request has at most {MOST_BYTES} bytes")),
        Err(_late) => Reply::refused("the request came too slowly"),
    };
    // It asks for each volume that it is about to make.
    if !reply.err.is_empty() && call != Call::Get {
        tracing::info!(?call, why = reply.err, "Docker was refused something about a volume");
    }
    let body = serde_json::to_vec(&reply).unwrap_or_default();
    ([(header::CONTENT_TYPE, KIND)], body).into_response()
}
