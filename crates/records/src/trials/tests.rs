//! The verdict on a failed version's data, and what a new master makes of a record.

use flocker_base::SnapshotSeq;

use super::*;

const fn head(seq: u64) -> Head {
    Head { epoch: Epoch::new(0, 1), seq: SnapshotSeq(seq) }
}

fn trial(stage: Stage) -> Trial {
    Trial {
        update: 1,
        revision: 1,
        epoch: Epoch::new(0, 1),
        is_portable: true,
        base: [1; 16],
        base_head: head(10),
        began: WallTime::from_millis(0),
        parts: Parts::All,
        is_shared: false,
        was_ready: true,
        stage,
        pause: None,
    }
}

#[test]
fn data_goes_back_only_if_nobody_else_can_have_written_to_it() {
    let alone = trial(Stage::Closed);
    let shared = Trial { is_shared: true, ..trial(Stage::Closed) };
    let reached = trial(Stage::Open { after: head(12) });
    let early = WallTime::from_millis(2_000);
    let late = WallTime::from_millis(60_000);
    for at in [early, late] {
        assert_eq!(alone.verdict(false, Change::None, at), Verdict::Keep);
        assert_eq!(alone.verdict(false, Change::Additions, at), Verdict::GoBack);
        assert_eq!(alone.verdict(false, Change::Other, at), Verdict::GoBack);
    }
    for (trial, is_member) in [(&shared, false), (&reached, false), (&alone, true)] {
        let pauses = |change, at| matches!(trial.verdict(is_member, change, at), Verdict::Pause(_));
        assert_eq!(trial.verdict(is_member, Change::None, late), Verdict::Keep);
        assert_eq!(trial.verdict(is_member, Change::Additions, early), Verdict::Keep);
        assert!(pauses(Change::Additions, late));
        assert!(pauses(Change::Other, early));
    }
}

#[test]
fn a_new_master_judges_by_the_snapshot_that_it_has() {
    let open = || Stage::Open { after: head(12) };
    let set_back = || Stage::SetBack { head: head(14), branch: None };
    for (stage, inherited, expected) in [
        (Stage::Closed, Some(10), Stage::Over),
        (Stage::Closed, Some(11), Stage::Closed),
        (Stage::Closed, None, Stage::Closed),
        (open(), Some(9), Stage::Over),
        (open(), Some(12), Stage::Closed),
        (open(), Some(13), open()),
        (open(), None, open()),
        (set_back(), Some(10), Stage::Over),
        (set_back(), Some(13), Stage::GoingBack),
        (set_back(), Some(14), set_back()),
        (set_back(), None, set_back()),
        (Stage::Intact, Some(9), Stage::Intact),
    ] {
        let found = trial(stage.clone()).taken_over(inherited.map(head)).stage;
        assert_eq!(found, expected, "{stage:?} with {inherited:?}");
    }
}

#[test]
fn nothing_goes_back_after_a_master_that_may_have_kept_no_record() {
    let set_back = Stage::SetBack { head: head(14), branch: None };
    for stage in [Stage::Closed, Stage::GoingBack, set_back] {
        let found = Trial { is_portable: false, ..trial(stage) }.taken_over(Some(head(11)));
        assert!(!matches!(found.stage, Stage::Closed | Stage::GoingBack), "{found:?}");
        assert!(!found.has_served(), "{found:?}");
    }
}

#[test]
fn members_contain_only_their_own_paths() {
    let parts = Parts::Members([Name::new("db").unwrap()].into());
    assert!(parts.contain(b"db") && parts.contain(b"db/base/1"));
    assert!(!parts.contain(b"db-old/base") && !parts.contain(b"files/db"));
    assert!(Parts::All.contain(b"files/db"));
}
