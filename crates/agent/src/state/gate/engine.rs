//! The engine as the agent sees it: its `stop` hides [`Engine::stop`], and takes a [`Permit`].

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::ServiceId;
use flocker_engine::{Engine, EngineError, Exit};

use super::Permit;

#[derive(Clone)]
pub struct GatedEngine(Arc<dyn Engine>);

impl GatedEngine {
    pub const fn new(engine: Arc<dyn Engine>) -> Self {
        Self(engine)
    }

    pub async fn stop(
        &self,
        service: ServiceId,
        grace: Duration,
        permit: &Permit,
    ) -> Result<Exit, EngineError> {
        tracing::debug!(%service, intent = ?permit.intent, "stopping");
        self.0.stop(service, grace).await
    }

    /// Whether this instance's container was stopped through Docker, which may start it at any time.
    pub fn is_docker_stopped(&self, instance: ServiceId) -> bool {
        self.0.docker_stops().borrow().contains(&instance)
    }

    /// For the public `Freezer`, which stops nothing.
    pub(crate) fn for_freezer(&self) -> Arc<dyn Engine> {
        Arc::clone(&self.0)
    }
}

impl Deref for GatedEngine {
    type Target = dyn Engine;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}
