//! Strikes a node while it runs tasks without a restart policy. None may start twice until an operator asks.

use flocker::api::ServiceState;
use tokio::time::sleep;

use super::{Check, settled};
use crate::cluster::{self, within};
use crate::faults::{AGENT_CRASH, ISOLATION, POWER_LOSS};
use crate::history::history;
use crate::operations::Command;
use crate::projects::{PUBLIC_IMAGE, Release, Service};
use crate::random::{pick, seconds, try_pick};
use crate::scenario::SETTLE_LIMIT;

const CHORES: &str = "chores";
const FILE: &str = "chores.yaml";
const BATCH: &str = "render";
/// Each task's name, whether it fails, and its other keys.
const TASKS: [(&str, bool, &str); 5] = [
    ("load", false, "volumes: ['rows:/data']"),
    ("convert", true, "volumes: ['rows:/data']"),
    ("prune", false, "restart: 'no', volumes: ['rows:/data']"),
    ("announce", false, "restart: 'no'"),
    (BATCH, false, "restart: 'no', scale: 4"),
];

fn instances(name: &str) -> usize {
    if name == BATCH { 4 } else { 1 }
}

fn write_file() {
    let release = Release::next(CHORES).number;
    let line = |(name, fails, keys): (&str, bool, &str)| {
        format!(
            "  {name}: {{image: '{PUBLIC_IMAGE}', command: [job, {name}], {keys}, environment: \
             {{PROJECT: {CHORES}, RELEASE: '{release}', BROKEN: '{fails}', CONVERSION: ''}}}}\n"
        )
    };
    let file = format!("services:\n{}volumes: {{rows: }}\n", TASKS.map(line).concat());
    std::fs::write(FILE, file).expect("it is written");
}

fn starts(name: &'static str) -> usize {
    let task = Service { project: CHORES, name };
    history().starts.iter().filter(|(_, service, _)| *service == task).count()
}

fn none_ran_twice() -> Result<(), String> {
    match TASKS.iter().find(|(name, ..)| starts(name) > instances(name)) {
        Some((name, ..)) => Err(format!("the task {name} ran twice, although nobody asked")),
        None => Ok(()),
    }
}

async fn all_have_ended() -> Result<(), String> {
    let mut services = settled::is_quiet().await?.services;
    services.retain(|service| TASKS.iter().any(|(name, ..)| service.name.as_str() == *name));
    let has_ended = |state| matches!(state, ServiceState::Completed | ServiceState::Failed);
    match services.iter().find(|service| !has_ended(service.state)) {
        Some(service) => Err(format!("the task {} is {:?}", service.name, service.state)),
        None => Ok(()),
    }
}

/// Needs a cluster whose nodes all take work.
pub(crate) async fn probe() {
    let outcome = Box::pin(strike()).await;
    history().judge(Check::TaskRunsOnce, CHORES, outcome);
}

async fn strike() -> Result<(), String> {
    // The node of the last fault gets time to catch up.
    sleep(seconds(10.0..15.0)).await;
    let machines = settled::members(&within(SETTLE_LIMIT, settled::is_quiet).await?);
    let command = |line: &str| Command::new(pick(machines.iter().copied()), CHORES, line);
    write_file();
    command(&format!("deploy -f {FILE}")).run().await?;
    let host = async || {
        let running = cluster::containers().into_iter().filter(|own| own.service.project == CHORES);
        try_pick(running.map(|own| own.node)).ok_or("no task has started".to_owned())
    };
    let victim = within(SETTLE_LIMIT, host).await?;
    sleep(seconds(0.05..2.0)).await;
    let fault = pick([POWER_LOSS, POWER_LOSS, AGENT_CRASH, ISOLATION]);
    fault.during(cluster::machines()[victim], sleep(seconds(2.0..25.0))).await;
    let ended = within(SETTLE_LIMIT, all_have_ended).await;
    none_ran_twice().and(ended)?;

    for name in ["load", BATCH] {
        let before = starts(name);
        command(&format!("service restart {name}")).run().await?;
        within(SETTLE_LIMIT, all_have_ended).await?;
        let count = starts(name) - before;
        if count != instances(name) {
            return Err(format!("a restart has run the task {name} {count} times"));
        }
    }
    Ok(())
}
