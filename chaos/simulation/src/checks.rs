//! What users rely on. The checks see what a user could: containers, their files, exit codes and status.

use std::time::Duration;

use flocker_simulator::now;
use serde::{Deserialize, Serialize};

pub(crate) mod data;
pub(crate) mod dns;
pub(crate) mod floating;
pub(crate) mod members;
pub(crate) mod pair;
pub(crate) mod promises;
mod restored;
pub(crate) mod settled;
pub(crate) mod together;

use crate::history::history;
use crate::machine::containers::Container;

/// How long after a command has returned its containers may still be stopping.
const STOPPING: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Check {
    NoPanic,
    /// No node writes to a volume after a later master has.
    OneWriter,
    /// Writes are lost only on request, or in a failover, which loses the last seconds.
    NoDataLost,
    /// What a failover has lost is still in a branch.
    LostWritesKept,
    /// No unforced command stops a member that a majority needs.
    MajorityKept,
    /// A member runs, and starts again, whatever happens to other nodes.
    LiveMembersRun,
    /// A read replica follows its primary into the past only on request, and its data is kept.
    ReplicaDataKept,
    ScheduledRunOnce,
    /// No two machines have the floating address at once.
    OneAddressHolder,
    SuccessHappened,
    RefusalChangedNothing,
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
}

pub(crate) fn on_start(container: &Container) {
    let mut history = history();
    history.releases.entry(container.release).or_insert(now());
    history.starts.push((now(), container.service));
    let launch = &container.launch;
    if let Some(time) = launch.environment.get("FLOCKER_SCHEDULED_AT")
        && !history.scheduled_runs.insert((launch.service, launch.epoch.generation, time.clone()))
    {
        let text = format!("{} ran twice for {time}", container.service);
        history.violate(Check::ScheduledRunOnce, container.service.project, text);
    }
}
