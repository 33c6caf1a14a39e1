//! Translates a project's placement rules to the names of the cluster. Pure.

use std::collections::BTreeMap;

use flocker_base::Name;
use flocker_gossip::model::{PlacementRules, ProjectSpec};

use super::bad;
use crate::api::ApiError;
use crate::manifest::Deployment;
use crate::manifest::project::Project;

/// The rules of each service that has any. `deployment` has the names of the cluster.
pub(crate) fn rules(
    project: &Project,
    record: &ProjectSpec,
    deployment: &Deployment,
) -> Result<BTreeMap<Name, PlacementRules>, ApiError> {
    let mut all = BTreeMap::new();
    for (key, rules) in project.placement.iter().filter(|(_, it)| !it.is_empty()) {
        let mut rules = rules.clone();
        for other in rules.near.iter_mut().chain(&mut rules.apart) {
            let theirs = project.placement.get(other);
            // Both would move at once to meet it.
            if theirs.is_some_and(|it| it.near.contains(key) || it.apart.contains(key)) {
                return Err(bad(format!(
                    "services {key} and {other} name each other in 'near' or 'apart'"
                ))
                .hint("keep the rule only in the service that should move to meet it"));
            }
            let name = record.services.get(other);
            let found = deployment.services.iter().find(|it| Some(&it.name) == name);
            let Some(found) = found.filter(|it| it.volume.is_some()) else {
                return Err(bad(format!(
                    "service {key}: {other} is not a deployed service with a volume"
                ))
                .hint("'near' and 'apart' name services of this project that have volumes"));
            };
            other.clone_from(&found.name);
        }
        all.extend(record.services.get(key).map(|name| (name.clone(), rules)));
    }
    Ok(all)
}
