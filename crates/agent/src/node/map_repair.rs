//! Offline repair of the map in a state directory. It must never drop what peers cannot restore.

use std::path::Path;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Clock as _, SystemClock};
use flocker_gossip::store::{StateDb, StoreError};
use flocker_protocol::map_repair::MapRepaired;

/// Repairs the map in this state folder.
///
/// # Errors
/// [`ErrorCode::FileMissing`] without a store in it, [`ErrorCode::AlreadyRunning`] while its agent
/// runs, and what the store says.
pub fn map(folder: &Path) -> Result<MapRepaired, ApiError> {
    let path = folder.join("state.redb");
    if !path.exists() {
        let text = format!("{} is not a state directory: it has no state.redb", folder.display());
        return Err(ApiError::new(ErrorCode::FileMissing, text)
            .hint("specify the node's state directory with --state-dir"));
    }
    // The store is there, so no id is made.
    let db = StateDb::open(&path, SystemClock.wall(), [0; 10]).map_err(|e| of_store(&e))?;
    let done = db.repair_map().map_err(|e| of_store(&e))?;
    let flocker_gossip::store::Repaired { file, kept, dropped, unnamed, old_file } = done;
    Ok(MapRepaired { file, kept, dropped, unnamed, old_file })
}

fn of_store(error: &StoreError) -> ApiError {
    match error {
        StoreError::InUse { .. } => ApiError::new(ErrorCode::AlreadyRunning, error.to_string())
            .hint("stop the agent that uses this state directory first"),
        _ => ApiError::internal(error.to_string()),
    }
}
