//! What an operator does after a bad day: undoes drains, takes the decisions that are left to people, and deploys.

use std::time::Duration;

use flocker::api::{Availability, Liveness, Problem, ProblemKind};

use crate::checks::settled::{members, problems, status};
use crate::cluster::{self, query};
use crate::history::{Effect, history};
use crate::operations::Command;
use crate::projects::{COPY, Release, servers};
use crate::random::pick;

const PATIENCE: Duration = Duration::from_secs(75);

async fn command(
    project: &'static str,
    line: &str,
    effects: &'static [Effect],
) -> Result<String, String> {
    let mut command = Command::new(cluster::first(), project, line);
    command.effects = effects;
    command.patience = PATIENCE;
    command.run().await
}

pub(super) async fn run(projects: &[&'static str]) -> Result<(), String> {
    let status = status(cluster::first()).await?;
    for node in status.nodes.iter().filter(|node| node.liveness != Liveness::Removed) {
        if node.availability != Availability::Active {
            command("", &format!("node undrain {}", node.name), &[]).await?;
        }
    }
    let members = members(&status);
    for _ in members.len()..3 {
        super::add_node().await?;
    }
    follow_advice().await?;
    if history().actions.iter().any(|action| action.project == COPY) {
        command(COPY, "down --volumes --yes", &[Effect::Stop, Effect::SetBack]).await.ok();
    }
    for project in projects {
        if history().has_cause(Effect::Stop, project, Duration::ZERO) {
            command(project, "start", &[]).await.ok();
        }
        let release = Release::next(project);
        let mut deploy = Command::deploy(pick(&members), &release, "--wait");
        deploy.patience = PATIENCE;
        deploy.run().await?;
        let containers = cluster::containers();
        let runs = |service| {
            containers.iter().any(|own| own.service == service && own.release == release.number)
        };
        if let Some(service) = servers(project).find(|service| !runs(*service)) {
            return Err(format!("{service} does not run release {}", release.number));
        }
    }
    Ok(())
}

/// Does what status advises for the problems that need a person. Returns the problems that it found.
pub(super) async fn follow_advice() -> Result<Vec<Problem>, String> {
    let problems = problems().await?;
    let has_lost_nodes = history().has_cause(Effect::Override, "", Duration::ZERO);
    for problem in &problems {
        let advice =
            problem.entry.command.as_deref().and_then(|line| line.strip_prefix("flocker "));
        let outcome = match (problem.kind, advice) {
            (ProblemKind::FieldConflict, _) => settle_conflicts().await.map(|()| String::new()),
            (ProblemKind::MemberMajority | ProblemKind::Misplaced, Some(line)) => {
                command("", line, &[]).await
            }
            (ProblemKind::PendingEdit, Some(line)) if has_refused_edit().await => {
                command("", line, &[]).await
            }
            (ProblemKind::RestoreIncomplete, Some(line)) => {
                command("", line, &[Effect::Stop, Effect::Redefine, Effect::SetBack]).await
            }
            (ProblemKind::NoMaster | ProblemKind::NoQuorum, Some(line)) if has_lost_nodes => {
                command("", &format!("{line} --yes"), &[Effect::Override]).await
            }
            _ => continue,
        };
        // The history has the error, and the problem is found again.
        drop(outcome);
    }
    Ok(problems)
}

async fn has_refused_edit() -> bool {
    let pending = query(cluster::first(), "pending ls").await;
    pending["edits"].as_array().into_iter().flatten().any(|edit| edit["refused"].is_string())
}

async fn settle_conflicts() -> Result<(), String> {
    let conflicts = query(cluster::first(), "conflict ls").await;
    for conflict in conflicts["fields"].as_array().into_iter().flatten() {
        let [record, field] =
            ["record", "field"].map(|key| conflict[key].as_str().unwrap_or_default());
        command("", &format!("conflict settle {record} {field} --to 1"), &[]).await?;
    }
    Ok(())
}
