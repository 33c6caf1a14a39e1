//! Finds what is wrong with nodes, volumes, services and links, and what may have caused it. Pure.

use std::collections::BTreeSet;

use flocker_api::{Liveness, ServiceState, ServiceStatus, VolumeState, VolumeStatus};
use flocker_base::{Name, StoreId};
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::model::{Placement, ServiceSpec, VolumeSpec};

use super::failover::{Late, late, promotion};
use super::{Sources, instances, space};
use crate::rpc::Report;

/// The most broken links that are listed, and the most services that are named for one.
const MAX_LINKS: usize = 10;
const MAX_NAMED: usize = 5;
/// A node that reaches one peer learns all other addresses from it.
const SEEDS_ADVICE: &str = ". If it has a new address, add 'seeds = ADDRESS' to \
                            /etc/flocker/flocker.conf on this node, and restart the agent";

pub(super) fn all(
    sources: &Sources,
    volumes: &[VolumeStatus],
    services: &[ServiceStatus],
    at_risk: Vec<Option<Finding>>,
) -> Vec<Finding> {
    let mut found = about_nodes(sources);
    found.extend(at_risk.into_iter().flatten());
    for (volume, (spec, placement)) in volumes.iter().zip(&sources.volumes) {
        found.extend(without_master(sources, volume));
        found.extend(about_replicas(sources, volume));
        let missing = |text| Finding::warning(Kind::ReplicaMissing.of_volume(&spec.name), text);
        found.extend(kept_apart(sources, spec, placement.as_ref()).map(missing));
    }
    let updates: BTreeSet<_> =
        sources.reports.values().flat_map(|report| &report.failing_updates).collect();
    for (service, spec) in services.iter().zip(&sources.services) {
        found.extend(about_service(sources, service, spec));
        if service.state == ServiceState::Running && updates.contains(&service.id) {
            let name = &service.name;
            let reason = why(sources, service);
            let text =
                format!("the update of service {name} is failing; the previous version still runs");
            let stalled = Finding::warning(Kind::UpdateStalled.of_service(name), text);
            found.push(stalled.detail(&reason).command(format!("flocker service show {name}")));
        }
    }
    found.extend(space::low_pools(sources));
    found.extend(broken_links(sources, services));
    found.extend(detours(sources));
    found
}

fn about_nodes(sources: &Sources) -> Vec<Finding> {
    let mut found = Vec::new();
    let is_alone =
        sources.nodes.iter().all(|it| it.store == sources.me || !sources.lives(it.store));
    let seeds = if is_alone { SEEDS_ADVICE } else { "" };
    for node in &sources.nodes {
        let state = match node.liveness {
            Liveness::Suspected => "is not responding",
            Liveness::Unknown => "is missing since this agent started",
            Liveness::Live | Liveness::Removed => continue,
        };
        let text = format!("node {} {state}: start it, or check its network", node.name);
        found.push(Finding::warning(Kind::NodeDown.of_node(&node.name), text).detail(seeds));
    }
    for (store, report) in &sources.reports {
        let node = sources.name(*store);
        if report.disk_full {
            let text = format!(
                "the disk of node {node} is full: it cannot take over volumes or store changes to \
                 the placement map; it lacks bytes or inodes, or is read-only"
            );
            found.push(Finding::critical(Kind::DiskFull.of_node(&node), text));
        }
        if report.condemned {
            let text = format!(
                "node {node} can no longer vote or be master: its state directory was restored from \
                 a backup or a snapshot, or copied. Stop its agent, move the directory away and \
                 join again"
            );
            found.push(Finding::critical(Kind::NodeRestored.of_node(&node), text));
        }
        if report.docker_lost {
            let text = format!(
                "Docker on node {node} is not responding: its containers keep running, but none \
                 can be started"
            );
            found.push(Finding::warning(Kind::DockerDown.of_node(&node), text));
        }
        found.extend(node_trouble(&node, report));
    }
    found
}

fn without_master(sources: &Sources, volume: &VolumeStatus) -> Option<Finding> {
    let name = &volume.name;
    let (state, command) = match volume.state {
        VolumeState::NeedsDecision => (
            format!("has no master: {}", volume.why_not.as_deref().unwrap_or_default()),
            Some((format!("flocker volume promote {name}"), false)),
        ),
        VolumeState::Electing => ("currently has no master".to_owned(), promotion(sources, volume)),
        VolumeState::Frozen => (
            "is frozen: its master cannot reach a quorum of voters".to_owned(),
            promotion(sources, volume),
        ),
        _ => return None,
    };
    let causes = sources.down(|node| volume.voters.contains(&node.name));
    let text = format!("volume {name} {state}");
    let found = Finding::critical(Kind::NoMaster.of_volume(name), text).caused_by(causes);
    Some(match (command, volume.state) {
        (Some((command, is_forced)), _) => Finding { is_forced, ..found.command(command) },
        (None, VolumeState::Electing) => found.plural("currently have no master".to_owned()),
        (None, _) => found,
    })
}

fn about_replicas(sources: &Sources, volume: &VolumeStatus) -> Vec<Finding> {
    let name = &volume.name;
    let mut found = Vec::new();
    let no_snapshots = || Kind::SnapshotsFailing.of_volume(name);
    if let Some(why) = &volume.snapshot_error {
        let text = format!("snapshots of volume {name} are failing");
        let cause = volume.master.as_ref().map(|node| Kind::DiskFull.of_node(node));
        let failing = Finding::warning(no_snapshots(), text).reason(why).caused_by(cause);
        found.push(failing.command(format!("flocker volume show {name}")));
    }
    if let Some(why) = volume.unsaved.as_ref().and_then(|unsaved| unsaved.error.as_ref()) {
        let text = format!("volume {name} may lack what its Redis or Valkey holds in memory");
        let cause = volume.master.as_ref().map(|node| Kind::DiskFull.of_node(node));
        let failing = Finding::warning(Kind::SavesFailing.of_volume(name), text);
        found.push(failing.reason(why).caused_by(cause));
    }
    for (store, copy) in sources.copies(volume.id) {
        let Some(why) = &copy.damage else { continue };
        let node = sources.name(store);
        let text = format!("volume {name}: the replica on {node} is damaged");
        let damaged = Finding::warning(Kind::ReplicaDamaged.of_volume(name).on(&node), text);
        found.push(damaged.reason(why).command(format!("flocker volume scrub {name}")));
    }
    for Late { node, lag, limit, has_newest, error } in late(sources, volume) {
        let what = if has_newest { ": the next snapshot is not finished" } else { "" };
        let why = error.map_or_else(String::new, |error| format!(" ({error})"));
        let text = format!(
            "volume {name}: the replica on {node} is {lag} behind, more than its lag limit of {limit}{what}"
        );
        let late = Finding::warning(Kind::ReplicaLagging.of_volume(name).on(&node), text);
        let late = late.detail(&why).plural(format!("have an outdated replica on {node}"));
        let causes = [Kind::NodeDown.of_node(&node), Kind::DiskFull.of_node(&node), no_snapshots()];
        found.push(late.caused_by(causes));
    }
    // The operator asked for the branch before a rollback.
    let mut branches =
        Vec::from_iter(volume.branches.iter().filter(|branch| !branch.name.starts_with("before-")));
    // Every replica gets a copy. The one warning stays with the node that a tail is named after.
    branches.sort_by_key(|it| (&it.name, !it.name.starts_with(&format!("tail-{}-", it.node))));
    branches.dedup_by_key(|it| it.name.clone());
    for branch in branches {
        let text = format!(
            "volume {name}: branch {} on {} holds unreplicated writes",
            branch.name, branch.node
        );
        let id = Kind::UnreplicatedWrites.of_volume(name).on(&branch.node).item(&branch.name);
        let command = format!("flocker volume branch show {name} {}", branch.name);
        found.push(Finding::warning(id, text).command(command));
    }
    found
}

fn about_service(
    sources: &Sources,
    service: &ServiceStatus,
    spec: &ServiceSpec,
) -> Option<Finding> {
    let has = |state| service.instances.iter().any(|instance| instance.state == state);
    let name = &service.name;
    let reason = why(sources, service);
    let id = || Kind::ServiceDown.of_service(name);
    let warning = |state: &str, command: &str| {
        Finding::warning(id(), format!("service {name} {state}"))
            .command(format!("flocker service {command} {name}"))
    };
    let found = match service.state {
        ServiceState::Stopped if !spec.stopped => {
            Finding::critical(id(), format!("service {name} is not running on any node"))
        }
        ServiceState::Unhealthy => warning("is unhealthy", "logs"),
        ServiceState::Starting if has(ServiceState::Running) => {
            Finding::warning(id(), instances::too_few(service)?)
        }
        ServiceState::Starting if has(ServiceState::Unhealthy) => {
            warning("has no healthy instance", "show")
        }
        ServiceState::Starting if !reason.is_empty() => warning("is not ready", "show"),
        _ => return None,
    };
    let mut causes =
        Vec::from_iter(service.volume.iter().map(|volume| Kind::NoMaster.of_volume(volume)));
    let host = service.node.as_ref().filter(|_| spec.engine.container().is_some());
    causes.extend(host.map(|node| Kind::DockerDown.of_node(node)));
    // Instances that are missing although none has failed were on a node that is down.
    if service.volume.is_none() && reason.is_empty() && !has(ServiceState::Unhealthy) {
        causes.extend(sources.down(|node| !node.witness));
    }
    causes.push(Kind::ServiceCrashing.of_service(name));
    Some(found.detail(&reason).caused_by(causes))
}

/// Why a service does not run where it is to, if a node says so.
fn why(sources: &Sources, service: &ServiceStatus) -> String {
    let said = sources.reports.iter().find_map(|(store, report)| {
        let why = report.failing.get(&service.id)?;
        Some(format!(" (on {}: {why})", sources.name(*store)))
    });
    said.unwrap_or_default()
}

/// What a node says of its ports and its containers' network.
fn node_trouble(node: &Name, report: &Report) -> Vec<Finding> {
    let ports = report.closed_ports.iter().map(|(port, why)| {
        let text = format!("node {node} cannot accept service connections on port {port}: {why}");
        Finding::warning(Kind::PortClosed.of_node(node).item(port.to_string()), text)
    });
    let network = report.closed_links.iter().map(|why| {
        let text = format!("the network of the containers on node {node} is impaired");
        Finding::warning(Kind::ContainerNetwork.of_node(node), text).reason(why)
    });
    ports.chain(network).collect()
}

/// Says of a volume that lacks copies that nodes are there, but keep volumes otherwise.
fn kept_apart(
    sources: &Sources,
    volume: &VolumeSpec,
    placement: Option<&Placement>,
) -> Option<String> {
    let holders = placement.map_or(&volume.birth.replicas, |p| &p.replicas);
    let wanted = 1 + usize::from(volume.policy.local_replicas + volume.policy.remote_replicas);
    let master = placement.map_or(volume.birth.master, |p| p.holder);
    let kind = sources.nodes.iter().find(|n| n.store == master)?.storage.as_ref()?;
    let mut free = sources
        .nodes
        .iter()
        .filter(|n| sources.lives(n.store) && !n.witness && !holders.contains(&n.store));
    let others = free.clone().count();
    (holders.len() < wanted && others > 0 && free.all(|n| n.storage.as_ref() != Some(kind))).then(
        || {
            format!(
                "volume {} has {} of {wanted} replicas: no other node stores volumes on {kind}",
                volume.name,
                holders.len()
            )
        },
    )
}

/// Links that do not work although both nodes are live, this node's own first.
fn broken_links(sources: &Sources, services: &[ServiceStatus]) -> Vec<Finding> {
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
        let has_no_data = sources.reports[from].no_data_link.contains(to);
        let cut_off = services.iter().filter(is_there).filter(|_| has_no_data);
        let names: Vec<&str> = cut_off.take(MAX_NAMED).map(|it| it.name.as_str()).collect();
        let text = format!("node {node} cannot reach the {ports} of node {peer}");
        let id = Kind::LinkDown.of_node(&node).peer(&peer);
        if names.is_empty() {
            return Finding::warning(id, text);
        }
        let text = format!("{text}, so it cannot forward requests to {} there", names.join(", "));
        Finding::critical(id, text)
    };
    let mut found: Vec<Finding> = links.iter().take(MAX_LINKS).map(describe).collect();
    if links.len() > MAX_LINKS {
        let text = format!("{} more links are broken", links.len() - MAX_LINKS);
        found.push(Finding::warning(Kind::LinkDown.of_cluster(), text));
    }
    found
}

/// Data links that work only through a third node.
fn detours(sources: &Sources) -> impl Iterator<Item = Finding> {
    let all =
        sources.reports.iter().flat_map(|(from, it)| it.detours.iter().map(move |it| (from, it)));
    all.take(MAX_LINKS).map(|(from, (to, third))| {
        let [from, to, third] = [from, to, third].map(|store| sources.name(*store));
        let text = format!(
            "node {from} cannot reach the data port of node {to} directly: requests and replication \
             go through {third}"
        );
        Finding::warning(Kind::LinkIndirect.of_node(&from).peer(&to), text)
    })
}
