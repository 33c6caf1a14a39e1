//! What status says of deployed services that seem to replicate one another, but can fail over.

use std::collections::{BTreeMap, BTreeSet};

use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::map::MapView;
use flocker_gossip::model::{Failover, ProjectSpec};
use flocker_manifest::recognition::{Candidate, Cluster, Doubt, Survey};
use flocker_plan::model::Decode as _;
use flocker_records::lifecycle;

/// A problem fails `status --check` and halts an upgrade, so weaker guesses are left to a deployment's warnings.
fn is_likely(cluster: &Cluster) -> bool {
    // Single servers of these kinds have the same settings, and a cluster has three.
    let may_be_single =
        cluster.members.len() == 2 && ["mongodb", "rabbitmq"].contains(&cluster.kind.as_str());
    cluster.doubt.is_none_or(|doubt| doubt == Doubt::Unnamed && !may_be_single)
}

pub fn examine(view: &MapView, project: &ProjectSpec) -> Vec<Finding> {
    let candidate = |(key, name)| {
        let instances = lifecycle::named(view, name);
        let service = *instances.first()?;
        let container = service.engine.container()?;
        let volume = service.volume_id().and_then(|id| view.volume(&id));
        let is_undecided = volume.is_some_and(|volume| volume.policy.failover != Failover::Manual)
            && container.options.policy().member_of.is_none()
            && !container.options.job;
        let settings = (&service.command[..], &service.environment);
        let found =
            Candidate::of(project.endpoints.get(key)?, container, settings, instances.len());
        Some(((name.as_str(), service.volume_id()), found.eligible(is_undecided)))
    };
    let (names, candidates): (Vec<_>, Vec<_>) =
        project.services.iter().filter_map(candidate).unzip();
    let mut counts = BTreeMap::new();
    let advice = |Cluster { kind, members, doubt, .. }: Cluster| {
        let kind = match *counts.entry(kind.clone()).and_modify(|count| *count += 1).or_insert(1) {
            1 => kind,
            number => format!("{kind}-{number}"),
        };
        let (all, volumes): (Vec<_>, BTreeSet<_>) =
            members.into_iter().map(|index| names[index]).unzip();
        let apart = if volumes.len() < all.len() { "separate volumes and " } else { "" };
        let all = all.join(", ");
        let verb = if doubt.is_some() { "may" } else { "seem to" };
        let text = format!(
            "{all} {verb} replicate one another, and a failover would restart one on an older snapshot: \
             deploy them with {apart}'x-flocker: {{member-of: {kind}}}', or with 'member-of: false' if they do not"
        );
        Finding::warning(Kind::MemberFailover.of_item(all), text)
    };
    Survey::of(&candidates).clusters().into_iter().filter(is_likely).map(advice).collect()
}
