//! Retention, the copying of history and the choice by time, together: a volume is written at random times for 60 days
//! and loses every node that it began with. A restore of any moment must give what the retention settings promise.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_base::{Epoch, Head, Name, StoreId, VolumeId, WallTime};
use flocker_replicate::{Destination, Retention, Rule, Scale, SnapshotInfo};
use proptest::prelude::*;

use super::survey::{Facts, Survey};
use crate::catalog::selector::{Catalog, Known, choose};
use crate::rpc::Inventory;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const START: u64 = 1_800_000_000_000;
const END: u64 = START + 60 * DAY;

/// A write, and the time until the next.
#[derive(Clone, Debug)]
struct Write {
    /// Whether each replica is quick enough to get its snapshot before the next one.
    reaches: [bool; 2],
    /// Whether each node prunes before the next one.
    prunes: [bool; 3],
    pause: u64,
}

struct Cluster {
    /// The spans of `keep-all`, `keep-hourly` and `keep-daily`.
    keep: [u64; 3],
    now: u64,
    epoch: u64,
    /// Each node's line. The first node is the master.
    nodes: BTreeMap<StoreId, Vec<SnapshotInfo>>,
    /// Every state that the volume has had.
    truth: Vec<SnapshotInfo>,
}

impl Cluster {
    fn new(keep: [u64; 3]) -> Self {
        let nodes = (1..=3).map(|id| (StoreId::from_bytes([id; 16]), Vec::new())).collect();
        Self { keep, now: START, epoch: 1, nodes, truth: Vec::new() }
    }

    fn scale(&self) -> Scale {
        let [all, hourly, daily] = self.keep.map(Duration::from_millis);
        Scale { all, hourly, daily }
    }

    fn retention(&self) -> Retention {
        let rule = Rule::Scale(self.scale(), WallTime::from_millis(self.now));
        Retention { rule, pinned: BTreeMap::new() }
    }

    fn write(&mut self, write: &Write) {
        let seq = self.truth.len() as u64 + 1;
        let snapshot = SnapshotInfo {
            volume: VolumeId::from_bytes([1; 16]),
            head: Head::new(Epoch::new(0, self.epoch), seq),
            guid: u128::from(seq).to_be_bytes(),
            parent: self.truth.last().map(|parent| parent.guid),
            taken_at: WallTime::from_millis(self.now),
            bytes: 0,
            files: 0,
        };
        let is_quiet = write.pause >= MINUTE;
        for (line, reaches) in self.nodes.values_mut().zip([true].iter().chain(&write.reaches)) {
            if *reaches || is_quiet {
                line.push(snapshot.clone());
            }
        }
        self.truth.push(snapshot);
        self.now += write.pause;
        self.prune(write.prunes);
        if is_quiet {
            self.copy_history();
        }
    }

    fn prune(&mut self, on: [bool; 3]) {
        let retention = self.retention();
        for (line, _) in self.nodes.values_mut().zip(on).filter(|(_, prunes)| *prunes) {
            let doomed = retention.doomed(line, &retention.pinned, &[]);
            line.retain(|snapshot| !doomed.contains(&snapshot.guid));
        }
    }

    fn copy_history(&mut self) {
        let epochs = self.truth.chunk_by(|a, b| a.head.epoch == b.head.epoch);
        let ends: Vec<_> = epochs.filter_map(<[_]>::last).map(SnapshotInfo::ancestor).collect();
        let inventories = self.nodes.iter().map(|(node, line)| {
            let snapshots = line.clone();
            (*node, Inventory { snapshots, epoch_ends: ends.clone(), ..Inventory::default() })
        });
        let facts = Facts {
            master: *self.nodes.keys().next().expect("there are three nodes"),
            replicas: self.nodes.keys().copied().collect(),
            leaving: [].into(),
            deletions: Vec::new(),
            names: Vec::new(),
        };
        let retention = self.retention();
        let expired = |line: &[SnapshotInfo]| Some(retention.doomed(line, &retention.pinned, &[]));
        let survey = Survey::new(inventories.collect(), facts, expired);
        for (node, line) in &mut self.nodes {
            for copy in survey.missing(*node) {
                assert!(matches!(copy.to, Destination::Line), "nothing has left the history");
                line.push(copy.snapshot);
            }
            line.sort_by_key(|snapshot| snapshot.head);
            line.dedup();
        }
    }

    /// The master dies, a replica takes over, and an empty node replaces the dead one.
    fn lose_master(&mut self) {
        self.nodes.pop_first();
        self.epoch += 1;
        let last = self.nodes.keys().next_back().expect("two nodes are left");
        let added = StoreId::from_bytes([last.as_bytes()[0] + 1; 16]);
        self.nodes.insert(added, self.truth.last().cloned().into_iter().collect());
        self.copy_history();
    }

    fn catalog(&self) -> Catalog {
        let held = self.nodes.values().flatten().map(|snapshot| (snapshot.head, snapshot));
        let known = |info: &SnapshotInfo| Known { info: info.clone(), nodes: vec![], branch: None };
        let line = held.collect::<BTreeMap<_, _>>().into_values().map(known).collect();
        Catalog { line, scale: self.scale(), ..Catalog::default() }
    }

    fn state_at(&self, moment: u64) -> Option<Head> {
        let count = self.truth.partition_point(|it| it.taken_at.as_millis() <= moment);
        self.truth[..count].last().map(|snapshot| snapshot.head)
    }

    /// The oldest state that may stand for a moment, as the manual says.
    fn promised(&self, moment: u64) -> Option<Head> {
        let mut tiers = self.keep.into_iter().zip([1, HOUR, DAY]);
        let (_, step) = tiers.find(|(span, _)| self.now - moment <= *span)?;
        self.state_at(moment - moment % step)
    }

    /// Both sides of every moment at which the true state or the promise changes. Between those, nothing does.
    fn moments(&self) -> impl Iterator<Item = u64> {
        let writes = self.truth.iter().map(|snapshot| snapshot.taken_at.as_millis());
        let hours = (0..=self.keep[1] / HOUR + 1).map(|back| (self.now / HOUR - back) * HOUR);
        let days = (0..=61).map(|back| (self.now / DAY - back) * DAY);
        let limits = self.keep.into_iter().chain([0]).map(|span| self.now - span);
        let changes = writes.chain(hours).chain(days).chain(limits);
        changes.flat_map(|at| [at - 1, at]).filter(|at| *at <= self.now)
    }

    fn check_restores(&mut self) {
        self.prune([true; 3]);
        let catalog = self.catalog();
        let volume = Name::new("data").expect("a name");
        for moment in self.moments() {
            let text = format!("{}ms ago", self.now - moment);
            let exact = self.state_at(moment);
            let promised = self.promised(moment);
            match choose(&text, &volume, &catalog, WallTime::from_millis(self.now)) {
                Err(error) => assert_eq!(promised, None, "{text}: {}", error.message),
                Ok((known, timing)) => {
                    let given = Some(known.info.head);
                    assert!((promised..=exact).contains(&given), "{text}: {given:?}, {promised:?}");
                    assert!(given == exact || timing.warning.is_some(), "{text}: in silence");
                    let is_too_old = self.now - moment > self.keep[2];
                    assert!(given == exact || !is_too_old, "{text}: older than what is kept");
                }
            }
        }
        let [_, hourly, daily] = self.keep;
        let recent = self.state_at(self.now - self.keep[0]);
        let older = catalog.line.iter().filter(|known| Some(known.info.head) < recent).count();
        let marks = hourly / HOUR + daily / DAY + 2;
        assert!(older as u64 <= 2 * marks, "{older} snapshots are kept for {marks} marks");
    }
}

fn writes() -> impl Strategy<Value = Vec<Write>> {
    let pause = prop_oneof![
        40 => 1000..MINUTE,
        30 => MINUTE..HOUR,
        15 => HOUR..DAY,
        1 => DAY..35 * DAY,
        // So that some writes fall on a full hour.
        5 => Just(HOUR),
    ];
    let write = (any::<[bool; 2]>(), any::<[bool; 3]>(), pause);
    let write = write.prop_map(|(reaches, prunes, pause)| Write { reaches, prunes, pause });
    prop::collection::vec(write, 1..400)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_restore_of_any_moment_gives_what_retention_promises(
        writes in writes(),
        keep in prop_oneof![
            Just([10 * MINUTE, DAY, 30 * DAY]),
            (MINUTE..3 * HOUR, 3 * HOUR..3 * DAY, 3 * DAY..50 * DAY).prop_map(<[u64; 3]>::from),
        ],
        mut failovers in prop::collection::vec(START..END, 3),
    ) {
        let mut cluster = Cluster::new(keep);
        let last = Write { reaches: [true; 2], prunes: [true; 3], pause: MINUTE };
        failovers.sort_unstable();
        let mut writes = writes.iter().cycle().take(600);
        for until in failovers.into_iter().chain([END]) {
            while let Some(write) = writes.next().filter(|write| cluster.now + write.pause < until) {
                cluster.write(write);
            }
            cluster.write(&last);
            cluster.check_restores();
            cluster.now = cluster.now.max(until);
            cluster.lose_master();
            cluster.check_restores();
        }
    }
}
