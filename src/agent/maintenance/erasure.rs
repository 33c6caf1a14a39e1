//! Erases the secrets and variables on a removed node, whose keys are gone already. It deletes no volume, snapshot,
//! branch, image, log or container's own file.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use flocker_agent::node::erasure::erase;
use flocker_agent::node::state_dir::StateDir;
use flocker_agent::state::snapshot_names;
use flocker_base::Clock;
use flocker_gossip::map::{Annotation, Map, MapView};
use flocker_records::annotations::SNAPSHOT;

/// Deployed files, the definitions that backups were sending, and events, in which earlier releases quote commands.
const FILES: [&str; 5] =
    ["engine/bundles", "backup/scratch", "backup/cache", "events.json", "events.json.new"];

/// The agent has stopped because its node was removed. A new process has no secret in memory, and erases the map.
#[derive(Debug, thiserror::Error)]
#[error("this node was removed, and a new agent process erases the cluster's secrets")]
pub(crate) struct RestartToErase;

/// Erases what the state directory holds. Call it before anything opens the map. Blocks.
pub(crate) fn erase_state(state_dir: &StateDir, clock: &Arc<dyn Clock>) -> Result<()> {
    erase(&state_dir.folder, &FILES)?;
    let db = &state_dir.db;
    let map = Map::open(db.open_map()?, db.store_id(), Arc::clone(clock))?;
    map.edit_annotated(&[], &derived_names(&map.view()))?;
    drop(map);
    Ok(db.erase_map(&|path| SNAPSHOT.key_of(path).is_some())?)
}

/// The names that snapshots have from revisions and restore points, whose records are about to go.
fn derived_names(view: &MapView) -> Vec<Annotation> {
    let mut names = BTreeMap::new();
    for volume in view.volumes().map(|listed| listed.spec.id) {
        for (name, snapshot) in snapshot_names::of(view, volume) {
            names.entry((volume, name)).or_insert(snapshot);
        }
    }
    names.iter().filter_map(|(key, snapshot)| SNAPSHOT.update(view, key, snapshot)).collect()
}
