//! One seed: a cluster is set up, suffers operators and faults, and has to recover.
//!
//! Each seed enables only some operations and faults, so that those meet often (swarm testing).

use std::time::Duration;

use flocker_simulator::now;
use futures_util::future::join_all;
use tokio::time::sleep;

mod repair;

use crate::checks::settled::{self, is_quiet};
use crate::checks::{Check, data};
use crate::cluster::{self, within};
use crate::faults::{self, Fault, ISOLATION, POWER_LOSS};
use crate::history::history;
use crate::operations::catalog::{DISRUPTIVE, EMERGENCY, Operation, QUIET};
use crate::operations::{self, Command};
use crate::projects::{Release, SHOP, STORE};
use crate::random::{self, chance, pick, seconds};

const SETTLE_LIMIT: Duration = Duration::from_secs(90);

struct Plan {
    nodes: usize,
    projects: &'static [&'static str],
    operators: usize,
    operations: Vec<&'static Operation>,
    /// How many faults there can be at once.
    fault_lanes: usize,
    faults: Vec<Fault>,
    /// Whether a long outage makes an operator use the commands for emergencies.
    has_outage: bool,
    length: Duration,
}

impl Plan {
    fn choose() -> Self {
        let has_outage = chance(0.15);
        let mut operations: Vec<_> = (0..random::within(2..8)).map(|_| pick(DISRUPTIVE)).collect();
        // Neighbours in this list belong together, as `add` and `rm` do.
        operations.extend(QUIET.iter().cycle().skip(random::within(0..QUIET.len())).take(4));
        Self {
            nodes: pick([3, 3, 3, 4]),
            projects: pick([&[SHOP][..], &[SHOP], &[STORE], &[STORE], &[SHOP, STORE]]),
            operators: if has_outage { 1 } else { pick([1, 2, 3, 3]) },
            operations,
            fault_lanes: if has_outage { 0 } else { pick([0, 1, 1, 2]) },
            faults: (0..random::within(1..4)).map(|_| pick(faults::ALL)).collect(),
            has_outage,
            length: if has_outage { seconds(40.0..100.0) } else { seconds(25.0..70.0) },
        }
    }
}

pub(crate) async fn run() {
    let plan = Plan::choose();
    tokio::spawn(cluster::run());
    if let Err(why) = set_up(&plan).await {
        return history().violate(Check::Converges, "", format!("at the start, {why}"));
    }
    disturb(&plan).await;
    history().note("", "all faults have ended");
    let recovered = recover(&plan).await;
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
    within(SETTLE_LIMIT, async || settled::status(machine).await.map(drop)).await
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
    for project in plan.projects {
        Command::deploy(pick(cluster::machines()), &Release::next(project), "--wait").run().await?;
    }
    if plan.operations.iter().any(|operation| operation.uses_backups()) {
        Command::new(first, "", "backup enable /backups").run().await?;
        Command::new(first, "", "backup create").run().await?;
    }
    Ok(())
}

async fn disturb(plan: &Plan) {
    let until = now() + plan.length;
    let outage = async {
        if plan.has_outage {
            let machine = if chance(0.5) { cluster::first() } else { pick(cluster::machines()) };
            let fault = if machine.index == 0 { ISOLATION } else { pick([ISOLATION, POWER_LOSS]) };
            let enabled = [pick(EMERGENCY), pick(EMERGENCY), pick(EMERGENCY)];
            sleep(seconds(2.0..10.0)).await;
            fault.during(machine, operations::run(&enabled, plan.projects, until)).await;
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
}

async fn recover(plan: &Plan) -> Result<(), String> {
    // A broken release or a lost member can keep it from becoming quiet.
    if within(SETTLE_LIMIT / 4, is_quiet).await.is_ok() {
        plan.projects.iter().copied().for_each(settled::one_release);
    }
    within(SETTLE_LIMIT, async || repair::run(plan.projects).await).await?;
    let status = within(SETTLE_LIMIT, async || {
        if let Some(problem) = repair::follow_advice().await?.first() {
            return Err(format!("status says: {}", problem.entry.text));
        }
        let status = is_quiet().await?;
        settled::has_no_stray_volume(&status).map(|()| status)
    })
    .await?;
    data::verify(
        &settled::members(&status).iter().map(|machine| machine.index).collect::<Vec<_>>(),
    );
    settled::probe_failover(&status).await;
    Ok(())
}
