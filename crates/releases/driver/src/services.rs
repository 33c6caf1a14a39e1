//! Requests about one service (show, restart, stop, start, scale).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::lookup::{self, find_service};
use flocker_agent::context::replicas::replica_nodes;
use flocker_agent::context::rpc_client::{self, call_peer};
use flocker_agent::diagnosis::examination;
use flocker_agent::prediction::Prediction;
use flocker_agent::rpc::{Reply, Request, ServiceReport};
use flocker_agent::service::{docker_stops, pairs, stateless, stats};
use flocker_agent::state::changes::Changes;
use flocker_agent::state::operation_records::Subject;
use flocker_agent::volume::pending_edits::{self, Outcome, master_of};
use flocker_api::{
    ApiError, ErrorCode, Progress, ServiceChanged, ServiceDetails, ServiceReply, ServiceRequest,
};
use flocker_base::{Name, StoreId};
use flocker_gossip::map::{Amendment, MapView};
use flocker_gossip::model::ServiceSpec;
use flocker_manifest::MAX_INSTANCES;
use flocker_records::docker_stops::is_marked;
use flocker_records::lifecycle::{Phase, fallback};
use flocker_releases_core::spec_diff::{Line, of_service};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::deployment::waiting::Awaited;
use crate::deployment::{replacement, rules};
use crate::{reruns, rollout};
pub use preview::{plan, plan_records};

mod preview;

/// Time for a node to take an order.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a service to stop, beside its own grace, or to answer once it is to run.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Time for a stop or a start to reach this node's map from the volume's master.
const SYNC_TIME: Duration = Duration::from_secs(10);
/// The longest that anybody may wait for services.
const LONGEST_WAIT: Duration = Duration::from_secs(86_400);
/// About so many instances end at the same time.
const AT_ONCE: u16 = 16;
/// The most failures told.
const MAX_FAILURES: usize = 5;

/// Does what was asked.
pub async fn run(
    cx: &Arc<Context>,
    request: ServiceRequest,
    progress: mpsc::Sender<Progress>,
) -> Result<ServiceReply, ApiError> {
    lookup::require_member(cx)?;
    let changed = match request {
        ServiceRequest::Show { service } => {
            return details(cx, &service).await.map(Box::new).map(ServiceReply::Details);
        }
        ServiceRequest::Stats { services } => {
            return stats::everywhere(cx, services).await.map(ServiceReply::Stats);
        }
        ServiceRequest::Await { services, within_ms } => {
            let awaited = Awaited::services(cx, &services);
            let within = Duration::from_millis(within_ms).min(LONGEST_WAIT);
            let within = awaited.until_applied(cx, within, &progress).await?;
            // Of a set there are the members alone.
            let named = services.iter().map(|name| match &members_of(cx, name)[..] {
                [] => find_service(cx, name).map(|it| vec![it]),
                members => Ok(members.to_vec()),
            });
            let specs = named.collect::<Result<Vec<_>, _>>()?.concat();
            awaited.until_ready(cx, &specs, within, &progress).await?;
            let stopped = specs.iter().filter(|spec| spec.stopped);
            let names: Vec<_> = stopped.map(|spec| spec.name.as_str()).collect();
            let text = match (specs.len() - names.len(), names.len()) {
                (running, 0) => format!("{running}/{running} services ready"),
                (running, stopped) => {
                    format!("{running} service(s) ready, {stopped} stopped: {}", names.join(", "))
                }
            };
            ServiceChanged::new(services, text)
        }
        ServiceRequest::Restart { service } => {
            let planned = Box::pin(plan_restart(cx, &service, &progress)).await?;
            ServiceChanged { text: restart(cx, &service, &progress).await?, ..planned }
        }
        ServiceRequest::PlanRestart { service } => {
            Box::pin(plan_restart(cx, &service, &progress)).await?
        }
        ServiceRequest::Stop { service } => set_stopped(cx, &service, true, &progress).await?,
        ServiceRequest::Start { service } => set_stopped(cx, &service, false, &progress).await?,
        ServiceRequest::Scale { service, instances } => {
            scale(cx, &service, instances, &progress).await?
        }
    };
    Ok(ServiceReply::Changed(changed))
}

/// Says so if requests are likely to fail while the service restarts.
pub(crate) fn warn_of_slow_start(cx: &Context, name: &Name, progress: &mpsc::Sender<Progress>) {
    let view = cx.map_view();
    let warning =
        view.service_named(name).and_then(|it| flocker_agent::service::startup::slow_start(cx, it));
    if let Some(text) = warning {
        let (step, state) = ("warning".to_owned(), flocker_api::StepState::Done);
        drop(progress.try_send(Progress { step, text, state, elapsed_ms: 0 }));
    }
}

async fn plan_restart(
    cx: &Context,
    name: &Name,
    progress: &mpsc::Sender<Progress>,
) -> Result<ServiceChanged, ApiError> {
    let spec = find_restartable(cx, name)?;
    warn_of_slow_start(cx, name, progress);
    let mut prediction = Prediction::new(cx).await;
    prediction.restart(&spec.name);
    Ok(ServiceChanged {
        services: vec![name.clone()],
        text: format!("service {name} would be restarted; nothing was changed"),
        containers: prediction.containers(),
    })
}

fn find_restartable(cx: &Context, name: &Name) -> Result<ServiceSpec, ApiError> {
    let spec = find_service(cx, name)?;
    if spec.stopped {
        let text = format!("service {name} is stopped");
        return Err(ApiError::new(ErrorCode::Usage, text)
            .hint(format!("start it: flocker service start {name}")));
    }
    reruns::require_rerunnable(&spec)?;
    Ok(spec)
}

/// Returns a sentence about the outcome.
pub async fn restart(
    cx: &Arc<Context>,
    name: &Name,
    progress: &mpsc::Sender<Progress>,
) -> Result<String, ApiError> {
    let spec = find_restartable(cx, name)?;
    if matches!(cx.phase(&spec), Phase::Exited(_) | Phase::Stopped) {
        until_settled(cx, &reruns::rerun(cx, &spec).await?, SETTLE_TIMEOUT, progress).await?;
        return Ok(format!("service {name} was run again"));
    }
    let waits = fallback(&cx.map_view(), &spec).is_some();
    let (wanted, master) = begin_restart(cx, spec.clone()).await?;
    if waits {
        let text = format!(
            "service {name} is restarting with its previous definition, as its update waits"
        );
        return Ok(text);
    }
    let text = match master {
        Some(node) => format!("service {name} was restarted on {}", cx.name_of(node)),
        None => format!("all instances of {name} were restarted"),
    };
    until_restarted(cx, &spec, wanted, progress).await?;
    Ok(text)
}

/// Waits for a restart of the definition `before`. A concurrent change may replace `wanted`, for example when a
/// partition heals. Its instances then never start, so the wait follows the new definition.
pub async fn until_restarted(
    cx: &Arc<Context>,
    before: &ServiceSpec,
    mut wanted: ServiceSpec,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    let deadline = cx.now() + restart_timeout(wanted.stop_grace, wanted.instances);
    loop {
        let successor = |view: &MapView| {
            let stored = &view.service(&wanted.id)?.spec;
            (wanted.volume.is_none() && !stored.stopped && *stored != wanted)
                .then(|| stored.clone())
        };
        let mut changes = Changes::of(cx.map.watch());
        let within = deadline.saturating_since(cx.now());
        let next = tokio::select! {
            biased;
            next = changes.wait_for(|| successor(&cx.map_view())) => next,
            result = until_settled(cx, &wanted, within, progress) => return result,
        };
        if next == *before {
            let text = format!("a concurrent change has undone the restart of {}", next.name);
            return Err(ApiError::new(ErrorCode::Busy, text).hint("repeat the command"));
        }
        wanted = next;
    }
}

fn restart_timeout(stop_grace: Duration, instances: u16) -> Duration {
    let each = stop_grace.saturating_add(SETTLE_TIMEOUT);
    each.saturating_mul(instances.max(1).into()).min(LONGEST_WAIT)
}

/// Returns the definition to wait for, and the master of its volume. Without a volume, its instances
/// are replaced one after the other.
pub async fn begin_restart(
    cx: &Arc<Context>,
    spec: ServiceSpec,
) -> Result<(ServiceSpec, Option<StoreId>), ApiError> {
    let Some(volume) = spec.volume_id() else {
        let wanted = ServiceSpec { restarts: spec.restarts.wrapping_add(1), ..spec };
        reruns::allow_restart(cx, &wanted)?;
        amend(cx, &wanted).await?;
        return Ok((wanted, None));
    };
    let master = lookup::master(cx, volume)?;
    if master == cx.me {
        rollout::restart(cx, spec.id)?;
    } else {
        match call_peer(cx, master, &Request::Restart(spec.id), RPC_TIMEOUT).await? {
            Reply::Done => {}
            other => return Err(rpc_client::unexpected_reply(&other)),
        }
    }
    Ok((spec, Some(master)))
}

/// Has the service's definition changed, and waits until this node knows it.
pub(crate) async fn amend(cx: &Arc<Context>, wanted: &ServiceSpec) -> Result<(), ApiError> {
    let (view, name) = (cx.map_view(), &wanted.name);
    let listed = view
        .service(&wanted.id)
        .ok_or_else(|| ApiError::not_found("the service no longer exists"))?;
    let outcome = pending_edits::amend_service(cx, wanted, Amendment::to(listed, wanted)).await?;
    if let Outcome::Waits { number, why } = outcome {
        let text = format!(
            "service {name} is unchanged until its volume's master applies the change: {why}"
        );
        return Err(ApiError::new(ErrorCode::TimedOut, text).hint(format!(
            "the change is pending as edit {number}: flocker pending ls, flocker pending drop \
             {number}"
        )));
    }
    let is_so = |it: &ServiceSpec| {
        (it.stopped, it.restarts, it.instances)
            == (wanted.stopped, wanted.restarts, wanted.instances)
    };
    cx.until_map(|map| map.service(&wanted.id).is_none_or(|it| is_so(&it.spec))).await;
    cx.wake.for_all();
    Ok(())
}

async fn set_stopped(
    cx: &Arc<Context>,
    name: &Name,
    stopped: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<ServiceChanged, ApiError> {
    let spec = find_service(cx, name)?;
    let services = vec![name.clone()];
    if spec.stopped == stopped && !is_marked(&cx.map_view(), &spec) {
        let state = if stopped { "already stopped" } else { "not stopped" };
        return Ok(ServiceChanged::new(services, format!("service {name} is {state}")));
    }
    ensure_stopped(cx, name, stopped, progress).await?;
    let text = if stopped && spec.volume.is_some() {
        format!("service {name} is stopped; its volume is kept and still replicated")
    } else if stopped {
        format!("service {name} is stopped")
    } else {
        format!("service {name} is ready")
    };
    Ok(ServiceChanged::new(services, text))
}

/// Marks a service as stopped or not, unless it is, and waits until that has taken effect.
pub async fn ensure_stopped(
    cx: &Arc<Context>,
    name: &Name,
    stopped: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    let wanted = mark_stopped(cx, name, stopped).await?;
    let mut within = SETTLE_TIMEOUT;
    if stopped {
        within += cx.services.runs.stops.timeout(wanted.id, cx.now()).unwrap_or(wanted.stop_grace);
    }
    until_settled(cx, &wanted, within, progress).await
}

/// Waits until the service is ready or stopped, as wanted. Fails once another command asks for the
/// opposite, because a project's operation blocks others while it waits.
pub async fn until_settled(
    cx: &Arc<Context>,
    wanted: &ServiceSpec,
    within: Duration,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    let settling = Box::pin(rollout::wait(cx, std::slice::from_ref(wanted), within, progress));
    let reversed = async {
        tokio::time::sleep(SYNC_TIME).await;
        let mut map = cx.map.watch();
        map.wait_for(|view| view.service(&wanted.id).is_none_or(|it| it.stopped) != wanted.stopped)
            .await
            .is_ok()
    };
    tokio::select! {
        biased;
        result = settling => result,
        true = reversed => {
            let why = if wanted.stopped {
                "has not stopped: another command may have started it"
            } else {
                "is not ready: another command may have stopped or removed it"
            };
            let text = format!("service {} {why}", wanted.name);
            Err(ApiError::internal(text).hint("see 'flocker ps', and repeat the command if needed"))
        }
    }
}

/// Marks a service as stopped or not, without waiting. Returns the new definition.
pub async fn mark_stopped(
    cx: &Arc<Context>,
    name: &Name,
    stopped: bool,
) -> Result<ServiceSpec, ApiError> {
    let mut wanted = find_service(cx, name)?;
    if !stopped {
        docker_stops::clear(cx, &wanted).await?;
    }
    if wanted.stopped != stopped {
        if !stopped {
            pairs::require_recovered(cx, &wanted)?;
        }
        if let Subject::Project(project) = Subject::of_service(&cx.map_view(), name) {
            replacement::drop_outdated_mark(cx, &project).await?;
        }
        wanted.stopped = stopped;
        amend(cx, &wanted).await?;
        replacement::unhold(cx, name).await?;
    }
    Ok(wanted)
}

/// Has so many instances of a service run, and waits until they do.
async fn scale(
    cx: &Arc<Context>,
    name: &Name,
    instances: u32,
    progress: &mpsc::Sender<Progress>,
) -> Result<ServiceChanged, ApiError> {
    let instances = number_of(name, instances)?;
    let size = members_of(cx, name).len();
    if size > 0 {
        let text = format!("{name} is a set of {size}, each with its own volume");
        return Err(ApiError::new(ErrorCode::Usage, text).hint(format!(
            "set 'instances: {instances}' under 'x-flocker' of {name} in its file, and deploy \
             again"
        )));
    }
    let spec = find_service(cx, name)?;
    check_without_volume(&spec)?;
    let services = vec![name.clone()];
    let changed = spec.instances.abs_diff(instances);
    let wanted = ServiceSpec { instances, ..spec };
    if changed > 0 {
        amend(cx, &wanted).await?;
    }
    if wanted.stopped {
        let text = format!(
            "service {name} is stopped; it will run {instances} instance(s) once started: \
             flocker service start {name}"
        );
        return Ok(ServiceChanged::new(services, text));
    }
    // Those that end finish what they have, some at a time.
    let once = SETTLE_TIMEOUT.saturating_add(wanted.stop_grace);
    let within = once.saturating_mul(u32::from(1 + changed / AT_ONCE)).min(LONGEST_WAIT);
    until_settled(cx, &wanted, within, progress).await?;
    let text = match instances {
        1 => format!("1 instance of {name} is ready"),
        _ => format!("{instances} instances of {name} are ready"),
    };
    Ok(ServiceChanged::new(services, text))
}

fn number_of(name: &Name, instances: u32) -> Result<u16, ApiError> {
    let usage = |text: String| ApiError::new(ErrorCode::Usage, text);
    if instances == 0 {
        return Err(usage(format!("cannot scale {name} to 0 instances")).hint(format!(
            "stop it: flocker service stop {name}; or remove it: flocker service rm {name}"
        )));
    }
    u16::try_from(instances).ok().filter(|number| *number <= MAX_INSTANCES).ok_or_else(|| {
        usage(format!("cannot scale {name} to {instances} instances"))
            .hint(format!("a service can have at most {MAX_INSTANCES} instances"))
    })
}

/// The members of the set of this name; none if there is no such set.
fn members_of(cx: &Context, name: &Name) -> Vec<ServiceSpec> {
    let of_set = |it: &ServiceSpec| it.member.as_ref().is_some_and(|member| member.set == *name);
    let view = cx.map_view();
    view.services().map(|it| &it.spec).filter(|it| of_set(it)).cloned().collect()
}

fn check_without_volume(service: &ServiceSpec) -> Result<(), ApiError> {
    let name = &service.name;
    let (text, hint) = match (&service.member, &service.volume) {
        (Some(member), _) => (
            format!(
                "{name} belongs to the set {0}, in which each instance has its own volume",
                member.set
            ),
            format!("set 'instances' of {0} in its file, and deploy again", member.set),
        ),
        (None, Some(_)) => (
            format!("service {name} has a volume, which only one instance can use at a time"),
            format!(
                "to run several instances with a volume each, remove it (flocker service rm \
                 {name}; its volume is kept) and deploy it with 'instances' in 'x-flocker'"
            ),
        ),
        (None, None) if service.options().global || service.options().job => (
            format!("service {name} is a job or a global service and cannot be scaled"),
            "change 'deploy.mode' or 'depends_on' in its file".to_owned(),
        ),
        (None, None) => return Ok(()),
    };
    Err(ApiError::new(ErrorCode::Usage, text).hint(hint))
}

async fn details(cx: &Arc<Context>, name: &Name) -> Result<ServiceDetails, ApiError> {
    let spec = find_service(cx, name)?;
    let (mut status, standings) =
        tokio::join!(examination::current_status(cx), standings(cx, &spec));
    let at = status.services.iter().position(|it| it.id == spec.id);
    let service = at.map(|at| status.services.swap_remove(at));
    let service = service.ok_or_else(|| ApiError::not_found(format!("{name} no longer exists")))?;
    let running_for_ms = standings.iter().filter_map(|it| it.runs).map(|runs| runs.for_ms).min();
    let mut failures: Vec<_> = standings.into_iter().flat_map(|it| it.failures).collect();
    failures.sort_by_key(|failure| std::cmp::Reverse(failure.at));
    failures.truncate(MAX_FAILURES);
    let lines = of_service(&spec, service.volume.as_ref().map_or("?", Name::as_str));
    let routes = status.routes.into_iter().filter(|route| route.service == service.name);
    Ok(ServiceDetails {
        stopped: spec.stopped,
        running_for_ms,
        definition: lines.into_iter().map(Line::exposed).collect(),
        routes: routes.map(|route| route.route).collect(),
        volume: status.volumes.into_iter().find(|it| Some(it.id) == spec.volume_id()),
        failures,
        placement: rules::explain(cx, &spec),
        status: service,
    })
}

/// How the service stands with each node that may run it or did: each has its own failures.
async fn standings(cx: &Arc<Context>, spec: &ServiceSpec) -> Vec<ServiceReport> {
    let view = cx.map_view();
    let nodes: Vec<StoreId> = match spec.volume_id() {
        None => {
            let failed = stateless::unable(cx, spec.id).into_iter();
            stateless::nodes_of(cx, spec.id).into_iter().chain(failed).chain([cx.me]).collect()
        }
        Some(id) => {
            let (placement, volume) = (cx.placement(id), view.volume(&id));
            let holders =
                volume.map(|volume| replica_nodes(&volume.spec, placement.as_ref()).to_vec());
            holders.into_iter().flatten().chain(master_of(cx, id)).collect()
        }
    };
    let mut asked = JoinSet::new();
    for node in nodes
        .into_iter()
        .collect::<BTreeSet<StoreId>>()
        .into_iter()
        .filter(|node| cx.is_live(*node))
    {
        let (cx, service) = (Arc::clone(cx), spec.id);
        asked.spawn(async move { rollout::with(&cx, node, &[service]).await });
    }
    // Who does not answer says nothing.
    asked.join_all().await.into_iter().flatten().flatten().collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flocker_base::{ServiceId, VolumeId};
    use flocker_gossip::model::{EngineKind, SetMember, VolumeMount};

    use super::*;

    pub(super) fn web() -> ServiceSpec {
        ServiceSpec {
            id: ServiceId::from_bytes([1; 16]),
            name: Name::new("web").expect("a name"),
            command: vec!["serve".into()],
            environment: BTreeMap::new(),
            volume: None,
            health_path: None,
            stop_grace: Duration::ZERO,
            engine: EngineKind::Process,
            instances: 1,
            member: None,
            stopped: false,
            restarts: 0,
            secrets: Vec::new(),
        }
    }

    #[test]
    fn what_cannot_be_scaled_is_refused_with_what_can_be_done() {
        let name = web().name;
        assert_eq!(number_of(&name, 1000), Ok(1000));
        for (number, hint) in
            [(0, "flocker service stop web"), (1001, "at most 1000"), (70_000, "at most 1000")]
        {
            let error = number_of(&name, number).expect_err("refused");
            assert!(error.code == ErrorCode::Usage && error.hint.contains(hint), "{error:?}");
        }
        assert_eq!(check_without_volume(&web()), Ok(()));
        let mount = VolumeMount { volume: VolumeId::from_bytes([2; 16]), path: String::new() };
        let alone = ServiceSpec { volume: Some(mount), ..web() };
        let error = check_without_volume(&alone).expect_err("refused");
        assert!(error.hint.contains("flocker service rm web"), "{error:?}");
        let member = Some(SetMember { set: Name::new("db").expect("a name"), number: 2 });
        let error = check_without_volume(&ServiceSpec { member, ..alone }).expect_err("refused");
        assert!(error.hint.contains("'instances' of db"), "{error:?}");
    }

    #[test]
    fn a_restart_allows_each_instance_its_stop_grace() {
        let seconds = |grace, count| restart_timeout(Duration::from_secs(grace), count).as_secs();
        assert_eq!([seconds(120, 1), seconds(10, 3), seconds(u64::MAX, 2)], [210, 300, 86_400]);
    }
}
