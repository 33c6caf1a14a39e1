//! What the agent keeps for the API's tokens, its audit log and its usage history. It starts no task.

use std::collections::{HashMap, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex};

use flocker_base::{BootTime, Name, StoreId, WallTime};
use flocker_model::ServiceSpec;

pub(crate) mod audit;
pub(crate) mod tokens;
pub(crate) mod usage;

pub(crate) struct AccessState {
    pub(crate) audit: Arc<audit::Audit>,
    /// When this node has last noted the use of each token, by the token's key.
    pub(crate) noted: Mutex<HashMap<String, BootTime>>,
    /// The newest containers that scoped tokens have had defined for `compose run`.
    pub(crate) definitions: Mutex<VecDeque<Definition>>,
}

impl AccessState {
    pub(crate) fn open(state_directory: &Path, me: StoreId, now: WallTime) -> Self {
        Self {
            audit: audit::Audit::open(state_directory.join("audit.jsonl"), me, now).into(),
            noted: Mutex::default(),
            definitions: Mutex::default(),
        }
    }
}

/// The client sends a definition back to run it, and it runs only if this agent has made it.
#[derive(Clone)]
pub(crate) struct Definition {
    pub(crate) token: Name,
    pub(crate) project: Name,
    /// Begins the ids of its temporary mounts.
    pub(crate) id: String,
    pub(crate) spec: ServiceSpec,
}
