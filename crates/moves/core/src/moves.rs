//! Plans moves of volumes with their services: those that a drain or a constraint requires, returns
//! after a drain, and levelling on request. Pure. Each planned move is applied to the [`Cluster`], so
//! later ones take it into account.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use flocker_base::{Name, StoreId, VolumeId};
use flocker_model::{Availability, NodeAttribute, PlacementRules};

mod level;

use crate::colocation::Colocation;
use crate::eligibility::{Host, Needs, Refusal, Role, eligible, refusals, score};

/// What moves as one: a volume with its services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unit {
    pub volume: VolumeId,
    /// The name of one of its services; the volume's if it has none.
    pub name: Name,
    pub has_services: bool,
    pub master: StoreId,
    pub replicas: Vec<StoreId>,
    pub rules: PlacementRules,
    pub container: bool,
    /// The set that its service is in, or the first member of its ensemble.
    pub set: Option<Name>,
    /// Whether a service keeps data in a path of its node.
    pub pinned: bool,
    /// The node that it was drained from.
    pub home: Option<StoreId>,
    /// Nodes to which a move has failed. Others are tried first.
    pub avoid: BTreeSet<StoreId>,
    /// The project that it shares a node with.
    pub project: Option<Arc<Colocation>>,
}

impl Unit {
    fn is_with(&self, other: &Self) -> bool {
        self.project
            .as_ref()
            .zip(other.project.as_ref())
            .is_some_and(|(own, theirs)| own.name == theirs.name)
    }
}

/// A move of one of the cluster's units.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relocation {
    pub unit: usize,
    pub from: StoreId,
    pub to: StoreId,
    pub has_replica: bool,
    pub reason: String,
}

/// The nodes and what they run.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    pub hosts: Vec<Host>,
    pub units: Vec<Unit>,
}

impl Cluster {
    pub fn host(&self, store: StoreId) -> Option<&Host> {
        self.hosts.iter().find(|it| it.store() == store)
    }

    pub fn needs(&self, unit: &Unit) -> Needs {
        let mut needs = Needs::new(unit.rules.clone(), unit.container);
        needs.storage = self.host(unit.master).and_then(|it| it.candidate.storage.clone());
        if unit.set.is_some() {
            needs.rules.spread.push(NodeAttribute::Zone);
            let others =
                self.units.iter().filter(|it| it.set == unit.set && it.volume != unit.volume);
            others.filter_map(|it| self.host(it.master)).for_each(|it| needs.add_sibling(it));
        }
        needs
    }

    /// The best other node for a unit among those that `filter` accepts, or why there is none.
    pub fn target(&self, unit: &Unit, filter: impl Fn(&Host) -> bool) -> Result<&Host, String> {
        if unit.pinned {
            return Err("it stores data in a host path".to_owned());
        }
        let (needs, from) = (self.needs(unit), self.host(unit.master));
        let others = || self.hosts.iter().filter(|it| it.store() != unit.master && filter(it));
        let masters: Vec<StoreId> = self
            .units
            .iter()
            .filter(|other| other.is_with(unit))
            .map(|other| other.master)
            .collect();
        let best =
            others().filter(|it| eligible(it, &needs, Role::Service).is_ok()).min_by_key(|it| {
                let (node, store) = (&it.candidate, it.store());
                let is_far = from.is_some_and(|from| from.candidate.region != node.region);
                let needs_copy = !unit.replicas.contains(&store);
                (
                    unit.avoid.contains(&store),
                    score(it, &needs),
                    is_far,
                    unit.project.as_ref().map(|project| {
                        (project.rank(it, &masters), Reverse(project.held_by(store)))
                    }),
                    needs_copy,
                    node.load,
                    store,
                )
            });
        best.ok_or_else(|| match others().next() {
            Some(_) => refusals(others(), &needs),
            None => "there is no other node".to_owned(),
        })
    }

    /// Counts a unit as being on another node.
    pub fn relocate(&mut self, index: usize, to: StoreId, reason: String) -> Relocation {
        let unit = &mut self.units[index];
        let (from, reserves) = (std::mem::replace(&mut unit.master, to), unit.rules.reserves);
        for host in &mut self.hosts {
            if host.store() == from {
                host.candidate.load = host.candidate.load.saturating_sub(1);
                host.reserved = host.reserved.minus(reserves);
            }
            if host.store() == to {
                host.candidate.load += 1;
                host.reserved = host.reserved.plus(reserves);
            }
        }
        Relocation { unit: index, from, to, has_replica: unit.replicas.contains(&to), reason }
    }

    /// The member of a unit's set that must leave another node before this one moves. So the masters
    /// move one member at a time, and each sees where the last went.
    pub fn goes_first(&self, index: usize) -> Option<&Unit> {
        let unit = &self.units[index];
        let leaves = |it: &Unit| {
            let host = self.host(it.master).filter(|host| host.obstacle.is_none());
            host.is_some_and(|host| must_leave(host, &it.rules).is_some())
                && self.target(it, |_| true).is_ok()
        };
        let mut members = self.units.iter().filter(|it| it.set.is_some() && it.set == unit.set);
        members.find(|it| it.volume < unit.volume && it.master != unit.master && leaves(it))
    }

    /// The move that a unit makes without being asked, if any. An error says why one that must move
    /// cannot; it then stays where it is.
    pub fn required(&mut self, index: usize) -> Result<Option<Relocation>, String> {
        let unit = &self.units[index];
        let Some(from) = self.host(unit.master) else { return Ok(None) };
        let refusal = must_leave(from, &unit.rules);
        if let Some(home) = unit.home.filter(|it| refusal.is_none() || !unit.avoid.contains(it))
            && let Ok(home) = self.target(unit, |it| it.store() == home)
        {
            let (to, reason) = (home.store(), format!("{} is no longer drained", home.name));
            return Ok(Some(self.relocate(index, to, reason)));
        }
        let Some(refusal) = refusal else { return Ok(None) };
        let reason = format!("{} {refusal}", from.name);
        let to = self.target(unit, |_| true)?.store();
        Ok(Some(self.relocate(index, to, reason)))
    }

    /// A unit with the others of its project on the same node. They move together if they can.
    pub(crate) fn party(&self, index: usize) -> Vec<usize> {
        let unit = &self.units[index];
        if unit.project.is_none() {
            return vec![index];
        }
        let is_beside = |other: &Unit| other.master == unit.master && other.is_with(unit);
        (0..self.units.len()).filter(|other| is_beside(&self.units[*other])).collect()
    }

    /// Whether a unit can go to a node that suits its own rules no worse than its present one.
    pub fn suits(&self, unit: &Unit, to: &Host) -> bool {
        let needs = self.needs(unit);
        !unit.pinned
            && eligible(to, &needs, Role::Service).is_ok()
            && self.host(unit.master).is_some_and(|from| score(to, &needs) <= score(from, &needs))
    }

    /// The same for a whole party, whose stateless services must be able to follow.
    pub(crate) fn suits_all(&self, party: &[usize], from: &Host, to: &Host) -> bool {
        party.iter().map(|index| &self.units[*index]).all(|unit| {
            self.suits(unit, to)
                && unit.project.as_ref().is_none_or(|project| {
                    to.mismatches(&project.rules) <= from.mismatches(&project.rules)
                        && to.fits(project.rules.reserves).is_ok()
                })
        })
    }

    /// How many of these units have no replica on a node.
    pub fn copies(&self, units: &[usize], to: StoreId) -> usize {
        units.iter().filter(|index| !self.units[**index].replicas.contains(&to)).count()
    }
}

/// Why a service must leave its node, if it must.
pub fn must_leave(host: &Host, rules: &PlacementRules) -> Option<Refusal> {
    let is_drained = host.availability >= Availability::Drained;
    if host.has_lost_pool {
        return Some(Refusal::LostPool);
    }
    host.can_run(rules).err().or_else(|| is_drained.then_some(Refusal::Marked(host.availability)))
}

#[cfg(test)]
pub(crate) mod tests;
