//! The commands and faults of a seed, each with its time. They are chosen in advance, so that any can be left out.

use std::cell::Cell;
use std::time::Duration;

use flocker_simulator::now;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::plan::Plan;
use crate::cluster;
use crate::faults::{self, Fault, ISOLATION, POWER_LOSS, SLOW_DOCKER};
use crate::history::history;
use crate::operations::catalog::{ADD_NODE, Operation, Target};
use crate::operations::{self, PATIENCE};
use crate::operator;
use crate::random::{chance, pick, seconds, seeded};

/// Commands that still run so long after the last has begun are interrupted.
const OVERTIME: Duration = Duration::from_secs(9);
/// Operators often act at the same moment, as two pipelines for one commit do.
const ROUND_SECONDS: u64 = 6;

enum Task {
    Command(&'static Operation),
    Fault(Fault, Duration),
    /// A node is gone until the last command has ended.
    LongOutage,
    /// An agent is paused while it waits for a slow Docker.
    PauseInRequest,
}

struct Step {
    at: Duration,
    task: Task,
}

fn commands(enabled: &[&'static Operation], plan: &Plan, steps: &mut Vec<Step>) {
    let mut at = Duration::ZERO;
    loop {
        at += seconds(1.5..16.0);
        if chance(0.4) {
            at = Duration::from_secs((at.as_secs() + 1).next_multiple_of(ROUND_SECONDS));
        }
        if at >= plan.length {
            return;
        }
        steps.push(Step { at, task: Task::Command(pick(enabled)) });
    }
}

fn choose(plan: &Plan) -> Vec<Step> {
    let mut steps = Vec::new();
    for _ in 0..plan.operators {
        commands(&plan.operations, plan, &mut steps);
    }
    for _ in 0..plan.fault_lanes {
        let mut at = seconds(0.5..4.0);
        while at < plan.length {
            let length = seconds(1.5..25.0);
            steps.push(Step { at, task: Task::Fault(*pick(&plan.faults), length) });
            at += length + seconds(0.3..6.0);
        }
    }
    if !plan.emergency.is_empty() {
        steps.push(Step { at: seconds(1.0..8.0), task: Task::LongOutage });
        commands(&plan.emergency, plan, &mut steps);
        commands(&plan.emergency, plan, &mut steps);
    }
    if plan.faults.iter().any(|fault| fault.name == SLOW_DOCKER.name) {
        steps.push(Step { at: plan.length + OVERTIME, task: Task::PauseInRequest });
    }
    steps.sort_by_key(|step| step.at);
    steps
}

/// Runs the selected steps, or else all for which an operator is free.
pub(super) async fn run(plan: &Plan, selected: Option<&[usize]>) {
    let until = now() + plan.length + OVERTIME;
    let busy = [Cell::new(0), Cell::new(0)];
    let steps = choose(plan).into_iter().enumerate().map(|(number, step)| {
        let busy = &busy;
        seeded(rand::random(), async move {
            if selected.is_some_and(|selected| !selected.contains(&number)) {
                return;
            }
            sleep(step.at).await;
            let Task::Command(operation) = step.task else {
                return Box::pin(strike(number, &step.task, until)).await;
            };
            let (busy, limit) = if operation.is_for_emergency() {
                (&busy[0], 1)
            } else {
                (&busy[1], plan.operators)
            };
            if busy.get() < limit || selected.is_some() {
                history().steps.push(number);
                busy.set(busy.get() + 1);
                Box::pin(operate(operation, plan, until)).await;
                busy.set(busy.get() - 1);
            }
        })
    });
    join_all(steps).await;
}

async fn operate(operation: &Operation, plan: &Plan, until: Duration) {
    let Some(mut command) = operation.command(&Target::choose(pick(plan.projects))).await else {
        return;
    };
    command.patience = PATIENCE.min(until.saturating_sub(now()));
    if chance(0.06) {
        command.patience = seconds(0.005..3.0);
    }
    let report = operator::run_and_follow(&command).await;
    if operation.name == ADD_NODE && report.error().is_none() {
        operations::join(&report.stdout);
    }
}

async fn strike(number: usize, task: &Task, until: Duration) {
    let machine = match task {
        Task::LongOutage if chance(0.35) => cluster::first(),
        Task::LongOutage => pick(cluster::machines().split_off(1)),
        _ => pick(cluster::machines()),
    };
    if faults::affects(machine) {
        return;
    }
    history().steps.push(number);
    match task {
        Task::Fault(fault, length) => fault.during(machine, sleep(*length)).await,
        Task::LongOutage => {
            let fault = if machine.index == 0 { ISOLATION } else { pick([ISOLATION, POWER_LOSS]) };
            fault.during(machine, sleep(until - now())).await;
        }
        Task::PauseInRequest => faults::pause_during_docker_requests(machine).await,
        Task::Command(_) => unreachable!("it is no fault"),
    }
}
