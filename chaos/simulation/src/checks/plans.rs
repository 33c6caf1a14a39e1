//! On a healthy cluster, an operation stops and starts exactly the containers that its dry run and its result name.
//! A quiet operation names none.

use std::sync::Mutex;
use std::time::Duration;

use flocker::api::ContainerChange;
use flocker_base::Name;
use flocker_base::sync::locked;
use flocker_simulator::now;
use serde_json::Value;
use tokio::time::timeout;

use super::{Check, settled};
use crate::cluster::{query, within};
use crate::history::{Outcome, history};
use crate::machine::containers::Container;
use crate::operations::{Command, catalog};

const WITH_DRY_RUN: [&str; 11] = [
    "move",
    "node cordon",
    "node drain",
    "node undrain",
    "rebalance",
    "restart",
    "service restart",
    "rollback",
    "snapshot rollback",
    "snapshot restore",
    "backup restore",
];
/// An operator does not wait longer for a dry run.
const PATIENCE: Duration = Duration::from_secs(5);
/// An operation is over when no container has started or stopped for so long. A member's turn comes after 5 s.
const REST: Duration = Duration::from_secs(10);
const LIMIT: Duration = Duration::from_secs(90);

/// Each start, and each stop by an agent, with its time.
static CHANGES: Mutex<Vec<(Duration, ContainerChange)>> = Mutex::new(Vec::new());

pub(crate) fn on_start(container: &Container) {
    record(container, 0, 1);
}

pub(crate) fn on_stop(container: &Container) {
    record(container, 1, 0);
}

fn record(container: &Container, stops: u16, starts: u16) {
    // A schedule is no effect of an operation.
    if !container.launch.environment.contains_key("FLOCKER_SCHEDULED_AT") {
        let service = container.launch.name.clone();
        let node = Name::new(format!("n{}", container.node + 1)).expect("it is a name");
        locked(&CHANGES).push((now(), ContainerChange { service, node, stops, starts }));
    }
}

/// Whether a command line, with or without `-p` and its project in front, has a dry run and is none.
pub(crate) fn has_dry_run(line: &str) -> bool {
    let words = Vec::from_iter(line.split_whitespace());
    let own = if words.first() == Some(&"-p") { &words[2..] } else { &words[..] };
    WITH_DRY_RUN.iter().any(|command| own.starts_with(&Vec::from_iter(command.split(' '))))
        && !own.iter().any(|word| ["--dry-run", "--plan", "--list", "--mode"].contains(word))
}

/// The JSON of a command's dry run. It is null if there is none, or if that fails.
pub(crate) async fn dry_run(command: &Command) -> Value {
    if !has_dry_run(&command.line) {
        return Value::Null;
    }
    let line = format!("{} --dry-run", command.line);
    timeout(PATIENCE, query(command.via, &line)).await.unwrap_or_default()
}

/// Runs a command while there is no other, and no fault. Returns whether it has succeeded.
pub(crate) async fn judge(command: &Command) -> bool {
    let is_healthy =
        within(LIMIT, async || is_at_rest(Duration::ZERO, REST / 2).await).await.is_ok();
    let first = locked(&CHANGES).len();
    let report = command.attempt().await;
    let ended = now();
    let has_plan = has_dry_run(&command.line);
    if report.outcome != Outcome::Done || !(has_plan || catalog::is_quiet(command.name)) {
        if report.outcome != Outcome::Refused {
            // A deployment returns before its first container has stopped.
            within(LIMIT, async || is_at_rest(ended, REST).await).await.ok();
        }
        return report.outcome == Outcome::Done;
    }
    if !is_healthy {
        history().excuse(Check::ContainersAsPlanned);
        return true;
    }
    let planned: Vec<ContainerChange> =
        serde_json::from_value(report.plan["containers"].clone()).unwrap_or_default();
    let reported = ContainerChange::sum(report.stdout.lines().filter_map(parse));
    let outcome = within(LIMIT, async || {
        is_at_rest(ended, REST).await?;
        let seen = ContainerChange::sum(locked(&CHANGES)[first..].iter().map(|it| it.1.clone()));
        if has_plan && report.plan.is_null() {
            return Err("its dry run has failed".to_owned());
        }
        for (what, named) in [("dry run", &planned), ("result", &reported)] {
            if *named != seen {
                return Err(format!(
                    "its {what} names {}, but there were {}",
                    show(named),
                    show(&seen)
                ));
            }
        }
        Ok(())
    });
    let outcome = outcome.await.map_err(|why| format!("after '{}', {why}", command.line));
    history().compared.push(command.name);
    history().judge(Check::ContainersAsPlanned, command.project, outcome);
    true
}

/// Fails unless the cluster is quiet, and `rest` has passed since both `since` and the last change.
async fn is_at_rest(since: Duration, rest: Duration) -> Result<(), String> {
    let last = locked(&CHANGES).last().map_or(since, |(at, _)| since.max(*at));
    if now() < last + rest {
        return Err("containers still start or stop".to_owned());
    }
    settled::is_quiet().await.map(drop)
}

/// Reads a line such as `stop db on n1` or `restart web on n2 (2 containers)`.
fn parse(line: &str) -> Option<ContainerChange> {
    let words = Vec::from_iter(line.split_whitespace());
    let [verb, service, "on", node, rest @ ..] = &words[..] else { return None };
    let count = rest.first().map_or(Some(1), |count| count.strip_prefix('(')?.parse().ok())?;
    let (stops, starts) = match *verb {
        "stop" => (count, 0),
        "start" => (0, count),
        "restart" => (count, count),
        _ => return None,
    };
    Some(ContainerChange {
        service: service.parse().ok()?,
        node: node.parse().ok()?,
        stops,
        starts,
    })
}

fn show(changes: &[ContainerChange]) -> String {
    let each = changes.iter().map(|ContainerChange { service, node, stops, starts }| {
        format!("{service} on {node} -{stops} +{starts}")
    });
    format!("[{}]", Vec::from_iter(each).join(", "))
}
