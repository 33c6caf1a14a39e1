//! Decides the next change to a volume's replicas or voters that brings it closer to its policy.
//! Pure.
//!
//! A missing replica is added at once. A node that is only unreachable keeps its replica for a
//! grace period, because re-replication is expensive. If many nodes vanish together, none is
//! replaced: this node's own link is the likely fault.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{Name, StoreId, VolumeId};
use flocker_model::{Availability, PlacementRules, VolumePolicy, Voters};

use crate::allocate::{Candidate, in_zone};
use crate::colocation::Colocation;
use crate::eligibility::{Host, Needs, Role, eligible};
use crate::instances::weight;
use crate::replicas::{emptier_of_two, emptiest, is_one_region, suitable};
use crate::voters::{MIN_VOTERS, choose_voters};
pub use Repair as Mend;

// The name under which this type was first released.

/// A node's place as a voter is kept for this part of the time that its copies are: a vote costs
/// nothing to give to another, and a volume that lost one may not survive the next loss.
const VOTES_SOONER: u32 = 10;

/// A node is given a new copy if it has room for so many: its snapshots take some, and it will grow.
const ROOM_FOR: u64 = 2;

/// A node of the mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Where it is and how much it leads.
    pub candidate: Candidate,
    /// How it is.
    pub presence: Presence,
    /// The bytes that are free where its volumes are, if it says so.
    pub room: Option<u64>,
}

/// How a node is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// It is there.
    Live,
    /// It has been away for this long.
    Away(Duration),
    /// A person removed it: it does not come back.
    Removed,
}

/// What the decision for one volume rests on.
#[derive(Clone, Debug)]
pub struct Kept<'a> {
    /// Its master, this node.
    pub master: StoreId,
    /// How it is to be kept.
    pub policy: &'a VolumePolicy,
    /// The stores that hold copies, or are to.
    pub replicas: &'a [StoreId],
    /// Those of them whose copies are good enough to lead; the master need not be named.
    pub whole: &'a [StoreId],
    /// Its voters.
    pub voters: &'a [StoreId],
    /// Whether what runs with it is a container: then new copies go where there is Docker.
    pub contained: bool,
    /// How many bytes it holds, as far as is known.
    pub bytes: u64,
}

/// What the decision for one volume rests on besides [`Kept`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// With its id, a volume does not choose the same node as all others that lack a replica.
    pub volume: Option<VolumeId>,
    pub rules: PlacementRules,
    /// The replica on the first node is to be replaced, if possible by one on the second.
    pub replacement: Option<(StoreId, StoreId)>,
    /// The masters of the other volumes of its set or ensemble, which its replicas avoid.
    pub siblings: Vec<StoreId>,
    /// The project whose volumes keep their replicas on the same nodes.
    pub project: Option<Arc<Colocation>>,
    /// Its master stays its only voter.
    pub votes_alone: bool,
}

/// A change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Repair {
    /// These stores, the master first, are to hold the copies.
    Replicas(Vec<StoreId>),
    /// These stores are to vote.
    Voters(Voters),
}

impl Repair {
    /// The node that it adds to these replicas, if any.
    #[doc(hidden)]
    pub fn added(&self, replicas: &[StoreId]) -> Option<StoreId> {
        let Self::Replicas(new) = self else { return None };
        new.iter().copied().find(|it| !replicas.contains(it))
    }

    /// Whether both meet the same need. The node for a new replica varies with other volumes' choices.
    #[doc(hidden)]
    pub fn is_like(&self, other: &Self, replicas: &[StoreId]) -> bool {
        self == other || (self.added(replicas).is_some() && other.added(replicas).is_some())
    }
}

/// When a change is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// At once: something is missing.
    Now,
    /// Once it has been wanted for as long as a node may be away: all is there, but not where it is
    /// wanted.
    Later,
}

/// The nodes as the decision sees them.
#[derive(Clone, Debug)]
pub struct Mesh {
    nodes: Vec<Node>,
    /// The same nodes in the same order, with their labels, marks and counts of replicas.
    hosts: Vec<Host>,
    /// How long a node may be away before its copies are made again elsewhere.
    grace: Duration,
    stamp: u64,
}

impl Mesh {
    /// The mesh, and how long a node may be away before its copies are made again elsewhere.
    #[must_use]
    pub fn new(nodes: Vec<Node>, grace: Duration) -> Self {
        Self::with_hosts(nodes, grace, Host::unnamed)
    }

    /// The same with what else is known of each node.
    #[doc(hidden)]
    pub fn with_hosts(
        nodes: Vec<Node>,
        grace: Duration,
        host: impl Fn(&Candidate) -> Host,
    ) -> Self {
        let hosts = nodes.iter().map(|it| host(&it.candidate)).collect();
        let mut mesh = Self { nodes, hosts, grace, stamp: 0 };
        let mut hasher = DefaultHasher::new();
        for host in &mesh.hosts {
            (&host.name, &host.labels, discriminant(&host.availability), host.obstacle.is_some())
                .hash(&mut hasher);
        }
        for Node { candidate, presence, room: _ } in &mesh.nodes {
            let Candidate { store, region, zone, load: _, storage, docker, witness } = candidate;
            let kept = [grace / VOTES_SOONER, grace].map(|grace| mesh.keeps(*store, grace));
            let is = |other| *presence == other;
            let place = (store, region, zone, storage, docker, witness);
            (place, is(Presence::Live), is(Presence::Removed), kept).hash(&mut hasher);
        }
        mesh.stamp = hasher.finish();
        mesh
    }

    /// Differs from another mesh's if the two may lead to different answers on whether anything is to
    /// be changed.
    #[must_use]
    pub const fn stamp(&self) -> u64 {
        self.stamp
    }

    fn node(&self, store: StoreId) -> Option<&Node> {
        self.nodes.iter().find(|n| n.candidate.store == store)
    }

    fn host(&self, store: StoreId) -> Option<&Host> {
        self.hosts.iter().find(|it| it.store() == store)
    }

    /// Counts a replica that has been chosen, so that the next choice takes it into account.
    #[doc(hidden)]
    pub fn count_replica(&mut self, store: StoreId) {
        self.hosts.iter_mut().filter(|it| it.store() == store).for_each(|it| it.replicas += 1);
    }

    /// Whether a node's replica is dropped once another has replaced it.
    fn leaves(&self, store: StoreId, limits: &Limits) -> bool {
        let is_unwanted = |it: &Host| {
            it.availability == Availability::Retired || it.meets(&limits.rules).is_err()
        };
        limits.replacement.is_some_and(|(from, _)| from == store)
            || self.host(store).is_some_and(is_unwanted)
    }

    /// Whether a node is there, or is expected back.
    fn keeps(&self, store: StoreId, grace: Duration) -> bool {
        match self.node(store).map(|n| n.presence) {
            Some(Presence::Live) => true,
            Some(Presence::Away(away)) => away < grace || self.went_with_many(away),
            Some(Presence::Removed) | None => false,
        }
    }

    /// Whether more than a third of the nodes went at about the same time.
    fn went_with_many(&self, away: Duration) -> bool {
        let members = self.nodes.iter().filter(|n| n.presence != Presence::Removed).count();
        let with = |n: &&Node| matches!(n.presence, Presence::Away(other) if other.abs_diff(away) <= self.grace);
        self.nodes.iter().filter(with).count() * 3 > members
    }

    fn lives(&self, store: StoreId) -> bool {
        self.node(store).is_some_and(|n| n.presence == Presence::Live)
    }

    /// Whether it only votes. One that became a witness just when it was given a copy does not keep it.
    fn is_witness(&self, store: StoreId) -> bool {
        self.node(store).is_some_and(|n| n.candidate.witness)
    }

    fn region(&self, store: StoreId) -> Option<&Name> {
        self.node(store).map(|n| &n.candidate.region)
    }

    /// What is to be changed about this volume first, if anything.
    #[must_use]
    pub fn mend(&self, volume: &Kept<'_>) -> Option<(Repair, Due)> {
        self.next_change(volume, &Limits::default())
    }

    /// The same under marks and placement rules.
    #[doc(hidden)]
    pub fn next_change(&self, volume: &Kept<'_>, limits: &Limits) -> Option<(Repair, Due)> {
        // The map tells of a node that was removed for ever. One that it does not know is too new.
        if volume.replicas.iter().chain(volume.voters).any(|s| self.node(*s).is_none()) {
            return None;
        }
        match (self.replicas(volume, limits), self.voters(volume).filter(|_| !limits.votes_alone)) {
            (Some((mend, Due::Now)), _) | (_, Some((mend, Due::Now))) => Some((mend, Due::Now)),
            (copies, votes) => copies.or(votes),
        }
    }

    fn replicas(&self, volume: &Kept<'_>, limits: &Limits) -> Option<(Repair, Due)> {
        let home = self.region(volume.master)?;
        let is_here = |s: &StoreId| self.region(*s) == Some(home);
        let kept = volume.replicas.iter().copied();
        let kept = kept.filter(|s| self.keeps(*s, self.grace) && !self.is_witness(*s));
        let (leaving, staying): (Vec<StoreId>, Vec<StoreId>) =
            kept.partition(|s| *s != volume.master && self.leaves(*s, limits));
        let (here, there): (Vec<StoreId>, Vec<StoreId>) =
            staying.iter().copied().partition(is_here);
        let wanted_here = usize::from(volume.policy.local_replicas) + 1;
        let wanted_there = usize::from(volume.policy.remote_replicas);
        let missing = here.len() + there.len() < wanted_here + wanted_there;
        let members = self.nodes.iter().filter(|node| node.presence != Presence::Removed);
        let one_region = is_one_region(members.map(|node| &node.candidate));
        let added = (here.len() < wanted_here || (one_region && missing))
            .then(|| self.best(volume, limits, |n| n.candidate.region == *home))
            .flatten()
            .or_else(|| {
                (there.len() < wanted_there)
                    .then(|| self.best(volume, limits, |n| n.candidate.region != *home))
                    .flatten()
            });
        if let Some(store) = added {
            let mut replicas = volume.replicas.to_vec();
            replicas.push(store);
            let is_first_remote = there.is_empty() && !is_here(&store);
            return Some((
                Repair::Replicas(replicas),
                if missing || is_first_remote { Due::Now } else { Due::Later },
            ));
        }
        // One is taken out only while all that are kept without it are whole.
        let without = |gone: StoreId, due| {
            let whole = |s: &StoreId| {
                *s == volume.master || *s == gone || (self.lives(*s) && volume.whole.contains(s))
            };
            here.iter().chain(&there).all(whole).then(|| {
                let left = volume.replicas.iter().copied().filter(|s| *s != gone).collect();
                (Repair::Replicas(left), due)
            })
        };
        let is_replaced = |s: &&StoreId| {
            if is_here(s) { here.len() >= wanted_here } else { there.len() >= wanted_there }
        };
        if let Some(change) = leaving.iter().find(is_replaced).and_then(|s| without(*s, Due::Now)) {
            return Some(change);
        }
        if let Some(lost) =
            volume.replicas.iter().find(|s| !staying.contains(s) && !leaving.contains(s))
        {
            let removed = self.node(*lost).is_none_or(|n| n.presence == Presence::Removed);
            if removed || self.is_witness(*lost) {
                let left = volume.replicas.iter().copied().filter(|s| s != lost).collect();
                return Some((Repair::Replicas(left), Due::Now));
            }
            return if missing { None } else { without(*lost, Due::Now) };
        }
        let surplus = |held: &[StoreId], wanted: usize| {
            (held.len() > wanted).then(|| self.most_dispensable(volume, limits, held)).flatten()
        };
        // Local replicas stand in for remote ones until those exist.
        let kept_here = wanted_here + wanted_there.saturating_sub(there.len());
        let surplus = surplus(&here, kept_here).or_else(|| surplus(&there, wanted_there))?;
        without(surplus, Due::Later)
    }

    /// The live node without a copy that is best to hold one: on storage of the master's kind, for
    /// another can't read what it sends.
    fn best(
        &self,
        volume: &Kept<'_>,
        limits: &Limits,
        fits: impl Fn(&Node) -> bool,
    ) -> Option<StoreId> {
        let holders: Vec<&Candidate> = volume
            .replicas
            .iter()
            .filter(|s| self.keeps(**s, self.grace))
            .filter_map(|s| self.node(*s).map(|n| &n.candidate))
            .collect();
        let mut needs = Needs::new(limits.rules.clone(), volume.contained);
        needs.project.clone_from(&limits.project);
        needs.storage.clone_from(&self.node(volume.master)?.candidate.storage);
        limits
            .siblings
            .iter()
            .filter_map(|store| self.host(*store))
            .for_each(|host| needs.add_sibling(host));
        let is_open = |node: &Node| {
            node.presence == Presence::Live
                && fits(node)
                && node.room.is_none_or(|room| room / ROOM_FOR >= volume.bytes)
                && !volume.replicas.contains(&node.candidate.store)
        };
        let open = self.nodes.iter().zip(&self.hosts).filter(|(node, _)| is_open(node));
        let open = open.map(|(_, host)| host);
        let is_favoured = |it: &&Host| {
            limits.replacement.is_some_and(|(_, to)| to == it.store())
                && eligible(it, &needs, Role::Replica).is_ok()
        };
        let chosen = open.clone().find(is_favoured).or_else(|| {
            let equals = suitable(open, &needs, &holders);
            // A project's volumes choose at the same time, and counts would lead them apart.
            if let Some([first, _, ..]) =
                limits.project.as_ref().map(|project| &project.volumes[..])
            {
                return equals
                    .into_iter()
                    .min_by_key(|host| weight(first.as_bytes(), host.store()));
            }
            match limits.volume {
                Some(id) => emptier_of_two(equals, id),
                None => emptiest(equals),
            }
        });
        chosen.map(Host::store)
    }

    /// Of these copies, the one to do without: one that is away, one that is not whole, one in a
    /// region or zone with others, one beside a sibling, one apart from its project, one that does not vote.
    fn most_dispensable(
        &self,
        volume: &Kept<'_>,
        limits: &Limits,
        held: &[StoreId],
    ) -> Option<StoreId> {
        let nodes: Vec<&Candidate> =
            held.iter().filter_map(|s| self.node(*s).map(|n| &n.candidate)).collect();
        let crowd = |s: &StoreId| {
            self.node(*s).map_or((0, 0), |n| {
                let region = nodes.iter().filter(|other| other.region == n.candidate.region);
                (region.count(), in_zone(&n.candidate, &nodes))
            })
        };
        let key = |s: &StoreId| {
            let whole = volume.whole.contains(s);
            (
                !self.lives(*s),
                !whole,
                crowd(s),
                limits.siblings.contains(s),
                Reverse(limits.project.as_ref().map(|project| project.held_by(*s))),
                !volume.voters.contains(s),
                *s,
            )
        };
        held.iter().copied().filter(|s| *s != volume.master).max_by_key(key)
    }

    fn voters(&self, volume: &Kept<'_>) -> Option<(Repair, Due)> {
        let grace = self.grace / VOTES_SOONER;
        let votes = |s: StoreId| volume.voters.contains(&s);
        // A node that is away may keep its vote and is given none.
        let nodes: Vec<Candidate> = self
            .nodes
            .iter()
            .filter(|n| {
                let store = n.candidate.store;
                n.presence == Presence::Live || (votes(store) && self.keeps(store, grace))
            })
            .map(|n| n.candidate.clone())
            .collect();
        let mut copies = vec![volume.master];
        let able = |s: &StoreId| volume.whole.contains(s) || votes(*s);
        copies.extend(volume.replicas.iter().filter(|s| **s != volume.master && able(s)));
        // A marked node gets or keeps a vote only if the volume could not fail over otherwise. One that is
        // drained for removal keeps it for as long as it has a replica.
        let marked = self.hosts.iter().filter(|it| !it.availability.is_active());
        let marks: BTreeMap<_, _> = marked.map(|it| (it.store(), it.availability)).collect();
        let may_vote = |s: StoreId| match marks.get(&s) {
            None => true,
            Some(Availability::Retired) => votes(s) && volume.replicas.contains(&s),
            Some(_) => votes(s),
        };
        let among = |may_vote: &dyn Fn(StoreId) -> bool| {
            let open = nodes.iter().filter(|n| n.store == volume.master || may_vote(n.store));
            let open: Vec<Candidate> = open.cloned().collect();
            choose_voters(&copies, &open, volume.voters).filter(|it| it.len() >= MIN_VOTERS)
        };
        let stays = |s| may_vote(s) || marks.get(&s) != Some(&Availability::Retired);
        let wanted = among(&may_vote).or_else(|| among(&stays));
        let wanted = wanted.or_else(|| choose_voters(&copies, &nodes, volume.voters))?;
        if wanted[..] == *volume.voters {
            return None;
        }
        let removed = |s: &StoreId| self.node(*s).is_none_or(|n| n.presence == Presence::Removed);
        // One that is away may come back when the master is gone, and then they need its vote.
        if wanted.len() == 1 && volume.voters.len() > 1 && !volume.voters.iter().any(removed) {
            return None;
        }
        let lost = volume.voters.iter().any(|s| nodes.iter().all(|n| n.store != *s));
        let more = wanted.len() > volume.voters.len();
        let retires = volume.voters.iter().any(|s| !may_vote(*s) && !wanted.contains(s));
        let due =
            if lost || more || retires || !votes(volume.master) { Due::Now } else { Due::Later };
        Some((Repair::Voters(wanted), due))
    }
}

#[cfg(test)]
mod tests;
