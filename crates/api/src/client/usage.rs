//! The client's calls for the usage history.

use flocker_base::Name;
use http::Method;

use super::{Client, Effect};
use crate::error::ApiError;
use crate::usage::UsageHistory;

impl Client {
    /// The resource usage of a node's machine during the last day.
    ///
    /// # Errors
    /// As [`Self::status`]; `NotFound` if the agent is older than release 0.5.
    pub async fn node_usage(&self, node: &Name) -> Result<UsageHistory, ApiError> {
        self.call(Method::GET, &format!("/v1/usage/nodes/{node}"), None::<&()>, Effect::Reads).await
    }

    /// The resource usage of a service during the last day.
    ///
    /// # Errors
    /// As [`Self::node_usage`].
    pub async fn service_usage(&self, service: &Name) -> Result<UsageHistory, ApiError> {
        self.call(Method::GET, &format!("/v1/usage/services/{service}"), None::<&()>, Effect::Reads)
            .await
    }
}
