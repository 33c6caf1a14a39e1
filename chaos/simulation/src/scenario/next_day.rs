//! What an operator does once the cluster has been judged: undoes drains, replaces what is lost, and deploys.

use std::time::Duration;

use flocker::api::{Availability, Liveness, ProblemKind};

use crate::checks::settled::{members, problems, status};
use crate::checks::{expected, removal, routes};
use crate::cluster;
use crate::history::history;
use crate::operations::Command;
use crate::projects::{self, COPY, Release, SHOP, servers};
use crate::random::pick;

const PATIENCE: Duration = Duration::from_secs(60);

async fn command(project: &'static str, line: &str) -> Result<String, String> {
    Command { name: "upkeep", patience: PATIENCE, ..Command::new(cluster::first(), project, line) }
        .run()
        .await
}

pub(super) async fn run(projects: &[&'static str]) -> Result<(), String> {
    let status = status(cluster::first()).await?;
    for node in status.nodes.iter().filter(|node| node.liveness != Liveness::Removed) {
        if node.availability != Availability::Active {
            command("", &format!("node undrain {}", node.name)).await?;
        }
    }
    let members = members(&status);
    for _ in members.len()..3 {
        super::add_node().await?;
    }
    for problem in problems().await?.iter().filter(|it| it.kind == ProblemKind::NoMaster) {
        for volume in problem.subjects.iter().filter_map(|subject| subject.volume.as_ref()) {
            replace_or_remove(volume.as_str()).await.ok();
        }
    }
    if history().actions.iter().any(|action| action.project == COPY) {
        let former = removal::names_of(COPY).await;
        let is_purged = command(COPY, "down --purge --yes").await.is_ok();
        if let Some(former) = former.filter(|_| is_purged) {
            removal::verify_purged(&members, &former).await;
        }
    }
    for project in projects {
        let was_stopped = servers(project).any(expected::may_be_down);
        let start_timed_out = was_stopped
            && command(project, "start").await.is_err_and(|why| why.ends_with("no end"));
        let release = Release::next(project);
        let deploy = Command::deploy(pick(&members), &release, "--wait");
        Command { name: "upkeep", patience: PATIENCE, ..deploy }.run().await?;
        // A start does not get past a broken release, and a deployment leaves stopped services stopped.
        if start_timed_out {
            command(project, "start").await?;
        }
        let containers = cluster::containers();
        let runs = |service| {
            containers.iter().any(|own| own.service == service && own.release == release.number)
        };
        if let Some(service) = servers(project).find(|service| !runs(*service)) {
            return Err(format!("{service} does not run as deployed"));
        }
        if *project == SHOP {
            routes::verify_deployed(&members, &release).await;
        }
    }
    Ok(())
}

/// For a volume whose master is gone for good. Without any replica, its project has to begin again.
async fn replace_or_remove(volume: &str) -> Result<String, String> {
    let Some(project) = projects::project_of(volume) else {
        return command("", &format!("volume rm {volume} --yes")).await;
    };
    let replaced = if [SHOP, COPY].contains(&project) || volume == "certs" {
        command("", "recover --yes").await
    } else {
        command(project, &format!("service replace {volume} --empty --yes")).await
    };
    if replaced.is_ok() {
        return replaced;
    }
    command(project, "down --volumes --yes").await
}
