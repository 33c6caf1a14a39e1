//! The client's calls about one service, and the plan of a deployment.

use http::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;

use super::{Client, Effect, MAX_DOCUMENT, Reply};
use crate::MovePreview;
use crate::TRANSFER_PROTOCOL;
use crate::attach::{AttachRequest, Duplex, PROTOCOL};
use crate::error::ApiError;
use crate::https::{HttpsAccount, HttpsRequest, HttpsStatus};
use crate::private::Hide as _;
use crate::requests::{DeployRequest, Forecast, MoveRequest, Progress};
use crate::revisions::{RevisionList, RollbackRequest};
use crate::routes::{RouteChanged, RouteRequest};
use crate::secrets::{SecretReply, SecretRequest};
use crate::services::{PlanReply, ServiceEvent, ServiceReply, ServiceRequest};
use crate::{NetworkStatus, RangeRequest, TrustRequest};
use crate::{Promoted, ReplaceRequest};
use flocker_manifest::Deployment;

impl Client {
    /// What a deployment would do.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn plan(&self, deployment: Deployment) -> Result<PlanReply, ApiError> {
        let request = DeployRequest { deployment };
        let path = self.with_values("/v1/plan");
        let plan: PlanReply = self.call(Method::POST, &path, Some(&request), Effect::Reads).await?;
        Ok(plan.hidden_unless(self.shows_values))
    }

    /// Lists, sets or removes secrets.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn secret(&self, request: &SecretRequest) -> Result<SecretReply, ApiError> {
        self.call(Method::POST, "/v1/secrets", Some(request), Effect::Changes).await
    }

    /// Switches automatic HTTPS on or off, or shows its state.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn https(&self, request: &HttpsRequest) -> Result<HttpsStatus, ApiError> {
        self.call(Method::POST, "/v1/https", Some(request), Effect::Changes).await
    }

    /// Switches automatic HTTPS on, with a DNS challenge or an external account binding.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn https_account(&self, request: &HttpsAccount) -> Result<HttpsStatus, ApiError> {
        self.call(Method::POST, "/v1/https/account", Some(request), Effect::Changes).await
    }

    /// Replaces a member of a database cluster whose node is gone.
    ///
    /// # Errors
    /// If its node is up, or no live node has a replica.
    pub async fn replace(&self, request: &ReplaceRequest) -> Result<Promoted, ApiError> {
        self.call(Method::POST, "/v1/replacements", Some(request), Effect::Changes).await
    }

    /// The containers' network, after this change of its range if one is given.
    ///
    /// # Errors
    /// If the range is invalid or overlaps a node's routes.
    pub async fn network(&self, change: Option<&RangeRequest>) -> Result<NetworkStatus, ApiError> {
        let (method, effect) =
            change.map_or((Method::GET, Effect::Reads), |_| (Method::POST, Effect::Changes));
        self.call(method, "/v1/network", change, effect).await
    }

    /// Trusts a range of nodes' addresses, or takes that back.
    ///
    /// # Errors
    /// If the range is invalid, or public without `force`.
    pub async fn trust_network(&self, request: &TrustRequest) -> Result<NetworkStatus, ApiError> {
        self.call(Method::POST, "/v1/network/trust", Some(request), Effect::Changes).await
    }

    /// What a move would take.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn forecast(&self, request: &MoveRequest) -> Result<Forecast, ApiError> {
        self.call(Method::POST, "/v1/forecasts", Some(request), Effect::Reads).await
    }

    /// The same, with what would become of the open connections.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn preview_move(&self, request: &MoveRequest) -> Result<MovePreview, ApiError> {
        self.call(Method::POST, "/v1/forecasts", Some(request), Effect::Reads).await
    }

    /// Adds or removes a route.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn route(&self, request: &RouteRequest) -> Result<RouteChanged, ApiError> {
        self.call(Method::POST, "/v1/routes", Some(request), Effect::Changes).await
    }

    /// Asks something of a service and tells what is waited for. Dropping the future leaves what changes
    /// something running.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn service(
        &self,
        request: &ServiceRequest,
        on_step: impl FnMut(&Progress),
    ) -> Result<ServiceReply, ApiError> {
        let path = self.with_values("/v1/services");
        Ok(self.follow_service(&path, request, on_step).await?.hidden_unless(self.shows_values))
    }

    /// The earlier definitions of a service.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn revisions(&self, service: &flocker_base::Name) -> Result<RevisionList, ApiError> {
        let path = self.with_values("/v1/revisions");
        let list: RevisionList =
            self.call(Method::POST, &path, Some(service), Effect::Reads).await?;
        Ok(list.hidden_unless(self.shows_values))
    }

    /// Returns a service to one of them, and reports progress as [`Self::service`] does.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn rollback(
        &self,
        request: &RollbackRequest,
        on_step: impl FnMut(&Progress),
    ) -> Result<ServiceReply, ApiError> {
        self.follow_service("/v1/rollbacks", request, on_step).await
    }

    async fn follow_service(
        &self,
        path: &str,
        request: &(impl serde::Serialize + Sync),
        mut on_step: impl FnMut(&Progress),
    ) -> Result<ServiceReply, ApiError> {
        self.follow(path, request, MAX_DOCUMENT, |event| match event {
            ServiceEvent::Step(step) => {
                on_step(&step);
                None
            }
            ServiceEvent::Done(reply) => Some(Ok(reply)),
            ServiceEvent::Failed(error) => Some(Err(error)),
        })
        .await
    }

    /// Attaches to a service's log, or to a command beside it. The deadline is for the beginning alone.
    ///
    /// # Errors
    /// As [`Self::status`]; what the service or the command is refused for comes as a word.
    pub async fn attach(&self, request: &AttachRequest) -> Result<impl Duplex + use<>, ApiError> {
        self.upgrade("/v1/attach", Some(request), PROTOCOL).await
    }

    /// Opens a stream for a session of the command line. The deadline is for the beginning alone.
    ///
    /// # Errors
    /// As [`Self::status`]; `NotFound` if the agent is older than release 0.3.
    pub async fn session(&self) -> Result<impl Duplex + use<>, ApiError> {
        self.upgrade("/v1/sessions", None, PROTOCOL).await
    }

    /// Opens a stream of [`TRANSFER_PROTOCOL`]. The deadline is for the beginning alone.
    ///
    /// # Errors
    /// As [`Self::status`]; `NotFound` if the agent is older than release 0.3.
    pub async fn transfer(&self) -> Result<impl Duplex + use<>, ApiError> {
        self.upgrade("/v1/transfers", None, TRANSFER_PROTOCOL).await
    }

    async fn upgrade(
        &self,
        path: &str,
        body: Option<&AttachRequest>,
        protocol: &str,
    ) -> Result<TokioIo<hyper::upgrade::Upgraded>, ApiError> {
        let attaching = async {
            let reply = self.exchange(Method::POST, path, body, Some(protocol)).await?;
            if reply.response.status() != StatusCode::SWITCHING_PROTOCOLS {
                return Err(self.refusal(reply).await);
            }
            let Reply { response, _driver } = reply;
            let upgraded = hyper::upgrade::on(response).await;
            upgraded.map(TokioIo::new).map_err(|_broken| self.cut_off())
        };
        timeout(self.deadline, attaching).await.map_err(|_elapsed| self.late(Effect::Reads))?
    }
}
