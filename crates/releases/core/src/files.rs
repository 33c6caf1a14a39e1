//! Finds out which services are in which Compose file, also for a project that release 0.5 has deployed. Pure.

use std::collections::BTreeSet;

use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_plan::deploy::project::files::Files;
use flocker_records::annotations::PROJECT;

use crate::purge::released;

/// The files of a project. If they are not recorded, its releases say which services were deployed together.
pub fn of_project(view: &MapView, project: &Name) -> Files {
    let last = PROJECT.readable(view, project).unwrap_or_default();
    if !last.files.is_empty() {
        return last.files;
    }
    let mut files = Files::default();
    // A service that is older than every release counts as a file of its own, so it keeps its routes.
    for key in view.project(project).into_iter().flat_map(|record| record.services.keys()) {
        files.record(None, BTreeSet::from([key.clone()]), &[]);
    }
    let earlier = released(view, project).into_iter().rev().filter_map(|own| own.history);
    for history in earlier.chain([last]) {
        files.record(None, history.services.into_keys().collect(), &[]);
    }
    files
}
