//! Lets the members of a set or an ensemble restart and move one at a time: [`Member`] has the rules.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{Name, ServiceId};
use flocker_engine::Instance;
use flocker_gossip::control::Kind;
use flocker_gossip::map::MapView;
use flocker_gossip::model::{FailureAction, ServiceSpec};
use flocker_plan::model::Decode as _;
use flocker_records::lifecycle::{self, Phase};
use flocker_records::{ensembles, updates};
use flocker_tasks::supervisor::Supervisor;
use futures_util::future::join_all;

use crate::context::Context;
use crate::context::capabilities::{self, Capability};
use crate::rpc::{self, AddedRequest, MemberState};
use crate::service::{gate, resizing};
use crate::state::events::About;
use crate::state::gate::{Facts, Intent, Obstacle, may_disrupt};
use crate::state::turns::{Claim, Grant, Member, Wait};

/// How long a member of an ensemble must have been healthy before the next goes down.
const SETTLE: Duration = Duration::from_secs(5);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a restart keeps the turn if the new instance becomes neither healthy nor unhealthy.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// The least time that a member has to become healthy before it counts as stalled.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// A member that is down after this many failures counts as failing.
const MAX_FAILURES: u64 = 3;

/// The pause varies, so that two nodes that have withdrawn do not claim at once again.
pub(super) async fn pause(cx: &Context) {
    let jitter = blake3::hash(format!("{} {:?}", cx.me, cx.now()).as_bytes()).as_bytes()[0];
    tokio::time::sleep(Duration::from_millis(200 + u64::from(jitter))).await;
}

pub fn instance(cx: &Context, service: ServiceId) -> Option<Instance> {
    locked(&cx.services.instances)
        .iter()
        .find(|it| it.service == service && cx.holds(it.volume) == Some(it.epoch))
        .cloned()
}

fn wants_restart(cx: &Context, service: &ServiceSpec) -> bool {
    let service = lifecycle::effective(&cx.map_view(), service);
    !cx.is_current(&service)
        && cx.is_active(&service)
        && cx.docker.can_run(&service)
        && cx.images.suffice_for(&service)
}

/// Whether a local member has yet to restart for its pending update. A stopped one has no restart to wait for.
pub fn is_outdated(cx: &Context, service: &ServiceSpec) -> bool {
    !service.stopped
        && updates::pending(&cx.map_view(), service).is_some()
        && !cx.is_current(service)
}

fn is_broken(cx: &Context, instance: &Instance) -> bool {
    let condition = cx.services.readiness.condition(instance.service, instance.epoch);
    condition.is_unhealthy()
        || !(condition.is_healthy() || cx.engine.has_been_ready(instance.service))
}

/// Whether it takes connections, whatever its health check says.
fn serves(cx: &Context, id: ServiceId) -> bool {
    instance(cx, id).is_some_and(|it| cx.services.readiness.has(id, it.epoch))
}

fn has_failed(cx: &Context, id: ServiceId, earlier_failures: u64) -> bool {
    cx.services.readiness.failures(id) > earlier_failures
        || instance(cx, id)
            .is_some_and(|it| cx.services.readiness.condition(id, it.epoch).is_unhealthy())
}

fn is_stalled(cx: &Context, instance: &Instance) -> bool {
    is_broken(cx, instance) && cx.now() >= instance.started + instance.may_take.max(JOIN_TIMEOUT)
}

fn is_failing(cx: &Context, id: ServiceId) -> bool {
    match instance(cx, id) {
        Some(instance) => cx.services.readiness.condition(id, instance.epoch).is_unhealthy(),
        None => cx.services.readiness.failures(id) >= MAX_FAILURES,
    }
}

/// Whether the successor of the instance that got this turn is still starting.
fn is_starting(cx: &Context, id: ServiceId, grant: &Grant) -> bool {
    cx.services.readiness.healthy_since(id).is_none()
        && !has_failed(cx, id, grant.failures)
        && cx.now() < grant.since + START_TIMEOUT
        && cx.map_view().service(&id).is_some_and(|it| {
            cx.is_active(it) && it.volume_id().and_then(|it| cx.holds(it)).is_some()
        })
}

pub fn state(cx: &Context, id: ServiceId) -> MemberState {
    // In this order: a claim ends only after its instance has stopped being healthy.
    let (is_claimed, view) = (cx.services.turns.is_claimed(id), cx.map_view());
    let Some(service) = view.service(&id).map(|it| &it.spec) else { return MemberState::default() };
    let delay = Duration::from_millis(service.options().policy().update_delay_ms);
    let (runs, pending) = (instance(cx, id).is_some(), updates::pending(&view, service));
    let healthy_for = cx
        .services
        .readiness
        .healthy_since(id)
        .filter(|_| runs)
        .map(|it| cx.now().saturating_since(it));
    let is_new = !runs || cx.is_current(service);
    let continues =
        pending.as_ref().is_some_and(|it| it.policy.failure_action == FailureAction::Continue)
            && has_failed(cx, id, 0);
    let steps_down = locked(&cx.services.turns.stepping_down).contains(&id);
    MemberState {
        is_up: healthy_for >= Some(SETTLE),
        is_claimed,
        is_busy: is_claimed
            || (is_new
                && ((pending.is_some() && !continues) || healthy_for.is_some_and(|it| it < delay))),
        is_waiting: runs && wants_restart(cx, service) && !cx.network.is_primary(id),
        is_crashing: is_new
            && pending.is_some()
            && cx.services.readiness.failures(id) > 0
            && !serves(cx, id),
        is_stalled: instance(cx, id).is_some_and(|own| is_stalled(cx, &own)),
        is_failing: !is_claimed && is_failing(cx, id),
        has_stepped_down: steps_down && runs && is_new,
        pending: pending.map(|it| it.update.id),
        failed: updates::rolled_back(&view, service).map(|(update, _)| update.id),
    }
}

pub(super) async fn ask(cx: &Context, member: &ServiceSpec) -> Option<MemberState> {
    let has_ended = member.stopped || matches!(cx.phase(member), Phase::Exited(_) | Phase::Stopped);
    let (_, node) = cx
        .volumes
        .masters
        .of(member.volume_id()?)
        .filter(|(_, node)| !has_ended && cx.is_live(*node))?;
    if node == cx.me {
        return Some(state(cx, member.id));
    }
    if capabilities::lacks(cx, node, Capability::Network) {
        // Releases before 0.3.0 take no turns, and cannot be asked.
        return Some(MemberState { is_up: true, ..MemberState::default() });
    }
    let request = rpc::encode(&AddedRequest::MemberState(member.id)).ok()?;
    rpc::decode(&cx.wire.call(node, Kind::Agent, request, ANSWER_TIMEOUT).await.ok()?).ok()
}

pub(super) async fn ask_others(
    cx: &Context,
    service: &ServiceSpec,
) -> Vec<(Name, Option<MemberState>)> {
    let (view, mut asked) = (cx.map_view(), Vec::new());
    for other in ensembles::siblings(&view, service) {
        asked.extend(
            (other.id != service.id).then_some(async move { (other, ask(cx, other).await) }),
        );
    }
    let mut others = join_all(asked).await;
    // A new member that waits for a dependency has not joined yet, and may be waiting for this one.
    others.retain(|(it, state)| {
        !matches!(cx.phase(it), Phase::Waiting(_))
            || lifecycle::fallback(&view, it).is_some()
            || state.is_some_and(|it| it.is_up)
    });
    // The operator has reduced this pair to a single server, which has no majority to keep.
    if matches!(others[..], [(other, _)] if other.stopped) {
        others.clear();
    }
    others.into_iter().map(|(it, state)| (it.name.clone(), state)).collect()
}

/// Asks the other members. The claim is made before, so that they see it.
pub async fn consult(cx: &Context, service: &ServiceSpec, claim: Claim) -> Member {
    let others = ask_others(cx, service).await;
    let view = cx.map_view();
    let pending = updates::pending(&view, service);
    let parallelism = service.options().policy().update_parallelism.unwrap_or(1);
    Member {
        name: service.name.clone(),
        claim,
        parallelism: service.options().ensemble().is_none().then_some(parallelism),
        is_stopped: service.stopped,
        is_broken: instance(cx, service.id).is_none_or(|it| is_broken(cx, &it)),
        serves: serves(cx, service.id),
        is_primary: cx.network.is_primary(service.id),
        is_outdated: is_outdated(cx, service),
        is_reversible: pending.is_some_and(|it| it.update.reversible),
        ignores_failures: updates::policy(&view, service.id).failure_action
            == FailureAction::Continue,
        resizing: resizing::shrink(cx, service).and_then(|shrink| shrink.majority_wait(&others)),
        others,
    }
}

pub(crate) fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let cx = Arc::clone(cx);
    supervisor.spawn("turns", move |stop| {
        let work = Box::pin(run(Arc::clone(&cx)));
        async move {
            stop.run_until_cancelled(work).await;
            Ok(())
        }
    });
}

async fn run(cx: Arc<Context>) {
    // For each outdated member, the siblings' updates that were pending while it waited.
    let mut concurrent: HashMap<ServiceId, HashSet<u64>> = HashMap::new();
    loop {
        pause(&cx).await;
        cx.services.turns.expire(cx.now());
        resizing::step_down(&cx);
        let (view, mut outdated) = (cx.map_view(), locked(&cx.services.instances).clone());
        outdated.retain(|it| {
            view.service(&it.service)
                .is_some_and(|it| ensembles::has_siblings(it) && !cx.is_current(it))
        });
        // Copied, so that no other lock is taken while this one is held.
        let granted = locked(&cx.services.turns.granted).clone();
        for (key, grant) in granted {
            if outdated.iter().all(|it| (it.service, it.pid) != key)
                && !is_starting(&cx, key.0, &grant)
            {
                locked(&cx.services.turns.granted).remove(&key);
            }
        }
        concurrent.retain(|id, _| outdated.iter().any(|it| it.service == *id));
        for instance in outdated {
            let is_granted =
                locked(&cx.services.turns.granted).contains_key(&(instance.service, instance.pid));
            if let Some(service) = view
                .service(&instance.service)
                .filter(|_| !is_granted && !cx.volumes.locks.is_locked(instance.volume))
            {
                try_restart(
                    &cx,
                    service,
                    &instance,
                    concurrent.entry(instance.service).or_default(),
                )
                .await;
            }
        }
    }
}

/// Why an update is given up after a sibling's was rolled back. It names the member that failed, which may be a third.
/// Returns `None` until the map has that rollback: the sibling's answer can arrive before its gossip.
pub fn not_tried(view: &MapView, sibling: &Name) -> Option<String> {
    const PREFIX: &str = "it was not tried, because that of";
    let (_, cause) = updates::rolled_back(view, view.service_named(sibling)?)?;
    Some(match cause.split_once(PREFIX) {
        Some((_node, rest)) => format!("{PREFIX}{rest}"),
        None => format!("{PREFIX} {sibling} failed"),
    })
}

async fn try_restart(
    cx: &Context,
    service: &ServiceSpec,
    instance: &Instance,
    concurrent: &mut HashSet<u64>,
) {
    let is_due = wants_restart(cx, service);
    // A member that cannot restart yet only follows the others' updates, under a claim that nobody sees.
    let claim = if is_due { cx.services.turns.claim(service.id) } else { Claim::default() };
    let mut member = consult(cx, service, claim).await;
    let view = cx.map_view();
    concurrent.extend(member.others.iter().filter_map(|(_, state)| state.as_ref()?.pending));
    if let Some(own) = updates::pending(&view, service).filter(|it| it.update.reversible)
        && let Some(name) = member
            .first(|it| it.failed.is_some_and(|id| id >= own.update.id || concurrent.contains(&id)))
    {
        if let Some(why) = not_tried(&view, &name) {
            cx.services.update_failures.exited(&view, service, &why);
        }
        return;
    }
    if !is_due {
        return;
    }
    resizing::order_restart(cx, service, &mut member);
    let facts = Facts { claimant: Some(member), ..gate::facts(cx, instance.volume, |_| true) };
    match may_disrupt(&facts, Intent::Restart) {
        Ok(permit) => {
            let grant = Grant {
                permit,
                failures: cx.services.readiness.failures(service.id),
                since: cx.now(),
            };
            locked(&cx.services.turns.granted).insert((service.id, instance.pid), grant);
            cx.wake.for_volume(instance.volume);
        }
        Err(Obstacle::Turn(_, why)) if why != Wait::Primary => {
            let text = format!("the restart of {} waits: {why}", service.name);
            cx.events.add_news(
                cx.clock.wall(),
                "service.waiting",
                About::Service(service.name.as_str()),
                text,
            );
        }
        Err(obstacle) => gate::note_wait(cx, service, &obstacle),
    }
}
