//! Strikes a command at one of its steps, and then does what Flocker advises.

use std::time::Duration;

use flocker_replicate::Backend as _;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::checks::{Check, conversions, settled};
use crate::cluster::{self, within};
use crate::effects::Effect;
use crate::faults::{AGENT_CRASH, FULL_DISK, Fault, ISOLATION, POWER_LOSS, STALLED_REPLICATION};
use crate::history::{Outcome, history};
use crate::machine::Machine;
use crate::operations::{Command, Report};
use crate::operator::{self, Operator};
use crate::random::{self, chance, pick, seconds};
use crate::scenario::SETTLE_LIMIT;

use super::{Derailed, application};

/// An agent that has just started waits for its peers before it updates services.
const RESUMPTION: Duration = Duration::from_secs(8);
/// No command of the model has more steps. `--coverage` lists those at which each was struck.
const MAX_STEPS: usize = 24;
const POLL_INTERVAL: Duration = Duration::from_millis(4);

/// What has come of a command.
pub(super) struct Ending {
    /// What it has said, or the advised command that has finished it.
    pub(super) report: Report,
    pub(super) fault: Option<&'static str>,
    pub(super) is_repeated: bool,
    /// The volumes that had no current replica when it ended.
    pub(super) unreplicated: Vec<&'static str>,
}

impl Ending {
    /// The fault, in the words of a violation.
    pub(super) fn context(&self) -> String {
        let outcome = match self.report.outcome {
            _ if self.is_repeated => "was repeated",
            Outcome::Done => "succeeded",
            _ => "failed",
        };
        self.fault
            .map(|fault| format!(" [it {outcome} after the fault '{fault}']"))
            .unwrap_or_default()
    }
}

/// How many containers and branches each machine has. A command's every step changes that.
fn progress() -> Vec<(usize, usize)> {
    let of = |machine: &Machine| {
        let branches = machine.storage.iter().flat_map(|backend| {
            let volumes = backend.volumes().unwrap_or_default();
            volumes.into_iter().map(|volume| backend.branches(volume).map_or(0, |all| all.len()))
        });
        (machine.containers().running.len(), branches.sum())
    };
    cluster::machines().into_iter().map(of).collect()
}

/// Returns the machine on which the last of so many steps has happened.
async fn after_steps(count: usize) -> Option<&'static Machine> {
    let mut machine = None;
    for _ in 0..count {
        let before = progress();
        machine = loop {
            sleep(POLL_INTERVAL).await;
            if let Some(index) = progress().iter().zip(&before).position(|(new, old)| new != old) {
                break Some(cluster::machines()[index]);
            }
        };
    }
    machine
}

async fn attempt(command: &Command) -> (Report, Vec<&'static str>) {
    let report = operator::obey(command.clone()).await;
    (report, application::unreplicated())
}

/// `context` says what is special about the command, for a violation.
pub(super) async fn run(
    command: &Command,
    is_struck: bool,
    context: &str,
) -> Result<Ending, Derailed> {
    let mut running = std::pin::pin!(attempt(command));
    let (mut ended, mut struck) = (None, None);
    if is_struck {
        // A node that stays down shows whether the command waits for it.
        let outlasts_command = cluster::machines().len() > 1 && chance(0.25);
        let fault = if outlasts_command { POWER_LOSS } else { choose_fault() };
        // Most commands have few steps.
        let steps = random::within(0..pick([4, 8, 8, MAX_STEPS]));
        let (length, hits_step) = (seconds(2.0..20.0), chance(0.6));
        tokio::select! {
            biased;
            result = &mut running => ended = Some(result),
            machine = after_steps(steps) => {
                let machine = machine.filter(|_| hits_step).unwrap_or_else(|| pick(cluster::machines()));
                struck = Some(fault.name);
                history().interruptions.push((command.name, steps));
                let (has_ended, end) = oneshot::channel::<()>();
                let outage = async {
                    sleep(length).await;
                    if outlasts_command {
                        end.await.ok();
                    }
                };
                let rest = async {
                    let result = running.as_mut().await;
                    drop(has_ended);
                    result
                };
                ended = Some(tokio::join!(rest, fault.during(machine, outage)).0);
            }
        }
    }
    let (report, unreplicated) = match ended {
        Some(result) => result,
        None => running.await,
    };
    let ending = Ending { report, fault: struck, is_repeated: false, unreplicated };
    if struck.is_some() { recover(command, ending, context).await } else { Ok(ending) }
}

fn choose_fault() -> Fault {
    if cluster::machines().len() == 1 {
        pick([AGENT_CRASH, POWER_LOSS, FULL_DISK])
    } else {
        pick([
            AGENT_CRASH,
            POWER_LOSS,
            FULL_DISK,
            ISOLATION,
            STALLED_REPLICATION,
            STALLED_REPLICATION,
        ])
    }
}

/// Waits for the cluster, and follows the advice of the error, and then that of status.
async fn recover(command: &Command, ending: Ending, context: &str) -> Result<Ending, Derailed> {
    sleep(RESUMPTION).await;
    conversions::wait().await;
    within(SETTLE_LIMIT / 3, settled::is_quiet).await.ok();
    let mut reports = Vec::new();
    if let Some(next) = operator::next_after(command, &ending.report) {
        let report = operator::obey(next).await;
        let advice = ending.report.error().unwrap_or_default();
        let outcome =
            report.result().map_err(|why| format!("after the advice '{advice}', {why}{context}"));
        if !history().judge(Check::AdviceWorks, command.project, outcome) {
            return Err(Derailed);
        }
        reports.push(report);
    }
    let mut operator = Operator::default();
    within(SETTLE_LIMIT, async || operator.follow_status().await).await.ok();
    if operator.is_stuck {
        return Err(Derailed);
    }
    reports.append(&mut operator.reports);
    let finishes = |report: &Report| {
        report.outcome == Outcome::Done
            && history().actions[report.number].effects.has(Effect::Redefine)
    };
    Ok(match reports.into_iter().rfind(finishes) {
        Some(report) => Ending { report, is_repeated: true, unreplicated: Vec::new(), ..ending },
        None => ending,
    })
}
