//! Builds the status document from local state and the peers' reports. Pure. Unknown values stay
//! `None` and are never guessed.

use std::collections::BTreeMap;

use flocker_api::{
    Attention, BranchStatus, ClusterStatus, DownReason, Liveness, NodeStatus, OperationStatus,
    ProblemId, ReplicaStatus, RouteStatus, ServiceState, ServiceStatus, Status, StatusReport,
    TrashStatus, VolumeState, VolumeStatus,
};
use flocker_base::clock::millis;
use flocker_base::{ClusterId, Epoch, Name, StoreId, WallTime};
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::model::{Placement, PlacementState, RouteSpec, ServiceSpec, VolumeSpec};

mod candidates;
pub mod causes;
mod failover;
mod instances;
mod problems;
mod space;

use super::legacy;
use crate::rpc::{CopyReport, InstanceReport, Report};
use failover::can_fail_over;
pub use space::space_used;

/// What the status is made of.
#[derive(Clone, Debug)]
pub struct Sources {
    /// The viewing node.
    pub me: StoreId,
    /// Its wall clock.
    pub at: WallTime,
    /// The cluster.
    pub cluster: ClusterId,
    /// The nodes, as membership and the map know them.
    pub nodes: Vec<NodeStatus>,
    /// The volumes of the map by id, with their placements.
    pub volumes: Vec<(VolumeSpec, Option<Placement>)>,
    /// The volumes in the trash.
    pub trash: Vec<TrashStatus>,
    /// The services of the map by id.
    pub services: Vec<ServiceSpec>,
    /// The routes of the map.
    pub routes: Vec<RouteSpec>,
    /// What needs a person by the map's own account.
    pub conflicts: Vec<Attention>,
    /// What needs a person about the viewing node's certificate.
    pub certificate: Vec<Attention>,
    /// The nodes' own reports; a node that did not answer in time is missing.
    pub reports: BTreeMap<StoreId, Report>,
    /// What is under way on the nodes that reported.
    pub operations: Vec<OperationStatus>,
}

/// Makes the document.
#[must_use]
pub fn build(sources: &Sources) -> Status {
    let (status, mut findings) = examine(sources, BTreeMap::new());
    for Attention { severity, text, command } in
        sources.conflicts.iter().chain(&sources.certificate).cloned()
    {
        findings.push(Finding::new(Kind::Unknown.of_cluster(), severity, text).command(command));
    }
    StatusReport::new(status, causes::entries(&causes::group(findings))).status
}

/// What each node has found wrong with itself. Nodes of older releases are missing.
pub type Reported = BTreeMap<StoreId, Vec<Finding>>;

/// The document without its problems, and what they are made of.
pub(super) fn examine(sources: &Sources, mut reported: Reported) -> (Status, Vec<Finding>) {
    let (volumes, at_risk): (Vec<VolumeStatus>, Vec<Option<Finding>>) =
        sources.volumes.iter().map(|(v, p)| volume_status(sources, v, p.as_ref())).unzip();
    let services: Vec<ServiceStatus> =
        sources.services.iter().map(|s| service_status(sources, s)).collect();
    let routes = sources
        .routes
        .iter()
        .filter_map(|route| {
            let at = services.binary_search_by_key(&route.service, |s| s.id).ok()?;
            let service = &services[at];
            Some(RouteStatus {
                route: flocker_manifest::route::rules::url(&route.key),
                service: service.name.clone(),
                node: service.node.clone(),
            })
        })
        .collect();
    let here = sources.nodes.iter().filter(|n| n.liveness != Liveness::Removed);
    let silent = here.map(|n| n.store).any(|store| !sources.has_told_all(store));
    let mut findings = problems::all(sources, &volumes, &services, at_risk);
    for (store, report) in &sources.reports {
        let from_text = || legacy::node_findings(&sources.name(*store), report);
        findings.extend(reported.remove(store).unwrap_or_else(from_text));
    }
    let status = Status {
        viewed_from: sources.name(sources.me),
        at: sources.at,
        oldest_fact_ms: if silent { None } else { Some(0) },
        cluster: ClusterStatus { id: sources.cluster },
        attention: Vec::new(),
        nodes: space::nodes_with_pools(sources),
        volumes,
        services,
        routes,
        trash: sources.trash.clone(),
        operations: sources.operations.clone(),
    };
    (status, findings)
}

impl Sources {
    /// The nodes that are down among those that `counts` accepts, the latest failure first.
    fn down(&self, counts: impl Fn(&NodeStatus) -> bool) -> Vec<ProblemId> {
        let is_down =
            |node: &&NodeStatus| matches!(node.liveness, Liveness::Suspected | Liveness::Unknown);
        let mut nodes: Vec<_> =
            self.nodes.iter().filter(is_down).filter(|node| counts(node)).collect();
        nodes.sort_by_key(|node| node.suspected_for_ms.unwrap_or(u64::MAX));
        nodes.iter().map(|node| Kind::NodeDown.of_node(&node.name)).collect()
    }

    /// The faults that would keep these nodes from voting or taking over.
    fn obstacles(&self, stores: &[StoreId]) -> Vec<ProblemId> {
        let mut faults = self.down(|node| stores.contains(&node.store));
        for kind in [Kind::DiskFull, Kind::DockerDown] {
            faults.extend(stores.iter().map(|store| kind.of_node(&self.name(*store))));
        }
        faults
    }

    /// A node's name; of one that is not in the map, its short id.
    fn name(&self, store: StoreId) -> Name {
        let known = self.nodes.iter().find(|n| n.store == store).map(|n| n.name.clone());
        known
            .or_else(|| Name::new(store.short()).ok())
            .unwrap_or_else(|| self.nodes[0].name.clone())
    }

    fn region(&self, store: StoreId) -> Option<&Name> {
        self.nodes.iter().find(|n| n.store == store).map(|n| &n.region)
    }

    fn lives(&self, store: StoreId) -> bool {
        self.nodes.iter().any(|n| n.store == store && n.liveness == Liveness::Live)
    }

    /// Whether the node reported of all that it has.
    fn has_told_all(&self, store: StoreId) -> bool {
        self.reports.get(&store).is_some_and(|report| report.more_after.is_none())
    }

    fn copies(
        &self,
        volume: flocker_base::VolumeId,
    ) -> impl Iterator<Item = (StoreId, &CopyReport)> {
        self.reports.iter().filter_map(move |(store, report)| {
            let at = report.copies.binary_search_by_key(&volume, |c| c.volume).ok()?;
            Some((*store, &report.copies[at]))
        })
    }

    fn instance(&self, service: &ServiceSpec) -> Option<(StoreId, &InstanceReport)> {
        self.reports
            .iter()
            .filter_map(|(store, report)| {
                report.instances.iter().find(|i| i.service == service.id).map(|i| (*store, i))
            })
            .max_by_key(|(_, i)| i.epoch)
    }
}

/// A volume, and the warning if it should be able to fail over and is not.
pub(super) fn volume_status(
    sources: &Sources,
    volume: &VolumeSpec,
    placement: Option<&Placement>,
) -> (VolumeStatus, Option<Finding>) {
    let holder = sources
        .copies(volume.id)
        .filter_map(|(store, copy)| copy.lease.map(|(epoch, left)| (epoch, left, store, copy)))
        .max_by_key(|(epoch, ..)| *epoch);
    let said = placement.map(|p| (p.epoch, p.holder));
    let master = holder.map(|(_, _, store, _)| store).or_else(|| {
        // Not heard from itself: the map's word counts while its master lives.
        said.map(|(_, store)| store).filter(|s| sources.lives(*s))
    });
    let epoch = holder.map(|(epoch, ..)| epoch).into_iter().chain(said.map(|s| s.0)).max();
    let needs = sources.copies(volume.id).find_map(|(_, c)| c.needs_decision.clone());
    let state = volume_state(sources, placement, holder.map(|h| h.3), needs.is_some());
    let voters = placement.map_or(&volume.birth.voters, |p| &p.voters.voters);
    let replicas = replicas(sources, volume, placement, master);
    let fails_over = can_fail_over(sources, volume, placement, master);
    let mut branches: Vec<BranchStatus> = sources
        .copies(volume.id)
        .flat_map(|(store, copy)| {
            let node = sources.name(store);
            copy.branches.iter().map(move |(name, head)| BranchStatus {
                name: name.clone(),
                node: node.clone(),
                head: Some(*head),
            })
        })
        .collect();
    branches.sort_by(|a, b| (&a.node, &a.name).cmp(&(&b.node, &b.name)));
    let at_risk =
        fails_over.as_ref().err().filter(|it| it.is_fault && state == VolumeState::Active);
    let at_risk = at_risk.map(|blocked| {
        let predicate = format!("cannot fail over: {}", blocked.why);
        let text = format!("volume {} {predicate}", volume.name);
        Finding::warning(Kind::NoFailover.of_volume(&volume.name), text)
            .plural(predicate)
            .caused_by(sources.obstacles(&blocked.nodes))
    });
    let status = VolumeStatus {
        id: volume.id,
        name: volume.name.clone(),
        master: master.map(|s| sources.name(s)),
        epoch,
        state,
        // The lease of a volume's only voter has no end.
        lease_left_ms: holder.map(|(_, left, ..)| left).filter(|left| *left != u64::MAX),
        snapshot_every_ms: millis(volume.policy.snapshot_interval),
        voters: voters.iter().map(|s| sources.name(*s)).collect(),
        replicas,
        branches,
        can_fail_over: fails_over.is_ok(),
        why_not: needs.or(fails_over.err().map(|blocked| blocked.why)),
        snapshot_error: holder.and_then(|(.., copy)| copy.snapshot_error.clone()),
        unsaved: holder.and_then(|(.., copy)| copy.unsaved.clone()),
    };
    (status, at_risk)
}

fn volume_state(
    sources: &Sources,
    placement: Option<&Placement>,
    holder: Option<&CopyReport>,
    needs_decision: bool,
) -> VolumeState {
    match (holder, placement) {
        // It has left the trash, which only a live master announces.
        (_, Some(p)) if p.state == PlacementState::Deleted && sources.lives(p.holder) => {
            VolumeState::Deleted
        }
        (Some(copy), _) if copy.frozen => VolumeState::Frozen,
        (Some(_), Some(p)) if matches!(p.state, PlacementState::Releasing(_)) => {
            VolumeState::Moving
        }
        (Some(_), _) => VolumeState::Active,
        (None, _) if needs_decision => VolumeState::NeedsDecision,
        (None, Some(p)) if sources.lives(p.holder) && !sources.reports.contains_key(&p.holder) => {
            VolumeState::Unknown
        }
        (None, _) => VolumeState::Electing,
    }
}

fn replicas(
    sources: &Sources,
    volume: &VolumeSpec,
    placement: Option<&Placement>,
    master: Option<StoreId>,
) -> Vec<ReplicaStatus> {
    let holders = placement.map_or(&volume.birth.replicas, |p| &p.replicas);
    let told = master.and_then(|m| sources.copies(volume.id).find(|(s, _)| *s == m));
    let newest = told.and_then(|(_, copy)| copy.head);
    let mut ordered: Vec<StoreId> = holders.clone();
    ordered.sort_by_key(|s| Some(*s) != master);
    ordered
        .into_iter()
        .map(|store| {
            let own = sources.copies(volume.id).find(|(s, _)| *s == store).map(|(_, c)| c);
            // What a node acknowledged once it may have lost: its own word counts.
            let lost = own.is_none_or(|c| c.head.is_none()) && sources.has_told_all(store);
            let acked = told.and_then(|(_, c)| c.replicas.iter().find(|r| r.store == store));
            let acked = acked.filter(|a| a.acked.is_none() || !lost);
            let is_master = Some(store) == master;
            let head = own.and_then(|c| c.head).or_else(|| acked.and_then(|a| a.acked));
            ReplicaStatus {
                node: sources.name(store),
                head,
                lag_ms: if is_master { Some(0) } else { acked.and_then(|a| a.lag_ms) },
                acked: newest.is_some() && (is_master || acked.is_some_and(|a| a.acked == newest)),
                space: own.and_then(|c| c.space).map(space_used),
            }
        })
        .collect()
}

/// Why a service is stopped although it is to run, if a node says so.
fn down_reason(
    sources: &Sources,
    service: &ServiceSpec,
    state: ServiceState,
) -> Option<DownReason> {
    let is_down = state == ServiceState::Stopped && !service.stopped;
    let mut reports = sources.reports.values().filter(|_| is_down);
    reports.find_map(|report| report.down_reasons.get(&service.id).copied())
}

fn service_status(sources: &Sources, service: &ServiceSpec) -> ServiceStatus {
    let Some(mounted) = service.volume_id() else { return instances::status(sources, service) };
    let at = sources.volumes.binary_search_by_key(&mounted, |(v, _)| v.id);
    let volume = at.ok().map(|at| &sources.volumes[at]);
    let instance = sources.instance(service);
    let moving = volume
        .and_then(|(_, p)| p.as_ref())
        .is_some_and(|p| matches!(p.state, PlacementState::Releasing(_)));
    let holder = volume.and_then(|(_, p)| p.as_ref()).map(|p| p.holder);
    let state = match instance {
        Some((_, i)) if i.frozen => ServiceState::Frozen,
        Some((_, i)) if i.held => ServiceState::Held,
        Some((_, i)) if i.unhealthy => ServiceState::Unhealthy,
        Some((_, i)) if i.ready => ServiceState::Running,
        Some(_) => ServiceState::Starting,
        None if moving => ServiceState::Moving,
        None if holder.is_some_and(|h| !sources.reports.contains_key(&h)) => ServiceState::Unknown,
        None => ServiceState::Stopped,
    };
    let epoch: Option<Epoch> = instance.map(|(_, i)| i.epoch);
    ServiceStatus {
        id: service.id,
        name: service.name.clone(),
        volume: Some(volume.map_or_else(|| service.name.clone(), |(v, _)| v.name.clone())),
        node: instance.map(|(s, _)| s).or(holder).map(|s| sources.name(s)),
        state,
        reason: down_reason(sources, service, state),
        address: instance.map(|(_, i)| i.address),
        pid: instance.map(|(_, i)| i.pid),
        epoch,
        wanted: None,
        instances: Vec::new(),
    }
}

#[cfg(test)]
mod tests;
