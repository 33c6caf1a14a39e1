//! A project's restore gives a state that once existed.

use std::time::Duration;

use flocker_simulator::now;

use super::Check;
use crate::effects::Effect;
use crate::history::{History, Loss, Write, history};
use crate::projects::{Service, servers};

/// The words with which a restore tells its user that it has no single instant.
const NO_INSTANT: [&str; 2] = ["not from one instant", "not one instant"];
/// The words with which it tells that one volume does not return.
const NOT_RESTORED: [&str; 2] = ["keeps its data", "created empty"];

/// Judges what the services have found since this command, which has succeeded.
pub(super) fn verify(number: usize, output: &str) {
    let mut history = history();
    let action = history.actions[number].clone();
    let project = action.project;
    let last_loss = |service: Service| {
        history.losses.iter().rfind(|loss| {
            let next = &history.writes[loss.next];
            next.at >= action.began && next.service == service
        })
    };
    let is_disclaimed = |service: &Service| {
        let names = |line: &&str| {
            line.split(|letter: char| !letter.is_alphanumeric())
                .any(|it| Some(it) == service.volume())
        };
        output.lines().filter(names).any(|line| NOT_RESTORED.iter().any(|it| line.contains(it)))
    };
    let losses: Vec<&Loss> =
        servers(project).filter(|service| !is_disclaimed(service)).filter_map(last_loss).collect();
    if losses.is_empty() {
        return;
    }
    // A failover, or another command, may have given a volume other data before its service started.
    let is_own = |loss: &&Loss| {
        let (last, next) = (&history.writes[loss.last], &history.writes[loss.next]);
        let may_have_failed_over = last.epoch != next.epoch
            && history.causes(Effect::Outage, "", last.at, next.at).next().is_some();
        !may_have_failed_over
            && history.causes_on(Effect::SetBack, next.service, action.began).count() == 1
    };
    let all: Vec<&Write> = losses.iter().map(|loss| &history.writes[loss.next]).collect();
    let own: Vec<&Write> =
        losses.into_iter().filter(is_own).map(|loss| &history.writes[loss.next]).collect();
    let is_alone = history.causes(Effect::Redefine, project, action.began, now()).count() == 1;
    let deployed = |found: &[&Write]| {
        found.iter().map(|write| history.deployments[&write.release]).max().unwrap_or_default()
    };
    let earliest = if is_alone { deployed(&own) } else { Duration::ZERO };
    if has_existed(&history, &all, deployed(&all)) {
        history.hold(Check::RestoredStateExisted);
    } else if has_existed(&history, &own, earliest)
        || NO_INSTANT.iter().any(|it| output.contains(it))
    {
        history.excuse(Check::RestoredStateExisted);
    } else {
        let text = format!("#{number} '{}' gave a state that never existed", action.text);
        history.violate(Check::RestoredStateExisted, project, text);
    }
}

/// Whether, at some moment from `earliest` on, each service's file held what these writes have found in it.
fn has_existed(history: &History, found: &[&Write], earliest: Duration) -> bool {
    let writes = &history.writes;
    let mut moments = (0..writes.len()).filter(|next| writes[*next].at >= earliest);
    moments.any(|next| {
        let (before, after) = writes.split_at(next);
        found.iter().all(|first| {
            let is_own = |write: &Write| write.service == first.service;
            // After an earlier restore or failover, the file held what the following write found.
            let following =
                after.iter().find(|write| is_own(write)).filter(|write| write.at < first.at);
            // A point has what a server writes on exit, if it had written nothing else since.
            let later = (next..writes.len()).filter(|it| is_own(&writes[*it]));
            let is_saved =
                later.take_while(|it| writes[*it].is_on_exit).any(|it| Some(it) == first.previous);
            is_saved
                || before.iter().rposition(is_own) == first.previous
                || following.is_some_and(|write| write.previous == first.previous)
        })
    })
}
