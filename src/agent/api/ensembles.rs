//! What status says of ensembles, and of services that seem to be one.

use std::collections::BTreeMap;

use flocker_gossip::map::MapView;
use flocker_gossip::model::{Failover, ProjectSpec, ServiceSpec};

use crate::agent::context::Context;
use crate::agent::context::placement::master_of;
use crate::agent::deploy::recognition::{Candidate, recognize};
use crate::agent::routing::networks::host_names;
use crate::agent::state::{ensembles, lifecycle};
use crate::api::{Attention, ServiceState, Severity, Status};

fn warning(text: String, command: Option<String>) -> Attention {
    Attention { severity: Severity::Warning, text, command }
}

pub(super) fn annotate_status(cx: &Context, status: &mut Status) {
    let view = cx.map_view();
    for member in view.services().map(|it| &it.spec) {
        let Some(name) = member.options().member_of() else { continue };
        about_volume(cx, &view, member, status);
        let all = ensembles::siblings(&view, member);
        if all.first().is_some_and(|first| first.id == member.id)
            && all.iter().any(|it| !it.stopped)
        {
            let risk = risk(cx, &view, &name, &all, status);
            status.attention.extend(risk);
        }
    }
    status.attention.extend(view.projects().flat_map(|it| undeclared(&view, &it.spec)));
    status.attention.extend(cx.network.without_primary().into_iter().map(|name| {
        warning(
            format!("connections to {name} wait: not exactly one member passes its 'primary' test"),
            None,
        )
    }));
}

/// A member's volume must not fail over, and status must not advise it.
fn about_volume(cx: &Context, view: &MapView, member: &ServiceSpec, status: &mut Status) {
    let Some(volume) = member.volume_id().and_then(|it| view.volume(&it)) else { return };
    let (name, master) = (&member.name, master_of(view, volume.id).unwrap_or(cx.me));
    if volume.policy.failover != Failover::Manual {
        let command = Some(format!("flocker volume set {} --failover manual", volume.name));
        return status
            .attention
            .push(warning(format!("member {name} can fail over to an older snapshot"), command));
    }
    for shown in status.volumes.iter_mut().filter(|it| it.id == volume.id) {
        shown.why_not = Some(format!(
            "{name} is a member of a database cluster, whose other members take over"
        ));
    }
    let promotion = ["flocker", "volume", "promote", volume.name.as_str()];
    let promotes = |it: &&mut Attention| {
        it.command.as_ref().is_some_and(|it| it.split(' ').take(4).eq(promotion))
    };
    for entry in status.attention.iter_mut().filter(promotes).filter(|_| !cx.is_live(master)) {
        let node = cx.name_of(master);
        let text = format!(
            "member {name} is down until {node} returns; if that is gone for good, see 'flocker service replace --help'"
        );
        *entry = warning(text, None);
    }
}

/// Whether one failure can take the majority, or both members of a pair.
fn risk(
    cx: &Context,
    view: &MapView,
    name: &str,
    all: &[&ServiceSpec],
    status: &Status,
) -> Option<Attention> {
    let is_running = |it: &&&ServiceSpec| {
        status
            .services
            .iter()
            .any(|shown| shown.id == it.id && shown.state == ServiceState::Running)
    };
    let up: Vec<_> =
        all.iter().filter(is_running).filter_map(|it| master_of(view, it.volume_id()?)).collect();
    let (size, count) = (all.len(), up.len());
    let needed = if size <= 2 { 1 } else { size / 2 + 1 };
    if count < needed {
        let text = format!("only {count} of the {size} members of {name} are healthy");
        return Some(Attention { severity: Severity::Critical, text, command: None });
    }
    // With fewer than three zones, no placement survives the loss of each.
    let zone_of = |node| Some(format!("zone {}/{}", cx.region_of(node)?, cx.zone_of(node)?));
    let zones: std::collections::BTreeSet<_> = view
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
    Some(warning(text, (there > 1).then(|| "flocker rebalance".to_owned())))
}

fn undeclared(view: &MapView, project: &ProjectSpec) -> Vec<Attention> {
    let candidate = |(key, name)| {
        let service = *lifecycle::named(view, name).first()?;
        let volume = view.volume(&service.volume_id()?)?;
        let is_open = volume.policy.failover != Failover::Manual
            && service.options().behaviour().member_of.is_none();
        let (hosts, container) = (
            host_names(project.endpoints.get(key)?),
            service.engine.container().filter(|it| is_open && !it.options.job)?,
        );
        Some((
            name.as_str(),
            Candidate::new(
                hosts,
                container,
                (&service.command, &service.environment),
                service.member.is_some(),
            ),
        ))
    };
    let (names, candidates): (Vec<_>, Vec<_>) =
        project.services.iter().filter_map(candidate).unzip();
    let advice = |(kind, members): (_, Vec<usize>)| {
        let all = Vec::from_iter(members.into_iter().map(|it| names[it])).join(", ");
        let text = format!(
            "{all} seem to replicate one another, and a failover would restart one on an older snapshot: \
                            deploy them with 'x-flocker: {{member-of: {kind}}}', or with 'member-of: false' if they do not"
        );
        warning(text, None)
    };
    recognize(&candidates).into_iter().map(advice).collect()
}
