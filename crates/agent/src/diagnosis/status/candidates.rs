//! Predicts the election that would follow the loss of a volume's master, from the nodes' reports.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_base::{StoreId, WallTime};
use flocker_gossip::lease::{Stamp, exceeds_lag_limit};
use flocker_gossip::model::{VolumeSpec, VoterConfig};
use flocker_placement::takeover::{
    Contender, Freshness, NodeCondition, Obstacle, Occasion, VolumeCondition, can_take_over,
};

use super::Sources;
use crate::rpc::{CopyReport, Report};

/// One volume's election without its master.
pub(super) struct Election<'a> {
    pub(super) sources: &'a Sources,
    pub(super) volume: &'a VolumeSpec,
    pub(super) voters: &'a VoterConfig,
    /// The master, or the last one if there is none.
    pub(super) master: StoreId,
}

impl Election<'_> {
    /// The voters other than the master that can vote.
    pub(super) fn voting(&self) -> BTreeSet<StoreId> {
        let votes = |store: &StoreId| {
            let report = self.sources.reports.get(store);
            *store != self.master
                && self.sources.lives(*store)
                && report.is_none_or(|report| condition(report).votes())
        };
        self.voters.members().into_iter().filter(votes).collect()
    }

    /// Whether the replica on this node would take over.
    pub(super) fn judge(&self, store: StoreId) -> Result<(), Obstacle> {
        let report = self.sources.reports.get(&store).filter(|_| self.sources.lives(store));
        let is_told = self.copy(store).is_some() || self.sources.has_told_all(store);
        let node = report.filter(|_| is_told).map(condition);
        let mut votes = self.voting();
        votes.retain(|voter| {
            self.is_linked(store, *voter, |it, to| it.no_control_link.contains(to))
        });
        // A voter with a fresher replica votes only once the candidate has fetched that.
        let freshest = votes.iter().copied().rev().max_by_key(|voter| self.snapshot(*voter));
        let source = freshest.filter(|from| {
            let is_fresher = self.snapshot(*from) > self.snapshot(store);
            is_fresher && self.snapshot(store).is_some() && self.can_fetch(store, *from)
        });
        let source = source.unwrap_or(store);
        let head = |store| self.snapshot(store).map(|stamp| stamp.head);
        votes.retain(|voter| head(*voter) <= head(source));
        let contender = Contender {
            node: node.as_ref(),
            volume: &self.volume_condition(store, node.as_ref()),
            freshness: self.freshness(source),
            in_masters_region: self.sources.region(store) == self.sources.region(self.master),
            votes: Some((self.voters, &votes)),
        };
        can_take_over(&contender, Occasion::Failover(self.volume.policy.failover))
    }

    /// Whether the master's last attempt to replicate to this node failed.
    pub(super) fn replication_fails(&self, store: StoreId) -> bool {
        let mut replicas = self.copy(self.master).into_iter().flat_map(|copy| &copy.replicas);
        replicas.any(|replica| replica.store == store && replica.error.is_some())
    }

    fn copy(&self, store: StoreId) -> Option<&CopyReport> {
        let copies = &self.sources.reports.get(&store)?.copies;
        copies.get(copies.binary_search_by_key(&self.volume.id, |copy| copy.volume).ok()?)
    }

    /// Release 0.1.0 does not report when a snapshot was taken, so it counts as old.
    fn snapshot(&self, store: StoreId) -> Option<Stamp> {
        let copy = self.copy(store)?;
        let taken_at = copy.takeover.as_ref().map_or(WallTime::default(), |it| it.taken_at);
        Some(Stamp { head: copy.head?, taken_at })
    }

    /// Whether neither node reports its link to the other as broken.
    fn is_linked(
        &self,
        one: StoreId,
        other: StoreId,
        is_broken: impl Fn(&Report, &StoreId) -> bool,
    ) -> bool {
        let fails = |from, to| self.sources.reports.get(&from).is_some_and(|it| is_broken(it, &to));
        !fails(one, other) && !fails(other, one)
    }

    /// A replica that fails to receive from a master that it reaches would fail to fetch too. A
    /// detour through the master is lost with it.
    fn can_fetch(&self, store: StoreId, from: StoreId) -> bool {
        let is_broken = |report: &Report, to: &StoreId| {
            report.no_data_link.contains(to) || report.detours.get(to) == Some(&self.master)
        };
        let has_link = |peer| self.is_linked(store, peer, is_broken);
        has_link(from) && !(self.replication_fails(store) && has_link(self.master))
    }

    fn freshness(&self, store: StoreId) -> Freshness {
        let Some(snapshot) = self.snapshot(store) else { return Freshness::Empty };
        let limit = self.volume.policy.lag_limit;
        let is_lagging = match self.copy(self.master).filter(|copy| copy.takeover.is_none()) {
            // A master of release 0.1.0 reports no hint, only the lag of each replica.
            Some(master) => master.replicas.iter().any(|replica| {
                let is_beyond = replica.lag_ms.is_some_and(|it| Duration::from_millis(it) > limit);
                replica.store == store && replica.acked != master.head && is_beyond
            }),
            None => {
                let stores = self.voters.members().into_iter().chain([self.master]);
                let mut hints = stores.filter_map(|it| self.copy(it)?.takeover.as_ref()?.hint);
                hints.any(|hint| exceeds_lag_limit(hint, snapshot, limit))
            }
        };
        if is_lagging { Freshness::Lagging } else { Freshness::Fresh }
    }

    fn volume_condition(&self, store: StoreId, node: Option<&NodeCondition>) -> VolumeCondition {
        if let Some(reported) = self.copy(store).and_then(|copy| copy.takeover.as_ref()) {
            return reported.condition.clone();
        }
        let mut services = self.sources.services.iter().filter(|it| !it.stopped);
        let needs_docker = node.is_some_and(|node| node.docker_down)
            && services.any(|it| {
                it.volume_id() == Some(self.volume.id) && it.engine.container().is_some()
            });
        VolumeCondition { needs_docker, ..VolumeCondition::default() }
    }
}

/// A node's condition. Release 0.1.0 reports only parts of it.
fn condition(report: &Report) -> NodeCondition {
    report.condition.clone().unwrap_or_else(|| NodeCondition {
        restored: report.condemned,
        disk_full: report.disk_full,
        docker_down: report.docker_lost,
        ..NodeCondition::default()
    })
}

#[cfg(test)]
mod tests;
