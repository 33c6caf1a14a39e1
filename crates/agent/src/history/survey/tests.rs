//! Node 1 is the master and node 2 a replica. Node 3 is neither.

use flocker_base::{Epoch, VolumeId, WallTime};

use super::*;

fn node(number: u8) -> StoreId {
    StoreId::from_bytes([number; 16])
}

/// The tens of its number are its epoch.
fn info(number: u8) -> SnapshotInfo {
    SnapshotInfo {
        volume: VolumeId::from_bytes([1; 16]),
        head: Head::new(Epoch::new(0, (number / 10).into()), (number % 10).into()),
        guid: [number; 16],
        parent: Some([number - 1; 16]),
        taken_at: WallTime::from_millis(number.into()),
        bytes: 0,
        files: 0,
    }
}

fn holding(line: &[u8], branches: &[(&str, u8)]) -> Inventory {
    let branch = |(name, tip): &(&str, u8)| BranchInventory {
        name: (*name).to_owned(),
        kept_at: WallTime::default(),
        snapshots: 1,
        tip: info(*tip),
    };
    Inventory {
        snapshots: line.iter().rev().copied().map(info).collect(),
        branches: branches.iter().map(branch).collect(),
        ..Inventory::default()
    }
}

fn facts() -> Facts {
    Facts {
        master: node(1),
        replicas: [node(1), node(2)].into(),
        leaving: BTreeSet::new(),
        deletions: Vec::new(),
        names: Vec::new(),
    }
}

fn deleting(number: u8, storage_until: Option<Head>) -> Facts {
    let deletion = Deletion { at: WallTime::default(), snapshot: [number; 16], storage_until };
    Facts { deletions: vec![deletion], ..facts() }
}

fn survey(holdings: &[Inventory], facts: Facts, expired: &[u8]) -> Survey {
    let inventories = (1..).map(node).zip(holdings.iter().cloned()).collect();
    Survey::new(inventories, facts, |_| Some(expired.iter().map(|it| [*it; 16]).collect()))
}

/// Each snapshot that a node lacks, with its branch.
fn missing(survey: &Survey, on: u8) -> Vec<String> {
    let show = |copy: HistoryCopy| match copy.to {
        Destination::Line => copy.snapshot.guid[0].to_string(),
        Destination::Branch { name, .. } => format!("{} in {name}", copy.snapshot.guid[0]),
    };
    survey.missing(node(on)).into_iter().map(show).collect()
}

const NONE: [&str; 0] = [];

#[test]
fn a_later_replica_gets_what_retention_keeps_and_leaves_current_data_to_replication() {
    let holdings = [holding(&[11, 12, 13, 14, 15], &[("before-1", 19)]), holding(&[14], &[])];
    let names = vec![("monday".to_owned(), [11; 16])];
    let survey = survey(&holdings, Facts { names, ..facts() }, &[12]);
    assert_eq!(missing(&survey, 2), ["11", "13", "19 in before-1"]);
    assert_eq!(
        survey.only_copies(node(1)),
        ["branch before-1", "earlier snapshots", "snapshot monday"]
    );
    assert_eq!(survey.shortfalls(node(2)), []);
}

#[test]
fn replicas_that_only_lag_report_nothing() {
    let replicas = [1, 2, 3].map(node).into();
    let holdings =
        [holding(&[11, 12, 13, 14], &[]), holding(&[11, 12, 13], &[]), holding(&[11], &[])];
    let survey = survey(&holdings, Facts { replicas, ..facts() }, &[]);
    for number in 1..=3 {
        assert_eq!(survey.shortfalls(node(number)), []);
        assert_eq!(missing(&survey, number), NONE);
    }
}

#[test]
fn a_replica_gets_no_history_before_it_follows_the_master() {
    for line in [&[][..], &[13]] {
        let holdings = [holding(&[11, 12, 21], &[("tail", 19)]), holding(line, &[])];
        let survey = survey(&holdings, facts(), &[]);
        assert_eq!(missing(&survey, 2), NONE);
        assert!(!survey.is_ready(node(2)));
    }
}

#[test]
fn a_node_that_leaves_is_no_holder_and_gets_nothing() {
    let holdings = [holding(&[13], &[]), holding(&[12, 13], &[]), holding(&[11, 12], &[])];
    let staying = survey(&holdings, facts(), &[11]);
    assert_eq!(staying.only_copies(node(3)), NONE);
    assert_eq!(staying.shortfalls(node(3)).len(), 1, "the master lacks it");

    let leaving = survey(&holdings, Facts { leaving: [node(2)].into(), ..facts() }, &[]);
    assert_eq!(leaving.only_copies(node(3)), ["earlier snapshots"]);
    assert_eq!(missing(&leaving, 2), NONE);
}

#[test]
fn unreplicated_snapshots_become_a_branch_however_old_they_are() {
    let master = Inventory { epoch_ends: vec![info(12).ancestor()], ..holding(&[21], &[]) };
    let holdings = [master.clone(), master.clone(), holding(&[11, 12, 13], &[])];
    let diverged = survey(&holdings, facts(), &[11, 13]);
    assert_eq!(missing(&diverged, 1), ["12", "13 in diverged-1-0d0d0d0d"]);
    assert!(!diverged.dispensable(node(3)).contains(&[13; 16]));

    let passed = survey(&[master.clone(), master, holding(&[11, 12], &[])], facts(), &[11, 12]);
    assert_eq!(missing(&passed, 1), NONE);
    assert_eq!(passed.only_copies(node(3)), NONE);
    assert!(passed.dispensable(node(3)).contains(&[12; 16]));
}

#[test]
fn a_branch_is_continued_or_gets_a_name_of_its_own() {
    let with = |tip| [holding(&[21], &[("tail", tip)]), holding(&[21], &[("tail", 13)])];
    assert_eq!(missing(&survey(&with(14), facts(), &[]), 2), ["14 in tail"]);
    assert_eq!(missing(&survey(&with(17), facts(), &[]), 2), ["17 in tail-11111111"]);

    let [longer, shorter] = with(14);
    let longer = Inventory { in_branches: vec![[13; 16]], ..longer };
    let survey = survey(&[longer, shorter], facts(), &[]);
    assert_eq!(missing(&survey, 1), NONE);
    assert_eq!(survey.only_copies(node(2)), NONE);
}

#[test]
fn what_was_deleted_is_not_copied_and_goes_once_another_replica_is_without_it() {
    let has_both = holding(&[11, 12], &[("tail", 19)]);
    let holdings = [holding(&[12], &[]), has_both.clone()];
    let snapshot = survey(&holdings, deleting(11, None), &[]);
    assert_eq!(missing(&snapshot, 1), ["19 in tail"]);
    assert_eq!(snapshot.deleted_on(node(2)), [Deleted::Snapshot([11; 16])]);
    let branch = survey(&holdings, deleting(19, None), &[]);
    assert_eq!(missing(&branch, 1), ["11"]);
    assert_eq!(branch.deleted_on(node(2)), [Deleted::Branch("tail".to_owned())]);

    let unconfirmed = survey(&[has_both.clone(), has_both], deleting(19, None), &[]);
    assert_eq!(unconfirmed.deleted_on(node(2)), []);
}

#[test]
fn a_previous_storage_is_copied_whole_until_it_is_dropped() {
    let holdings = [holding(&[15], &[]), holding(&[11, 12, 15], &[(PREVIOUS_STORAGE, 12)])];
    assert_eq!(missing(&survey(&holdings, facts(), &[11, 12]), 1), ["11", "12"]);

    let dropped = survey(&holdings, deleting(14, Some(info(14).head)), &[]);
    assert_eq!(missing(&dropped, 1), NONE);
    assert_eq!(dropped.deleted_on(node(2)), [Deleted::Branch(PREVIOUS_STORAGE.to_owned())]);
}

#[test]
fn without_a_proven_time_only_what_leaves_is_copied() {
    let holdings = [holding(&[14], &[]), holding(&[12, 14], &[]), holding(&[11], &[])];
    let survey = Survey::new((1..).map(node).zip(holdings).collect(), facts(), |_| None);
    assert_eq!(missing(&survey, 1), ["11"]);
    assert_eq!(survey.only_copies(node(2)), ["earlier snapshots"]);
}

#[test]
fn a_named_snapshot_is_reported_before_replication_has_reached_it() {
    let holdings = [holding(&[11, 12], &[]), holding(&[11], &[])];
    let names = vec![("before-upgrade".to_owned(), [12; 16])];
    let survey = survey(&holdings, Facts { names, ..facts() }, &[]);
    assert_eq!(survey.only_copies(node(1)), ["snapshot before-upgrade"]);
}

#[test]
fn a_dropped_branch_takes_all_unreplicated_snapshots_with_it() {
    let master = holding(&[11, 21], &[]);
    let holdings = [master.clone(), master, holding(&[11, 12, 13], &[])];
    let survey = survey(&holdings, deleting(13, None), &[]);
    assert_eq!(missing(&survey, 1), NONE);
    assert_eq!(survey.only_copies(node(3)), NONE);
    assert!(survey.dispensable(node(3)).contains(&[13; 16]));
}
