//! Floating addresses: what the map stores, and the decisions that follow from it. Pure. The map only says
//! who should ask for an address's lease, and when; its voters decide who holds it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use flocker_base::{Epoch, Name, StoreId, VolumeId};
use flocker_gossip::lease::LeaseView;
use flocker_gossip::map::MapView;
use flocker_gossip::model::{SecretName, VoterConfig, Voters};
use flocker_placement::allocate::Candidate;
use flocker_placement::voters::{MIN_VOTERS, voters_of_holder};
use serde::{Deserialize, Serialize};

#[cfg(test)]
mod tests;

use crate::annotations::{ADDRESS, ADDRESS_REPORT};

/// How the id of an address's lease begins. A volume's has its time of creation there.
const LEASE_PREFIX: [u8; 6] = [0xff; 6];
/// A node without a vote learns of a death before the lease ends, so it lets this many more ranks pass.
const SUSPICION_RANKS: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    pub lease: VolumeId,
    /// Random, and new with each change of the settings.
    pub revision: u64,
    /// The first voters of that lease.
    pub voters: Voters,
    pub region: Name,
    /// If there are any, only these may hold it.
    pub nodes: Vec<Name>,
    pub(crate) interface: Option<String>,
    pub command: Option<String>,
    /// The encrypted file, in Base64.
    pub credentials: Option<String>,
}

/// How well a node can hold an address, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fitness {
    Ready,
    /// It keeps the address, but is not the first to take it.
    Cordoned,
    /// It serves only some ports.
    Degraded,
    /// It holds the address only while no better node can.
    LastResort,
    Stopping,
    Unable,
    /// The address is the node's own.
    Conflict,
}

/// What one node says. It names a lease only after it has given up the address under any other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub lease: VolumeId,
    pub(crate) fitness: Fitness,
    /// Why it is not ready.
    pub reason: String,
    /// The revision that its fitness is about.
    pub(crate) assessed: u64,
    /// The last revision with which it has served.
    pub(crate) applied: u64,
    /// The last epoch that it held, and the voters then.
    pub(crate) won: Option<(Epoch, VoterConfig)>,
    pub holds: bool,
    /// Whether it holds the address, and any command has succeeded.
    pub serves: bool,
    /// Why its last command failed.
    pub error: Option<String>,
    /// How many routes lead to a service on this node. Release 0.4 does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) local_routes: Option<usize>,
}

impl Report {
    pub fn new(lease: VolumeId) -> Self {
        let (fitness, reason) = (Fitness::Unable, String::new());
        Self {
            lease,
            fitness,
            reason,
            assessed: 0,
            applied: 0,
            won: None,
            holds: false,
            serves: false,
            error: None,
            local_routes: None,
        }
    }
}

pub(crate) fn new_lease(random: [u8; 10]) -> VolumeId {
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&[&LEASE_PREFIX[..], &random].concat());
    VolumeId::from_bytes(bytes)
}

pub(crate) fn is_address_lease(lease: VolumeId) -> bool {
    lease.as_bytes().starts_with(&LEASE_PREFIX)
}

/// The name under which credentials are encrypted.
pub(crate) fn sealing_name() -> SecretName {
    SecretName::new("flocker-address").expect("a valid name")
}

/// The voters that a holder should have, from its region if that has enough. See [`voters_of_holder`].
pub(crate) fn wanted_voters(
    holder: StoreId,
    mut live: Vec<Candidate>,
    total: usize,
    present: &[StoreId],
) -> Option<Voters> {
    let region = live.iter().find(|node| node.store == holder)?.region.clone();
    if live.iter().filter(|node| node.region == region).count() >= MIN_VOTERS {
        live.retain(|node| node.region == region);
    }
    voters_of_holder(holder, &live, total, present)
}

/// One address as a node sees it.
#[derive(Debug)]
pub struct Floating {
    pub address: IpAddr,
    pub spec: Spec,
    /// Those about the present lease.
    pub reports: BTreeMap<StoreId, Report>,
    /// The nodes of its region, without witnesses.
    pub nodes: BTreeSet<StoreId>,
    /// Those of them that respond.
    pub live: BTreeSet<StoreId>,
}

impl Floating {
    pub fn read(
        view: &MapView,
        address: IpAddr,
        is_live: &dyn Fn(StoreId) -> bool,
    ) -> Option<Self> {
        let spec = ADDRESS.readable(view, &address)?;
        let reports = ADDRESS_REPORT.under(view, &address);
        let reports = reports.filter_map(|(node, report)| Some((node, report?)));
        let reports = reports.filter(|(_, report)| report.lease == spec.lease).collect();
        let full = view.nodes().filter(|node| !node.removed && !node.witness);
        let nodes: BTreeSet<_> =
            full.filter(|node| node.region == spec.region).map(|node| node.store).collect();
        let live = nodes.iter().copied().filter(|node| is_live(*node)).collect();
        Some(Self { address, spec, reports, nodes, live })
    }

    /// The newest epoch that is known to have been won, with its winner and voters.
    fn newest(&self) -> Option<(Epoch, StoreId, &VoterConfig)> {
        let all = self.reports.iter().filter_map(|(node, report)| {
            report.won.as_ref().map(|(epoch, config)| (*epoch, *node, config))
        });
        all.max_by_key(|(epoch, ..)| *epoch)
    }

    pub fn config(&self) -> VoterConfig {
        let first = || VoterConfig::birth(self.spec.voters.clone());
        self.newest().map_or_else(first, |(.., config)| config.clone())
    }

    pub(crate) fn last_holder(&self) -> Option<StoreId> {
        self.newest().map(|(_, node, _)| node)
    }

    pub fn holder(&self) -> Option<StoreId> {
        let node = self.last_holder()?;
        (self.live.contains(&node) && self.reports[&node].holds).then_some(node)
    }

    /// The holder, once traffic reaches it.
    pub fn server(&self) -> Option<StoreId> {
        self.holder().filter(|node| self.reports[node].serves)
    }

    /// The nodes for which the first election waits. They may have the address as their own, or under a
    /// lease that was removed, or added at the same time.
    pub(crate) fn awaited(&self) -> Vec<StoreId> {
        let may_have = |node: &StoreId| {
            self.reports.get(node).is_none_or(|report| report.fitness == Fitness::Conflict)
        };
        let is_new = self.newest().is_none();
        self.nodes.iter().copied().filter(|node| is_new && may_have(node)).collect()
    }

    /// The live nodes that would take the address, and are fitter than this.
    pub fn fitter_than(&self, limit: Fitness) -> Vec<StoreId> {
        let is_fitter = |report: &Report| report.fitness < limit.min(Fitness::Stopping);
        let live = self.live.iter().copied();
        live.filter(|node| self.reports.get(node).is_some_and(is_fitter)).collect()
    }

    pub(crate) fn should_leave(&self, me: StoreId, fitness: Fitness) -> bool {
        let has_successor = self.fitter_than(fitness).iter().any(|node| *node != me);
        fitness >= Fitness::Unable || (fitness >= Fitness::Degraded && has_successor)
    }

    /// How many routes a node serves itself. All count as equal unless all nodes order themselves by that.
    fn local_routes(&self, node: StoreId) -> usize {
        let of = |node| self.reports.get(node)?.local_routes;
        of(&node).filter(|_| self.live.iter().all(|node| of(node).is_some())).unwrap_or(0)
    }

    /// Whether fewer requests would cross a link if this holder gave the address up. A provider's command
    /// interrupts an address for too long to be run for that.
    pub(crate) fn prefers_another(&self, me: StoreId) -> bool {
        let is_better = |node: &StoreId| self.local_routes(*node) > self.local_routes(me);
        self.spec.command.is_none() && self.fitter_than(Fitness::Cordoned).iter().any(is_better)
    }

    /// Whether stopping this node could interrupt the address, or a handover of it.
    pub fn depends_on(&self, node: StoreId) -> bool {
        let has_held = self.reports.get(&node).is_some_and(|report| report.won.is_some());
        let config = self.config();
        let others = config.members().into_iter().filter(|voter| *voter != node).collect();
        self.server().map_or(has_held, |server| server == node) || !config.is_quorum(&others)
    }

    /// The rank with which a node campaigns, if it should. Distinct ranks avoid split votes.
    pub fn rank(&self, me: StoreId, fitness: Fitness, lease: &LeaseView) -> Option<u32> {
        let (newest, voters) = (self.newest(), lease.config.members());
        // A vote is more recent than the map, unless another node has won without it.
        let vote = lease.grantee.filter(|(grantee, granted, _)| {
            let is_current =
                |(epoch, node, _)| epoch < *granted || (epoch, node) == (*granted, *grantee);
            voters.contains(&me) && newest.is_none_or(is_current)
        });
        let last = vote.map(|(node, ..)| node).or(self.last_holder());
        let is_vacant = match vote {
            Some((grantee, ..)) => lease.silent || lease.released || grantee == me,
            None => self.holder().is_none_or(|holder| holder == me),
        };
        if !is_vacant || fitness >= Fitness::Stopping || !self.awaited().is_empty() {
            return None;
        }
        // After a failure a voter goes first, because it learns of that sooner.
        let is_planned = last.is_none_or(|node| self.live.contains(&node)) && !lease.silent;
        let order = |node, fitness| {
            let (is_late, routes) = (!voters.contains(&node), Reverse(self.local_routes(node)));
            (Some(node) == last, fitness, is_late && !is_planned, routes, is_late, node)
        };
        let mut ahead = self.fitter_than(Fitness::Stopping);
        ahead.retain(|node| {
            *node != me && order(*node, self.reports[node].fitness) < order(me, fitness)
        });
        let delay = if vote.is_none() && !ahead.is_empty() { SUSPICION_RANKS } else { 0 };
        u32::try_from(ahead.len() + delay).ok()
    }
}
