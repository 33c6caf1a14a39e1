//! Which services are singletons, which lease each has, and who votes on it. Pure. Only those voters decide who
//! holds it.

use flocker_base::{Epoch, ServiceId, StoreId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_model::{ServiceSpec, VoterConfig, Voters};
use flocker_plan::model::Decode as _;
use serde::{Deserialize, Serialize};

use crate::annotations::{SINGLETON, SINGLETON_PROPOSAL};
use crate::lifecycle::{self, tasks};
use crate::nodes::is_removed;
use crate::updates;
use crate::view::networks_of;

/// How the id of such a lease begins. A volume's has its time of creation there.
const LEASE_PREFIX: [u8; 6] = [0xfe; 6];

/// The last epoch that a node has won, or with epoch zero a lease that nobody may have won yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// Rises when a lease is replaced, because its voters were removed from the cluster.
    pub generation: u32,
    pub lease: VolumeId,
    pub epoch: Epoch,
    pub config: VoterConfig,
    /// Whether the node's instance runs under this epoch, or may be started under it.
    pub holds: bool,
}

impl Claim {
    /// Nodes that choose the same voters propose the same lease.
    pub fn proposal(service: ServiceId, generation: u32, voters: Voters) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(service.as_bytes()).update(&generation.to_le_bytes());
        for voter in &voters {
            hasher.update(voter.as_bytes());
        }
        let mut id = [0; 16];
        hasher.finalize_xof().fill(&mut id);
        id[..LEASE_PREFIX.len()].copy_from_slice(&LEASE_PREFIX);
        let lease = VolumeId::from_bytes(id);
        let config = VoterConfig::birth(voters);
        Self { generation, lease, epoch: Epoch::ZERO, config, holds: false }
    }

    /// The newest claim has the highest.
    pub fn order(&self) -> impl Ord + use<> {
        (self.generation, self.lease, self.epoch, self.config.version)
    }

    /// Whether its voters that meet this condition are a quorum.
    pub fn has_quorum(&self, counts: impl Fn(StoreId) -> bool) -> bool {
        let voters = self.config.members().into_iter();
        self.config.is_quorum(&voters.filter(|voter| counts(*voter)).collect())
    }

    /// Whether so many of its voters were removed that nobody can win the lease.
    pub fn is_void(&self, view: &MapView) -> bool {
        !self.has_quorum(|voter| !is_removed(view, voter))
    }
}

/// A node's part in the choice of a lease, which follows Disk Paxos. Of equal ballots, the greater node's is the later.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The number of its latest attempt.
    pub ballot: u32,
    /// The last lease that it has proposed, and in which ballot.
    pub lease: Option<(u32, Claim)>,
}

/// Whether this is a single container that is updated stop-first, and to which nothing connects.
pub fn is_singleton(view: &MapView, service: &ServiceSpec) -> bool {
    service.instances == 1
        && service.engine.container().is_some_and(|container| container.port.unwrap_or(0) == 0)
        && !service.options().global
        && updates::policy(view, service.id).stop_first
        && lifecycle::listens(view, service) != Some(true)
        && networks_of(view).published().all(|(_, own, _)| own.id != service.id)
}

/// Whether a service runs only under a lease of its own. A task gets no successor, so it is never frozen.
pub fn needs_lease(view: &MapView, service: ServiceId) -> bool {
    view.service(&service).map(|listed| &listed.spec).is_some_and(|spec| {
        spec.volume.is_none()
            && is_singleton(view, spec)
            && !spec.options().is_one_off_only()
            && !tasks::runs_once(view, spec)
    })
}

pub fn is_lease(id: VolumeId) -> bool {
    id.as_bytes().starts_with(&LEASE_PREFIX)
}

/// The newest claim that a node has published.
pub fn newest(view: &MapView, service: ServiceId) -> Option<Claim> {
    SINGLETON.under(view, &service).filter_map(|(_, claim)| claim).max_by_key(Claim::order)
}

/// The generation that a new lease would have.
pub fn next_generation(view: &MapView, service: ServiceId) -> u32 {
    newest(view, service).map_or(0, |claim| claim.generation.saturating_add(1))
}

/// The last attempt that any node has begun.
pub fn last_ballot(view: &MapView, service: ServiceId) -> Option<(u32, StoreId)> {
    let all = SINGLETON_PROPOSAL.under(view, &service);
    all.filter_map(|(node, proposal)| Some((proposal?.ballot, node))).max()
}

/// The only lease of this generation that a node may already be using.
pub fn last_proposed(view: &MapView, service: ServiceId, generation: u32) -> Option<Claim> {
    SINGLETON_PROPOSAL
        .under(view, &service)
        .filter_map(|(node, proposal)| Some((node, proposal?.lease?)))
        .filter(|(_, (_, claim))| claim.generation == generation && !claim.is_void(view))
        .max_by_key(|(node, (ballot, _))| (*ballot, *node))
        .map(|(_, (_, claim))| claim)
}

/// Whether another node has taken the lease from this one, whose instance is therefore frozen for good.
pub fn is_deposed(view: &MapView, service: ServiceId, node: StoreId) -> bool {
    let own = SINGLETON.readable(view, &(service, node));
    own.is_some_and(|own| own.holds && newest(view, service).is_some_and(|newest| newest != own))
}
