//! Gathers the facts for [`may_disrupt`], and takes the volume's lock and the member's turn. It decides nothing.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use flocker_api::ApiError;
use flocker_base::{Name, ServiceId, VolumeId};
use flocker_gossip::model::ServiceSpec;
use flocker_records::annotations::START_EMPTY;
use flocker_records::lifecycle::tasks::{is_declared, is_task};
use flocker_records::{ensembles, updates};

use super::{tasks, turns};
use crate::context::capabilities::{self, Capability};
use crate::context::master_loss::unless_down;
use crate::context::rpc_client::call_peer;
use crate::context::{Context, lookup};
use crate::rpc::AddedRequest;
use crate::state::events::About;
use crate::state::gate::{Facts, Intent, Obstacle, Permit, may_disrupt};
use crate::state::locks::VolumeLock;
use crate::state::runs::one_off::belongs_to;
use crate::state::turns::Member;

/// How long an operation waits for an obstacle to pass.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
const RPC_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a member keeps the turn for a command that is about to stop it.
const RESERVATION: Duration = Duration::from_secs(15);

/// `disrupts` selects among the volume's services.
pub(super) fn facts(cx: &Context, volume: VolumeId, disrupts: impl Fn(ServiceId) -> bool) -> Facts {
    let view = cx.map_view();
    let instances = cx.instances_of(volume);
    let runs = |id| instances.iter().any(|instance| instance.service == id);
    let find = |test: &dyn Fn(&ServiceSpec) -> bool| {
        view.services_with(volume).find(|it| test(&it.spec)).map(|it| it.name.clone())
    };
    let member = ensembles::member_with(&view, volume);
    // A backup tool may be reading the volume, and will want to start that very container.
    let stopped = find(&|service| runs(service.id) && cx.engine.is_docker_stopped(service.id));
    let stopped = stopped.map(|name| format!("a 'docker stop' of {name}"));
    Facts {
        stopping_node: cx.shutting_down.load(Relaxed).then(|| cx.name.clone()),
        operation: cx.volumes.locks.holder(volume),
        docker_mount: view
            .volume(&volume)
            .and_then(|it| cx.docker_volumes.unused(&cx.name, it).err()),
        replaced: member.filter(|it| START_EMPTY.contains(&view, &it.id)).map(|it| it.name.clone()),
        job: find(&|it| {
            (cx.services.runs.of(it.id).is_some() || runs(it.id))
                && (it.options().job || is_declared(&view, it))
        }),
        task: find(&|it| runs(it.id) && tasks::is_marked_here(cx, it.id) && is_task(&view, it)),
        session: cx.services.runs.one_offs.on(volume).or(stopped),
        is_change_due: find(&|service| {
            runs(service.id) && cx.services.readiness.is_change_due(service)
        })
        .is_some(),
        updating: find(&|it| updates::pending(&view, it).is_some()),
        starting: find(&|service| {
            runs(service.id)
                && cx.services.readiness.healthy_since(service.id).is_none()
                && !cx.engine.has_been_ready(service.id)
        }),
        working: find(&|service| cx.services.runs.working.contains(service.id)),
        running_member: member
            .filter(|it| runs(it.id) && disrupts(it.id))
            .map(|it| it.name.clone()),
        claimant: None,
    }
}

/// A task that runs on the volume, and that a move would start again.
pub fn running_task(cx: &Context, volume: VolumeId) -> Option<Name> {
    facts(cx, volume, |_| false).task
}

/// Decides at once. It claims no turn, so a running member that needs one is an obstacle.
pub(crate) fn permit(
    cx: &Context,
    intent: Intent,
    volume: VolumeId,
    disrupts: impl Fn(ServiceId) -> bool,
) -> Result<Permit, Obstacle> {
    may_disrupt(&facts(cx, volume, disrupts), intent)
}

/// Decides on a change of layout or files, without which a container cannot start. Whatever may be waiting
/// for that start is no obstacle: a session that has no container yet, a job whose dependency is down, and a
/// member that awaits a dependency.
pub(crate) fn permit_for_start(
    cx: &Context,
    volume: VolumeId,
    disrupts: impl Fn(ServiceId) -> bool,
) -> Result<Permit, Obstacle> {
    let active = cx.active_with(volume);
    let mut running =
        Vec::from_iter(cx.instances_of(volume).iter().map(|instance| instance.service));
    let mut independent = cx.services_of(volume);
    independent.retain(|service| {
        let is_needed = |other: &&ServiceSpec| {
            service.options().depends_on.iter().any(|dependency| dependency.service == other.name)
        };
        active.iter().filter(is_needed).all(|other| running.contains(&other.id))
    });
    running.retain(|id| disrupts(*id));
    let mut facts =
        facts(cx, volume, |id| disrupts(id) && active.iter().any(|service| service.id == id));
    let job =
        independent.iter().find(|service| service.options().job && running.contains(&service.id));
    facts.job = job.map(|job| job.name.clone());
    let run =
        independent.iter().find(|service| running.iter().any(|id| belongs_to(*id, service.id)));
    facts.session = run.map(|service| format!("a run of {}", service.name));
    may_disrupt(&facts, Intent::ChangeVolume)
}

/// Tells the operator if a service waits for a job or a session.
pub(crate) fn note_wait(cx: &Context, service: &ServiceSpec, obstacle: &Obstacle) {
    if obstacle.is_work() {
        let text = format!("{} waits to change its volume: {obstacle}", service.name);
        cx.events.add_news(
            cx.clock.wall(),
            "service.waiting",
            About::Service(service.name.as_str()),
            text,
        );
    }
}

/// Refuses early what is known to fail without asking other members.
pub fn check(cx: &Context, intent: Intent, volume: VolumeId) -> Result<(), ApiError> {
    permit(cx, intent, volume, |_| false).map(drop).map_err(|obstacle| obstacle.refusal(intent))
}

/// Locks a volume, waits for the turn, and pauses its reconciliation. `what` names the operation in status.
pub async fn enter(
    cx: &Context,
    intent: Intent,
    volume: VolumeId,
    what: String,
) -> Result<(VolumeLock, Permit), ApiError> {
    let lock = cx.volumes.locks.acquire(volume, what, cx.now())?;
    let (_, claimant) = wait(cx, intent, volume).await?;
    let permit = pause(cx, intent, &lock, claimant).await?;
    Ok((lock, permit))
}

/// Waits for the obstacles that may pass. The volume's lock is left to the caller.
pub async fn wait(
    cx: &Context,
    intent: Intent,
    volume: VolumeId,
) -> Result<(Permit, Option<Member>), ApiError> {
    let deadline = cx.now() + WAIT_TIMEOUT;
    loop {
        let view = cx.map_view();
        let claimant = match ensembles::member_with(&view, volume).filter(|_| intent.takes_turn()) {
            Some(member) => {
                Some(Box::pin(turns::consult(cx, member, cx.services.turns.claim(member.id))).await)
            }
            None => None,
        };
        let facts = Facts { operation: None, claimant, ..facts(cx, volume, |_| true) };
        match may_disrupt(&facts, intent) {
            Ok(permit) => return Ok((permit, facts.claimant)),
            // This withdraws the claim.
            Err(obstacle) if obstacle.is_awaited(intent) && cx.now() < deadline => drop(facts),
            Err(obstacle) => return Err(obstacle.refusal(intent)),
        }
        turns::pause(cx).await;
    }
}

/// Pauses reconciliation, so that nothing more starts on the volume, and then decides for good.
pub async fn pause(
    cx: &Context,
    intent: Intent,
    lock: &VolumeLock,
    claimant: Option<Member>,
) -> Result<Permit, ApiError> {
    lock.pause_reconcile();
    cx.settled(lock.volume).await;
    cx.refresh_instances().await;
    let facts = Facts { operation: None, claimant, ..facts(cx, lock.volume, |_| true) };
    may_disrupt(&facts, intent).map_err(|obstacle| obstacle.refusal(intent))
}

/// Asks a volume's master before the first step of a command that will replace the data in a later one.
pub async fn ask_ahead(cx: &Context, volume: VolumeId, takes_turn: bool) -> Result<(), ApiError> {
    match lookup::remote_master(cx, volume) {
        None => Box::pin(answer_ahead(cx, volume, takes_turn)).await,
        Some(master) if capabilities::lacks(cx, master, Capability::Gate) => Ok(()),
        Some(master) => {
            let request = AddedRequest::MayReplaceData { volume, takes_turn };
            let asked = Box::pin(call_peer(cx, master, &request, RPC_TIMEOUT));
            unless_down(cx, master, asked).await.map(drop)
        }
    }
}

pub async fn answer_ahead(
    cx: &Context,
    volume: VolumeId,
    takes_turn: bool,
) -> Result<(), ApiError> {
    let intent = if takes_turn { Intent::ReplaceData } else { Intent::RestoreProject };
    let (_, claimant) = wait(cx, intent, volume).await?;
    check(cx, intent, volume)?;
    if let Some(member) = claimant {
        cx.services.turns.reserve(member.claim, cx.now() + RESERVATION);
    }
    Ok(())
}
