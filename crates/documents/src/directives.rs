//! What the command line adds to a deployment, and the planner reads.

use flocker_base::Name;
use flocker_manifest::project::Project;

/// The entry of a project's `volumes_from` with the external volumes to create. It names no service.
pub const BLANK_ENTRY: &str = "x-flocker-blank-volumes";

pub fn may_create(project: &Project, volume: &Name) -> bool {
    let allowed =
        Name::new(BLANK_ENTRY).ok().and_then(|key| project.storage.volumes_from.get(&key));
    allowed.into_iter().flatten().any(|(name, _)| name == volume)
}

/// A label in a deployment: a new service begins as stopped. It is never stored.
pub const NO_START: &str = "org.flocker.no-start";

/// A label whose new value replaces a service's containers. A deployment without it keeps the last value.
pub const RECREATED: &str = "org.flocker.recreated";
