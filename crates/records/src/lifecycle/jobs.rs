//! The jobs that a service depends on, directly or through other services. Pure.
//!
//! An unchanged service keeps running while a job fails, and so meets the conditions of those that depend on it.
//! Their new definitions must wait for the job all the same.

use std::collections::BTreeSet;

use flocker_gossip::map::MapView;
use flocker_model::{Condition, Dependency, ServiceSpec};
use flocker_plan::model::Decode as _;

use super::{is_met, named, progress, revision_in};

/// One of those jobs that has yet to succeed. The search does not continue through an optional dependency.
/// A job that runs only in one-off containers does not count, because it never records an exit.
/// A job whose exit comes from a backup has waited for nothing, so its unmet dependencies count too.
pub(super) fn unfinished(view: &MapView, service: &ServiceSpec) -> Option<Dependency> {
    let mut seen = BTreeSet::from([service.id]);
    let mut left = vec![service];
    while let Some(dependant) = left.pop() {
        let known = progress(view, dependant.id);
        let is_restored = known.exited.is_some_and(|(exited, _)| {
            exited == revision_in(view, dependant) && known.started != Some(exited)
        });
        for dependency in &dependant.options().depends_on {
            let is_optional = dependant.options().setup().optional.contains(&dependency.service);
            let services = named(view, &dependency.service);
            if (dependency.condition == Condition::Completed || is_restored)
                && services.iter().any(|job| !job.options().is_one_off_only())
                && !is_met(view, dependency, is_optional)
            {
                return Some(dependency.clone());
            }
            if !is_optional {
                left.extend(services.into_iter().filter(|next| seen.insert(next.id)));
            }
        }
    }
    None
}
