//! The command line's only way to an agent in its own process. The binary implements it.

use std::path::Path;

use flocker_api::ApiError;
use flocker_protocol::config::{ApiListener, UpOptions};
use flocker_protocol::map_repair::MapRepaired;
use flocker_protocol::upgrade::{Effects, Question};

/// What `flocker up`, `flocker repair` and `flocker upgrade` need of the agent.
pub trait LocalAgent: Sync {
    /// Runs a node until it is told to stop, and calls `on_ready` once it is up.
    fn run(
        &self,
        options: &UpOptions,
        api: Option<ApiListener>,
        on_ready: Box<dyn FnOnce() + '_>,
    ) -> anyhow::Result<()>;

    /// Whether a new process can recover from this error of [`Self::run`], and if so, the variable that it needs in its environment.
    fn restart_variable(&self, error: &anyhow::Error) -> Option<(&'static str, String)>;

    /// Replaces the ids in lines of the log with names. `None` while the node has no map.
    fn with_names(&self, log: &[u8]) -> Option<String>;

    /// Drops the damaged records from the map in a state directory.
    fn repair_map(&self, state_directory: &Path) -> Result<MapRepaired, ApiError>;

    /// What this release does differently with a copy of an earlier release's map.
    fn upgrade_effects(&self, map: &Path, question: &Question) -> Result<Effects, ApiError>;

    /// Asks the agent of a state directory to replace its lost pool.
    fn request_pool(&self, state_directory: &Path) -> Result<(), ApiError>;
}
