//! Runs the agent for the command line.

use std::path::Path;

use flocker_agent::names::LOG_NAMES;
use flocker_agent::node::map_repair;
use flocker_api::ApiError;
use flocker_cli::LocalAgent;
use flocker_protocol::config::{ApiListener, UpOptions};
use flocker_protocol::map_repair::MapRepaired;
use flocker_protocol::upgrade::{Effects, Question};
use flocker_replicate::btrfs::PoolError;

use super::maintenance::erasure::RestartToErase;
use super::maintenance::pool::PoolFailed;
use super::{Platform, run_node};

/// The agent of this binary, on the real machine.
pub(crate) struct InProcess;

impl LocalAgent for InProcess {
    fn run(
        &self,
        options: &UpOptions,
        api: Option<ApiListener>,
        on_ready: Box<dyn FnOnce() + '_>,
    ) -> anyhow::Result<()> {
        #[cfg(target_env = "gnu")]
        super::maintenance::heap::configure();
        let runtime = flocker_cli::multi_threaded()?;
        let outcome =
            runtime.block_on(Box::pin(run_node(options, api, Platform::default(), on_ready)));
        // Dropping the runtime waits for its blocking tasks, which may hang on the disk that has failed.
        if outcome.as_ref().is_err_and(|error| self.restart_variable(error).is_some()) {
            runtime.shutdown_background();
        }
        outcome
    }

    /// A pool that has failed, or cannot be mounted yet after that, needs a new process. So does a removed node.
    fn restart_variable(&self, error: &anyhow::Error) -> Option<(&'static str, String)> {
        let cannot_mount =
            matches!(error.downcast_ref(), Some(PoolError::Refused { action: "mount", .. }));
        let needs_restart =
            error.is::<RestartToErase>() || (cannot_mount && PoolFailed::restarts() > 0);
        let restarts = match error.downcast_ref::<PoolFailed>() {
            Some(failed) => failed.restarts,
            None if needs_restart => PoolFailed::restarts(),
            None => return None,
        };
        Some((PoolFailed::RESTARTS, restarts.to_string()))
    }

    fn with_names(&self, log: &[u8]) -> Option<String> {
        Some(LOG_NAMES.get()?.resolve(&String::from_utf8_lossy(log)))
    }

    fn repair_map(&self, state_directory: &Path) -> Result<MapRepaired, ApiError> {
        map_repair::map(state_directory)
    }

    fn upgrade_effects(&self, map: &Path, question: &Question) -> Result<Effects, ApiError> {
        let view = flocker_gossip::store::read_map_copy(map)
            .map_err(|error| ApiError::internal(error.to_string()))?;
        Ok(flocker_releases_core::upgrade::effects(&view, question))
    }

    fn request_pool(&self, state_directory: &Path) -> Result<(), ApiError> {
        flocker_agent::node::storage::loss::request_pool(state_directory)
    }
}
