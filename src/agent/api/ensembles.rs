//! What status says of ensembles, and of services that seem to be one.

use std::collections::{BTreeMap, BTreeSet};

use flocker_gossip::map::MapView;
use flocker_gossip::model::{Failover, ProjectSpec, ServiceSpec};

use super::status::causes::{Fault, Finding};
use crate::agent::context::Context;
use crate::agent::context::placement::master_of;
use crate::agent::state::{ensembles, lifecycle};
use crate::api::{ServiceState, Status, VolumeStatus};
use crate::manifest::recognition::{Candidate, needs_majority, recognize};

pub(super) fn examine(cx: &Context, status: &mut Status, found: &mut Vec<Finding>) {
    let view = cx.map_view();
    for member in view.services().map(|it| &it.spec).filter(|it| !ensembles::was_setup(&view, it)) {
        let Some(name) = member.options().member_of() else { continue };
        about_volume(cx, &view, member, status, found);
        let all = ensembles::siblings(&view, member);
        if all.first().is_some_and(|first| first.id == member.id)
            && all.iter().any(|it| !it.stopped)
        {
            let causes = all.iter().flat_map(|one| {
                let node = one.volume_id().and_then(|volume| master_of(&view, volume));
                node.map(|node| Fault::NodeDown(cx.name_of(node)))
                    .into_iter()
                    .chain([Fault::Service(one.name.clone())])
            });
            let fault = Fault::Other(format!("the majority of {}", member.name));
            found.extend(
                risk(cx, &view, &name, &all, status)
                    .map(|risk| risk.fault(fault).caused_by(causes)),
            );
        }
    }
    found.extend(view.projects().flat_map(|it| undeclared(&view, &it.spec)));
    found.extend(cx.network.without_primary().into_iter().map(|name| {
        Finding::warning(format!(
            "connections to {name} wait: not exactly one member passes its 'primary' test"
        ))
    }));
}

/// A member's volume must not fail over, and status must not advise it.
fn about_volume(
    cx: &Context,
    view: &MapView,
    member: &ServiceSpec,
    status: &mut Status,
    found: &mut Vec<Finding>,
) {
    let Some(volume) = member.volume_id().and_then(|it| view.volume(&it)) else { return };
    let (name, master) = (&member.name, master_of(view, volume.id).unwrap_or(cx.me));
    if volume.policy.failover != Failover::Manual {
        let command = Some(format!("flocker volume set {} --failover manual", volume.name));
        let text = format!("member {name} can fail over to an older snapshot");
        return found.push(Finding::warning(text).command(command));
    }
    for shown in status.volumes.iter_mut().filter(|it| it.id == volume.id) {
        shown.why_not = Some(format!("{name} {}", VolumeStatus::OF_MEMBER));
    }
    let fault = Fault::NoMaster(volume.name.clone());
    for one in found.iter_mut().filter(|one| one.fault == fault) {
        one.entry.command.take_if(|command| !command.contains("--force"));
    }
    for entry in found.iter_mut().filter(|one| one.fault == fault && !cx.is_live(master)) {
        let node = cx.name_of(master);
        let text = format!(
            "member {name} is down until {node} returns; if that is gone for good, see 'flocker service replace --help'"
        );
        *entry = Finding::warning(text).fault(fault.clone()).caused_by([Fault::NodeDown(node)]);
    }
}

/// Whether one failure can take the majority, or both members of a pair that needs none.
fn risk(
    cx: &Context,
    view: &MapView,
    name: &str,
    all: &[&ServiceSpec],
    status: &Status,
) -> Option<Finding> {
    let is_running = |it: &&&ServiceSpec| {
        status
            .services
            .iter()
            .any(|shown| shown.id == it.id && shown.state == ServiceState::Running)
    };
    let up: Vec<_> =
        all.iter().filter(is_running).filter_map(|it| master_of(view, it.volume_id()?)).collect();
    let (size, count) = (all.len(), up.len());
    let votes = |it: &&ServiceSpec| {
        it.engine.container().is_some_and(|own| needs_majority(own, &it.command))
    };
    let needed = if size <= 2 && !all.iter().all(votes) { 1 } else { size / 2 + 1 };
    if count < needed {
        let text = format!("only {count} of the {size} members of {name} are healthy");
        return Some(Finding::critical(text));
    }
    // With fewer than three zones, no placement survives the loss of each.
    let zone_of = |node| Some(format!("zone {}/{}", cx.region_of(node)?, cx.zone_of(node)?));
    let zones: BTreeSet<_> = view
        .nodes()
        .filter(|it| !it.removed && !it.witness)
        .filter_map(|it| zone_of(it.store))
        .collect();
    let mut counts = BTreeMap::<_, usize>::new();
    for node in up {
        let domains = zone_of(node)
            .filter(|_| zones.len() >= 3)
            .into_iter()
            .chain([format!("node {}", cx.name_of(node))]);
        domains.for_each(|it| *counts.entry(it).or_default() += 1);
    }
    let (domain, there) = counts.into_iter().find(|(_, there)| count - there < needed)?;
    let text = format!(
        "the loss of {domain} would leave {name} with {} of its {size} members",
        count - there
    );
    Some(Finding::warning(text).command((there > 1).then(|| "flocker rebalance".to_owned())))
}

fn undeclared(view: &MapView, project: &ProjectSpec) -> Vec<Finding> {
    let candidate = |(key, name)| {
        let instances = lifecycle::named(view, name);
        let service = *instances.first()?;
        let volume = view.volume(&service.volume_id()?)?;
        let is_open = volume.policy.failover != Failover::Manual
            && service.options().behaviour().member_of.is_none();
        let container = service.engine.container().filter(|it| is_open && !it.options.job)?;
        let (endpoints, settings) =
            (project.endpoints.get(key)?, (&service.command[..], &service.environment));
        Some((
            (name.as_str(), volume.id),
            Candidate::new(endpoints, container, settings, instances.len())?,
        ))
    };
    let (names, candidates): (Vec<_>, Vec<_>) =
        project.services.iter().filter_map(candidate).unzip();
    let advice = |(kind, members): (_, Vec<usize>)| {
        let (all, volumes): (Vec<_>, BTreeSet<_>) = members.into_iter().map(|it| names[it]).unzip();
        let apart = if volumes.len() < all.len() { "separate volumes and " } else { "" };
        let all = all.join(", ");
        let text = format!(
            "{all} seem to replicate one another, and a failover would restart one on an older snapshot: \
                            deploy them with {apart}'x-flocker: {{member-of: {kind}}}', or with 'member-of: false' if they do not"
        );
        Finding::warning(text)
    };
    recognize(&candidates).into_iter().map(advice).collect()
}
