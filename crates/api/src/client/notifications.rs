//! The client's call about notifications.

use http::Method;

use super::{Client, Effect};
use crate::{ApiError, NotifyRequest, ReceiverList};

impl Client {
    /// Lists, adds, removes or tests the receivers of notifications.
    ///
    /// # Errors
    /// As [`Self::status`].
    pub async fn notify(&self, request: &NotifyRequest) -> Result<ReceiverList, ApiError> {
        self.call(Method::POST, "/v1/notifications", Some(request), Effect::Changes).await
    }
}
