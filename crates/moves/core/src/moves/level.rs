//! Plans the moves of `flocker rebalance`. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use flocker_base::{Name, StoreId};
use flocker_model::RebalanceMode;

use super::{Cluster, Relocation, Unit};
use crate::eligibility::{Host, score};

impl Cluster {
    /// The moves that put services on the nodes that they prefer, bring projects together, and then even out the number of
    /// volumes with services within each region. No unit moves twice.
    pub fn level(&mut self) -> Vec<Relocation> {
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
        moves.extend(self.gather(&free));
        let mut sources: Vec<usize> = (0..self.hosts.len()).collect();
        loop {
            sources.sort_by_key(|it| (Reverse(self.hosts[*it].candidate.load), *it));
            let next = sources.iter().find_map(|it| self.lighten(&self.hosts[*it], &free));
            let Some((party, to, reason)) = next else { return merged(moves) };
            moves.extend(party.into_iter().map(|index| self.relocate(index, to, reason.clone())));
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
            format!("{} runs {a} more of its set and {} runs {b}", from.name, to.name)
        } else if there.unmet < here.unmet {
            let (a, b) = (all - there.unmet, all - here.unmet);
            format!(
                "{} matches {a} of its {all} preference(s) and {} matches {b}",
                to.name, from.name
            )
        } else {
            format!("its set is spread more evenly with an instance on {}", to.name)
        };
        Some((to.store(), reason))
    }

    /// Brings each project's units to the one of their nodes that can take most of them.
    fn gather(&mut self, free: &BTreeSet<usize>) -> Vec<Relocation> {
        let mut projects: BTreeMap<Name, Vec<usize>> = BTreeMap::new();
        for (index, unit) in self.units.iter().enumerate() {
            if let Some(project) = &unit.project {
                projects.entry(project.name.clone()).or_default().push(index);
            }
        }
        let mut moves = Vec::new();
        for (project, units) in projects {
            let options = units.iter().filter_map(|index| {
                let unit = &self.units[*index];
                let host = self.host(unit.master)?;
                let present =
                    units.iter().filter(|other| self.units[**other].master == unit.master).count();
                let joining =
                    self.joining(units.iter().copied().filter(|other| free.contains(other)), host);
                let cost = (
                    !joining.is_empty(),
                    host.mismatches(&unit.project.as_ref()?.rules),
                    self.copies(&joining, unit.master),
                    host.candidate.load + joining.len(),
                );
                Some((Reverse(present + joining.len()), cost, unit.master, joining))
            });
            let Some((.., to, joining)) = options.min() else { continue };
            for index in joining {
                moves.push(self.relocate(
                    index,
                    to,
                    format!("it joins the rest of project {project}"),
                ));
            }
        }
        moves
    }

    /// Those of the units that can come to a node, as far as it has room.
    fn joining(&self, units: impl Iterator<Item = usize>, to: &Host) -> Vec<usize> {
        let mut host = to.clone();
        let mut joining = Vec::new();
        for index in units {
            let unit = &self.units[index];
            if unit.master != host.store() && self.suits(unit, &host) {
                host.reserved = host.reserved.plus(unit.rules.reserves);
                joining.push(index);
            }
        }
        joining
    }

    /// A party of this node for the least loaded node of its region, if that narrows their difference.
    fn lighten(
        &self,
        from: &Host,
        free: &BTreeSet<usize>,
    ) -> Option<(Vec<usize>, StoreId, String)> {
        let load = from.candidate.load;
        let is_lighter = |host: &&Host| {
            host.candidate.region == from.candidate.region && host.candidate.load + 2 <= load
        };
        let lighter: Vec<&Host> = self.hosts.iter().filter(is_lighter).collect();
        let own = free
            .iter()
            .filter(|index| !lighter.is_empty() && self.units[**index].master == from.store());
        let parties = own
            .map(|index| self.party(*index))
            .filter(|party| party.iter().all(|index| free.contains(index)));
        let best_of = |party: Vec<usize>| {
            let (fewer, copies, to) = lighter
                .iter()
                .filter(|host| {
                    host.candidate.load + party.len() < load && self.suits_all(&party, from, host)
                })
                .map(|host| (host.candidate.load, self.copies(&party, host.store()), host.store()))
                .min()?;
            Some((fewer, copies, party, to))
        };
        let (fewer, _, party, to) = parties.filter_map(best_of).min()?;
        let reason = format!(
            "{} is master of {load} volumes with services, {} of {fewer}",
            from.name,
            self.host(to)?.name
        );
        Some((party, to, reason))
    }
}

/// Replaces each unit's steps with one move to where it ends up.
fn merged(steps: Vec<Relocation>) -> Vec<Relocation> {
    let mut moves: Vec<Relocation> = Vec::new();
    for mut step in steps {
        if let Some(earlier) = moves.iter().position(|other| other.unit == step.unit) {
            step.from = moves.remove(earlier).from;
        }
        moves.extend((step.from != step.to).then_some(step));
    }
    moves
}
