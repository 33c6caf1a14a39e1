//! What `flocker compose` asks of an agent beyond the operations of the other commands.

use std::time::Duration;

use flocker_base::{Name, ServiceId};
use flocker_model::exec::LogQuery;
use serde::{Deserialize, Serialize};

use crate::reply::{Reply, newtype};

/// How a plan begins the source of a mount of local files.
pub const DEPLOYED_FILES: &str = "deployed files";
/// A stop timeout lasts this long unless the client renews it, so that it ends with its command.
pub const STOP_TIMEOUT_LEASE: Duration = Duration::from_secs(15);

/// A change to services of one project. It does not wait until they are ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Starts those that are stopped.
    Resume,
    /// The same, and runs those again that have exited.
    Start,
    /// The same, and restarts the others.
    Restart,
    /// Lets them start although their dependencies are not met.
    SkipDependencies,
    /// With `volumes`, also those volumes that only they mount.
    Remove { volumes: bool },
}

/// What one node is asked.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum NodeTask {
    /// The log of one instance, with times.
    Log(ServiceId, LogQuery),
    /// Sends a signal to an instance's first process.
    Signal(ServiceId, String, #[serde(skip)] Reply<()>),
    /// Waits until Docker no longer has the container with this id.
    #[serde(with = "newtype")]
    AwaitRemoval(String, Reply<()>),
    /// Sets or clears the seconds that replace these services' `stop_grace_period`.
    StopTimeout(Vec<Name>, Option<u32>, #[serde(skip)] Reply<()>),
}

/// The parts of an inventory that are sent only on request.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Extras {
    /// What Docker knows of each container.
    pub docker: bool,
    /// The instances that have exited since their agents started.
    pub exited: bool,
}

/// How an instance last ended.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LastExit {
    pub code: i32,
    /// Whether it was told to stop.
    pub asked: bool,
    pub age_ms: u64,
}
