//! One seed: a cluster is set up, suffers operators and faults, and has to recover.

use std::time::Duration;

use flocker::api::Liveness;
use flocker_simulator::now;
use futures_util::future::join_all;
use tokio::time::sleep;

pub(crate) mod plan;
mod repair;

use crate::checks::settled::{self, is_quiet};
use crate::checks::{Check, data, dns, floating, members, together};
use crate::cluster::{self, within};
use crate::faults::{self, ISOLATION, POWER_LOSS, SLOW_DOCKER};
use crate::history::history;
use crate::operations::{self, Command};
use crate::projects::{Release, SHOP, VARIANT};
use crate::random::{chance, pick, seconds};
use plan::Plan;

const SETTLE_LIMIT: Duration = Duration::from_secs(60);

pub(crate) async fn run(seed: u64, only: &[String]) {
    let plan = Plan::choose(seed, only);
    VARIANT.set(plan.variant).expect("a process runs one seed");
    tokio::spawn(cluster::run());
    if let Err(why) = set_up(&plan).await {
        return history().violate(Check::Converges, "", format!("at the start, {why}"));
    }
    sleep(cluster::TICK).await;
    let began = now();
    disturb(&plan).await;
    history().note("", "all faults have ended");
    let recovered = recover(&plan, began).await;
    data::verify(&[]);
    if let Err(why) = recovered {
        let status = settled::status(cluster::first()).await;
        for problem in status.iter().flat_map(|status| &status.attention) {
            history().note(
                "",
                &format!(
                    "status: {} -> {}",
                    problem.text,
                    problem.command.as_deref().unwrap_or_default()
                ),
            );
        }
        history().violate(Check::Converges, "", why);
    }
}

async fn add_node() -> Result<(), String> {
    let machine =
        operations::join(&Command::new(cluster::first(), "", "token create --quiet").run().await?);
    within(SETTLE_LIMIT, async || {
        let nodes = settled::status(cluster::first()).await?.nodes;
        let is_live = nodes
            .iter()
            .any(|node| node.name.as_str() == machine.name && node.liveness == Liveness::Live);
        is_live.then_some(()).ok_or(format!("{} has not joined", machine.name))
    })
    .await
}

async fn set_up(plan: &Plan) -> Result<(), String> {
    std::fs::create_dir("files")
        .and_then(|()| std::fs::write("files/imported", "1"))
        .expect("it is written");
    let first = cluster::add(None);
    within(SETTLE_LIMIT, async || settled::status(first).await).await?;
    for _ in 1..plan.nodes {
        add_node().await?;
    }
    within(SETTLE_LIMIT, is_quiet).await?;
    if plan.has_address {
        Command::new(first, "", floating::ADD).run().await?;
    }
    for project in plan.projects {
        Command::deploy(pick(cluster::machines()), &Release::next(project), "--wait").run().await?;
    }
    if plan.projects.contains(&SHOP) {
        together::verify_first_placement(plan.variant.is_together);
    }
    settled::probe_late_reports().await?;
    if plan.operations.iter().any(|operation| operation.uses_backups()) {
        Command::new(first, "", "backup enable /backups").run().await?;
        Command::new(first, "", "backup create").run().await?;
    }
    Ok(())
}

async fn disturb(plan: &Plan) {
    let until = now() + plan.length;
    let outage = async {
        if !plan.emergency.is_empty() {
            let machine = if chance(0.35) {
                cluster::first()
            } else {
                pick(cluster::machines().split_off(1))
            };
            let fault = if machine.index == 0 { ISOLATION } else { pick([ISOLATION, POWER_LOSS]) };
            sleep(seconds(1.0..8.0)).await;
            fault.during(machine, operations::run(&plan.emergency, plan.projects, until)).await;
        }
    };
    tokio::join!(
        join_all((0..plan.operators).map(|_| operations::run(
            &plan.operations,
            plan.projects,
            until
        ))),
        join_all((0..plan.fault_lanes).map(|_| faults::run(&plan.faults, until))),
        outage,
    );
    if plan.faults.iter().any(|fault| fault.name == SLOW_DOCKER.name) {
        faults::pause_during_docker_requests(pick(cluster::machines())).await;
    }
}

async fn recover(plan: &Plan, began: Duration) -> Result<(), String> {
    // A broken release or a lost member can keep it from becoming quiet.
    if within(SETTLE_LIMIT / 4, is_quiet).await.is_ok() {
        for project in plan.projects {
            settled::one_release(project).await;
        }
    }
    within(SETTLE_LIMIT, async || repair::run(plan.projects, began).await).await?;
    let status = within(SETTLE_LIMIT, async || {
        if let Some(problem) = repair::follow_advice().await?.first() {
            return Err(format!("status says: {}", problem.entry.text));
        }
        let status = is_quiet().await?;
        settled::has_no_stray_volume(&status).map(|()| status)
    })
    .await?;
    floating::is_settled().await?;
    let nodes: Vec<_> = settled::members(&status).iter().map(|machine| machine.index).collect();
    data::verify(&nodes);
    members::verify_replaced(&nodes);
    dns::verify().await;
    if plan.projects.contains(&SHOP) {
        let stays_together =
            plan.variant.is_together && together::can_fail_over_whole(&status).await;
        settled::probe_failover(&status, stays_together).await;
    } else {
        members::probe_independence(&status).await;
    }
    Ok(())
}
