//! Decides whether services may be stopped, or their data set back. Pure: `service::gate` gathers the facts.
//!
//! A kill needs no permit. It fences a service or cleans up after one, and must never wait.

use flocker_api::{ApiError, ErrorCode};
use flocker_base::Name;

pub mod engine;
#[cfg(test)]
mod tests;

use super::locks::Operation;
use super::turns::{Claim, Member, Wait};

/// What a disruption is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// A move on request, for a drain or for a constraint.
    Move,
    MoveForLoad,
    /// `move --force`, or a move away from a node whose clock is unfit for leases.
    ForcedMove,
    MoveAtShutdown,
    /// An update, or `service restart`.
    Restart,
    /// A starting service changes its volume's storage, layout or deployed files.
    ChangeVolume,
    /// A rollback, an import or a restore of one volume, or of a part that is mounted.
    ReplaceData,
    /// A restore of files while their services run.
    RestoreFiles,
    /// A restore or takeover of a whole project, whose members go back together.
    RestoreProject,
    /// `volume promote` and `service replace`. They repair an outage, and the voters decide.
    Promote,
    Always(Unconditional),
}

/// The disruptions that nothing holds up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unconditional {
    /// It was stopped or removed, or has lost its session or its network.
    Unwanted,
    Shutdown,
    /// A moved service has failed to start here.
    MoveBack,
    /// `service replace --empty`.
    Empty,
    /// An instance without a volume. Its controller keeps enough others ready.
    Stateless,
}

impl Intent {
    pub const fn takes_turn(self) -> bool {
        matches!(
            self,
            Self::Move
                | Self::MoveForLoad
                | Self::Restart
                | Self::ChangeVolume
                | Self::ReplaceData
                | Self::RestoreFiles
        )
    }

    const fn sets_data_back(self) -> bool {
        matches!(self, Self::ReplaceData | Self::RestoreFiles | Self::RestoreProject)
    }
}

/// What the master knows of a volume and its services.
#[derive(Debug, Default)]
pub struct Facts {
    /// This node, if its agent is shutting down.
    pub stopping_node: Option<Name>,
    /// Another operation that has the volume's lock.
    pub operation: Option<Operation>,
    /// The volume plugin's refusal, if one of Docker's own containers mounts the volume.
    pub docker_mount: Option<ApiError>,
    /// A member that has yet to be emptied.
    pub replaced: Option<Name>,
    /// A job, or a task with `restart: "no"`, that runs or whose result is not recorded yet.
    pub job: Option<Name>,
    /// Any running task. Only a command may start it again.
    pub task: Option<Name>,
    /// The description of a `run`, a `cp`, a scheduled run, or a stop through Docker.
    pub session: Option<String>,
    /// Whether a running service will change the volume's storage or layout when it starts again.
    pub is_change_due: bool,
    /// A service whose update is pending.
    pub updating: Option<Name>,
    /// A service whose instance has never been ready.
    pub starting: Option<Name>,
    /// A service whose unready instance may be migrating its data.
    pub working: Option<Name>,
    /// A running member of an ensemble that would be disrupted.
    pub running_member: Option<Name>,
    /// The member whose turn was claimed, with the answers of the others.
    pub claimant: Option<Member>,
}

/// Why a disruption must not happen now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("{0} is stopping")]
    ShuttingDown(Name),
    #[error("{0}")]
    Locked(Operation),
    #[error("{0}")]
    DockerMount(ApiError),
    #[error("the replacement of {0} is unfinished")]
    Replacement(Name),
    #[error("the job {0} is running")]
    Job(Name),
    #[error("{0} is in progress")]
    Session(String),
    #[error("the update of {0} is pending")]
    Update(Name),
    #[error("{0} is not ready, and may be migrating its data")]
    Starting(Name),
    #[error("the data of member {member} must not be set back while {other} is down")]
    MemberDown { member: Name, other: Name },
    #[error("member {0} must not go down now: {1}")]
    Turn(Name, Wait),
}

/// The right to disrupt. It keeps the member's turn until its last copy is dropped.
#[derive(Clone, Debug)]
pub struct Permit {
    intent: Intent,
    _claim: Option<Claim>,
}

impl Permit {
    pub const fn always(reason: Unconditional) -> Self {
        Self { intent: Intent::Always(reason), _claim: None }
    }
}

pub fn may_disrupt(facts: &Facts, intent: Intent) -> Result<Permit, Obstacle> {
    let moves = matches!(intent, Intent::Move | Intent::MoveForLoad | Intent::ForcedMove);
    let stops_all = moves || matches!(intent, Intent::ReplaceData | Intent::RestoreProject);
    let is_under_way =
        matches!(intent, Intent::MoveAtShutdown | Intent::ChangeVolume | Intent::Always(_));
    let restarts_member = intent == Intent::Restart && facts.claimant.is_some();
    // The services wait while they still run, because a job may need them in order to finish.
    let spares_jobs = stops_all
        || intent == Intent::ChangeVolume
        || (intent == Intent::Restart && facts.is_change_due);
    let rules = [
        (facts.stopping_node.clone().map(Obstacle::ShuttingDown), !is_under_way),
        (facts.operation.clone().map(Obstacle::Locked), stops_all || restarts_member),
        (
            facts.docker_mount.clone().map(Obstacle::DockerMount),
            stops_all || intent == Intent::MoveAtShutdown,
        ),
        (facts.replaced.clone().map(Obstacle::Replacement), moves),
        (facts.job.clone().map(Obstacle::Job), spares_jobs),
        (facts.task.clone().map(Obstacle::Job), intent == Intent::MoveForLoad),
        (facts.session.clone().map(Obstacle::Session), spares_jobs && intent != Intent::ForcedMove),
        (facts.updating.clone().map(Obstacle::Update), intent == Intent::MoveForLoad),
        (member_obstacle(facts, intent), intent.takes_turn()),
        (facts.starting.clone().map(Obstacle::Starting), intent == Intent::MoveForLoad),
        (facts.working.clone().map(Obstacle::Starting), moves && intent != Intent::ForcedMove),
    ];
    match rules.into_iter().find_map(|(obstacle, applies)| obstacle.filter(|_| applies)) {
        Some(obstacle) => Err(obstacle),
        None => Ok(Permit { intent, _claim: facts.claimant.as_ref().map(|it| it.claim.clone()) }),
    }
}

fn member_obstacle(facts: &Facts, intent: Intent) -> Option<Obstacle> {
    let Some(member) = &facts.claimant else {
        return facts.running_member.clone().map(|name| Obstacle::Turn(name, Wait::Unclaimed));
    };
    if intent.sets_data_back() {
        // This is how an operator repairs an ensemble that has lost its majority.
        if member.is_stopped {
            return None;
        }
        // Even if a majority remains, it may then lack a write that it has acknowledged.
        if let Some(other) = member.first_down().cloned() {
            return Some(Obstacle::MemberDown { member: member.name.clone(), other });
        }
    }
    let wait =
        if intent == Intent::Restart { member.restart_wait() } else { member.operation_wait() };
    wait.map(|wait| Obstacle::Turn(member.name.clone(), wait))
}

impl Obstacle {
    /// Whether it is work that ends by itself.
    pub(crate) const fn is_work(&self) -> bool {
        matches!(self, Self::Job(_) | Self::Session(_))
    }

    /// Whether an operation waits a while for it to pass.
    pub(crate) const fn is_awaited(&self, intent: Intent) -> bool {
        match self {
            // A move waits with the volume's lock, which would hold that update up.
            Self::Turn(_, Wait::Outdated) => !matches!(intent, Intent::Move | Intent::MoveForLoad),
            Self::Turn(..) => true,
            _ => self.is_work() && intent.sets_data_back(),
        }
    }

    /// The error for the operator, with the way round it.
    pub fn refusal(self, intent: Intent) -> ApiError {
        let error = ApiError::new(ErrorCode::Busy, self.to_string());
        match self {
            Self::ShuttingDown(_) => error.hint("its services move automatically: see flocker status"),
            Self::Locked(operation) => operation.into(),
            Self::DockerMount(refusal) => refusal,
            Self::Replacement(name) => error.hint(format!("restart it first: flocker service restart {name}")),
            Self::Session(_) if !intent.sets_data_back() => {
                error.hint("try again when it has finished, or stop it with 'flocker move --force'")
            }
            Self::Job(_) | Self::Session(_) => error.hint("try again when it has finished, or stop it"),
            Self::Starting(_) => {
                error.hint("try again when it is ready, or interrupt it with 'flocker move --force'")
            }
            Self::Update(_) => error.hint("try again when it has finished"),
            Self::Turn(..) if !intent.sets_data_back() => {
                error.hint("wait for the other members, or risk an outage with 'flocker move --force'")
            }
            Self::Turn(..) | Self::MemberDown { .. } => error.hint(
                "wait for the other members, or take all of them back together: flocker rollback --all --data",
            ),
        }
    }
}
