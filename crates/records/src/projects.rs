//! Reads and writes the history of each project's last deployment, an annotation in the map. Pure.

use flocker_base::Name;
use flocker_gossip::map::{Annotation, MAX_EDITED, MapView};
use flocker_plan::deploy::project::history::History;

use crate::annotations::{PROJECT, TOGETHER};

/// It leaves room for the record around the value.
const MAX_BYTES: usize = MAX_EDITED - 4096;

pub fn history(view: &MapView, project: &Name) -> Option<History> {
    PROJECT.readable(view, project)
}

/// Whether a project's containers have Compose's names. A new one's history may still be on its way.
pub fn has_compose_names(view: &MapView, project: &Name) -> bool {
    history(view, project).is_none_or(|history| history.has_compose_names)
}

/// The change that stores a history. A large one loses the parts that running services also tell.
pub fn store(project: &Name, history: &History) -> serde_json::Result<Annotation> {
    let mut stored = history.clone();
    if serde_json::to_vec(history)?.len() > MAX_BYTES {
        stored.mounts.clear();
        stored.services.clear();
    }
    Ok(PROJECT.set(project, &stored))
}

/// The changes that remove what is stored beside a project's record.
pub fn forget(project: &Name) -> [Annotation; 2] {
    [PROJECT.remove(project), TOGETHER.remove(project)]
}
