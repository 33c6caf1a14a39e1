//! No rollback, restore or move keeps a service stopped for long, even if a master dies in the middle of it.
//!
//! An operation that has failed is not this check's business: its error or status must advise a command that works.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker::api::Status;
use flocker_base::ServiceId;
use flocker_simulator::now;
use tokio::time::sleep;

use super::{Check, expected, settled};
use crate::cluster;
use crate::effects::Effect;
use crate::faults::{self, POWER_LOSS};
use crate::history::{Action, History, Outcome, history};
use crate::projects::Service;

/// For how long after the last fault or command an operation may keep a service stopped.
pub(crate) const LIMIT: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_millis(300);

/// Runs for as long as the seed does.
pub(crate) async fn watch() {
    let mut last_seen = BTreeMap::<ServiceId, (Service, Duration)>::new();
    let mut last_look = Duration::ZERO;
    loop {
        sleep(INTERVAL).await;
        let time = now();
        for container in cluster::containers().iter().filter(|it| !it.is_job() && !it.is_fenced) {
            let seen = last_seen.insert(container.service_id(), (container.service, time));
            if let Some((service, since)) = seen.filter(|(_, at)| *at < last_look) {
                on_return(service, since);
            }
            // A broken release stops itself.
            if container.bug().is_some() {
                last_seen.remove(&container.service_id());
            }
        }
        last_look = time;
        let overdue = Vec::from_iter(last_seen.extract_if(.., |_, (service, since)| {
            is_overdue(&history(), service.project, *since, time)
        }));
        for (id, (service, since)) in overdue {
            judge(id, service, since).await;
        }
    }
}

fn on_return(service: Service, since: Duration) {
    let mut history = history();
    let has_stopped_it = |action: &Action| {
        (action.effects.has(Effect::SetBack) || action.text.contains(" move "))
            && action.outcome != Outcome::Refused
            && action.concerns(service.project)
            && action.overlaps(since, now())
    };
    if history.actions.iter().any(has_stopped_it) {
        history.hold(Check::StopBounded);
    }
}

/// Whether a service of this project that last ran at `since` has had all its time to return.
fn is_overdue(history: &History, project: &str, since: Duration, time: Duration) -> bool {
    time > since + LIMIT && time > last_event(history, project) + LIMIT
}

/// When a fault last began or ended, or a command began that may stop services of this project.
fn last_event(history: &History, project: &str) -> Duration {
    let time = |action: &Action| {
        if action.is_fault() {
            return Some(if action.ended == Duration::MAX { action.began } else { action.ended });
        }
        let may_stop = !action.effects.kinds.is_empty() || action.text.contains(" move ");
        let counts = may_stop && action.outcome != Outcome::Refused && action.concerns(project);
        counts.then_some(action.began)
    };
    history.actions.iter().filter_map(time).max().unwrap_or_default()
}

/// Asks the nodes without a fault whether an operation still holds a service that is overdue.
async fn judge(id: ServiceId, service: Service, since: Duration) {
    for machine in cluster::machines().into_iter().filter(|machine| !faults::affects(machine)) {
        let Ok(status) = settled::status(machine).await else { continue };
        let Some(operation) = holding_operation(&status, id, service) else { continue };
        let is_requested = expected::may_be_down(service);
        let mut history = history();
        // A node that is up, but cut off or without room, may be the replica that a way back must wait for.
        let is_hindered = history.actions.iter().any(|action| {
            action.is_fault() && action.ended == Duration::MAX && action.name != POWER_LOSS.name
        });
        if is_requested || is_hindered {
            return history.excuse(Check::StopBounded);
        }
        let text = format!("{operation} has kept {service} stopped since {since:.1?}");
        return history.violate(Check::StopBounded, service.project, text);
    }
}

/// The running operation that concerns a listed service.
fn holding_operation(status: &Status, id: ServiceId, service: Service) -> Option<String> {
    let listed = status.services.iter().find(|own| own.id == id)?;
    let names = [Some(&listed.name), listed.volume.as_ref()];
    let is_named = |word: &str| {
        word == service.project || names.iter().flatten().any(|name| name.as_str() == word)
    };
    let operation = status.operations.iter().find(|operation| {
        // A deployment that waits stops nothing.
        !operation.text.starts_with("deployment") && operation.text.split(' ').any(is_named)
    })?;
    Some(format!("'{}', at its step '{}',", operation.text, operation.step))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effects::Effects;
    use crate::projects::{SHOP, STORE};

    #[test]
    fn the_limit_counts_from_the_last_fault_or_command_that_may_stop_the_project() {
        let at = Duration::from_secs;
        let command = |project, line: &str, outcome| Action {
            name: "command",
            project,
            text: format!("n1: flocker {line}"),
            effects: Effects::of(line),
            began: at(30),
            ended: at(40),
            outcome,
        };
        let fault = |ended| Action {
            effects: Effects::on(0, &[Effect::Fault]),
            ended,
            ..command("", "fault", Outcome::Unknown)
        };
        for (action, deadline) in [
            (command(SHOP, "rollback --all --data", Outcome::Unknown), 90),
            (command(SHOP, "move db --to n2", Outcome::Done), 90),
            (command(SHOP, "rollback --all --data", Outcome::Refused), 70),
            (command(STORE, "rollback --all --data", Outcome::Done), 70),
            (command(SHOP, "snapshot create data", Outcome::Done), 70),
            (fault(at(40)), 100),
            (fault(Duration::MAX), 90),
        ] {
            let text = action.text.clone();
            let mut history = History::default();
            history.actions.push(action);
            assert!(!is_overdue(&history, SHOP, at(10), at(deadline)), "{text}");
            assert!(is_overdue(&history, SHOP, at(10), at(deadline + 1)), "{text}");
        }
    }
}
