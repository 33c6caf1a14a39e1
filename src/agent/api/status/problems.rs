//! The status entries for missing nodes, broken links and services that fail without stopping.

use std::collections::BTreeSet;

use flocker_base::StoreId;

use super::{Sources, why};
use crate::api::{Attention, Liveness, ServiceState, ServiceStatus, Severity};

/// The most broken links that are listed, and the most services that are named for one.
const MAX_LINKS: usize = 10;
const MAX_NAMED: usize = 5;

fn warning(text: String, command: Option<String>) -> Attention {
    Attention { severity: Severity::Warning, text, command }
}

/// Members that this agent has never heard from, as after a power cut.
pub(super) fn missing_nodes(sources: &Sources) -> impl Iterator<Item = Attention> {
    sources.nodes.iter().filter(|node| node.liveness == Liveness::Unknown).map(|node| {
        let text = format!(
            "node {0} is missing: it has not responded since this agent started. Start it, or \
             remove it if it is permanently lost (flocker node rm {0})",
            node.name
        );
        warning(text, None)
    })
}

/// Services that crash while they start, and updates that do not take effect.
pub(super) fn failing_services(
    sources: &Sources,
    services: &[ServiceStatus],
) -> impl Iterator<Item = Attention> {
    let updates: BTreeSet<_> =
        sources.reports.values().flat_map(|it| &it.failing_updates).collect();
    services.iter().filter_map(move |service| {
        let has = |state| service.instances.iter().any(|it| it.state == state);
        let (name, reason) = (&service.name, why(sources, service));
        let text = match service.state {
            ServiceState::Running if updates.contains(&service.id) => {
                format!("the update of service {name} is failing; the previous version still runs{reason}")
            }
            // With some instances running, their number is reported instead.
            ServiceState::Starting if has(ServiceState::Running) => return None,
            ServiceState::Starting if has(ServiceState::Unhealthy) => {
                format!("service {name} has no healthy instance{reason}")
            }
            ServiceState::Starting if !reason.is_empty() => {
                format!("service {name} is not ready{reason}")
            }
            _ => return None,
        };
        Some(warning(text, Some(format!("flocker service show {name}"))))
    })
}

/// Links that do not work although both nodes are live, this node's own first.
pub(super) fn broken_links(sources: &Sources, services: &[ServiceStatus]) -> Vec<Attention> {
    let mut links: Vec<(StoreId, StoreId, &str)> = Vec::new();
    for (from, report) in &sources.reports {
        for to in
            report.no_control_link.union(&report.no_data_link).filter(|it| sources.lives(**it))
        {
            let ports =
                match (report.no_control_link.contains(to), report.no_data_link.contains(to)) {
                    (true, true) => "control and data ports",
                    (true, false) => "control port",
                    (false, _) => "data port",
                };
            links.push((*from, *to, ports));
        }
    }
    links.sort_by_key(|(from, ..)| *from != sources.me);
    let describe = |(from, to, ports): &(StoreId, StoreId, &str)| {
        let (node, peer) = (sources.name(*from), sources.name(*to));
        let is_there = |it: &&ServiceStatus| {
            it.node.as_ref() == Some(&peer) || it.instances.iter().any(|it| it.node == peer)
        };
        let cut_off = services.iter().filter(is_there).filter(|_| ports.contains("data"));
        let names: Vec<&str> = cut_off.take(MAX_NAMED).map(|it| it.name.as_str()).collect();
        let text = format!("node {node} cannot reach the {ports} of node {peer}");
        if names.is_empty() {
            return warning(text, None);
        }
        let text = format!("{text}, so it cannot forward requests to {} there", names.join(", "));
        Attention { severity: Severity::Critical, text, command: None }
    };
    let mut found: Vec<Attention> = links.iter().take(MAX_LINKS).map(describe).collect();
    if links.len() > MAX_LINKS {
        found.push(warning(format!("{} more links are broken", links.len() - MAX_LINKS), None));
    }
    found
}

/// Data links that work only through a third node.
pub(super) fn detours(sources: &Sources) -> impl Iterator<Item = Attention> {
    let all =
        sources.reports.iter().flat_map(|(from, it)| it.detours.iter().map(move |it| (from, it)));
    all.take(MAX_LINKS).map(|(from, (to, third))| {
        let [from, to, third] = [from, to, third].map(|store| sources.name(*store));
        let text = format!(
            "node {from} cannot reach the data port of node {to} directly: requests and replication \
             go through {third}"
        );
        warning(text, None)
    })
}

/// A node cannot tell dead peers from a partition, in which the other side may be serving. So a
/// forced promotion is never the first step: this entry goes before any that names one.
pub(super) fn caution_before_force(found: &[Attention]) -> Option<Attention> {
    let mut commands = found.iter().filter_map(|it| it.command.as_deref());
    commands.any(|command| command.contains(" --force")).then(|| Attention {
        severity: Severity::Critical,
        text: "too few voters are reachable from here. This node may be cut off while the others \
               keep serving: run 'flocker status' on one of them. Force a promotion only if they \
               are powered off, or there will be two masters"
            .to_owned(),
        command: Some("flocker node ls".to_owned()),
    })
}
