//! What the operators' own commands leave behind: the services that need not run, and the problems that status may show.

use std::time::Duration;

use flocker::api::{
    Availability, Liveness, NodeStatus, Problem, ProblemKind, Status, VolumeState, VolumeStatus,
};
use flocker_base::Name;

use super::settled;
use crate::cluster;
use crate::effects::Effect;
use crate::history::{Action, History, Outcome, history};
use crate::machine::containers::Container;
use crate::operations::catalog::bug_of;
use crate::projects::{self, PAIR, PRIMARY, REPLICA, STORE, Service, servers};

fn is_good_deployment(action: &Action) -> bool {
    action.effects.has(Effect::Deploy) && bug_of(action.name).is_none()
}

fn starts(action: &Action, service: Service) -> bool {
    action.effects.has(Effect::Start) && action.effects.reaches(Effect::Start, service)
}

/// When the last of these commands that has succeeded in a project began.
fn last_success(history: &History, project: &str, is_meant: impl Fn(&Action) -> bool) -> Duration {
    let successes = history.actions.iter().filter(|action| {
        action.outcome == Outcome::Done && action.project == project && is_meant(action)
    });
    successes.map(|action| action.began).max().unwrap_or_default()
}

/// Whether a command may have had this effect on a service, which no later command has undone for certain.
fn lasts(effect: Effect, service: Service, undoes: impl Fn(&Action) -> bool) -> bool {
    let history = history();
    let mut commands = history.causes_on(effect, service, Duration::ZERO);
    commands.any(|command| {
        // Commands on the two sides of one outage do not know of each other, and either may win.
        let outages = history.causes(Effect::Outage, "", command.ended, command.ended);
        let known_at = outages.map(|outage| outage.ended).max().unwrap_or_default();
        let undone_at = last_success(&history, service.project, &undoes);
        undone_at <= history.effective_until(command).max(known_at)
    })
}

fn may_be_stopped(service: Service) -> bool {
    let starts = |action: &Action| starts(action, service);
    // A restore leaves a read replica stopped if that may be newer than its primary.
    lasts(Effect::Stop, service, starts)
        || (service == REPLICA && lasts(Effect::SetBack, PRIMARY, starts))
}

/// Whether an operator may have removed this service, and not deployed it again.
pub(crate) fn may_be_removed(service: Service) -> bool {
    lasts(Effect::Undefine, service, is_good_deployment)
}

/// Whether an operator may have stopped or removed this service, or the one that it waits for.
pub(crate) fn may_be_down(service: Service) -> bool {
    service.with_dependency().any(|own| may_be_stopped(own) || may_be_removed(own))
}

/// Whether a project may have another release than that of its last good deployment.
fn may_differ_from_deployment(history: &History, project: &str) -> bool {
    let since = last_success(history, project, is_good_deployment);
    history
        .causes(Effect::Redefine, project, since, Duration::MAX)
        .any(|action| !is_good_deployment(action))
}

fn has_released_broken(history: &History, project: &str) -> bool {
    history
        .causes(Effect::Deploy, project, Duration::ZERO, Duration::MAX)
        .any(|it| bug_of(it.name).is_some())
}

/// Whether a release whose servers exit may be in force. A rollback or a restore can bring one back.
pub(crate) fn may_be_broken(project: &'static str) -> bool {
    let history = history();
    has_released_broken(&history, project) && may_differ_from_deployment(&history, project)
}

/// Whether an operator may have rolled this service back alone. A return of the whole project can bring that back.
pub(crate) fn may_be_rolled_back(service: Service) -> bool {
    let history = history();
    let mut commands = history.causes_on(Effect::Redefine, service, Duration::ZERO);
    commands.any(|action| action.effects.subject.is_some() && action.text.contains(" rollback "))
        && may_differ_from_deployment(&history, service.project)
}

/// Whether the whole project was rolled back or restored since its last good deployment.
fn has_gone_back(history: &History, project: &str) -> bool {
    let since = last_success(history, project, is_good_deployment);
    let mut commands = history.causes(Effect::Redefine, project, since, Duration::MAX);
    commands.any(|action| action.text.contains("--all") || action.text.contains("backup restore"))
}

/// Whether the project may have gone back to a point from the rollout of a release that had not reached this service.
pub(crate) fn may_be_from_rollout(container: &Container, release: u32) -> bool {
    let history = history();
    let (service, Some(deployed)) = (container.service, history.deployments.get(&release)) else {
        return false;
    };
    let reached =
        history.starts.iter().find(|(_, own, other)| *own == service && *other == release);
    let reached = reached.map_or(Duration::MAX, |(at, ..)| *at);
    let takes_point = |action: &Action| {
        let commands = ["deploy", "create --all", "backup create", "rollback", "restore"];
        action.concerns(service.project)
            && action.outcome != Outcome::Refused
            && action.overlaps(*deployed, reached)
            && commands.iter().any(|words| action.text.contains(words))
            && !action.text.contains(&format!("/{release}.yaml"))
            && !stayed_stopped(&history, service.project, *deployed, action.ended)
    };
    has_gone_back(&history, service.project)
        && history.actions.iter().any(takes_point)
        && release_at(&history, service, *deployed)
            .is_some_and(|earlier| earlier <= container.release)
}

/// Whether a whole project was stopped for certain between two times. It then has each release as a whole.
fn stayed_stopped(history: &History, project: &str, from: Duration, to: Duration) -> bool {
    let is_stop = |action: &&Action| {
        matches!(action.name, "stop" | "compose stop")
            && action.project == project
            && action.outcome == Outcome::Done
            && action.ended <= from
    };
    history.actions.iter().rfind(is_stop).is_some_and(|stop| {
        let has_cause = |effect| history.causes(effect, project, stop.began, to).next().is_some();
        let mut starts = history.starts.iter().filter(|(_, own, _)| own.project == project);
        !starts.any(|(at, ..)| (stop.ended..=to).contains(at))
            && ![Effect::Start, Effect::Undefine, Effect::Fault].into_iter().any(has_cause)
    })
}

/// The release that a service had last run at this time. A `down` records what runs when it begins, so a container
/// that an update starts before the `down` has removed its service does not count. A `down` that timed out or was
/// interrupted may have made that record too.
fn release_at(history: &History, service: Service, time: Duration) -> Option<u32> {
    let is_during_down = |at: Duration| {
        let mut commands = history.causes(Effect::Undefine, service.project, at, at);
        commands.any(|command| command.effects.subject.is_none() && command.overlaps(at, at))
    };
    let mut starts = history.starts.iter();
    let last = starts.rfind(|(at, own, _)| *own == service && *at <= time && !is_during_down(*at));
    last.map(|(.., release)| *release)
}

/// Whether this volume has no master, because an operator has removed the node of its last write, or its voters.
pub(crate) fn has_lost_master(volume: &VolumeStatus, status: &Status) -> bool {
    let members = settled::members(status);
    let is_removed = |name: &str| members.iter().all(|machine| machine.name != name);
    let writer =
        history().writes.iter().rfind(|write| write.volume == volume.id).map(|write| write.node);
    let mut nodes = cluster::machines();
    nodes.retain(|machine| writer.is_none_or(|writer| writer == machine.index));
    let lost_voters = volume.voters.iter().filter(|voter| is_removed(voter.as_str())).count();
    volume.state != VolumeState::Active
        && (nodes.iter().any(|machine| is_removed(&machine.name))
            || lost_voters * 2 >= volume.voters.len())
}

/// Whether a volume of this project has lost its master.
fn has_lost_volume(project: &str, status: &Status) -> bool {
    let mut own = status
        .volumes
        .iter()
        .filter(|it| projects::project_of(it.name.as_str()).is_none_or(|it| it == project));
    own.any(|volume| has_lost_master(volume, status))
}

/// Whether a release may have to wait for ever: for a lost master, or for a member that is stopped, broken or rolled back.
pub(crate) fn may_hold_up_release(problem: &Problem, status: &Status) -> bool {
    let is_named = |project: &&str| problem.entry.text.contains(&format!("project {project}"));
    projects::ALL.into_iter().filter(is_named).any(|project| {
        has_lost_volume(project, status)
            || ([STORE, PAIR].contains(&project) && may_be_broken(project))
            || servers(project)
                .any(|own| own.is_member() && (may_be_stopped(own) || may_be_rolled_back(own)))
    })
}

/// Whether the operators have left fewer than three nodes that can take work.
pub(crate) fn is_short_of_nodes(status: &Status) -> bool {
    let usable = status.nodes.iter().filter(|node| {
        node.liveness == Liveness::Live && node.availability == Availability::Active
    });
    usable.count() < 3
}

/// The services and volumes that a problem names.
fn names(problem: &Problem) -> impl Iterator<Item = &Name> {
    problem.subjects.iter().flat_map(|subject| subject.service.iter().chain(&subject.volume))
}

/// Whether a problem names this service, its volume, or another member of its database.
pub(crate) fn concerns(problem: &Problem, service: Service) -> bool {
    let own =
        names(problem).filter(|name| projects::project_of(name.as_str()) == Some(service.project));
    own.filter_map(|name| projects::local_name(name.as_str())).any(|name| {
        name == service.name
            || service.is_member()
            || projects::volume_of(name).is_some_and(|volume| service.volume() == Some(volume))
    })
}

/// Whether a problem reports the past, or follows from what the operators have asked for.
pub(crate) fn is_explained(problem: &Problem, status: &Status) -> bool {
    let projects =
        Vec::from_iter(names(problem).filter_map(|name| projects::project_of(name.as_str())));
    let is_lost = status.volumes.iter().any(|volume| {
        let project = projects::project_of(volume.name.as_str());
        has_lost_master(volume, status) && project.is_none_or(|project| projects.contains(&project))
    });
    match problem.kind {
        ProblemKind::ServiceCrashing | ProblemKind::JobFailing | ProblemKind::UpdateFailed => {
            let history = history();
            history.actions.iter().any(Action::is_fault)
                || projects.iter().any(|project| has_released_broken(&history, project))
        }
        // The project, or one member, may have returned to the middle of a change in its number of members.
        ProblemKind::MemberMajority
            if problem.entry.text.contains("of its 4 members")
                && (servers(STORE).any(may_be_rolled_back) || has_gone_back(&history(), STORE)) =>
        {
            true
        }
        // As in Compose, a job that has used up its retries does not run again by itself. Its dependants wait for it.
        ProblemKind::ServiceDown | ProblemKind::UpdateStalled
            if ["migrate exited with code 137", "migrate to complete, which has failed"]
                .iter()
                .any(|words| problem.entry.text.contains(words))
                && history().actions.iter().any(|action| action.name == "container crash") =>
        {
            true
        }
        ProblemKind::ServiceDown
        | ProblemKind::UpdateStalled
        | ProblemKind::MemberMajority
        | ProblemKind::NoPrimary => {
            let mut named =
                projects.iter().copied().flat_map(servers).filter(|own| concerns(problem, *own));
            let is_broken = projects.iter().copied().any(may_be_broken);
            is_broken || named.any(may_be_down) || is_lost || is_short_of_nodes(status)
        }
        ProblemKind::ReleaseIncomplete => may_hold_up_release(problem, status),
        ProblemKind::NoMaster => is_lost,
        ProblemKind::NoFailover
        | ProblemKind::ReplicaMissing
        | ProblemKind::ImageCopies
        | ProblemKind::DrainIncomplete
        | ProblemKind::AddressAtRisk
        | ProblemKind::AddressDown => is_lost || is_short_of_nodes(status),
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

fn down(project: &'static str) -> Vec<Service> {
    let containers = cluster::containers();
    let serves =
        |service: &Service| containers.iter().any(|own| own.service == *service && own.serves());
    servers(project).filter(|service| !serves(service)).collect()
}

/// Whether all services serve, on three or more nodes that all take work.
pub(crate) fn is_whole(projects: &[&'static str], status: &Status) -> bool {
    let is_active = |node: &NodeStatus| {
        node.liveness == Liveness::Removed || node.availability == Availability::Active
    };
    projects.iter().all(|project| down(project).is_empty())
        && status.nodes.iter().all(is_active)
        && !is_short_of_nodes(status)
}

/// Fails with a service that is down, although nobody has stopped it and none of these problems names it.
/// Returns whether the project is as the operators have asked, with no failed update either.
pub(crate) fn all_serve(project: &'static str, problems: &[Problem]) -> Result<bool, String> {
    let mut down = down(project);
    down.retain(|service| !may_be_down(*service));
    let is_named = |service: Service, kinds: &[ProblemKind]| {
        let mut problems = problems.iter().filter(|problem| kinds.contains(&problem.kind));
        problems.any(|problem| service.with_dependency().any(|own| concerns(problem, own)))
    };
    let outages = [ProblemKind::ServiceDown, ProblemKind::UpdateStalled, ProblemKind::NoMaster];
    // An update whose data cannot go back is paused, and its broken version is started again and again.
    let is_paused =
        |service| may_be_broken(project) && is_named(service, &[ProblemKind::UpdateFailed]);
    if let Some(service) = down.iter().find(|it| !is_named(**it, &outages) && !is_paused(**it)) {
        return Err(format!("{service} is down, although nobody has stopped it"));
    }
    let has_failed =
        servers(project).any(|service| is_named(service, &[ProblemKind::UpdateFailed]));
    Ok(down.is_empty() && (!has_failed || may_be_broken(project)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effects::Effects;
    use crate::projects::SHOP;

    #[test]
    fn only_a_start_during_a_down_that_may_be_recorded_does_not_count_as_run() {
        let (app, at) = (Service { project: SHOP, name: "app" }, Duration::from_secs);
        for (line, outcome, began, expected) in [
            ("down", Outcome::Done, 10, 1),
            ("down", Outcome::Done, 13, 2),
            ("down", Outcome::Unknown, 10, 1),
            ("down", Outcome::Unknown, 5, 2),
            ("down", Outcome::Refused, 10, 2),
            ("service rm db", Outcome::Done, 10, 2),
        ] {
            let mut history = History::default();
            history.starts.extend([(at(1), app, 1), (at(12), app, 2)]);
            history.actions.push(Action {
                name: "command",
                project: SHOP,
                text: line.to_owned(),
                effects: Effects::of(line),
                began: at(began),
                ended: at(began + 5),
                outcome,
            });
            assert_eq!(release_at(&history, app, at(20)), Some(expected), "{line} {outcome:?}");
        }
    }
}
