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
const LIMIT: Duration = Duration::from_secs(60);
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
        let is_overdue = |_: &ServiceId, (service, since): &mut (Service, Duration)| {
            time > *since + LIMIT && time > last_event(&history(), service.project) + LIMIT
        };
        let overdue = Vec::from_iter(last_seen.extract_if(.., is_overdue));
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
            && action.project == service.project
            && action.overlaps(since, now())
    };
    if history.actions.iter().any(has_stopped_it) {
        history.hold(Check::StopBounded);
    }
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
