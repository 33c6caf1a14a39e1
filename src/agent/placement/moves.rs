//! Plans moves of volumes with their services: those that a drain or a constraint requires, returns
//! after a drain, and levelling on request. Pure. Each planned move is applied to the [`Cluster`], so
//! later ones take it into account.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use flocker_base::{Name, StoreId, VolumeId};
use flocker_gossip::model::{Availability, NodeAttribute, PlacementRules, RebalanceMode};

use super::eligibility::{Host, Needs, Refusal, Role, eligible, refusals, score};

/// What moves as one: a volume with its services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Unit {
    pub(crate) volume: VolumeId,
    /// The name of one of its services; the volume's if it has none.
    pub(crate) name: Name,
    pub(crate) has_services: bool,
    pub(crate) master: StoreId,
    pub(crate) replicas: Vec<StoreId>,
    pub(crate) rules: PlacementRules,
    pub(crate) container: bool,
    /// The set that its service is in, or the first member of its ensemble.
    pub(crate) set: Option<Name>,
    /// Whether a service keeps data in a path of its node.
    pub(crate) pinned: bool,
    /// The node that it was drained from.
    pub(crate) home: Option<StoreId>,
    /// Nodes to which a move has failed. Others are tried first.
    pub(crate) avoid: BTreeSet<StoreId>,
}

/// A move of one of the cluster's units.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Relocation {
    pub(crate) unit: usize,
    pub(crate) from: StoreId,
    pub(crate) to: StoreId,
    pub(crate) has_replica: bool,
    pub(crate) reason: String,
}

/// The nodes and what they run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cluster {
    pub(crate) hosts: Vec<Host>,
    pub(crate) units: Vec<Unit>,
}

impl Cluster {
    pub(crate) fn host(&self, store: StoreId) -> Option<&Host> {
        self.hosts.iter().find(|it| it.store() == store)
    }

    pub(crate) fn needs(&self, unit: &Unit) -> Needs {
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
    pub(crate) fn target(
        &self,
        unit: &Unit,
        filter: impl Fn(&Host) -> bool,
    ) -> Result<&Host, String> {
        if unit.pinned {
            return Err("it stores data in a host path".to_owned());
        }
        let (needs, from) = (self.needs(unit), self.host(unit.master));
        let others = || self.hosts.iter().filter(|it| it.store() != unit.master && filter(it));
        let best =
            others().filter(|it| eligible(it, &needs, Role::Service).is_ok()).min_by_key(|it| {
                let (node, store) = (&it.candidate, it.store());
                let is_far = from.is_some_and(|from| from.candidate.region != node.region);
                let needs_copy = !unit.replicas.contains(&store);
                (
                    unit.avoid.contains(&store),
                    score(it, &needs),
                    is_far,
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
    pub(crate) fn relocate(&mut self, index: usize, to: StoreId, reason: String) -> Relocation {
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
    pub(crate) fn goes_first(&self, index: usize) -> Option<&Unit> {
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
    pub(crate) fn required(&mut self, index: usize) -> Result<Option<Relocation>, String> {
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

    /// The moves that put services on the nodes that they prefer, and then even out the number of
    /// volumes with services within each region. No unit moves twice.
    pub(crate) fn level(&mut self) -> Vec<Relocation> {
        for host in &mut self.hosts {
            let own = self.units.iter().filter(|it| it.has_services && it.master == host.store());
            host.candidate.load = own.count();
        }
        let is_free = |it: &Unit| it.has_services && it.rules.rebalance != Some(RebalanceMode::Off);
        let is_up = |it: &Unit| self.host(it.master).is_some_and(|it| it.obstacle.is_none());
        let mut free: BTreeSet<usize> = (0..self.units.len()).collect();
        free.retain(|it| is_free(&self.units[*it]) && is_up(&self.units[*it]));
        let mut moves = Vec::new();
        let follows =
            |cluster: &Self, index: usize| !cluster.units[index].rules.region_of.is_empty();
        let mut order: Vec<usize> = free.iter().copied().collect();
        order.sort_by_key(|it| follows(self, *it));
        let mut has_left = BTreeSet::new();
        for index in order {
            let unit = &self.units[index];
            // Its preference still names the region that the other is leaving.
            if unit.rules.region_of.iter().any(|it| has_left.contains(it)) {
                continue;
            }
            if let Some((to, reason)) = self.better_node(unit) {
                if !follows(self, index) {
                    has_left.insert(unit.set.as_ref().unwrap_or(&unit.name).clone());
                }
                free.remove(&index);
                moves.push(self.relocate(index, to, reason));
            }
        }
        let mut sources: Vec<usize> = (0..self.hosts.len()).collect();
        loop {
            sources.sort_by_key(|it| (Reverse(self.hosts[*it].candidate.load), *it));
            let next = sources.iter().find_map(|it| self.lighten(&self.hosts[*it], &free));
            let Some((index, to, reason)) = next else { return moves };
            free.remove(&index);
            moves.push(self.relocate(index, to, reason));
        }
    }

    /// Where a unit goes if its node is overcommitted, or another one scores better.
    fn better_node(&self, unit: &Unit) -> Option<(StoreId, String)> {
        let (from, needs) = (self.host(unit.master)?, self.needs(unit));
        let without = Host { reserved: from.reserved.minus(unit.rules.reserves), ..from.clone() };
        if let Err(refusal) = without.fits(unit.rules.reserves) {
            let to = self.target(unit, |_| true).ok()?;
            return Some((to.store(), format!("{} {refusal}", from.name)));
        }
        let here = score(from, &needs);
        let to = self.target(unit, |it| score(it, &needs) < here).ok()?;
        let (there, all) = (score(to, &needs), unit.rules.prefer.len());
        let reason = if there.siblings < here.siblings {
            let (a, b) = (here.siblings, there.siblings);
            format!("{} runs {a} other member(s) of its set and {} runs {b}", from.name, to.name)
        } else if there.unmet < here.unmet {
            let (a, b) = (all - there.unmet, all - here.unmet);
            format!(
                "{} matches {a} of its {all} preference(s) and {} matches {b}",
                to.name, from.name
            )
        } else {
            format!("its set is spread more evenly with a member on {}", to.name)
        };
        Some((to.store(), reason))
    }

    /// A unit of this node for the least loaded node of its region that has at least two fewer.
    fn lighten(&self, from: &Host, free: &BTreeSet<usize>) -> Option<(usize, StoreId, String)> {
        let (region, load) = (&from.candidate.region, from.candidate.load);
        let is_lighter =
            |it: &&Host| it.candidate.region == *region && it.candidate.load + 2 <= load;
        let lighter: Vec<&Host> = self.hosts.iter().filter(is_lighter).collect();
        let own =
            free.iter().filter(|it| !lighter.is_empty() && self.units[**it].master == from.store());
        let best_of = |index: &usize| {
            let (unit, needs) = (&self.units[*index], self.needs(&self.units[*index]));
            let here = score(from, &needs);
            let suits = |it: &&&Host| {
                !unit.pinned
                    && eligible(it, &needs, Role::Service).is_ok()
                    && score(it, &needs) <= here
            };
            let key = |it: &&Host| {
                (it.candidate.load, !unit.replicas.contains(&it.store()), *index, it.store())
            };
            lighter.iter().filter(suits).map(key).min()
        };
        let (fewer, _, index, to) = own.filter_map(best_of).min()?;
        let (here, there) = (&from.name, &self.host(to)?.name);
        let reason =
            format!("{here} is master of {load} volumes with services, {there} of {fewer}");
        Some((index, to, reason))
    }
}

/// Why a service must leave its node, if it must.
pub(crate) fn must_leave(host: &Host, rules: &PlacementRules) -> Option<Refusal> {
    let is_drained = host.availability >= Availability::Drained;
    host.meets(rules).err().or_else(|| is_drained.then_some(Refusal::Marked(host.availability)))
}

#[cfg(test)]
pub(crate) mod tests;
