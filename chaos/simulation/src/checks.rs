//! What users rely on. The checks see what a user could: containers, their files, exit codes and status.

use std::time::Duration;

use clap::ValueEnum;
use flocker_simulator::now;
use serde::{Deserialize, Serialize};

pub(crate) mod conversions;
pub(crate) mod data;
pub(crate) mod dns;
pub(crate) mod downtime;
pub(crate) mod expected;
pub(crate) mod floating;
pub(crate) mod kept_history;
pub(crate) mod layers;
pub(crate) mod machines;
pub(crate) mod members;
pub(crate) mod memory;
pub(crate) mod pair;
pub(crate) mod plans;
pub(crate) mod promises;
pub(crate) mod removal;
mod restored;
pub(crate) mod routes;
pub(crate) mod settled;
pub(crate) mod singletons;
pub(crate) mod tasks;
pub(crate) mod together;

use crate::effects::Effect;
use crate::history::{History, history};
use crate::machine::containers::Container;
use crate::machine::startup::Bug;

/// How long after a command has returned its containers may still be stopping.
const STOPPING: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
pub(crate) enum Check {
    NoPanic,
    /// No node writes to a volume after a later master has.
    OneWriter,
    /// Writes are lost only on request, or in a failover, which loses the last seconds.
    NoDataLost,
    /// What a failover or a command has replaced is still in a snapshot or a branch.
    LostWritesKept,
    /// No earlier code starts on half-converted data, and no client reads it, unless an operator asks for that.
    NoHalfConvertedData,
    /// No rollback, restore or move keeps a service stopped for a minute, even if a master dies.
    StopBounded,
    /// Earlier snapshots and branches outlast drains, removals and the replicas that repair drops.
    HistoryKept,
    /// What a container has written outside its volumes is lost only in an update or a failover.
    OwnFilesKept,
    /// No unforced command stops a member that a majority needs.
    MajorityKept,
    /// A member runs, and starts again, whatever happens to other nodes.
    LiveMembersRun,
    /// A read replica follows its primary into the past only on request, and its data is kept.
    ReplicaDataKept,
    ScheduledRunOnce,
    /// No container of a singleton works after its successor has started.
    SingletonRunsOnce,
    /// A task without a restart policy starts again only on request.
    TaskRunsOnce,
    /// No two machines have the floating address at once.
    OneAddressHolder,
    SuccessHappened,
    RefusalChangedNothing,
    /// On a healthy cluster, an operation stops and starts exactly the containers that its dry run and result name.
    ContainersAsPlanned,
    /// While status shows no problem, any node can die.
    FailoverAsPromised,
    /// Status reports no outage because a live node answers late.
    NoFalseOutage,
    /// A project starts on one node unless it is spread, and fails over to one where its replicas allow.
    ProjectTogether,
    /// After the last fault, commands work, status is true, and nothing is left over.
    Converges,
    /// All services of a settled project run the same release.
    OneRelease,
    /// No service runs a release whose deployment was refused.
    RefusedReleaseNeverRuns,
    /// A project's restore gives its services the data of one instant, and no later release.
    RestoredStateExisted,
    /// A name's records are never empty, are written by a majority, and come to list the live nodes.
    DnsFollowsHealth,
    /// A command that status, an error or a success advises does what they say.
    AdviceWorks,
    /// Status names a node whose disk takes no more files.
    FaultReported,
    /// After a node has lost storage or its address, its services return, or status names a problem.
    ReturnsOrReports,
    /// A deployment, `down` or `run` has the effects that the model expects, and no others.
    ChangeAsModelled,
    /// A rollback, restore, clone or undo gives the code and the data of its point.
    WayBackAsModelled,
    /// When data has been set back with success, a replica has it.
    SetBackReplicated,
    /// On every node, a stranger reaches exactly what the deployed file and route commands have opened.
    AccessAsModelled,
    /// `deploy --check` accepts a file if and only if `deploy` does.
    DryRunAgrees,
    /// `down --purge` leaves no record, service, route, volume, secret or closed path of its project.
    PurgeLeavesNothing,
    /// A node that has heard of its removal has none of the cluster's keys, and no service's variables.
    RemovedNodeErases,
}

pub(crate) fn on_start(container: &Container) {
    let mut history = history();
    history.releases.entry(container.release).or_insert(now());
    history.starts.push((now(), container.service, container.release));
    let launch = &container.launch;
    if let Some(time) = launch.environment.get("FLOCKER_SCHEDULED_AT") {
        let run = (launch.service, launch.epoch.generation, time.clone());
        let is_first = history.scheduled_runs.insert(run);
        let outcome =
            is_first.then_some(()).ok_or(format!("{} ran twice for {time}", container.service));
        history.judge(Check::ScheduledRunOnce, container.service.project, outcome);
    }
    let awaits_job =
        container.service.name == "app" || launch.environment.contains_key("FLOCKER_SCHEDULED_AT");
    if awaits_job && matches!(container.bug_of_release(), Some(Bug::Exits | Bug::JobFails)) {
        verify_start_behind_failed_job(&mut history, container);
    }
}

/// What waits for a migration that fails has started. Only a later change of the job can have let it.
fn verify_start_behind_failed_job(history: &mut History, container: &Container) {
    let (service, release) = (container.service, container.release);
    let deployed = history.deployments.get(&release).copied().unwrap_or_default();
    if history.causes(Effect::Redefine, service.project, deployed, now()).count() > 1 {
        return history.excuse(Check::OneRelease);
    }
    let text = format!("{service} runs release {release}, whose migration has not succeeded");
    history.violate(Check::OneRelease, service.project, text);
}
