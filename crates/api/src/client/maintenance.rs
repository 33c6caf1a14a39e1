//! The client's call about maintenance pages.

use http::Method;

use super::{Client, Effect};
use crate::ApiError;
use crate::maintenance::{MaintenanceRequest, MaintenanceStatus};

impl Client {
    /// Switches a project's maintenance page on or off, or lists the pages.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn maintenance(
        &self,
        request: &MaintenanceRequest,
    ) -> Result<MaintenanceStatus, ApiError> {
        self.call(Method::POST, "/v1/maintenance", Some(request), Effect::Changes).await
    }
}
