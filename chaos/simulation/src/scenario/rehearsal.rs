//! Before the faults begin, a few operations run alone, so that their effects can be compared with their plans.

use flocker::api::Availability;

use super::plan::Plan;
use crate::checks::{plans, settled};
use crate::cluster;
use crate::operations::Command;
use crate::operations::catalog::{self, Operation, Target};
use crate::random::pick;

/// A random target may be refused, as a move to the service's own node is.
const MAX_TARGETS: usize = 3;

pub(super) async fn run(plan: &Plan) {
    for operation in &plan.rehearsed {
        let project = pick(plan.projects);
        rehearse(operation, project).await;
        restore_capacity(operation, project).await;
    }
}

async fn rehearse(operation: &Operation, project: &'static str) {
    let mut target = Target::choose(project);
    for earlier in catalog::all().filter(|other| operation.prerequisites.contains(&other.name)) {
        perform(earlier, &target).await;
    }
    for _ in 0..MAX_TARGETS {
        if perform(operation, &target).await {
            return;
        }
        target = Target::choose(project);
    }
}

async fn perform(operation: &Operation, target: &Target) -> bool {
    match operation.command(target).await {
        Some(command) => plans::judge(&command).await,
        None => false,
    }
}

/// The rest of the seed begins with all nodes and services.
async fn restore_capacity(operation: &Operation, project: &'static str) {
    let first = cluster::first();
    let nodes = settled::status(first).await.map(|status| status.nodes).unwrap_or_default();
    for node in nodes.iter().filter(|node| node.availability != Availability::Active) {
        let undrain = Command::new(first, "", &format!("node undrain {}", node.name));
        plans::judge(&Command { name: "undrain", ..undrain }).await;
    }
    if operation.name == catalog::STOPPED_RESTORE {
        plans::judge(&Command { name: "start", ..Command::new(first, project, "start") }).await;
    }
}
