//! The command line's side of the API: one request a connection, each with a deadline.
//!
//! It trusts the agent as the agent trusts it, but bounds what it reads all the same.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::Name;
use http::{HeaderValue, Method};
use tokio::net::UnixStream;

use super::StatusReport;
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
use flocker_manifest::Deployment;

mod access;
mod addresses;
mod dns;
mod exchange;
mod maintenance;
mod members;
mod notifications;
mod projects;
mod services;
mod tls;
mod usage;
mod volumes;

use exchange::Reply;
pub use tls::TlsEndpoint;

/// Largest document read.
const MAX_DOCUMENT: usize = 64 * 1024 * 1024;
/// Longest line of progress read.
const MAX_LINE: usize = 64 * 1024;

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
    transport: Transport,
    /// The value of the header `Authorization`. It is marked as sensitive, so `Debug` hides it.
    authorization: Option<HeaderValue>,
    /// The directory that deployments of projects report.
    directory: Option<String>,
    /// The name of the Compose file that they report.
    file: Option<String>,
    caller: Option<String>,
    /// Whether replies keep their private values.
    shows_values: bool,
}

#[derive(Clone, Debug)]
enum Transport {
    Socket,
    Dialer(Arc<dyn Dialer>),
    Tls(TlsEndpoint),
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
        Self {
            socket,
            deadline,
            transport: Transport::Socket,
            authorization: None,
            directory: None,
            file: None,
            caller: None,
            shows_values: false,
        }
    }

    /// Says who sends the requests, for the history and the status.
    #[must_use]
    pub fn on_behalf_of(self, caller: &str) -> Self {
        Self { caller: Some(crate::call::printable(caller)), ..self }
    }

    /// Whether to ask for private values. If not, the client also hides those that an agent sends unasked.
    #[must_use]
    pub fn showing_values(self, shows_values: bool) -> Self {
        Self { shows_values, ..self }
    }

    /// The path of a call whose reply can hold private values.
    fn with_values(&self, path: &str) -> String {
        if !self.shows_values {
            return path.to_owned();
        }
        let separator = if path.contains('?') { '&' } else { '?' };
        format!("{path}{separator}{}=true", crate::private::SHOW_VALUES)
    }

    /// Takes its connections from a dialer. The socket's path then only names the agent in errors.
    #[must_use]
    pub fn through(self, dialer: Arc<dyn Dialer>) -> Self {
        Self { transport: Transport::Dialer(dialer), ..self }
    }

    /// Connects over HTTPS. The socket's path then only names the agent in errors.
    #[must_use]
    pub fn over_tls(self, endpoint: TlsEndpoint) -> Self {
        Self { transport: Transport::Tls(endpoint), ..self }
    }

    /// Sends an API token with each request.
    #[must_use]
    pub fn with_token(self, token: &str) -> Self {
        let mut authorization = HeaderValue::try_from(format!("Bearer {token}")).ok();
        authorization.iter_mut().for_each(|value| value.set_sensitive(true));
        Self { authorization, ..self }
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
}
