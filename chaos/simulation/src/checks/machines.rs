//! A machine that lives on without something: its services continue on current data, or status says what is wrong.

use std::time::Duration;

use flocker::api::{Problem, ProblemKind};
use tokio::time::sleep;

use super::{Check, expected, settled};
use crate::cluster::{self, within};
use crate::faults::{Fault, lasting};
use crate::history::history;
use crate::machine::Machine;
use crate::machine::containers::Container;
use crate::operator;
use crate::random::{pick, seconds, try_pick};

const NOTICE_LIMIT: Duration = Duration::from_secs(30);
const SUSPICION: Duration = Duration::from_secs(10);
const RETURN_LIMIT: Duration = Duration::from_secs(45);

fn writers() -> Vec<Container> {
    let mut all = cluster::containers();
    all.retain(|own| own.serves() && own.service.volume().is_some());
    all
}

/// Status names a node whose disk takes no more files, before something is moved there.
pub(crate) async fn probe_shortage(fault: Fault, members: &[&'static Machine]) {
    let machine = *pick(members);
    let is_reported = async || {
        let names_disk = |problem: &Problem| {
            matches!(
                problem.kind,
                ProblemKind::DiskFull | ProblemKind::DiskFailed | ProblemKind::PoolLow
            ) && problem
                .subjects
                .iter()
                .filter_map(|it| it.node.as_ref())
                .any(|it| it.as_str() == machine.name)
        };
        let is_named = settled::problems().await?.iter().any(names_disk);
        is_named
            .then_some(())
            .ok_or(format!("status does not name the disk with the fault '{}'", fault.name))
    };
    let outcome = fault.during(machine, within(NOTICE_LIMIT, is_reported)).await;
    history().judge(Check::FaultReported, "", outcome);
}

/// Strikes the node of a service with a volume. `NoDataLost` judges the data on which that returns.
pub(crate) async fn probe_lasting(fault: Fault) {
    let before = writers();
    let machines = before.iter().map(|own| cluster::machines()[own.node]);
    let victims = machines.filter(|machine| lasting::can_hit(fault, machine));
    let Some(victim) = try_pick(victims) else { return };
    let others = settled::problems().await.unwrap_or_default();
    fault.during(victim, sleep(seconds(1.0..10.0))).await;
    // An agent that has just started does not suspect its peers yet.
    sleep(SUSPICION).await;
    let down = || {
        let serving = writers();
        before
            .iter()
            .map(|old| old.service)
            .find(|old| serving.iter().all(|own| own.service != *old))
    };
    let have_returned = async || {
        down().map_or(Ok(()), |service| Err(format!("{service} is down")))?;
        settled::is_quiet().await.map(drop)
    };
    let mut outcome = within(RETURN_LIMIT, have_returned).await;
    if outcome.is_err() {
        let mut problems = settled::problems().await.unwrap_or_default();
        problems.retain(|new| {
            others.iter().all(|old| (old.kind, &old.subjects) != (new.kind, &new.subjects))
        });
        // Only the loss of data can leave a choice to people. Nodes that reach each other need none.
        if fault.loses_storage()
            && down()
                .is_some_and(|service| problems.iter().any(|it| expected::concerns(it, service)))
        {
            outcome = Ok(());
        }
        operator::note_problems(&problems);
    }
    let outcome = outcome.map_err(|why| format!("after the fault '{}', {why}", fault.name));
    history().judge(Check::ReturnsOrReports, "", outcome);
}
