//! Each intent against each obstacle, and the rules of a member's turn.

use std::sync::Arc;

use flocker_base::BootTime;

use super::*;
use crate::rpc::MemberState;

fn db() -> Name {
    Name::new("db").unwrap()
}

/// A healthy member. The others are up, busy, recovering, waiting, crashing or down.
fn member(others: &str) -> Member {
    let state = |letter| MemberState {
        is_up: !matches!(letter, 'r' | 'c'),
        is_busy: letter == 'b',
        is_waiting: letter == 'w',
        is_crashing: letter == 'c',
        ..MemberState::default()
    };
    Member {
        name: db(),
        claim: Claim::default(),
        parallelism: None,
        is_stopped: false,
        is_broken: false,
        serves: true,
        is_primary: false,
        is_outdated: false,
        is_reversible: false,
        ignores_failures: false,
        resizing: None,
        others: others
            .chars()
            .map(|letter| (db(), (letter != 'd').then(|| state(letter))))
            .collect(),
    }
}

fn claimed(member: Member) -> Facts {
    Facts { claimant: Some(member), ..Facts::default() }
}

fn may_restart(member: Member) -> bool {
    may_disrupt(&claimed(member), Intent::Restart).is_ok()
}

/// The columns of the table below.
fn situations() -> [(Facts, Obstacle); 16] {
    let none = Facts::default;
    let turn = |wait| Obstacle::Turn(db(), wait);
    let other = Operation {
        number: 1,
        text: "move".into(),
        step: "stop".into(),
        began: BootTime::ZERO,
        paused: false,
    };
    let mount = ApiError::internal("mounted");
    [
        (Facts { stopping_node: Some(db()), ..none() }, Obstacle::ShuttingDown(db())),
        (Facts { operation: Some(other.clone()), ..none() }, Obstacle::Locked(other.clone())),
        (
            Facts { operation: Some(other.clone()), ..claimed(member("uu")) },
            Obstacle::Locked(other),
        ),
        (Facts { docker_mount: Some(mount.clone()), ..none() }, Obstacle::DockerMount(mount)),
        (Facts { replaced: Some(db()), ..none() }, Obstacle::Replacement(db())),
        (Facts { job: Some(db()), ..none() }, Obstacle::Job(db())),
        (Facts { session: Some("run".into()), ..none() }, Obstacle::Session("run".into())),
        (Facts { updating: Some(db()), ..none() }, Obstacle::Update(db())),
        (Facts { running_member: Some(db()), ..none() }, turn(Wait::Unclaimed)),
        (claimed(member("ub")), turn(Wait::After(db()))),
        (claimed(member("ur")), turn(Wait::Unhealthy(db()))),
        (claimed(Member { is_broken: true, ..member("uc") }), turn(Wait::Crashing(db()))),
        (claimed(Member { is_outdated: true, ..member("uu") }), turn(Wait::Outdated)),
        (claimed(Member { is_primary: true, ..member("uw") }), turn(Wait::Primary)),
        (claimed(member("ud")), turn(Wait::NoMajority(db()))),
        (claimed(member("uuud")), Obstacle::MemberDown { member: db(), other: db() }),
    ]
}

#[test]
fn each_intent_meets_each_obstacle() {
    // `x` is the column's obstacle, `d` is `MemberDown`, and `.` is a permit.
    let table = [
        ("xxxx xxx. xxxx x.x.", Intent::Move),
        ("xxxx xxxx xxxx x.x.", Intent::MoveForLoad),
        ("xxxx xx.. .... ....", Intent::ForcedMove),
        ("...x .... .... ....", Intent::MoveAtShutdown),
        ("x.x. .... xxxx .xx.", Intent::Restart),
        (".... .xx. xxxx x.x.", Intent::ChangeVolume),
        ("xxxx .xx. xxxx x.dd", Intent::ReplaceData),
        ("x... .... xxxx x.dd", Intent::RestoreFiles),
        ("xxxx .xx. .... ....", Intent::RestoreProject),
        ("x... .... .... ....", Intent::Promote),
        (".... .... .... ....", Intent::Always(Unconditional::Unwanted)),
        (".... .... .... ....", Intent::Always(Unconditional::Shutdown)),
        (".... .... .... ....", Intent::Always(Unconditional::MoveBack)),
        (".... .... .... ....", Intent::Always(Unconditional::Empty)),
        (".... .... .... ....", Intent::Always(Unconditional::Stateless)),
    ];
    for (row, intent) in table {
        may_disrupt(&Facts::default(), intent).unwrap();
        may_disrupt(&claimed(member("uu")), intent).unwrap();
        let cell = |(facts, expected)| match may_disrupt(&facts, intent) {
            Ok(_) => '.',
            Err(Obstacle::MemberDown { .. }) => 'd',
            Err(obstacle) => {
                assert_eq!(obstacle, expected, "{intent:?}");
                'x'
            }
        };
        assert_eq!(String::from_iter(situations().map(cell)), row.replace(' ', ""), "{intent:?}");
    }
}

#[test]
fn without_a_majority_only_a_stopped_member_has_its_data_replaced() {
    for is_stopped in [false, true] {
        let facts = claimed(Member { is_stopped, is_broken: true, serves: false, ..member("dd") });
        assert_eq!(may_disrupt(&facts, Intent::ReplaceData).is_ok(), is_stopped);
    }
}

#[test]
fn a_task_is_moved_on_request_and_never_for_load() {
    let facts = Facts { task: Some(db()), ..Facts::default() };
    may_disrupt(&facts, Intent::Move).unwrap();
    assert_eq!(may_disrupt(&facts, Intent::MoveForLoad).unwrap_err(), Obstacle::Job(db()));
}

#[test]
fn a_permit_keeps_the_turn() {
    let member = member("uu");
    let claim = Arc::downgrade(&member.claim);
    let permit = may_disrupt(&claimed(member), Intent::Move).unwrap();
    assert_eq!(claim.strong_count(), 1);
    drop(permit);
    assert_eq!(claim.strong_count(), 0);
}

#[test]
fn one_member_goes_at_a_time_and_never_the_majority() {
    for others in ["", "u", "uu", "uuud"] {
        assert!(may_restart(member(others)), "{others}");
    }
    for others in ["d", "ub", "ur", "ud", "uud", "uuur", "uuub", "uudd"] {
        assert!(!may_restart(member(others)), "{others}");
    }
}

#[test]
fn a_set_waits_only_for_its_parallelism() {
    for (others, parallelism, may) in
        [("rd", 1, true), ("ub", 1, false), ("ub", 2, true), ("bb", 2, false), ("bb", 0, true)]
    {
        let member = Member { parallelism: Some(parallelism), ..member(others) };
        assert_eq!(may_restart(member), may, "{others}");
    }
}

#[test]
fn a_broken_member_waits_only_if_a_failure_could_spread() {
    let broken = |others| Member { is_broken: true, ..member(others) };
    assert!(may_restart(broken("dd")) && may_restart(broken("b")));
    assert!(!may_restart(Member { is_reversible: true, ..broken("b") }));
    assert!(!may_restart(broken("c")));
    assert!(may_restart(Member { serves: false, ..broken("c") }));
    assert!(may_restart(Member { ignores_failures: true, ..broken("c") }));
}

#[test]
fn a_move_gives_way_to_the_update_of_its_member() {
    for is_outdated in [false, true] {
        let facts = claimed(Member { is_outdated, ..member("ub") });
        let obstacle = may_disrupt(&facts, Intent::Move).unwrap_err();
        assert_ne!(obstacle.is_awaited(Intent::Move), is_outdated);
    }
}

#[test]
fn a_migration_is_interrupted_only_by_force_or_to_give_it_up() {
    let starting = Facts { starting: Some(db()), ..Facts::default() };
    let working = Facts { working: Some(db()), ..Facts::default() };
    for (intent, expected) in [
        (Intent::MoveForLoad, [false, false]),
        (Intent::Move, [true, false]),
        (Intent::ForcedMove, [true, true]),
        (Intent::Restart, [true, true]),
        (Intent::ReplaceData, [true, true]),
    ] {
        let allowed = [&starting, &working].map(|facts| may_disrupt(facts, intent).is_ok());
        assert_eq!(allowed, expected, "{intent:?}");
    }
}
