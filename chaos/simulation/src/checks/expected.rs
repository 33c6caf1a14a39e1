//! What the operators' own commands leave behind: the services that need not run, and the problems that status may show.

use std::time::Duration;

use flocker::api::{
    Availability, Liveness, NodeStatus, Problem, ProblemKind, Status, VolumeState, VolumeStatus,
};

use crate::cluster;
use crate::effects::Effect;
use crate::history::{Action, History, Outcome, history};
use crate::operations::catalog::BROKEN_RELEASE;
use crate::projects::{self, PRIMARY, REPLICA, STORE, Service, servers};

fn is_deployment(action: &Action) -> bool {
    action.text.contains(" deploy ") && action.name != BROKEN_RELEASE
}

fn starts(action: &Action, service: Service) -> bool {
    action.effects.has(Effect::Start) && action.effects.reaches(Effect::Start, service)
}

/// Whether a command may have had this effect on a service, which no later command has undone for certain.
fn lasts(
    history: &History,
    effect: Effect,
    service: Service,
    undoes: impl Fn(&Action) -> bool,
) -> bool {
    let undoing = history.actions.iter().filter(|action| {
        action.outcome == Outcome::Done && action.project == service.project && undoes(action)
    });
    let since = undoing.map(|action| action.began).max().unwrap_or_default();
    history.causes_on(effect, service, since).next().is_some()
}

/// Whether an operator may have stopped or removed this service, or the one that it waits for.
pub(crate) fn may_be_down(service: Service) -> bool {
    let history = history();
    [Some(service), service.dependency()].into_iter().flatten().any(|service| {
        let starts = |action: &Action| starts(action, service);
        // A restore leaves a read replica stopped if that may be newer than its primary.
        let is_held_back = service == REPLICA && lasts(&history, Effect::SetBack, PRIMARY, starts);
        is_held_back
            || lasts(&history, Effect::Stop, service, starts)
            || lasts(&history, Effect::Undefine, service, is_deployment)
    })
}

/// Whether an operator may have removed this service, and not deployed it again.
pub(crate) fn may_be_removed(service: Service) -> bool {
    lasts(&history(), Effect::Undefine, service, is_deployment)
}

/// Whether a release whose servers exit may be in force. A rollback or a restore can bring one back.
pub(crate) fn may_be_broken(project: &'static str) -> bool {
    let history = history();
    let releases = || history.causes(Effect::Redefine, project, Duration::ZERO, Duration::MAX);
    let good = releases().filter(|it| it.outcome == Outcome::Done && is_deployment(it));
    let since = good.map(|action| action.began).max().unwrap_or_default();
    releases().any(|action| action.name == BROKEN_RELEASE)
        && releases()
            .any(|action| !is_deployment(action) && history.effective_until(action) >= since)
}

/// Whether this volume has no master, because an operator has removed the nodes with its data.
pub(crate) fn has_lost_master(volume: &VolumeStatus) -> bool {
    let removes = |action: &Action| {
        action.outcome != Outcome::Refused
            && (action.effects.has(Effect::DeclareGone) || action.text.contains(" node rm "))
    };
    volume.state != VolumeState::Active && history().actions.iter().any(removes)
}

/// Whether a release may have to wait for ever: for a lost master, or for a member that an operator has stopped.
pub(crate) fn may_hold_up_release(status: &Status) -> bool {
    let is_stopped = |member: Service| {
        let history = history();
        lasts(&history, Effect::Stop, member, |action| starts(action, member))
    };
    status.volumes.iter().any(has_lost_master) || servers(STORE).any(is_stopped)
}

/// Whether the operators have left fewer than three nodes that can take work.
fn is_short_of_nodes(status: &Status) -> bool {
    let usable = status.nodes.iter().filter(|node| {
        node.liveness == Liveness::Live && node.availability == Availability::Active
    });
    usable.count() < 3
}

/// Whether a problem reports the past, or follows from what the operators have asked for.
pub(crate) fn is_explained(problem: &Problem, status: &Status) -> bool {
    let names = problem.subjects.iter().flat_map(|it| it.service.iter().chain(&it.volume));
    let projects = Vec::from_iter(names.filter_map(|name| projects::project_of(name.as_str())));
    let is_broken = projects.iter().copied().any(may_be_broken);
    let is_stopped = projects.iter().copied().flat_map(servers).any(may_be_down);
    let has_lost_master = status.volumes.iter().any(has_lost_master);
    let has_had_fault = history().actions.iter().any(Action::is_fault);
    match problem.kind {
        ProblemKind::ServiceCrashing | ProblemKind::JobFailing | ProblemKind::UpdateFailed => {
            has_had_fault || has_released_broken(&projects)
        }
        ProblemKind::ServiceDown
        | ProblemKind::UpdateStalled
        | ProblemKind::MemberMajority
        | ProblemKind::NoPrimary => {
            is_broken || is_stopped || has_lost_master || is_short_of_nodes(status)
        }
        ProblemKind::ReleaseIncomplete => may_hold_up_release(status),
        ProblemKind::NoMaster | ProblemKind::PendingEdit => has_lost_master,
        ProblemKind::NoFailover
        | ProblemKind::ReplicaMissing
        | ProblemKind::ImageCopies
        | ProblemKind::DrainIncomplete
        | ProblemKind::AddressAtRisk
        | ProblemKind::AddressDown => has_lost_master || is_short_of_nodes(status),
        _ => is_past(problem),
    }
}

/// Whether a problem stays in status after its cause has ended, and does not concern failover.
pub(crate) const fn is_past(problem: &Problem) -> bool {
    matches!(
        problem.kind,
        ProblemKind::UnreplicatedWrites
            | ProblemKind::ReleaseSuperseded
            | ProblemKind::BackupInconsistent
            | ProblemKind::BackupKey
            | ProblemKind::LogDirectory
            | ProblemKind::ServiceCrashing
            | ProblemKind::JobFailing
    )
}

/// Whether all services serve, on three or more nodes that all take work.
pub(crate) fn is_whole(projects: &[&'static str], status: &Status) -> bool {
    let containers = cluster::containers();
    let serves = |service| containers.iter().any(|own| own.service == service && own.serves());
    let is_active = |node: &NodeStatus| {
        node.liveness == Liveness::Removed || node.availability == Availability::Active
    };
    projects.iter().copied().flat_map(servers).all(serves)
        && status.nodes.iter().all(is_active)
        && !is_short_of_nodes(status)
}

fn has_released_broken(projects: &[&str]) -> bool {
    history().actions.iter().any(|it| it.name == BROKEN_RELEASE && projects.contains(&it.project))
}

/// Fails with a service that nobody has stopped, and that does not serve. Returns whether all serve.
pub(crate) fn all_serve(project: &'static str, problems: &[Problem]) -> Result<bool, String> {
    let containers = cluster::containers();
    let serves =
        |service: &Service| containers.iter().any(|own| own.service == *service && own.serves());
    let down: Vec<Service> = servers(project).filter(|service| !serves(service)).collect();
    // The caller has verified that each problem is explained.
    let is_reported = problems.iter().any(|problem| {
        matches!(
            problem.kind,
            ProblemKind::ServiceDown
                | ProblemKind::UpdateStalled
                | ProblemKind::NoMaster
                | ProblemKind::ReleaseIncomplete
        )
    });
    match down.iter().find(|service| !may_be_down(**service) && !is_reported) {
        Some(service) => Err(format!("{service} is down, although nobody has stopped it")),
        None => Ok(down.iter().all(|service| may_be_down(*service))),
    }
}
