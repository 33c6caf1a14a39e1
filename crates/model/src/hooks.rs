//! What a volume's owner wants run round its snapshots, in the place of the service that uses it. Plain
//! data: who runs it is the agent.

use std::time::Duration;

use flocker_base::Private;
use serde::{Deserialize, Serialize};

/// Commands round each snapshot, so that it holds a state that the service is content with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHooks {
    /// Run before each snapshot: a program and its arguments; empty for none.
    pub before: Private<Vec<String>>,
    /// Run after each, whatever became of the first and of the snapshot; empty for none.
    pub after: Private<Vec<String>>,
    /// How long each of the two may take.
    pub timeout: Duration,
    /// Whether the snapshot is taken all the same when the first fails.
    pub snapshot_anyway: bool,
}

impl Default for SnapshotHooks {
    fn default() -> Self {
        Self {
            before: Private::default(),
            after: Private::default(),
            timeout: Duration::from_secs(10),
            snapshot_anyway: false,
        }
    }
}

impl SnapshotHooks {
    /// Whether there is nothing to run.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.before.expose().is_empty() && self.after.expose().is_empty()
    }
}
