//! Compares what the nodes have of a volume: what a replica is to copy, and what would be lost with a node. Pure.
//!
//! Nothing counts that a user has deleted, or that retention lets go from the history of all nodes together.
//! Of a branch only the newest snapshot counts, because no command can name another.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use flocker_base::{Head, StoreId};
use flocker_records::history::{Deletion, Shortfall};
use flocker_replicate::{
    Ancestor, Destination, Guid, HistoryCopy, PREVIOUS_STORAGE, SnapshotInfo, passes_through,
    short_guid,
};

use crate::rpc::{BranchInventory, Inventory};

#[cfg(test)]
mod tests;

/// The most entries of a node's report. Only copies come first.
const MAX_SHORTFALLS: usize = 16;

/// What the map says about a volume.
#[derive(Clone, Debug)]
pub(super) struct Facts {
    pub(super) master: StoreId,
    /// The nodes of its placement, the master included.
    pub(super) replicas: BTreeSet<StoreId>,
    /// The nodes that are drained for removal, or removed.
    pub(super) leaving: BTreeSet<StoreId>,
    pub(super) deletions: Vec<Deletion>,
    /// The snapshots that users have named, alone or in a restore point.
    pub(super) names: Vec<(String, Guid)>,
}

/// What the nodes that answered have of one volume.
#[derive(Debug)]
pub struct Survey {
    holdings: BTreeMap<StoreId, Holding>,
    facts: Facts,
    /// `None` while the time is not proven. Everything is kept then, and little is copied.
    expired: Option<BTreeSet<Guid>>,
}

/// What one node has.
#[derive(Debug)]
struct Holding {
    /// Oldest first, with the snapshots on a previous storage.
    line: Vec<SnapshotInfo>,
    branches: Vec<BranchInventory>,
    /// What its line is known to descend from.
    lineage: Vec<Ancestor>,
    /// All its snapshots, those in branches included.
    held: HashSet<Guid>,
}

/// Something that a user has deleted, and that a node still has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Deleted {
    Snapshot(Guid),
    Branch(String),
}

impl Survey {
    /// `expired` applies the volume's retention to a line.
    pub(super) fn new(
        inventories: BTreeMap<StoreId, Inventory>,
        facts: Facts,
        expired: impl FnOnce(&[SnapshotInfo]) -> Option<BTreeSet<Guid>>,
    ) -> Self {
        let holdings = inventories.into_iter().map(|(node, it)| (node, Holding::new(it))).collect();
        let mut survey = Self { holdings, facts, expired: None };
        let mut union = BTreeMap::new();
        for holding in survey.holdings.values() {
            let kept = holding.line.iter().filter(|info| !survey.is_deleted(holding, info));
            union.extend(kept.map(|info| ((info.head, info.guid), info.clone())));
        }
        survey.expired = expired(&union.into_values().collect::<Vec<_>>());
        survey
    }

    /// Whether this node said what it has.
    pub fn has_answered(&self, node: StoreId) -> bool {
        self.holdings.contains_key(&node)
    }

    /// What only this node has, or only it and nodes that do not stay replicas, for people.
    pub fn only_copies(&self, node: StoreId) -> Vec<String> {
        let alone = self.shortfalls(node).into_iter().filter(|it| it.holders.is_empty());
        alone.map(|it| it.what).collect()
    }

    /// The snapshots that this node can do without: those on another replica, and its newest if the master's
    /// history has passed through that or a user has dropped it.
    pub(crate) fn dispensable(&self, node: StoreId) -> Vec<Guid> {
        let newest = self.holdings.get(&node).and_then(|holding| holding.line.last());
        let passed = newest.filter(|it| self.is_on_masters_line(it) || self.was_deleted(it));
        let elsewhere = self.other_replicas(node).flat_map(|(_, holding)| &holding.held);
        elsewhere.copied().chain(passed.map(|newest| newest.guid)).collect()
    }

    /// What this node's line is known to descend from.
    #[must_use]
    pub fn lineage(&self, node: StoreId) -> Vec<Ancestor> {
        self.holdings.get(&node).map(|holding| holding.lineage.clone()).unwrap_or_default()
    }

    /// What this node has, and some replica lacks. Current data is left to replication.
    pub(super) fn shortfalls(&self, node: StoreId) -> Vec<Shortfall> {
        let Some(own) = self.holdings.get(&node) else { return Vec::new() };
        let others: Vec<_> = self.other_replicas(node).collect();
        let shortfall = |info: &SnapshotInfo, what: String, is_branch: bool| {
            let has_it = |holding: &Holding| holding.held.contains(&info.guid);
            let holders: BTreeSet<_> =
                others.iter().filter(|(_, it)| has_it(it)).map(|(node, _)| *node).collect();
            let is_due = |it: &Holding| it.newest().is_some_and(|at| is_branch || at > info.head);
            let is_lacked = others.iter().any(|(_, it)| is_due(it) && !has_it(it));
            (holders.is_empty() || is_lacked).then_some(Shortfall { holders, what })
        };
        let replicated = others.iter().filter_map(|(_, it)| it.newest()).max().or(own.newest());
        let is_replica = self.facts.replicas.contains(&node);
        let mut all = BTreeSet::new();
        for info in self.kept_snapshots(node, own) {
            let is_named = self.facts.names.iter().any(|(_, guid)| *guid == info.guid);
            if !is_replica || is_named || Some(info.head) < replicated {
                all.extend(shortfall(info, self.describe(info), false));
            }
        }
        for branch in self.kept_branches(own) {
            all.extend(shortfall(&branch.tip, format!("branch {}", branch.name), true));
        }
        all.into_iter().take(MAX_SHORTFALLS).collect()
    }

    /// Whether this node is a replica that stays, and so is to have all of the history.
    pub(super) fn stays(&self, node: StoreId) -> bool {
        self.facts.replicas.contains(&node) && !self.facts.leaving.contains(&node)
    }

    /// The snapshots of this node that a stream may build on.
    pub(super) fn bases(&self, node: StoreId) -> Vec<Ancestor> {
        let line = self.holdings.get(&node).into_iter().flat_map(|holding| &holding.line);
        line.map(SnapshotInfo::ancestor).collect()
    }

    /// What this node lacks, once for each node that has it. It is nothing until the node follows the master.
    pub(super) fn missing(&self, node: StoreId) -> Vec<HistoryCopy> {
        let Some(own) = self.holdings.get(&node).filter(|_| self.stays(node)) else {
            return Vec::new();
        };
        if !self.follows_master(own) {
            return Vec::new();
        }
        let mut missing = Vec::new();
        for (from, theirs) in self.holdings.iter().filter(|(other, _)| **other != node) {
            if self.expired.is_none() && self.stays(*from) {
                continue;
            }
            let snapshots = self.missing_snapshots(own, *from, theirs);
            let branches = self
                .kept_branches(theirs)
                .filter(|branch| !own.held.contains(&branch.tip.guid))
                .map(|branch| (&branch.tip, own.destination_of(branch)));
            missing.extend(
                snapshots.into_iter().chain(branches).map(|(snapshot, to)| HistoryCopy {
                    snapshot: snapshot.clone(),
                    from: *from,
                    to,
                }),
            );
        }
        missing
    }

    /// Whether [`Self::missing`] says all that this node lacks.
    pub(super) fn is_ready(&self, node: StoreId) -> bool {
        let follows = self.holdings.get(&node).is_some_and(|own| self.follows_master(own));
        !self.stays(node) || (follows && self.expired.is_some())
    }

    /// What this node still has of what was deleted. The map alone destroys nothing: another replica must be without it.
    pub(super) fn deleted_on(&self, node: StoreId) -> Vec<Deleted> {
        let Some(own) = self.holdings.get(&node) else { return Vec::new() };
        let is_confirmed = |info: &SnapshotInfo| {
            self.other_replicas(node)
                .any(|(_, it)| it.newest().is_some() && !it.held.contains(&info.guid))
        };
        let branches = own.branches.iter().filter(|branch| {
            let is_deleted = if branch.name == PREVIOUS_STORAGE {
                self.is_storage_dropped(branch.tip.head)
            } else {
                self.was_deleted(&branch.tip)
            };
            is_deleted && is_confirmed(&branch.tip)
        });
        let snapshots = own.line.iter().filter(|info| {
            !own.is_on_previous_storage(info) && self.was_deleted(info) && is_confirmed(info)
        });
        let branches = branches.map(|branch| Deleted::Branch(branch.name.clone()));
        branches.chain(snapshots.map(|info| Deleted::Snapshot(info.guid))).collect()
    }

    fn missing_snapshots<'a>(
        &self,
        own: &Holding,
        from: StoreId,
        theirs: &'a Holding,
    ) -> Vec<(&'a SnapshotInfo, Destination)> {
        let shared = theirs.line.iter().rfind(|info| passes_through(&own.lineage, info));
        let shared = shared.map(|info| info.head);
        let is_place_taken = |head| own.line.binary_search_by_key(&head, |it| it.head).is_ok();
        let destination = |info: &SnapshotInfo| {
            if Some(info.head) <= shared && !is_place_taken(info.head) {
                return Some(Destination::Line);
            }
            // It has left the history. A replica makes a branch of that by itself, at its next stream.
            let tip = theirs.line.last().filter(|_| !self.facts.replicas.contains(&from))?;
            let epoch = tip.head.epoch.to_string().replace('.', "-");
            let name = format!("diverged-{epoch}-{}", short_guid(&tip.guid));
            Some(Destination::Branch { name, kept_at: tip.taken_at })
        };
        self.kept_snapshots(from, theirs)
            .filter(|info| !own.held.contains(&info.guid) && Some(info.head) <= own.newest())
            .filter_map(|info| Some((info, destination(info)?)))
            .collect()
    }

    /// The snapshots of a node's line that are worth keeping.
    fn kept_snapshots<'a>(
        &self,
        node: StoreId,
        holding: &'a Holding,
    ) -> impl Iterator<Item = &'a SnapshotInfo> {
        // A former master's last snapshot may have writes that were never replicated. Those do not expire.
        let unreplicated = holding.line.last().filter(|newest| {
            !self.facts.replicas.contains(&node) && !self.is_on_masters_line(newest)
        });
        // They were copied as one branch, and go with it.
        let is_dropped = self.has_answered(self.facts.master)
            && unreplicated.is_some_and(|newest| self.was_deleted(newest));
        holding.line.iter().filter(move |info| {
            if is_dropped && !self.is_on_masters_line(info) {
                return false;
            }
            let is_expired = self.expired.as_ref().is_some_and(|all| all.contains(&info.guid));
            let is_exempt = unreplicated == Some(*info) || holding.is_on_previous_storage(info);
            (is_exempt || !is_expired) && !self.is_deleted(holding, info)
        })
    }

    fn kept_branches<'a>(&self, holding: &'a Holding) -> impl Iterator<Item = &'a BranchInventory> {
        // The previous storage counts as part of the line. The other two last for the moment of a rollback, and
        // repeat a snapshot.
        let is_own_data =
            |name: &str| !name.starts_with(PREVIOUS_STORAGE) && !name.ends_with("-unfinished");
        holding
            .branches
            .iter()
            .filter(move |it| is_own_data(&it.name) && !self.was_deleted(&it.tip))
    }

    fn other_replicas(&self, node: StoreId) -> impl Iterator<Item = (StoreId, &Holding)> {
        let all = self.holdings.iter().map(|(other, holding)| (*other, holding));
        all.filter(move |(other, _)| *other != node && self.stays(*other))
    }

    fn follows_master(&self, holding: &Holding) -> bool {
        holding.line.last().is_some_and(|newest| self.is_on_masters_line(newest))
    }

    fn is_on_masters_line(&self, info: &SnapshotInfo) -> bool {
        let master = self.holdings.get(&self.facts.master);
        master.is_some_and(|master| passes_through(&master.lineage, info))
    }

    fn was_deleted(&self, info: &SnapshotInfo) -> bool {
        self.facts.deletions.iter().any(|deletion| deletion.snapshot == info.guid)
    }

    fn is_storage_dropped(&self, newest: Head) -> bool {
        self.facts.deletions.iter().any(|deletion| Some(newest) <= deletion.storage_until)
    }

    /// Whether a snapshot of this node's line was deleted, alone or with its storage.
    fn is_deleted(&self, holding: &Holding, info: &SnapshotInfo) -> bool {
        let storage = holding.previous_storage().filter(|newest| info.head <= *newest);
        self.was_deleted(info) || storage.is_some_and(|newest| self.is_storage_dropped(newest))
    }

    fn describe(&self, info: &SnapshotInfo) -> String {
        match self.facts.names.iter().find(|(_, guid)| *guid == info.guid) {
            Some((name, _)) => format!("snapshot {name}"),
            None => "earlier snapshots".to_owned(),
        }
    }
}

impl Holding {
    fn new(inventory: Inventory) -> Self {
        let Inventory { snapshots: mut line, branches, in_branches, epoch_ends, .. } = inventory;
        line.sort_by_key(|info| info.head);
        let tips = branches.iter().map(|branch| &branch.tip);
        let held = line.iter().chain(tips).map(|info| info.guid).chain(in_branches).collect();
        let lineage = line.iter().map(SnapshotInfo::ancestor).chain(epoch_ends).collect();
        Self { line, branches, lineage, held }
    }

    fn newest(&self) -> Option<Head> {
        self.line.last().map(|info| info.head)
    }

    /// The newest snapshot on the volume's previous storage, which retention does not prune.
    fn previous_storage(&self) -> Option<Head> {
        self.branches.iter().find(|it| it.name == PREVIOUS_STORAGE).map(|it| it.tip.head)
    }

    fn is_on_previous_storage(&self, info: &SnapshotInfo) -> bool {
        Some(info.head) <= self.previous_storage()
    }

    /// Where another node's branch goes here. It gets another name if an unrelated branch has its own.
    fn destination_of(&self, branch: &BranchInventory) -> Destination {
        let is_unrelated = |own: &BranchInventory| {
            own.name == branch.name && Some(own.tip.guid) != branch.tip.parent
        };
        let name = if self.branches.iter().any(is_unrelated) {
            format!("{}-{}", branch.name, short_guid(&branch.tip.guid))
        } else {
            branch.name.clone()
        };
        Destination::Branch { name, kept_at: branch.kept_at }
    }
}
