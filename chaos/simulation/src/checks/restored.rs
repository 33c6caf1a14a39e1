//! A project's restore gives a state that once existed.

use std::time::Duration;

use flocker_simulator::now;

use super::{Check, data};
use crate::history::{Effect, History, Write, history};
use crate::projects::servers;

/// The words with which a restore tells its user that it has no single instant.
const DISCLAIMERS: [&str; 4] =
    ["not from one instant", "not one instant", "keeps its data", "created empty"];

/// Judges what the services have found since this command, which has succeeded.
pub(super) fn verify(number: usize, output: &str) {
    let mut history = history();
    let action = history.actions[number].clone();
    let project = action.project;
    if DISCLAIMERS.iter().any(|words| output.contains(words))
        || history.causes(Effect::SetBack, project, action.began, now()).count() > 1
        || data::disturbed_since(&history, now()) < now()
    {
        return;
    }
    let first_write = |service| {
        let mut setbacks = history.losses.iter().map(|loss| &history.writes[loss.next]);
        setbacks.find(|write| write.at >= action.began && write.service == service)
    };
    let found: Vec<&Write> = servers(project).filter_map(first_write).collect();
    if found.is_empty() {
        return;
    }
    let is_alone = history.causes(Effect::Redefine, project, action.began, now()).count() == 1;
    let deployed =
        found.iter().filter(|_| is_alone).map(|write| history.deployments[&write.release]).max();
    if has_existed(&history, &found, deployed.unwrap_or_default()) {
        history.note(project, &format!("#{number} has restored a state that once existed"));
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
            before.iter().rposition(is_own) == first.previous
                || following.is_some_and(|write| write.previous == first.previous)
        })
    })
}
