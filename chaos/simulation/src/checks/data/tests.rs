//! Which losses a command explains. Times are in seconds.

use std::time::Duration;

use flocker_base::{Epoch, VolumeId};

use super::{Explanation, explain};
use crate::effects::{Effect, Effects};
use crate::history::{Action, History, Loss, Outcome, Write};
use crate::projects::{SHOP, Service};

const DB: Service = Service { project: SHOP, name: "db" };
const ROLLBACK: &str = "rollback --all --data --yes";

/// The database writes once a second. A command runs at 10 s, and at 20 s a new container finds the write of `found`.
fn history_with(project: &'static str, line: &str, outcome: Outcome, found: usize) -> History {
    let mut history = History::default();
    history.writes.extend((0..=20_usize).map(|second| Write {
        previous: if second == 20 { Some(found) } else { second.checked_sub(1) },
        service: DB,
        release: 1,
        node: 0,
        volume: VolumeId::from_bytes([1; 16]),
        epoch: Epoch::ZERO,
        started: Duration::ZERO,
        at: Duration::from_secs(second as u64),
        is_on_exit: false,
        is_proven: true,
        has_client: false,
    }));
    history.actions.push(Action {
        name: "command",
        project,
        text: line.to_owned(),
        effects: Effects::of(line),
        began: Duration::from_secs(10),
        ended: Duration::from_secs(11),
        outcome,
    });
    history
}

fn verdict(history: &History) -> Option<Explanation> {
    explain(history, Loss { last: 19, next: 20 }).ok()
}

#[test]
fn a_failed_rollback_explains_a_state_from_before_it_once() {
    let mut history = history_with(SHOP, ROLLBACK, Outcome::Unknown, 5);
    assert_eq!(verdict(&history), Some(Explanation::Earlier(0)));
    history.spent.insert((0, DB));
    assert_eq!(verdict(&history), None);
}

#[test]
fn a_failed_rollback_does_not_explain_the_loss_of_later_writes() {
    assert_eq!(verdict(&history_with(SHOP, ROLLBACK, Outcome::Unknown, 17)), None);
}

#[test]
fn a_rollback_does_not_explain_an_empty_volume() {
    let mut history = history_with(SHOP, ROLLBACK, Outcome::Done, 5);
    history.writes[20].previous = None;
    assert_eq!(verdict(&history), None);
}

#[test]
fn a_restore_explains_an_empty_volume_only_if_a_backup_ran_at_its_first_write() {
    let mut history = history_with(SHOP, "backup restore --replace", Outcome::Done, 5);
    history.writes[20].previous = None;
    let text = "backup create".to_owned();
    let backup = Action { effects: Effects::of(&text), text, ..history.actions[0].clone() };
    history.actions.push(backup);
    assert_eq!(verdict(&history), None);
    history.actions[1].began = Duration::ZERO;
    assert_eq!(verdict(&history), Some(Explanation::Earlier(0)));

    let (began, ended) = (Duration::from_secs(3), Duration::from_secs(4));
    history.actions.push(Action { began, ended, ..history.actions[1].clone() });
    assert_eq!(verdict(&history), None, "a later backup has the first write");
    history.actions.pop();
    history.actions[0].text = ROLLBACK.to_owned();
    assert_eq!(verdict(&history), None);
}

#[test]
fn a_command_explains_no_loss_outside_its_scope() {
    for (project, line, outcome) in [
        (SHOP, ROLLBACK, Outcome::Refused),
        ("store", ROLLBACK, Outcome::Done),
        (SHOP, "snapshot rollback uploads 0a1b2c3d --yes", Outcome::Unknown),
        ("", "volume branch drop a before-1 --yes", Outcome::Done),
        ("", "volume branch drop data before-1 --yes", Outcome::Done),
        ("", "node rm n3 --force --yes", Outcome::Done),
        (SHOP, "down --volumes --yes", Outcome::Done),
    ] {
        assert_eq!(verdict(&history_with(project, line, outcome, 5)), None, "{line}");
    }
}

#[test]
fn a_snapshot_rollback_explains_only_the_data_of_its_snapshot() {
    let mut history = history_with(SHOP, "snapshot rollback data 0a1b2c3d", Outcome::Unknown, 5);
    history.targets.insert((0, DB), Some(5));
    assert_eq!(verdict(&history), Some(Explanation::Exact(0)));
    history.targets.insert((0, DB), Some(6));
    assert_eq!(verdict(&history), None);
}

#[test]
fn a_failed_update_explains_only_all_of_its_own_writes_before_it_has_passed() {
    let mut history = history_with(SHOP, "deploy", Outcome::Unknown, 10);
    history.writes[11..20].iter_mut().for_each(|write| write.release = 2);
    assert_eq!(verdict(&history), None, "it has passed");
    history.writes[11..20].iter_mut().for_each(|write| write.is_proven = false);
    assert_eq!(verdict(&history), Some(Explanation::FailedUpdate));
    history.writes[19].has_client = true;
    assert_eq!(verdict(&history), None, "it has served a client");
    history.writes[19].has_client = false;
    for found in [9, 11] {
        history.writes[20].previous = Some(found);
        assert_eq!(verdict(&history), None, "{found}");
    }
}

#[test]
fn a_rival_volume_explains_no_loss_of_its_own_writes() {
    for (found, expected) in [(10, Some(Explanation::RivalVolume)), (9, None)] {
        let mut history = history_with(SHOP, "status", Outcome::Done, found);
        history.writes[11..20].iter_mut().for_each(|it| it.volume = VolumeId::from_bytes([2; 16]));
        assert_eq!(verdict(&history), None, "there was no outage");
        history.actions[0].began = Duration::ZERO;
        history.actions[0].effects = Effects::on(0, &[Effect::Outage]);
        assert_eq!(verdict(&history), expected);
    }
}
