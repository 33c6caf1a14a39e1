//! The client's calls about API tokens and the audit log.

use http::Method;

use super::{Client, Effect};
use crate::access::{AccessRequest, AccessStatus, AuditLog};
use crate::error::ApiError;

impl Client {
    /// Shows or changes the HTTPS listener and its tokens.
    ///
    /// # Errors
    /// As [`Self::status`]; `NotFound` if the agent is older than release 0.5.
    pub async fn access(&self, request: &AccessRequest) -> Result<AccessStatus, ApiError> {
        self.call(Method::POST, "/v1/access", Some(request), Effect::Changes).await
    }

    /// The cluster's audit log.
    ///
    /// # Errors
    /// As [`Self::access`].
    pub async fn audit(&self) -> Result<AuditLog, ApiError> {
        self.call(Method::GET, "/v1/audit", None::<&()>, Effect::Reads).await
    }
}
