//! What an operator does after a bad day: undoes drains, takes the decisions that are left to people, and deploys.

use std::time::Duration;

use flocker::api::{Availability, Liveness, Problem, ProblemKind};

use crate::checks::settled::{members, problems, status};
use crate::cluster::{self, query, within};
use crate::history::{Action, Effect, Outcome, history};
use crate::operations::Command;
use crate::projects::{COPY, PAIR, Release, SHOP, STORE, servers};
use crate::random::{chance, pick};

const PATIENCE: Duration = Duration::from_secs(60);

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

/// `began` is when the bad day did.
pub(super) async fn run(projects: &[&'static str], began: Duration) -> Result<(), String> {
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
        let was_stopped = history().has_cause(Effect::Stop, project, Duration::ZERO);
        let start_timed_out = was_stopped
            && command(project, "start", &[]).await.is_err_and(|why| why.ends_with("did not end"));
        // A deployment takes long, and can hide what has not recovered by itself.
        if !history().has_cause(Effect::Redefine, project, began)
            && !history().has_cause(Effect::Override, "", began)
            && chance(0.6)
        {
            within(PATIENCE, async || all_run(project, |_| true)).await?;
            continue;
        }
        let release = Release::next(project);
        let mut deploy = Command::deploy(pick(&members), &release, "--wait");
        deploy.patience = PATIENCE;
        deploy.run().await?;
        // A start does not get past a broken release, and a deployment leaves stopped services stopped.
        if start_timed_out {
            command(project, "start", &[]).await?;
        }
        all_run(project, |number| number == release.number)?;
    }
    Ok(())
}

fn all_run(project: &'static str, is_wanted: impl Fn(u32) -> bool) -> Result<(), String> {
    let containers = cluster::containers();
    let runs =
        |service| containers.iter().any(|own| own.service == service && is_wanted(own.release));
    servers(project)
        .find(|service| !runs(*service))
        .map_or(Ok(()), |service| Err(format!("{service} does not run as deployed")))
}

/// Does what status advises for the problems that need a person. Returns the problems that it found.
pub(super) async fn follow_advice() -> Result<Vec<Problem>, String> {
    let problems = problems().await?;
    let has_lost_nodes = history().has_cause(Effect::Override, "", Duration::ZERO);
    for problem in &problems {
        let advice =
            problem.entry.command.as_deref().and_then(|line| line.strip_prefix("flocker "));
        let outcome = match (problem.kind, advice) {
            (
                ProblemKind::FieldConflict | ProblemKind::MemberMajority | ProblemKind::Misplaced,
                Some(line),
            ) => command("", line, &[]).await,
            (ProblemKind::NameConflict, Some(line)) if line.starts_with("service rm") => {
                command("", &format!("{line} --yes"), &[Effect::Stop]).await
            }
            (ProblemKind::NameConflict, Some(line)) => {
                command("", &line.replace("NAME", &format!("other{}", rand::random::<u16>())), &[])
                    .await
            }
            (ProblemKind::PendingEdit, Some(line)) if has_refused_edit().await => {
                command("", line, &[]).await
            }
            (ProblemKind::OperationInterrupted, Some(line)) if line.contains("--from-replica") => {
                command("", &format!("{line} --yes"), &[Effect::Stop, Effect::SetBack]).await
            }
            (ProblemKind::RestoreIncomplete | ProblemKind::OperationInterrupted, Some(line)) => {
                command("", line, &[Effect::Stop, Effect::Redefine, Effect::SetBack]).await
            }
            (ProblemKind::RestoreIncomplete, None) => repeat_restore().await,
            (ProblemKind::NoMaster, Some(line)) if has_lost_nodes => {
                command("", &format!("{line} --yes"), &[Effect::Override]).await
            }
            (ProblemKind::NoMaster, None) if has_lost_nodes => replace_or_remove(problem).await,
            _ => continue,
        };
        // The history has the error, and the problem is found again.
        drop(outcome);
    }
    Ok(problems)
}

/// For a volume that no service uses yet, status only says to repeat the restore.
async fn repeat_restore() -> Result<String, String> {
    let is_unfinished = |action: &&Action| {
        action.outcome != Outcome::Done && action.text.contains("backup restore")
    };
    let action =
        history().actions.iter().rfind(is_unfinished).cloned().ok_or("no restore has failed")?;
    let (_, line) = action.text.split_once("flocker ").ok_or("it is no command")?;
    command("", line, action.effects).await
}

/// For a volume whose master is gone for good. Without any replica, its project has to begin again.
async fn replace_or_remove(problem: &Problem) -> Result<String, String> {
    let volume = problem.subjects[0].volume.as_ref().ok_or("it names no volume")?.as_str();
    if volume == "spare" {
        return command("", "volume rm spare --yes", &[]).await;
    }
    let project = match volume {
        "a" | "b" | "c" | "d" | "e" => STORE,
        "primary" | "replica" | "certs" => PAIR,
        _ => SHOP,
    };
    let line = if project == SHOP || volume == "certs" {
        "recover --yes".to_owned()
    } else {
        format!("service replace {volume} --empty --yes")
    };
    let replaced = command("", &line, &[Effect::Override]).await;
    if replaced.is_ok() {
        return replaced;
    }
    command(project, "down --volumes --yes", &[Effect::Stop, Effect::SetBack]).await
}

async fn has_refused_edit() -> bool {
    let pending = query(cluster::first(), "pending ls").await;
    pending["edits"].as_array().into_iter().flatten().any(|edit| edit["refused"].is_string())
}
