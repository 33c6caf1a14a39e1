//! Compares status with what really runs, in a cluster without faults.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker::api::{
    Liveness, Problem, ProblemKind, ServiceState, ServiceStatus, Status, StatusReport, VolumeState,
};
use flocker_replicate::Backend as _;
use flocker_simulator::now;

use super::{Check, expected, together};
use crate::cluster::{self, within};
use crate::faults::{POWER_LOSS, PROBE};
use crate::history::history;
use crate::machine::Machine;
use crate::machine::containers::Container;
use crate::projects::{self, Service};
use crate::random::pick;

const FAILOVER_LIMIT: Duration = Duration::from_secs(90);
/// Members are updated one at a time, and all serve in between.
const ROLLOUT_LIMIT: Duration = Duration::from_secs(40);

pub(crate) async fn status(machine: &Machine) -> Result<Status, String> {
    machine
        .client()
        .status()
        .await
        .map_err(|error| format!("{} has no status: {error}", machine.name))
}

/// The machines that have joined, and have not been removed.
pub(crate) fn members(status: &Status) -> Vec<&'static Machine> {
    let mut all = cluster::machines();
    all.retain(|machine| {
        status
            .nodes
            .iter()
            .any(|node| node.name.as_str() == machine.name && node.liveness != Liveness::Removed)
    });
    all
}

/// No route stays closed, and `/admin` is restricted in every release that has it.
fn routes_have_rules(report: &StatusReport) -> Result<(), String> {
    if let Some(closed) =
        report.problems.iter().find(|own| own.kind == ProblemKind::RouteCertificate)
    {
        return Err(closed.entry.text.clone());
    }
    let mut routes = report.status.routes.iter().map(|own| &own.route);
    let is_open = |url: &String| report.route_rules.get(url).is_none_or(|rule| !rule.restricts());
    routes
        .find(|url| url.ends_with("/admin") && is_open(url))
        .map_or(Ok(()), |url| Err(format!("{url} is open")))
}

/// Fails with what is still under way or untrue, as any node sees it.
pub(crate) async fn is_quiet() -> Result<Status, String> {
    let first = status(cluster::first()).await?;
    for machine in members(&first) {
        let report = machine.client().status_report().await.map_err(|error| error.to_string())?;
        if outline(&report.status) != outline(&first) {
            return Err(format!(
                "{} and the first node list other nodes or services",
                machine.name
            ));
        }
        is_true(&report.status).map_err(|why| format!("on {}: {why}", machine.name))?;
        if let Some(problem) =
            report.problems.iter().find(|problem| problem.kind == ProblemKind::ReleaseIncomplete)
            && !expected::may_hold_up_release(problem, &report.status)
        {
            return Err(problem.entry.text.clone());
        }
        routes_have_rules(&report).map_err(|why| format!("on {}: {why}", machine.name))?;
        if report.problems.iter().any(|problem| problem.kind == ProblemKind::PendingEdit) {
            let pending = cluster::query(machine, "pending ls").await;
            let mut edits = pending["edits"].as_array().into_iter().flatten();
            if edits.any(|edit| edit["refused"].is_null()) {
                return Err(format!("{} has a pending edit", machine.name));
            }
        }
    }
    Ok(first)
}

/// What every node must come to agree on.
fn outline(status: &Status) -> BTreeSet<String> {
    let nodes = status.nodes.iter().map(|node| format!("{} {:?}", node.name, node.availability));
    nodes.chain(status.services.iter().map(|service| service.id.to_string())).collect()
}

fn is_true(status: &Status) -> Result<(), String> {
    if let Some(node) = status
        .nodes
        .iter()
        .find(|node| !matches!(node.liveness, Liveness::Live | Liveness::Removed))
    {
        return Err(format!("{} is {:?}", node.name, node.liveness));
    }
    if let Some(operation) = status.operations.first() {
        return Err(format!("'{}' is at '{}'", operation.text, operation.step));
    }
    let mut containers = cluster::containers();
    for service in &status.services {
        let own: Vec<_> = containers.extract_if(.., |own| own.service_id() == service.id).collect();
        let is_there = |own: &Container| {
            service.volume.is_none()
                || service
                    .node
                    .as_ref()
                    .is_some_and(|node| node.as_str() == format!("n{}", own.node + 1))
        };
        let is_right = match service.state {
            ServiceState::Running => {
                own.len() == service.wanted.map_or(1, usize::from)
                    && own.iter().all(|own| own.serves() && is_there(own))
            }
            ServiceState::Stopped
            | ServiceState::Completed
            | ServiceState::Failed
            | ServiceState::Waiting => own.is_empty(),
            ServiceState::Unknown => {
                let mut volumes =
                    status.volumes.iter().filter(|it| service.volume.as_ref() == Some(&it.name));
                own.is_empty() && volumes.any(|volume| expected::has_lost_master(volume, status))
            }
            _ => false,
        };
        let is_broken =
            projects::project_of(service.name.as_str()).is_some_and(expected::may_be_broken);
        // A service that crashes again and again is never at rest.
        let is_crashing =
            service.state != ServiceState::Running || own.iter().any(|own| !own.is_ready);
        let is_right = is_right || (is_broken && is_crashing);
        if !is_right {
            let nodes: Vec<_> = own.iter().map(|own| own.node + 1).collect();
            return Err(format!(
                "{} is {:?}, and has containers on the nodes {nodes:?}",
                service.name, service.state
            ));
        }
    }
    containers.retain(|own| !is_scheduled_run(own, status));
    match containers.first() {
        Some(extra) => Err(format!("{} is left over on n{}", extra.service, extra.node + 1)),
        None => Ok(()),
    }
}

/// Whether it is a run of a listed service's schedule, and has yet to end. Such a run has an id of its own.
fn is_scheduled_run(container: &Container, status: &Status) -> bool {
    let is_listed = |service: &ServiceStatus| {
        let name = service.name.as_str();
        projects::project_of(name) == Some(container.service.project)
            && projects::local_name(name) == Some(container.service.name)
    };
    container.launch.environment.contains_key("FLOCKER_SCHEDULED_AT")
        && container.exit.is_some_and(|(at, _)| now() <= at + cluster::TICK)
        && status.services.iter().any(is_listed)
}

/// What status shows on the first node.
pub(crate) async fn problems() -> Result<Vec<Problem>, String> {
    let report = cluster::first().client().status_report().await;
    report.map(|report| report.problems).map_err(|error| error.to_string())
}

/// Fails with a volume that is writable on another node than its master.
pub(crate) fn has_no_stray_volume(status: &Status) -> Result<(), String> {
    for volume in status.volumes.iter().filter(|volume| !expected::has_lost_master(volume, status))
    {
        let is_writable = |machine: &&Machine| {
            machine.storage.iter().any(|backend| matches!(backend.live(volume.id), Ok(Some(_))))
        };
        let writers: Vec<_> = members(status)
            .into_iter()
            .filter(is_writable)
            .map(|machine| machine.name.as_str())
            .collect();
        if volume.state != VolumeState::Active
            || !writers.iter().copied().eq(volume.master.iter().map(|node| node.as_str()))
        {
            return Err(format!(
                "volume {} is {:?} on {:?}, and writable on {writers:?}",
                volume.name, volume.state, volume.master
            ));
        }
    }
    Ok(())
}

/// A service may differ only if an operator has rolled it back, if the project has returned to the middle of a
/// rollout, or if status names its failed or stalled update, or its removal that waits.
pub(crate) async fn one_release(project: &'static str) {
    let is_whole = async || {
        let problems = problems().await?;
        let has_failed = |service: Service| {
            let mut failures = problems.iter().filter(|problem| {
                matches!(problem.kind, ProblemKind::UpdateFailed | ProblemKind::UpdateStalled)
            });
            failures.any(|problem| {
                service.with_dependency().any(|own| expected::concerns(problem, own))
            })
        };
        let removal_waits = problems.iter().any(|problem| {
            problem.kind == ProblemKind::ReleaseIncomplete
                && problem.entry.text.contains("it leaves once")
        });
        let is_leaving =
            |service: Service| removal_waits && projects::servers(project).all(|it| it != service);
        let mut serving = cluster::containers();
        serving.retain(|own| own.service.project == project && own.serves());
        let releases = |all: &[Container]| BTreeSet::from_iter(all.iter().map(|own| own.release));
        let is_uniform = releases(&serving).len() <= 1;
        serving
            .retain(|own| !expected::may_be_rolled_back(own.service) && !has_failed(own.service));
        serving.retain(|own| !is_leaving(own.service));
        let newest = releases(&serving).pop_last().unwrap_or_default();
        serving.retain(|own| own.release == newest || !expected::may_be_from_rollout(own, newest));
        match releases(&serving) {
            releases if releases.len() <= 1 => Ok(is_uniform),
            releases => Err(format!("{project} runs the releases {releases:?}")),
        }
    };
    match within(ROLLOUT_LIMIT, is_whole).await {
        Ok(true) => history().hold(Check::OneRelease),
        Ok(false) => history().excuse(Check::OneRelease),
        Err(why) => history().violate(Check::OneRelease, project, why),
    }
}

/// Kills a node, and waits for what status has said would survive that.
pub(crate) async fn probe_failover(status: &Status, stays_together: bool) {
    let can_fail_over =
        |name| status.volumes.iter().any(|volume| volume.name == name && volume.can_fail_over);
    let running = status.services.iter().filter(|service| service.state == ServiceState::Running);
    let promised: Vec<_> =
        running.filter(|service| service.volume.clone().is_none_or(can_fail_over)).collect();
    let have_returned = async || {
        let containers = cluster::containers();
        let down = promised.iter().find(|service| {
            !containers.iter().any(|own| own.service_id() == service.id && own.serves())
        });
        down.map_or(Ok(()), |service| Err(format!("{} did not fail over", service.name)))
    };
    let mut victims = members(status);
    victims.retain(|machine| !stays_together || together::nodes().contains(&machine.index));
    let victim = pick(victims);
    let had_address = victim.has_address();
    let outage = async {
        let replicas_agree = stays_together && together::replicas_agree(victim);
        if had_address {
            super::floating::verify_takeover().await;
        }
        let returned = within(FAILOVER_LIMIT, have_returned).await;
        if replicas_agree && returned.is_ok() {
            together::verify(1).await;
        } else if stays_together && !replicas_agree {
            history().excuse(Check::ProjectTogether);
        }
        returned
    };
    let outcome = POWER_LOSS.named(PROBE).during(victim, outage).await;
    history().judge(Check::FailoverAsPromised, "", outcome);
}

/// Pauses the other agents for as long as the first takes to give its status.
pub(crate) async fn probe_late_reports() -> Result<(), String> {
    let outages = async || {
        let report = cluster::first().client().status_report().await;
        let mut problems = report.map_err(|error| error.to_string())?.problems;
        // A node that is suspected explains any outage.
        let is_judged = problems.iter().all(|problem| problem.kind != ProblemKind::NodeDown);
        problems.retain(|problem| {
            matches!(problem.kind, ProblemKind::ServiceDown | ProblemKind::MemberMajority)
        });
        Ok::<_, String>(is_judged.then_some(problems))
    };
    let pause_others = |is_paused| {
        for machine in cluster::machines().split_off(1) {
            let agent = machine.state().agent.clone();
            agent.iter().for_each(|agent| agent.process.set_paused(is_paused));
        }
    };
    let is_healthy = |found: Option<Vec<Problem>>| found.is_some_and(|found| found.is_empty());
    let before = outages().await?;
    pause_others(true);
    let during = outages().await;
    pause_others(false);
    let is_judged = is_healthy(before) && is_healthy(outages().await?);
    match during?.filter(|_| is_judged).as_deref() {
        Some([]) => history().hold(Check::NoFalseOutage),
        Some([problem, ..]) => {
            history().violate(Check::NoFalseOutage, "", problem.entry.text.clone());
        }
        None => history().excuse(Check::NoFalseOutage),
    }
    Ok(())
}
