//! Waits until services are ready and up to date, by polling the nodes that run them, and reports
//! progress.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::lookup::{remote_master, require_master};
use flocker_agent::context::rpc_client::{self, call_peer};
use flocker_agent::diagnosis::lifecycle;
use flocker_agent::rpc::{Reply, Request, RunningReport, ServiceReport};
use flocker_agent::service::monitor;
use flocker_agent::service::stateless::{self, Count};
use flocker_agent::state;
use flocker_api::{ApiError, ErrorCode, Progress, ServiceFailure, StepState};
use flocker_base::clock::millis;
use flocker_base::sync::locked;
use flocker_base::{BootTime, Name, ServiceId, StoreId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_plan::model::Decode as _;
use flocker_records::lifecycle::Phase;
use flocker_records::updates;
use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc;

use crate::revisions;

mod first_copies;
mod kept_files;
mod stability;
mod work;

/// Time between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Time for a node to say how its services stand.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for the previous definition to be ready after a rollback.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(60);
/// Services asked for at a time.
const ASKED_AT_ONCE: usize = 200;
/// Nodes asked at a time.
const MAX_NODES_ASKED: usize = 64;
/// Services that are named with what is the matter when the time is over.
const NAMED: usize = 5;

/// Stops and starts a service that this node leads. It happens soon, in good order.
pub fn restart(cx: &Context, service: ServiceId) -> Result<(), ApiError> {
    let volume = cx.map_view().service(&service).and_then(|s| s.spec.volume_id());
    let volume = volume.ok_or_else(|| ApiError::not_found("the service no longer exists"))?;
    require_master(cx, volume)?;
    cx.services.readiness.restart(service);
    cx.wake.for_volume(volume);
    Ok(())
}

/// How these services stand here. Of one without a volume, it reports the oldest instance.
pub async fn own(cx: &Context, asked: &[ServiceId]) -> Vec<ServiceReport> {
    let all = cx.engine.instances().await;
    let (view, now) = (cx.map_view(), cx.now());
    let instances: HashMap<_, _> =
        locked(&cx.services.instances).iter().map(|i| (i.service, i.clone())).collect();
    let healthy_ms =
        |since: Option<BootTime>| Some(since.map_or(0, |at| millis(now.saturating_since(at))));
    let standing = |service: &ServiceId| {
        let spec = view.service(service).map(|listed| &listed.spec);
        let runs = instances.get(service).map(|instance| RunningReport {
            for_ms: millis(now.saturating_since(instance.started)),
            ready: cx.services.readiness.condition(*service, instance.epoch).is_healthy(),
            current: spec.is_some_and(|spec| cx.is_current(spec)),
            healthy_ms: healthy_ms(cx.services.readiness.healthy_since(*service)),
        });
        let runs = runs.or_else(|| {
            let own = all.iter().filter(|it| it.one_of.is_some_and(|of| of.service == *service));
            let oldest = own.min_by_key(|instance| instance.started)?;
            let state = locked(&cx.services.stateless.state).own.get(&oldest.service).copied()?;
            Some(RunningReport {
                for_ms: millis(now.saturating_since(oldest.started)),
                ready: state.condition.is_healthy(),
                current: spec.is_some_and(|spec| monitor::is_current(cx, spec, oldest)),
                healthy_ms: healthy_ms(cx.services.stateless.healthy_since(*service)),
            })
        });
        ServiceReport {
            service: *service,
            known: spec.is_some(),
            leads: spec
                .and_then(ServiceSpec::volume_id)
                .is_some_and(|volume| cx.holds(volume).is_some()),
            runs,
            failures: cx.events.failures_of(*service),
            work: cx.services.runs.working.describe(*service),
            crash_loop: spec
                .filter(|spec| cx.is_active(spec))
                .and_then(|spec| cx.health.crashes.crash_loop(&view, spec, now)),
        }
    };
    asked.iter().take(ASKED_AT_ONCE).map(standing).collect()
}

/// How these services stand with a node.
pub(crate) async fn with(
    cx: &Context,
    node: StoreId,
    services: &[ServiceId],
) -> Result<Vec<ServiceReport>, ApiError> {
    let mut all = Vec::new();
    for some in services.chunks(ASKED_AT_ONCE) {
        if node == cx.me {
            all.extend(own(cx, some).await);
            continue;
        }
        match call_peer(cx, node, &Request::Standings(some.to_vec()), RPC_TIMEOUT).await? {
            Reply::Standings(standings) => all.extend(standings),
            other => return Err(rpc_client::unexpected_reply(&other)),
        }
    }
    Ok(all)
}

/// What a wait is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// For the steps of an operation, for which clients may be waiting.
    Ready,
    /// Healthy for the time of `monitor`, and no service of the project is in a crash loop.
    Stable,
    /// Stable, and its update has succeeded.
    Updated,
    /// Ready again after an automatic rollback.
    Restored,
}

/// Waits until each service is as it is wanted, and tells what is waited for whenever that changes.
pub async fn wait(
    cx: &Arc<Context>,
    wanted: &[ServiceSpec],
    within: Duration,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    wait_until(cx, wanted, (within, Goal::Ready), progress).await
}

/// The time to add to a fixed timeout, so that these services can prove stable within it.
pub fn longest_monitor(view: &MapView, services: &[ServiceSpec]) -> Duration {
    services.iter().map(|spec| updates::policy(view, spec.id).monitor).max().unwrap_or_default()
}

/// Waits until the services are stable and their updates have succeeded. After a rollback it waits for the previous definition
/// before it returns the error.
pub(crate) async fn wait_for_updates(
    cx: &Arc<Context>,
    wanted: &[ServiceSpec],
    within: Duration,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    let began = cx.now();
    let Err(error) = wait_until(cx, wanted, (within, Goal::Updated), progress).await else {
        kept_files::report(cx, wanted, progress);
        Box::pin(first_copies::wait(cx, wanted, began + within, progress)).await?;
        flocker_agent::diagnosis::image_copies::wait(cx, wanted, began + within).await;
        return Ok(());
    };
    let view = cx.map_view();
    let current = wanted.iter().filter_map(|it| view.service(&it.id)).map(|it| it.spec.clone());
    let returns = |service: &ServiceSpec| {
        updates::rolled_back(&view, service).is_some() && !updates::stays_ended(&view, service)
    };
    let restored: Vec<_> = current.filter(returns).collect();
    let left = within.saturating_sub(cx.now().saturating_since(began)).min(RESTORE_TIMEOUT);
    match wait_until(cx, &restored, (left, Goal::Restored), progress).await {
        Ok(()) => Err(error),
        Err(also) => {
            let message = format!("{}; the previous definition is {}", error.message, also.message);
            Err(ApiError::new(error.code, message).hint(error.hint))
        }
    }
}

/// Adds the updates that are being monitored to `reasons`. Fails if one has failed.
fn check_updates<'a>(
    cx: &Context,
    wanted: impl Iterator<Item = &'a ServiceSpec>,
    reasons: &mut BTreeMap<ServiceId, String>,
) -> Result<(), ApiError> {
    let view = cx.map_view();
    for spec in wanted.filter(|it| !it.stopped) {
        if let Some(error) = revisions::failed(&view, spec) {
            return Err(error);
        }
        let pending = updates::pending(&view, spec).filter(|it| it.update.reversible);
        if let Some(pending) = pending {
            let monitor = pending.policy.monitor;
            reasons.entry(spec.id).or_insert_with(|| stability::must_stay_healthy(monitor));
        }
    }
    Ok(())
}

/// Waits until each service has reached the goal, or is stopped if it is wanted so.
pub async fn wait_until(
    cx: &Arc<Context>,
    wanted: &[ServiceSpec],
    (within, goal): (Duration, Goal),
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    let began = cx.now();
    let mut left: BTreeMap<ServiceId, (&ServiceSpec, String)> =
        wanted.iter().map(|spec| (spec.id, (spec, String::new()))).collect();
    let mut watch = matches!(goal, Goal::Stable | Goal::Updated)
        .then(|| stability::Watch::new(&cx.map_view(), wanted, began, within));
    loop {
        let elapsed = cx.now().saturating_since(began);
        let tell = |service: &Name, text: &str, state| {
            let (step, text) = (service.to_string(), text.to_owned());
            // A caller that is slow or gone misses lines.
            drop(progress.try_send(Progress { step, text, state, elapsed_ms: millis(elapsed) }));
        };
        for (spec, _) in left.values().filter(|(spec, _)| !spec.stopped) {
            // The failure of an update says more than the end of the task that it has stopped.
            lifecycle::check_can_start(cx, spec).map_err(|error| {
                let failed = revisions::failed(&cx.map_view(), spec);
                failed.filter(|_| goal == Goal::Updated).unwrap_or(error)
            })?;
        }
        let (mut reasons, quoted) = reasons(cx, left.values().map(|(spec, _)| *spec)).await;
        if goal == Goal::Updated {
            check_updates(cx, left.values().map(|(spec, _)| *spec), &mut reasons)?;
        }
        if let Some(watch) = &mut watch {
            let awaited: Vec<&ServiceSpec> = left.values().map(|(spec, _)| *spec).collect();
            Box::pin(watch.check(cx, &awaited, &mut reasons, progress)).await?;
        }
        left.retain(|id, (spec, said)| match reasons.get(id) {
            Some(why) => {
                if said != why {
                    tell(&spec.name, why, StepState::Started);
                    said.clone_from(why);
                }
                true
            }
            None => {
                let text = if spec.stopped {
                    "is stopped"
                } else if goal == Goal::Restored {
                    "is back at its previous definition"
                } else if cx.is_active(spec) || spec.options().is_one_off_only() {
                    "is ready"
                } else {
                    "has completed"
                };
                tell(&spec.name, text, StepState::Done);
                false
            }
        });
        if left.is_empty() && watch.as_ref().is_none_or(stability::Watch::is_clear) {
            return Ok(());
        }
        if elapsed >= within {
            for (spec, why) in left.values_mut().take(NAMED).filter(|(spec, _)| !spec.stopped) {
                if let Some((_, last)) = last_failure(cx, spec.id)
                    .await
                    .filter(|(_, last)| quoted.get(&spec.id) != Some(&last.text))
                {
                    *why = with_failure(why, &last);
                }
            }
            let error = late(within, left.values().map(|(spec, why)| (&spec.name, why.as_str())));
            return Err(work::goes_on(cx, left.values().map(|(spec, _)| *spec), error));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn late<'a>(within: Duration, left: impl Iterator<Item = (&'a Name, &'a str)> + Clone) -> ApiError {
    let named: Vec<_> =
        left.clone().take(NAMED).map(|(name, why)| format!("{name}: {why}")).collect();
    let more = left.clone().count().saturating_sub(NAMED);
    let more = if more == 0 { String::new() } else { format!("; and {more} more") };
    let within = humantime::format_duration(within);
    let text = format!("not ready after {within}: {}{more}", named.join("; "));
    let name = left.map(|(name, _)| name.as_str()).next().unwrap_or("NAME");
    ApiError::new(ErrorCode::TimedOut, text).hint(format!(
        "Flocker keeps trying; see flocker service show {name}, flocker service logs {name}"
    ))
}

/// What each service that is not as it is wanted waits for, and the failures that those reasons quote.
async fn reasons<'a>(
    cx: &Context,
    wanted: impl Iterator<Item = &'a ServiceSpec>,
) -> (BTreeMap<ServiceId, String>, BTreeMap<ServiceId, String>) {
    let mut at: BTreeMap<StoreId, Vec<&'a ServiceSpec>> = BTreeMap::new();
    let mut reasons = BTreeMap::new();
    let mut quoted = BTreeMap::new();
    for spec in wanted {
        match cx.phase(spec) {
            _ if spec.stopped => {}
            Phase::Exited(0) => continue,
            Phase::Stopped => {
                reasons.insert(spec.id, "it was stopped through Docker".to_owned());
                continue;
            }
            Phase::Waiting(dependency) => {
                reasons.insert(spec.id, format!("it {}", lifecycle::waits_for(&dependency)));
                continue;
            }
            Phase::Exited(_) => drop(reasons.insert(spec.id, "it has failed".to_owned())),
            // A more precise reason replaces this one.
            Phase::Active if spec.options().job => {
                drop(reasons.insert(spec.id, "it is running".to_owned()));
            }
            Phase::Active => {}
        }
        let Some(volume) = spec.volume_id() else {
            let count =
                stateless::count(cx, spec.id, state::stateless::definition(&cx.map_view(), spec));
            let unable = stateless::unable(cx, spec.id);
            let names: Vec<Name> = unable.iter().map(|node| cx.name_of(*node)).collect();
            let expected =
                ServiceSpec { stopped: spec.stopped, ..lifecycle::as_expected(cx, spec) };
            if let Some(mut why) = reason_of_many(&expected, count, &names) {
                if let Some(working) = Box::pin(work::reason_of_many(cx, spec)).await {
                    why = working;
                } else if let Some(last) = cause(cx, spec, unable.first().copied()).await {
                    why = with_failure(&why, &last);
                    quoted.insert(spec.id, last.text);
                }
                reasons.insert(spec.id, why);
            }
            continue;
        };
        let here = cx.holds(volume).map(|_| cx.me);
        match here.or_else(|| remote_master(cx, volume)) {
            Some(master) => at.entry(master).or_default().push(spec),
            None => drop(reasons.insert(spec.id, "waiting for its volume".to_owned())),
        }
    }
    for (node, specs) in at {
        let ids: Vec<ServiceId> = specs.iter().map(|spec| spec.id).collect();
        let (name, standings) = (cx.name_of(node), with(cx, node, &ids).await);
        for spec in specs {
            let why = match &standings {
                Ok(all) => {
                    let report = all.iter().find(|report| report.service == spec.id);
                    quoted.extend(
                        report.and_then(relevant_failure).map(|text| (spec.id, text.to_owned())),
                    );
                    let working = report.and_then(|report| work::reason(cx, spec, &name, report));
                    working.or_else(|| reason(spec, &name, report))
                }
                Err(error) => Some(error.message.clone()),
            };
            reasons.extend(why.map(|why| (spec.id, why)));
        }
    }
    (reasons, quoted)
}

fn with_failure(reason: &str, last: &ServiceFailure) -> String {
    format!("{reason} (last failure, on {}: {})", last.node, last.text)
}

/// The newest failure, unless the service waits for something else first.
fn relevant_failure(report: &ServiceReport) -> Option<&str> {
    let is_starting = report.leads && report.runs.is_none_or(|runs| runs.current && !runs.ready);
    report.failures.first().filter(|_| is_starting).map(|failure| failure.text.as_str())
}

/// The newest failure of a stateless service on a node that gave it up, or else on this one.
async fn cause(
    cx: &Context,
    spec: &ServiceSpec,
    failed_on: Option<StoreId>,
) -> Option<ServiceFailure> {
    let reports = with(cx, failed_on.unwrap_or(cx.me), &[spec.id]).await.unwrap_or_default();
    let newest = reports.into_iter().flat_map(|report| report.failures).next();
    newest.filter(|_| !spec.stopped)
}

/// The newest failure of a service on any live node, and that node.
pub async fn last_failure(cx: &Context, service: ServiceId) -> Option<(StoreId, ServiceFailure)> {
    let ask = |node| async move {
        let report = with(cx, node, &[service]).await.ok()?.pop()?;
        Some((node, report.failures.into_iter().next()?))
    };
    let answers = stream::iter(cx.live_peers().into_iter().chain([cx.me])).map(ask);
    let answers: Vec<_> = answers.buffer_unordered(MAX_NODES_ASKED).collect().await;
    answers.into_iter().flatten().max_by_key(|(_, failure)| failure.at)
}

/// The same of a service without a volume. `unable` are the nodes that failed to run it.
fn reason_of_many(
    wanted: &ServiceSpec,
    Count { serving, others }: Count,
    unable: &[Name],
) -> Option<String> {
    if wanted.stopped {
        let left = serving.saturating_add(others);
        return (left > 0).then(|| format!("stopping {left} instance(s)"));
    }
    let all = wanted.instances;
    if serving < all {
        let failed = unable.iter().take(NAMED).map(Name::as_str).collect::<Vec<_>>().join(", ");
        let failed = if failed.is_empty() { failed } else { format!("; failing on {failed}") };
        let awaited = if others > 0 { awaited(wanted) } else { String::new() };
        return Some(format!("{serving}/{all} instances healthy and up to date{failed}{awaited}"));
    }
    (others > 0).then(|| format!("stopping {others} other instance(s)"))
}

/// What a started container must do to be ready, as a clause to append.
fn awaited(service: &ServiceSpec) -> String {
    let Some(container) = service.engine.container() else { return String::new() };
    let what = match (&service.health_path, &container.check, container.port) {
        (Some(_), ..) => "its health path".to_owned(),
        (_, Some(_), _) => "its health check".to_owned(),
        (.., Some(port @ 1..)) => format!("port {port}"),
        _ => "any port or health check of its image".to_owned(),
    };
    format!("; waiting for {what}")
}

/// Why a service is not as it is wanted, as the node that leads its volume sees it.
fn reason(wanted: &ServiceSpec, node: &Name, standing: Option<&ServiceReport>) -> Option<String> {
    let Some(standing) = standing.filter(|standing| standing.known) else {
        return Some(format!("{node} has not received the definition yet"));
    };
    let failure = relevant_failure(standing);
    match standing.runs {
        None if wanted.stopped => None,
        Some(_) if wanted.stopped => Some(format!("stopping on {node}")),
        _ if !standing.leads => Some(format!("waiting for its volume on {node}")),
        Some(RunningReport { current: false, .. }) => Some(format!("waiting to restart on {node}")),
        Some(RunningReport { ready: true, .. }) => None,
        Some(_) => {
            let last = failure.map(|why| format!("; last failure: {why}")).unwrap_or_default();
            Some(format!("started on {node}, not responding yet{}{last}", awaited(wanted)))
        }
        None => Some(match failure {
            Some(why) => format!("not running on {node}: {why}"),
            None => format!("about to start on {node}"),
        }),
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::{VolumeId, WallTime};
    use flocker_gossip::model::{EngineKind, VolumeMount};

    use super::*;

    fn spec(stopped: bool) -> ServiceSpec {
        ServiceSpec {
            id: ServiceId::from_bytes([1; 16]),
            name: Name::new("tally").expect("a name"),
            command: Vec::new(),
            environment: BTreeMap::new(),
            volume: Some(VolumeMount {
                volume: VolumeId::from_bytes([2; 16]),
                path: "/data".into(),
            }),
            health_path: None,
            stop_grace: Duration::ZERO,
            engine: EngineKind::Process,
            instances: 3,
            member: None,
            stopped,
            restarts: 0,
            secrets: Vec::new(),
        }
    }

    #[test]
    fn instances_are_waited_for_until_all_are_as_they_are_wanted() {
        let why = |stopped, serving, others| {
            let many = ServiceSpec { volume: None, ..spec(stopped) };
            reason_of_many(&many, Count { serving, others }, &[]).unwrap_or_default()
        };
        assert_eq!(why(false, 2, 1), "2/3 instances healthy and up to date");
        assert_eq!(why(false, 3, 1), "stopping 1 other instance(s)");
        assert_eq!(why(false, 3, 0), "");
        assert_eq!(why(true, 1, 1), "stopping 2 instance(s)");
        assert_eq!(why(true, 0, 0), "");
        let (many, failed) = (ServiceSpec { volume: None, ..spec(false) }, ["eu-1", "us-1"]);
        let failed = failed.map(|name| Name::new(name).expect("a name"));
        assert_eq!(
            reason_of_many(&many, Count { serving: 1, others: 0 }, &failed).as_deref(),
            Some("1/3 instances healthy and up to date; failing on eu-1, us-1")
        );
    }

    #[test]
    fn each_reason_to_wait_is_told() {
        let node = Name::new("eu-1").expect("a name");
        let runs =
            |ready, current| Some(RunningReport { for_ms: 1, ready, current, healthy_ms: None });
        let failure = ServiceFailure {
            at: WallTime::from_millis(1),
            node: node.clone(),
            times: 1,
            text: "no such program".to_owned(),
        };
        let standing = |leads, runs, failed: bool| ServiceReport {
            service: spec(false).id,
            known: true,
            leads,
            runs,
            failures: failed.then(|| failure.clone()).into_iter().collect(),
            work: None,
            crash_loop: None,
        };
        for (stopped, standing, says) in [
            (false, standing(true, runs(true, true), true), None),
            (false, standing(true, None, false), Some("about to start")),
            (false, standing(true, None, true), Some("not running on eu-1: no such program")),
            (false, standing(true, runs(false, true), false), Some("not responding yet")),
            (false, standing(true, runs(true, false), false), Some("waiting to restart")),
            (false, standing(false, runs(true, true), false), Some("waiting for its volume")),
            (true, standing(true, runs(true, true), false), Some("stopping on")),
            (true, standing(false, None, false), None),
        ] {
            let why = reason(&spec(stopped), &node, Some(&standing));
            match says {
                Some(says) => assert!(why.as_deref().is_some_and(|w| w.contains(says)), "{why:?}"),
                None => assert_eq!(why, None),
            }
        }
        assert!(reason(&spec(false), &node, None).is_some_and(|why| why.contains("not received")));
    }

    #[test]
    fn a_wait_in_vain_says_what_stands_in_the_way_and_not_endlessly() {
        let name = |n: usize| Name::new(format!("s{n}")).expect("a name");
        let names: Vec<Name> = (0..50).map(name).collect();
        let error = late(Duration::from_secs(5), names.iter().map(|name| (name, "no image")));
        assert_eq!(error.code, ErrorCode::TimedOut);
        assert!(error.message.contains("after 5s: s0: no image; s1: no image"), "{error}");
        assert!(error.message.ends_with("and 45 more"), "{error}");
        assert!(error.hint.contains("flocker service logs s0"), "{}", error.hint);
    }
}
