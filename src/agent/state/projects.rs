//! Reads and writes the history of each project's last deployment, an annotation in the map. Pure.

use flocker_base::Name;
use flocker_gossip::map::{Annotation, MAX_EDITED, MapView};

use crate::agent::deploy::project::history::History;

/// It leaves room for the record around the value.
const MAX_BYTES: usize = MAX_EDITED - 4096;

fn key(project: &Name) -> String {
    format!("project/{project}")
}

pub(crate) fn history(view: &MapView, project: &Name) -> Option<History> {
    serde_json::from_slice(view.annotation(&key(project))?).ok()
}

/// The change that stores a history. A large one loses the parts that running services also tell.
pub(crate) fn store(project: &Name, history: &History) -> serde_json::Result<Annotation> {
    let mut value = serde_json::to_vec(history)?;
    if value.len() > MAX_BYTES {
        let mut short = history.clone();
        short.mounts.clear();
        short.services.clear();
        value = serde_json::to_vec(&short)?;
    }
    Ok(Annotation::set(key(project), value))
}

/// The change that removes a history.
pub(crate) fn forget(project: &Name) -> Annotation {
    Annotation::remove(key(project))
}
