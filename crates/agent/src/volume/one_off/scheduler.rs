//! Runs the scheduled jobs of this node's volumes. [`History::step`] decides.
//!
//! A time must never start twice. So a master reads the history from a quorum of the volume's voters, and
//! starts a run only when a quorum has stored it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use flocker_api::ApiError;
use flocker_base::clock::millis;
use flocker_base::{BootTime, ServiceId, StoreId, WallTime};
use flocker_gossip::control::Kind;
use flocker_gossip::map::{Annotation, Edit, MapView};
use flocker_gossip::model::{Availability, ServiceProgress, ServiceSpec};
use flocker_plan::model::Decode as _;
use flocker_records::annotations::SCHEDULE;
use flocker_records::lifecycle;
use flocker_records::lifecycle::schedule::{self, History, Step, Version};
use flocker_tasks::{SpawnBoxed as _, spawn_blocking};
use futures_util::future::join_all;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{Slot, TICK, failed, writable};
use crate::context::Context;
use crate::context::barrier::catch_up;
use crate::context::capabilities::{Capability, lacks};
use crate::context::placement::availability;
use crate::rpc::{self, AddedRequest};
use crate::service::gate;
use crate::state::events::About;
use crate::state::gate::Intent;
use crate::state::runs::one_off::SCHEDULED;

/// The wait after a job could not be started or recorded.
const RETRY: Duration = Duration::from_secs(15);
const RPC_TIMEOUT: Duration = Duration::from_secs(4);
/// How often the voters are asked whether they have stored a run.
const MAX_ATTEMPTS: u32 = 30;
const MAX_ERROR_CHARS: usize = 300;

pub(super) async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let mut tasks = JoinSet::new();
    let mut retries = BTreeMap::<ServiceId, BootTime>::new();
    loop {
        let is_running = !tasks.is_empty();
        let round = cx.next_round(TICK, |view| is_running || has_jobs(view, cx.me));
        if stop.run_until_cancelled(round).await.is_none() {
            return Ok(());
        }
        while let Some(done) = tasks.try_join_next() {
            if let (service, Err(error)) = done? {
                tracing::warn!(%service, %error, "cannot start or record a scheduled job");
                retries.insert(service, cx.now() + RETRY);
            }
        }
        retries.retain(|_, at| cx.now() < *at);
        if let Err(error) = Box::pin(record_starts(&cx)).await {
            tracing::debug!(%error, "cannot record that a scheduled job has met its dependencies");
        }
        let view = cx.map_view();
        for service in view.services().filter(|it| it.spec.options().is_one_off_only()) {
            if !retries.contains_key(&service.spec.id)
                && let Some((slot, history, step)) = due(&cx, &lifecycle::effective(&view, service))
            {
                tasks.spawn_boxed(
                    async move { (slot.service.id, execute(&slot, history, step).await) },
                );
            }
        }
        forget_removed(&cx).await?;
    }
}

/// Whether a service may have a schedule, or this node still has the history of one.
fn has_jobs(view: &MapView, me: StoreId) -> bool {
    view.services().any(|service| service.options().is_one_off_only())
        || SCHEDULE.keys(view).any(|(_, node)| node == me)
}

/// Records each definition whose jobs have succeeded, so that a later run of those does not take it back.
async fn record_starts(cx: &Context) -> Result<(), ApiError> {
    if starts(cx).is_empty() {
        return Ok(());
    }
    // The map may have a new definition before it has that of its job.
    catch_up(cx).await;
    let edits = starts(cx);
    let map = cx.map.clone();
    spawn_blocking(move || map.edit_annotated(&edits, &[])).await.map_err(failed)?.map_err(failed)
}

fn starts(cx: &Context) -> Vec<Edit> {
    let view = cx.map_view();
    let own = view.services().map(|listed| &listed.spec).filter(|service| {
        !service.options().depends_on.is_empty()
            && lifecycle::is_scheduled(service)
            && service.volume_id().is_some_and(|volume| writable(cx, volume).is_some())
    });
    let record = |service: &ServiceSpec| {
        let started = Some(lifecycle::revision(service));
        let is_due = lifecycle::progress(&view, service.id).started != started
            && lifecycle::awaited(&view, service).is_none();
        is_due.then(|| ServiceProgress { started, ..ServiceProgress::new(service.id) })
    };
    own.filter_map(record).map(Box::new).map(Edit::PutProgress).collect()
}

fn due(cx: &Arc<Context>, service: &ServiceSpec) -> Option<(Slot, History, Step)> {
    let (view, volume) = (cx.map_view(), service.volume_id()?);
    writable(cx, volume).filter(|_| History::is_readable(&view, service.id))?;
    let is_drained =
        availability(&view, cx.me) >= Availability::Drained && cx.pinned_by(volume).is_none();
    let (history, is_moving) =
        (History::of(&view, service.id), is_drained || cx.volumes.locks.is_locked(volume));
    let step = history.step(schedule::of(&view, service).as_deref(), cx.clock.wall(), is_moving)?;
    // While a change of the volume waits for other work, the time stays due.
    let is_change_waiting = || {
        gate::permit(cx, Intent::Restart, volume, |_| false)
            .is_err_and(|obstacle| obstacle.is_work())
    };
    // It also stays due while a job must succeed first, and no previous definition can run.
    let awaits_job = || lifecycle::awaited(&view, service).is_some();
    if matches!(step, Step::Run(_)) && (awaits_job() || is_change_waiting()) {
        return None;
    }
    let what = format!("a run of the job {}", service.name);
    let slot = Slot::take(cx, service, (SCHEDULED..=SCHEDULED, &[]), what).ok()?;
    Some((slot, history, step))
}

async fn execute(slot: &Slot, mut history: History, step: Step) -> Result<(), ApiError> {
    let (cx, exits) = (&slot.cx, slot.cx.engine.exits());
    let is_running = !cx.engine.is_still(slot.id);
    if !is_newest(slot, history.version).await {
        return Ok(());
    }
    let outcome = match step {
        Step::Reset => {
            history.reset(schedule::of(&cx.map_view(), &slot.service), cx.clock.wall());
            return store(slot, &mut history).await;
        }
        Step::Finish if is_running => Some(slot.exit_code(exits).await),
        Step::Finish => None,
        Step::Run(time) => {
            // Until the job can start, its time stays due.
            if let Err(error) = slot.fetch().await {
                cx.events.failed(cx.clock.wall(), &cx.name, &slot.service, &error.message);
                return Err(error);
            }
            history.begin(time, cx.clock.wall(), cx.name.clone());
            store(slot, &mut history).await?;
            Some(run_once(slot, history.version, time).await)
        }
    };
    let Some(run) = history.runs.first_mut() else { return Ok(()) };
    run.duration_ms =
        outcome.is_some().then(|| millis(cx.clock.wall().saturating_since(run.started)));
    match outcome {
        Some(Ok(code)) => run.exit_code = Some(code),
        Some(Err(error)) => run.error = Some(error.message.chars().take(MAX_ERROR_CHARS).collect()),
        None => run.error = Some(format!("{} went down during the run", run.node)),
    }
    if run.exit_code != Some(0) {
        let name = slot.service.name.as_str();
        cx.events.add(
            cx.clock.wall(),
            "job.failed",
            About::Service(name),
            format!("job {name} failed: {}", run.result()),
        );
    }
    store(slot, &mut history).await?;
    // A drain may stop this node next.
    is_newest(slot, history.version).await;
    Ok(())
}

async fn run_once(slot: &Slot, version: Version, time: WallTime) -> Result<u8, ApiError> {
    let mut attempts = 1..MAX_ATTEMPTS;
    while !is_newest(slot, version).await {
        attempts.next().ok_or_else(|| failed("it was not started: too few nodes answered"))?;
        sleep(TICK).await;
    }
    let (mut launch, exclusive) = slot.prepare().await?;
    let time =
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(time.as_millis()));
    launch.environment.insert("FLOCKER_SCHEDULED_AT".to_owned(), time.to_string());
    let exits = slot.cx.engine.exits();
    slot.cx.engine.start(&launch).await.map_err(failed)?;
    slot.cx.refresh_instances().await;
    drop(exclusive);
    slot.exit_code(exits).await
}

/// Whether a quorum of the voters has this version, and no live voter or replica has a newer one.
async fn is_newest(slot: &Slot, version: Version) -> bool {
    let (cx, service) = (&*slot.cx, slot.service.id);
    let Some(placement) = slot.lease.and_then(|(volume, _)| cx.placement(volume)) else {
        return false;
    };
    let mut nodes: BTreeSet<StoreId> = placement.voters.members().into_iter().collect();
    nodes.extend(placement.replicas.iter().chain([&cx.me]));
    nodes.retain(|node| cx.is_live(*node) && !lacks(cx, *node, Capability::Sessions));
    let ask = |node: StoreId| async move {
        if node == cx.me {
            return Some((node, History::of(&cx.map_view(), service).version));
        }
        let request = rpc::encode(&AddedRequest::JobVersion(service, version)).ok()?;
        let answer = cx.wire.call(node, Kind::Agent, request, RPC_TIMEOUT).await.ok()?;
        Some((node, rpc::decode::<Version>(&answer).ok()?))
    };
    let mut answers = join_all(nodes.into_iter().map(ask)).await.into_iter().flatten();
    let agreeing = answers.clone().filter(|(_, known)| *known == version).map(|(node, _)| node);
    placement.voters.is_quorum(&agreeing.collect()) && answers.all(|(_, known)| known <= version)
}

async fn store(slot: &Slot, history: &mut History) -> Result<(), ApiError> {
    let (cx, service) = (&slot.cx, slot.service.id);
    let (newest, count) = history.version.unwrap_or((flocker_base::Epoch::ZERO, 0));
    // The epochs start again if the job gets another volume.
    history.version = slot.lease.map(|(_, epoch)| (epoch.max(newest), count + 1));
    edit(cx, vec![SCHEDULE.set(&(service, cx.me), history)]).await?;
    cx.until_map(|view| History::of(view, service).version >= history.version).await;
    Ok(())
}

async fn edit(cx: &Context, changes: Vec<Annotation>) -> Result<(), ApiError> {
    let map = cx.map.clone();
    spawn_blocking(move || map.edit_annotated(&[], &changes)).await.map_err(failed)?.map_err(failed)
}

/// Removes this node's histories of the services that are jobs no more.
async fn forget_removed(cx: &Context) -> Result<(), ApiError> {
    let view = cx.map_view();
    let is_gone = |(service, node): &(ServiceId, StoreId)| {
        *node == cx.me && view.service(service).is_none_or(|job| !job.options().is_one_off_only())
    };
    let gone =
        Vec::from_iter(SCHEDULE.keys(&view).filter(is_gone).map(|key| SCHEDULE.remove(&key)));
    if gone.is_empty() || cx.removed.is_set() { Ok(()) } else { edit(cx, gone).await }
}
