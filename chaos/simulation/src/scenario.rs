//! One seed: a cluster is set up, suffers operators and faults, and has to recover.

use std::time::Duration;

use flocker::api::{Liveness, Status};
use tokio::time::sleep;

mod next_day;
pub(crate) mod plan;
mod rehearsal;
mod schedule;
mod shipped_log;
mod way_back;

use crate::checks::settled::{self, is_quiet};
use crate::checks::{
    Check, conversions, data, dns, downtime, expected, floating, kept_history, layers, machines,
    members, removal, tasks, together,
};
use crate::cluster::{self, within};
use crate::faults::lasting;
use crate::history::history;
use crate::operations::{self, Command};
use crate::operator::{self, Operator};
use crate::projects::{Release, SHOP, VARIANT};
use crate::random::{chance, pick};
use crate::{Arguments, files, life};
use plan::{Ending, Plan};

pub(crate) const SETTLE_LIMIT: Duration = Duration::from_secs(60);
/// One in so many seeds is a project's life on three nodes.
const LIFE_EVERY: u64 = 7;
/// One in so many of the others is a busy PostgreSQL.
const SHIPPED_LOG_EVERY: u64 = 23;

pub(crate) async fn run(arguments: &Arguments) {
    let Arguments { seed, only, .. } = arguments;
    let selected = arguments.steps.as_deref();
    if arguments.planner {
        return life::planner::run(selected).await;
    }
    tokio::spawn(cluster::run());
    let work = async {
        if arguments.model || (only.is_empty() && seed % LIFE_EVERY == LIFE_EVERY - 1) {
            run_life(if arguments.model { 1 } else { 3 }, selected).await
        } else if only.is_empty() && seed.is_multiple_of(SHIPPED_LOG_EVERY) {
            create_cluster(3).await?;
            Box::pin(shipped_log::run()).await
        } else {
            run_cluster(&Plan::choose(*seed, only), selected).await
        }
    };
    let outcome = tokio::select! {
        biased;
        outcome = Box::pin(work) => outcome,
        () = Box::pin(downtime::watch()) => unreachable!("it never ends"),
    };
    if let Err(why) = outcome {
        operator::note_problems(&settled::problems().await.unwrap_or_default());
        history().violate(Check::Converges, "", why);
    }
    data::verify(&[]);
    layers::verify();
    history().hold(Check::NoPanic);
}

async fn run_life(nodes: usize, selected: Option<&[usize]>) -> Result<(), String> {
    create_cluster(nodes).await?;
    life::run(selected).await
}

async fn run_cluster(plan: &Plan, selected: Option<&[usize]>) -> Result<(), String> {
    VARIANT.set(plan.variant).expect("a process runs one seed");
    set_up(plan).await.map_err(|why| format!("at the start, {why}"))?;
    sleep(cluster::TICK).await;
    lasting::remember_storage();
    Box::pin(rehearsal::run(plan)).await;
    schedule::run(plan, selected).await;
    history().note("", "all faults have ended");
    conversions::wait().await;
    // Status gives no advice for what the agents mend by themselves, so they have the first turn.
    within(SETTLE_LIMIT / 4, is_quiet).await.ok();
    let (mut status, is_whole) = converge(plan, false).await?;
    for project in plan.projects {
        settled::one_release(project).await;
    }
    let nodes = verify_all(&status).await?;
    members::verify_replaced(&nodes);
    removal::verify_erased(&nodes).await;
    if !is_whole || chance(0.2) {
        history().note("", "the next day");
        within(SETTLE_LIMIT, async || next_day::run(plan.projects).await).await?;
        (status, _) = converge(plan, true).await?;
        verify_all(&status).await?;
    }
    end(plan, &status).await;
    // Without the shop, the nodes of the last fault stay down.
    if matches!(plan.ending, Ending::PowerLoss) && plan.projects.contains(&SHOP) {
        tasks::probe().await;
    }
    Ok(())
}

/// Judges the data, the floating address and the names. Returns the nodes that are still members.
async fn verify_all(status: &Status) -> Result<Vec<usize>, String> {
    let nodes: Vec<_> = settled::members(status).iter().map(|machine| machine.index).collect();
    data::verify(&nodes);
    kept_history::verify(&nodes);
    // A drained node serves no address, and neither has an election without three nodes.
    if !expected::is_short_of_nodes(status) {
        floating::is_settled().await?;
        dns::verify().await;
    }
    Ok(nodes)
}

async fn create_cluster(nodes: usize) -> Result<(), String> {
    let first = cluster::add(None);
    within(SETTLE_LIMIT, async || settled::status(first).await).await?;
    for _ in 1..nodes {
        add_node().await?;
    }
    within(SETTLE_LIMIT, is_quiet).await.map(drop)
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
        .and_then(|()| files::write("files/imported".as_ref(), "1"))
        .expect("it is written");
    create_cluster(plan.nodes).await?;
    let first = cluster::first();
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

/// Follows the advice of status, and does nothing else. Returns whether all runs, with nothing to attend to.
async fn converge(plan: &Plan, must_be_whole: bool) -> Result<(Status, bool), String> {
    let mut operator = Operator::default();
    let (status, is_whole, is_excused) = within(SETTLE_LIMIT * 2, async || {
        let mut problems = operator.follow_status().await?;
        let status = is_quiet().await?;
        settled::has_no_stray_volume(&status)?;
        if let Some(problem) = problems.iter().find(|it| !expected::is_explained(it, &status)) {
            return Err(format!("status says {:?}: {}", problem.kind, problem.entry.text));
        }
        let mut is_excused = false;
        for project in plan.projects {
            is_excused |= !expected::all_serve(project, &problems)?;
        }
        problems.retain(|problem| !expected::is_past(problem));
        let is_whole = problems.is_empty() && expected::is_whole(plan.projects, &status);
        if must_be_whole && !is_whole {
            let first = problems.first().map(|problem| format!(": {}", problem.entry.text));
            return Err(format!(
                "a new deployment has not made the cluster whole{}",
                first.unwrap_or_default()
            ));
        }
        Ok((status, is_whole, is_excused))
    })
    .await?;
    if is_excused {
        history().excuse(Check::Converges);
    } else {
        history().hold(Check::Converges);
    }
    Ok((status, is_whole))
}

/// Tries one last fault on a cluster whose status shows no problem.
async fn end(plan: &Plan, status: &Status) {
    match plan.ending {
        Ending::Shortage(fault) => machines::probe_shortage(fault, &settled::members(status)).await,
        Ending::Lasting(fault) => machines::probe_lasting(fault).await,
        Ending::WayBack => Box::pin(way_back::run(status)).await,
        Ending::PowerLoss if plan.projects.contains(&SHOP) => {
            let stays_together =
                plan.variant.is_together && together::can_fail_over_whole(status).await;
            settled::probe_failover(status, stays_together).await;
        }
        Ending::PowerLoss => members::probe_independence(status).await,
    }
}
