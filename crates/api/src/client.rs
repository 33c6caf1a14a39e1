//! The command line's side of the API: one request a connection, each with a deadline.
//!
//! It trusts the agent as the agent trusts it, but bounds what it reads all the same.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use flocker_base::Name;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::conflicts::{MapReply, MapRequest};
use super::error::{ApiError, ErrorCode};
use super::events::{EventList, EventQuery};
use super::export::{ExportEvent, ExportRequest, Exported};
use super::promote::{PromoteRequest, Promoted};
use super::requests::{
    DeployReply, DeployRequest, MoveEvent, MoveReport, MoveRequest, Progress, Removed, ServiceList,
    Version, VolumeList,
};
use super::status::{ClusterStatus, Status};
use super::{Envelope, Schema, StatusReport};
use flocker_manifest::Deployment;

mod addresses;
mod dns;
mod maintenance;
mod members;
mod notifications;
mod projects;
mod services;
mod volumes;

/// Largest document read.
const MAX_DOCUMENT: usize = 64 * 1024 * 1024;
/// Longest line of progress read.
const MAX_LINE: usize = 64 * 1024;
/// Time for the agent to accept a connection.
const CONNECT: Duration = Duration::from_secs(3);

/// Opens connections to an agent that is not on a local socket.
#[async_trait::async_trait]
pub trait Dialer: std::fmt::Debug + Send + Sync {
    /// A new connection.
    async fn dial(&self) -> Result<UnixStream, ApiError>;
}

/// A client of an agent.
#[derive(Clone, Debug)]
pub struct Client {
    socket: PathBuf,
    deadline: Duration,
    dialer: Option<Arc<dyn Dialer>>,
    /// The directory that deployments of projects report.
    directory: Option<String>,
    caller: Option<String>,
}

/// Whether a call that got no answer may be going on all the same.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Reads,
    Changes,
}

impl Client {
    /// A client of the agent that listens on this socket. Each call ends within the deadline.
    #[must_use]
    pub const fn new(socket: PathBuf, deadline: Duration) -> Self {
        Self { socket, deadline, dialer: None, directory: None, caller: None }
    }

    /// Says who sends the requests, for the history and the status.
    #[must_use]
    pub fn on_behalf_of(self, caller: &str) -> Self {
        Self { caller: Some(crate::caller::printable(caller)), ..self }
    }

    /// Takes its connections from a dialer. The socket's path then only names the agent in errors.
    #[must_use]
    pub fn through(self, dialer: Arc<dyn Dialer>) -> Self {
        Self { dialer: Some(dialer), ..self }
    }

    /// The socket.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// The agent's view of the mesh.
    ///
    /// # Errors
    /// As every call: [`ErrorCode::NoAgent`], [`ErrorCode::TimedOut`], or what the agent says.
    pub async fn status(&self) -> Result<Status, ApiError> {
        self.call(Method::GET, "/v1/status", None::<&()>, Effect::Reads).await
    }

    /// The status with typed problems.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn status_report(&self) -> Result<StatusReport, ApiError> {
        let report: StatusReport =
            self.call(Method::GET, "/v1/status", None::<&()>, Effect::Reads).await?;
        // An agent of release 0.3 sends only `attention`.
        Ok(if report.member_volumes.is_none() { report.status.into() } else { report })
    }

    /// The agent's cluster. Unlike [`Self::status`], it asks no peer.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn cluster(&self) -> Result<ClusterStatus, ApiError> {
        match self.call(Method::GET, "/v1/cluster", None::<&()>, Effect::Reads).await {
            // An agent of release 0.1 lacks the route.
            Err(error) if matches!(error.code, ErrorCode::NotFound | ErrorCode::Usage) => {
                Ok(self.status().await?.cluster)
            }
            outcome => outcome,
        }
    }

    /// Deploys.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn deploy(&self, deployment: Deployment) -> Result<DeployReply, ApiError> {
        let request = DeployRequest { deployment };
        self.call(Method::POST, "/v1/deploy", Some(&request), Effect::Changes).await
    }

    /// The services.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn services(&self) -> Result<ServiceList, ApiError> {
        self.call(Method::GET, "/v1/services", None::<&()>, Effect::Reads).await
    }

    /// Removes a service.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn remove_service(&self, service: &Name) -> Result<Removed, ApiError> {
        let path = format!("/v1/services/{service}");
        self.call(Method::DELETE, &path, None::<&()>, Effect::Changes).await
    }

    /// The volumes.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn volumes(&self) -> Result<VolumeList, ApiError> {
        self.call(Method::GET, "/v1/volumes", None::<&()>, Effect::Reads).await
    }

    /// Makes a copy of a volume its master.
    ///
    /// # Errors
    /// As [`Self::status`]; [`ErrorCode::Fenced`] while somebody may have it.
    pub async fn promote(&self, request: &PromoteRequest) -> Result<Promoted, ApiError> {
        self.call(Method::POST, "/v1/promotions", Some(request), Effect::Changes).await
    }

    /// The same, even if the node has no files in a host path that a service of the volume writes to.
    ///
    /// # Errors
    /// As [`Self::promote`].
    pub async fn promote_allowing_empty(
        &self,
        request: &PromoteRequest,
    ) -> Result<Promoted, ApiError> {
        self.call(Method::POST, "/v1/promotions/empty", Some(request), Effect::Changes).await
    }

    /// Exports a snapshot or a branch and tells of each step. Dropping the future leaves it running.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn export(
        &self,
        request: &ExportRequest,
        mut on_step: impl FnMut(&Progress),
    ) -> Result<Exported, ApiError> {
        self.follow("/v1/exports", request, MAX_LINE, |event| match event {
            ExportEvent::Step(step) => {
                on_step(&step);
                None
            }
            ExportEvent::Done(exported) => Some(Ok(exported)),
            ExportEvent::Failed(error) => Some(Err(error)),
        })
        .await
    }

    /// What happened, as the node saw it.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn events(&self, query: &EventQuery) -> Result<EventList, ApiError> {
        let path = format!("/v1/events?after={}&wait_ms={}", query.after, query.wait_ms);
        self.call(Method::GET, &path, None::<&()>, Effect::Reads).await
    }

    /// Lists or settles what the placement map has for people.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn map(&self, request: &MapRequest) -> Result<MapReply, ApiError> {
        self.call(Method::POST, "/v1/map", Some(request), Effect::Changes).await
    }

    /// The agent's version.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn version(&self) -> Result<Version, ApiError> {
        self.call(Method::GET, "/v1/version", None::<&()>, Effect::Reads).await
    }

    /// Moves a service and tells of each step. Dropping the future leaves the move running.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn move_service(
        &self,
        request: &MoveRequest,
        on_step: impl FnMut(&Progress),
    ) -> Result<MoveReport, ApiError> {
        self.follow_move("/v1/moves", request, on_step).await
    }

    /// The same, but work that does not finish in time is cut.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn force_move(
        &self,
        request: &MoveRequest,
        on_step: impl FnMut(&Progress),
    ) -> Result<MoveReport, ApiError> {
        self.follow_move("/v1/moves/forced", request, on_step).await
    }

    async fn follow_move(
        &self,
        path: &str,
        request: &MoveRequest,
        mut on_step: impl FnMut(&Progress),
    ) -> Result<MoveReport, ApiError> {
        self.follow(path, request, MAX_LINE, |event| match event {
            MoveEvent::Step(step) => {
                on_step(&step);
                None
            }
            MoveEvent::Done(report) => Some(Ok(report)),
            MoveEvent::Failed(error) => Some(Err(error)),
        })
        .await
    }

    /// Reads an answer line by line until `end` finds its end in one.
    async fn follow<B: Serialize, E: DeserializeOwned, T>(
        &self,
        path: &str,
        request: &B,
        longest: usize,
        mut end: impl FnMut(E) -> Option<Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let until = Instant::now() + self.deadline;
        let late = |_elapsed| self.late(Effect::Changes);
        let sending = self.send(Method::POST, path, Some(request));
        let mut reply = timeout_at(until, sending).await.map_err(late)??;
        if reply.response.status() != StatusCode::OK {
            return Err(timeout_at(until, self.refusal(reply)).await.map_err(late)?);
        }
        let (mut unread, mut looked_at) = (BytesMut::new(), 0);
        loop {
            while let Some(more) = unread[looked_at..].iter().position(|byte| *byte == b'\n') {
                let line = unread.split_to(looked_at + more + 1);
                looked_at = 0;
                let event: Envelope<E> =
                    serde_json::from_slice(&line).map_err(|error| self.garbled(&error))?;
                if let Some(ended) = end(event.body) {
                    return ended;
                }
            }
            looked_at = unread.len();
            if unread.len() > longest {
                return Err(self.garbled(&"a line of the response is too long"));
            }
            let frame = timeout_at(until, reply.response.body_mut().frame()).await.map_err(late)?;
            match frame {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        unread.extend_from_slice(&data);
                    }
                }
                Some(Err(_)) | None => return Err(self.cut_off()),
            }
        }
    }

    async fn call<B: Serialize, T: DeserializeOwned + Schema>(
        &self,
        method: Method,
        path: &str,
        body: Option<&B>,
        effect: Effect,
    ) -> Result<T, ApiError> {
        let work = async {
            let reply = self.send(method, path, body).await?;
            self.document(reply).await
        };
        timeout(self.deadline, work).await.map_err(|_elapsed| self.late(effect))?
    }

    async fn send<B: Serialize>(
        &self,
        method: Method,
        path: &str,
        body: Option<&B>,
    ) -> Result<Reply, ApiError> {
        self.exchange(method, path, body, None).await
    }

    /// Sends a request; the connection may be to become another protocol.
    async fn exchange<B: Serialize>(
        &self,
        method: Method,
        path: &str,
        body: Option<&B>,
        protocol: Option<&str>,
    ) -> Result<Reply, ApiError> {
        let stream = match &self.dialer {
            Some(dialer) => dialer.dial().await?,
            None => timeout(CONNECT, UnixStream::connect(&self.socket))
                .await
                .map_err(|_elapsed| self.unreachable(&io::ErrorKind::TimedOut.into()))?
                .map_err(|error| self.unreachable(&error))?,
        };
        let body = match body {
            Some(body) => serde_json::to_vec(body).map_err(|error| {
                ApiError::internal(format!("cannot encode the request as JSON: {error}"))
            })?,
            None => Vec::new(),
        };
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "flocker")
            .header(header::CONTENT_TYPE, "application/json");
        if let Some(caller) = &self.caller {
            request = request.header(crate::caller::HEADER, caller);
        }
        if let Some(protocol) = protocol {
            request =
                request.header(header::CONNECTION, "upgrade").header(header::UPGRADE, protocol);
        }
        let request = request
            .body(Full::new(Bytes::from(body)))
            .map_err(|error| ApiError::internal(format!("the request is malformed: {error}")))?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| self.garbled(&error))?;
        let mut driver = JoinSet::new();
        driver.spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "the connection to the agent failed");
            }
        });
        let response = sender.send_request(request).await.map_err(|_broken| self.cut_off())?;
        Ok(Reply { response, _driver: driver })
    }

    async fn document<T: DeserializeOwned + Schema>(&self, reply: Reply) -> Result<T, ApiError> {
        if !reply.response.status().is_success() {
            return Err(self.refusal(reply).await);
        }
        let envelope: Envelope<T> = self.parse(reply).await?;
        if envelope.schema == T::SCHEMA {
            Ok(envelope.body)
        } else {
            Err(self.garbled(&format!("{} instead of {}", envelope.schema, T::SCHEMA)))
        }
    }

    /// What the agent says of a request that it refused.
    async fn refusal(&self, reply: Reply) -> ApiError {
        self.parse(reply).await.map_or_else(|error| error, |said: Envelope<ApiError>| said.body)
    }

    async fn parse<T: DeserializeOwned>(&self, reply: Reply) -> Result<T, ApiError> {
        let body = Limited::new(reply.response.into_body(), MAX_DOCUMENT)
            .collect()
            .await
            .map_err(|error| self.garbled(&error))?
            .to_bytes();
        serde_json::from_slice(&body).map_err(|error| self.garbled(&error))
    }

    fn unreachable(&self, error: &io::Error) -> ApiError {
        let socket = self.socket.display();
        match error.kind() {
            io::ErrorKind::PermissionDenied => ApiError::new(
                ErrorCode::NotPermitted,
                format!("cannot use the agent's socket {socket}: permission denied"),
            )
            .hint("run this as root or as a member of the socket's group"),
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => ApiError::new(
                ErrorCode::NoAgent,
                format!("no agent is running: nothing is listening on {socket}"),
            )
            .hint(
                "start one with 'flocker up', or specify its socket with --socket or \
                 FLOCKER_SOCKET",
            ),
            _ => ApiError::new(
                ErrorCode::NoAgent,
                format!("cannot reach the agent on {socket}: {error}"),
            )
            .hint("check the agent's log"),
        }
    }

    fn late(&self, effect: Effect) -> ApiError {
        let span = humantime::format_duration(self.deadline);
        let socket = self.socket.display();
        match effect {
            Effect::Reads => ApiError::new(
                ErrorCode::NoAgent,
                format!("the agent on {socket} did not respond within {span}"),
            )
            .hint("check the agent's log, or increase --timeout"),
            Effect::Changes => ApiError::new(
                ErrorCode::TimedOut,
                format!("timed out after {span}; the operation continues in the agent"),
            )
            .hint("follow its progress with 'flocker status', or increase --timeout"),
        }
    }

    fn cut_off(&self) -> ApiError {
        ApiError::new(
            ErrorCode::NoAgent,
            format!("the agent on {} disconnected during the request", self.socket.display()),
        )
        .hint("run 'flocker status' to check whether it restarted and what was completed")
    }

    fn garbled(&self, why: &dyn std::fmt::Display) -> ApiError {
        ApiError::internal(format!("invalid response on {}: {why}", self.socket.display())).hint(
            "check that this is an agent's socket, and compare versions with 'flocker version'",
        )
    }
}

/// An answer, with the connection that its body comes over.
struct Reply {
    response: http::Response<Incoming>,
    _driver: JoinSet<()>,
}
