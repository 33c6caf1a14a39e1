//! Translates a project's placement rules to the names of the cluster. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_documents::ApiError;
use flocker_manifest::project::Project;
use flocker_manifest::{Deployment, ServiceDraft};
use flocker_model::{MAX_RULES, PlacementRules, ProjectSpec};

use super::super::bad;

/// The rules of each service that has any. `deployment` has the names of the cluster.
pub fn rules(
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

/// Has the services without a preference of their own prefer the region of those with volumes. If some of these
/// have a preference, only they count.
pub fn prefer_one_region(all: &mut BTreeMap<Name, PlacementRules>, deployment: &Deployment) {
    let chooses = |service: &ServiceDraft| {
        let options = service.engine.options();
        let has_rules = all.get(&service.name).is_some_and(|it| {
            [it.constraints.len(), it.prefer.len(), it.near.len(), it.spread.len()] != [0; 4]
        });
        has_rules || options.pinned || options.global
    };
    // Services that share a volume move together.
    let chosen =
        deployment.services.iter().filter(|it| chooses(it)).filter_map(|it| it.volume.as_ref());
    let chosen: BTreeSet<&Name> = chosen.collect();
    let chooses =
        |it: &ServiceDraft| chooses(it) || it.volume.as_ref().is_some_and(|it| chosen.contains(it));
    let (choosing, following): (Vec<_>, Vec<_>) =
        deployment.services.iter().partition(|it| chooses(it));
    let leading =
        if choosing.iter().any(|it| it.volume.is_some()) { &choosing } else { &following };
    let stateful = leading.iter().filter(|it| it.volume.is_some());
    let anchors: Vec<Name> = stateful.take(MAX_RULES).map(|it| it.name.clone()).collect();
    for service in following {
        if anchors.iter().any(|it| *it != service.name) {
            all.entry(service.name.clone()).or_default().region_of.clone_from(&anchors);
        }
    }
}
