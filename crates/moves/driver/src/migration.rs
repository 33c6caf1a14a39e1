//! A planned move of a volume and its services, run by the volume's master: pre-copy, drain, stop,
//! last snapshot, lease transfer, start. The containers' own files are copied beside the volume. Each step has a deadline and reports progress. After a
//! failure the service runs where it was.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::replicas::replica_nodes;
use flocker_agent::service::gate;
use flocker_agent::service::local_data::carrier::{self, Carrier};
use flocker_agent::state::gate::{Intent, Obstacle};
use flocker_agent::state::locks::VolumeLock;
use flocker_agent::state::turns::Member;
use flocker_agent::volume::eligibility::check_can_lead;
use flocker_agent::volume::handover::{self, bring_up_to_date, release, take_over};
use flocker_agent::volume::{announce, services};
use flocker_api::{ApiError, ErrorCode, MoveReport, Progress, StepState};
use flocker_base::clock::millis;
use flocker_base::{BootTime, Epoch, ServiceId, StoreId, VolumeId};
use flocker_gossip::model::{ServiceSpec, VolumeSpec};
use flocker_proxy::{Drained, ProxyConfig};
use flocker_records::lifecycle::Phase;
use futures_util::future::{join_all, try_join};
use tokio::sync::mpsc;

pub mod connections;
mod depose;
pub mod estimate;
pub mod evacuate;
mod late_ports;
pub mod pinned;
pub mod prepare;
pub mod promote;
pub mod relief;
pub mod relocate;
pub mod replace;
pub mod rollback;
pub mod shedding;
pub mod start;
mod stop;

use prepare::{have_container, have_image};
use stop::{Clearing, stop, until_cleared};

/// Time for a full first copy.
const COPY_DEADLINE: Duration = Duration::from_secs(600);
/// A pre-copy round this short means that hardly anything is left to copy.
const SHORT_ROUND: Duration = Duration::from_millis(20);
/// Most rounds of pre-copy.
const ROUNDS: u32 = 6;
/// How long a container's image, and then the container, may take to be at the target before anything is held.
const PREPARE_TIMEOUTS: [Duration; 2] = [COPY_DEADLINE, Duration::from_secs(10)];
/// The same when this agent ends: it has little time, and the service is to end in order within it.
const THERE_WITHIN_LEAVING: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];
const INSPECTION_WITHIN_LEAVING: Duration = Duration::from_secs(1);
/// Time for the requests in flight to finish.
const DRAIN_DEADLINE: Duration = Duration::from_secs(5);
/// Time for the last snapshot to be durable at the target.
const LAST_DEADLINE: Duration = Duration::from_secs(10);
/// A target that has fallen silent is taken for gone if it can't be reached anew within this time.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the service to serve here again after a failed move.
const UNDO_DEADLINE: Duration = Duration::from_secs(20);

/// What is moved, and where to.
#[derive(Clone, Debug)]
pub struct Move {
    /// The service that the move is named after. The others of its volume go with it.
    pub service: ServiceSpec,
    pub volume: VolumeSpec,
    pub target: StoreId,
}

/// Moves the service. From the switch on the hand keeps the reconcile loop off its volume.
pub(crate) async fn run(
    cx: &Arc<Context>,
    lock: VolumeLock,
    plan: &Move,
    intent: Intent,
    progress: mpsc::Sender<Progress>,
) -> Result<MoveReport, ApiError> {
    let began = cx.clock.boot();
    let mut steps =
        Steps { cx, lock: &lock, progress, began, intent, drain_within: DRAIN_DEADLINE };
    for warning in estimate::slow_starts(cx, plan.volume.id) {
        steps.tell("warning", &warning, StepState::Done);
    }
    let mut layers = Carrier::new(plan.volume.id, plan.target);
    let prepared = async {
        carrier::check(cx, plan.volume.id).await?;
        prepare(cx, plan, &steps, &mut layers, PREPARE_TIMEOUTS).await?;
        let settled = connections::await_long_requests(&steps, plan.volume.id).await?;
        let turn = Box::pin(gate::wait(cx, intent, plan.volume.id)).await?;
        Ok::<_, ApiError>((settled, turn))
    };
    let (settled, (_turn, claimant)) = tokio::select! {
        prepared = prepared => prepared?,
        leaves = until_leaving(cx) => return Err(leaves),
    };
    steps.drain_within += connections::extension(&settled);
    let carried = connections::carried(cx, plan.volume.id);
    let led = leads(cx, &plan.volume)?;
    let held_at = cx.clock.boot();
    let mut clearing = Vec::new();
    let switched = switch(cx, plan, &steps, layers, claimant, &mut clearing).await;
    drop(settled);
    let mut released_at = cx.clock.boot();
    let abandoned = switched.as_ref().map_or(0, |switched| switched.abandoned);
    connections::report_carried(&steps, plan.volume.id, carried + abandoned);
    let Steps { progress, .. } = steps;
    until_cleared(cx, clearing).await;
    drop(lock);
    if switched.is_ok() {
        released_at = Box::pin(late_ports::until_loaded(cx, plan)).await.unwrap_or(released_at);
        late_ports::until_served(cx, plan, held_at, (began, &progress)).await?;
    }
    match switched {
        Ok(Switched { epoch, drained, .. }) => Ok(MoveReport {
            service: plan.service.name.clone(),
            from: cx.name.clone(),
            to: cx.name_of(plan.target),
            epoch,
            pause_ms: millis(released_at - held_at),
            elapsed_ms: millis(cx.clock.boot() - began),
            ended: drained.iter().map(|it| it.tunnels_ended + it.answers_ended).sum::<usize>()
                + abandoned,
            cut: drained.iter().map(|it| it.tunnels_cut + it.answers_ended).sum(),
            containers: Vec::new(),
            notes: Vec::new(),
        }),
        Err(error) => {
            cx.wake.for_volume(plan.volume.id);
            Err(undo(cx, plan, led, error).await)
        }
    }
}

/// Returns once this agent is to end: it then hands its services over itself, and has little time for that.
async fn until_leaving(cx: &Context) -> ApiError {
    cx.local_changes().wait_for(|| cx.shutting_down.load(Ordering::Relaxed).then_some(())).await;
    Obstacle::ShuttingDown(cx.name.clone()).refusal(Intent::Move)
}

/// The same for an agent that ends: on failure nothing is undone.
pub(crate) async fn run_at_shutdown(
    cx: &Arc<Context>,
    lock: &VolumeLock,
    plan: &Move,
    progress: mpsc::Sender<Progress>,
) -> Result<Epoch, ApiError> {
    let steps = Steps {
        cx,
        lock,
        progress,
        began: cx.clock.boot(),
        intent: Intent::MoveAtShutdown,
        drain_within: DRAIN_DEADLINE,
    };
    let mut layers = Carrier::unlimited(plan.volume.id, plan.target);
    prepare(cx, plan, &steps, &mut layers, THERE_WITHIN_LEAVING).await?;
    drop(
        tokio::time::timeout(INSPECTION_WITHIN_LEAVING, connections::inspected(cx, plan.volume.id))
            .await,
    );
    let mut clearing = Vec::new();
    let switched = switch(cx, plan, &steps, layers, None, &mut clearing).await;
    until_cleared(cx, clearing).await;
    switched.map(|it| it.epoch)
}

/// What came of the part of a move during which requests are held.
struct Switched {
    epoch: Epoch,
    /// Connections and answers that were ended for it.
    drained: Vec<Drained>,
    /// Sessions that were suspended, and then ended because their server had to be killed.
    abandoned: usize,
}

/// All that takes long, while the service runs.
pub async fn prepare(
    cx: &Arc<Context>,
    plan: &Move,
    steps: &Steps<'_>,
    layers: &mut Carrier,
    [image_within, container_within]: [Duration; 2],
) -> Result<(), ApiError> {
    check_can_lead(cx, plan.volume.id, plan.target).await?;
    Box::pin(pinned::check_move(cx, plan)).await?;
    cx.dialer.expect_requests(plan.target);
    let mut all = cx.services_of(plan.volume.id);
    all.retain(|it| !matches!(cx.phase(it), Phase::Exited(_)));
    let images: BTreeSet<String> =
        all.iter().filter_map(|it| Some(it.engine.container()?.pinned_image())).collect();
    for image in images.clone() {
        let had = have_image(cx, plan, image, image_within);
        steps.run("image", "checking the image on the target node", had).await?;
    }
    let copied = async {
        add_replica(cx, &plan.volume, plan.target).await?;
        layers.pre_copy(cx).await?;
        pre_copy(cx, &plan.volume, plan.target).await
    };
    steps.run("pre-copy", "copying the volume while the service runs", copied).await?;
    if !images.is_empty() {
        let made = async {
            have_container(cx, plan, container_within).await?;
            // What was written meanwhile.
            pre_copy(cx, &plan.volume, plan.target).await
        };
        steps.run("prepare", "creating the container on the target node", made).await?;
    }
    // What was copied may have filled its disk.
    check_can_lead(cx, plan.volume.id, plan.target).await
}

/// Has the map name a node as one with a copy, if it does not: who is none may not lead the volume, and
/// throws away what it is sent.
pub async fn add_replica(
    cx: &Arc<Context>,
    volume: &VolumeSpec,
    to: StoreId,
) -> Result<(), ApiError> {
    if replica_nodes(volume, cx.placement(volume.id).as_ref()).contains(&to) {
        return Ok(());
    }
    let epoch = leads(cx, volume)?;
    let with = move |mut replicas: Vec<StoreId>| {
        replicas.push(to);
        replicas
    };
    let placed = announce::publish_placement(cx, volume, epoch, with).await;
    placed.map_err(|error| ApiError::internal(error.to_string()))
}

/// The epoch under which this node leads it.
fn leads(cx: &Context, volume: &VolumeSpec) -> Result<Epoch, ApiError> {
    cx.holds(volume.id).ok_or_else(|| {
        let text = format!("{} has lost the lease on {}", cx.name, volume.name);
        ApiError::new(ErrorCode::Fenced, text).hint("find its master: flocker status")
    })
}

/// Copies until another round would leave no less, so that the pause is short: what is written during one is for the
/// next.
async fn pre_copy(cx: &Context, volume: &VolumeSpec, to: StoreId) -> Result<(), ApiError> {
    let mut last = Duration::MAX;
    for _ in 0..ROUNDS {
        let began = cx.clock.boot();
        bring_up_to_date(cx, volume, to, COPY_DEADLINE).await?;
        let took = cx.clock.boot() - began;
        if took < SHORT_ROUND || took > last / 4 * 3 {
            break;
        }
        last = took;
    }
    Ok(())
}

/// The part during which requests are held.
async fn switch(
    cx: &Context,
    plan: &Move,
    steps: &Steps<'_>,
    mut layers: Carrier,
    claimant: Option<Member>,
    clearing: &mut Vec<Clearing>,
) -> Result<Switched, ApiError> {
    let permit = gate::pause(cx, steps.intent, steps.lock, claimant).await?;
    // No container starts from here on, and no request is held yet.
    layers.pre_copy(cx).await?;
    // After that, held requests fail and the move is no success.
    let hold_ends = cx.now() + ProxyConfig::default().max_hold;
    cx.replicator.suspend_early_snapshots(plan.volume.id, ProxyConfig::default().max_hold);
    let is_leaving = steps.intent == Intent::MoveAtShutdown;
    let (mut drained, mut abandoned) = (Vec::new(), 0);
    // A service is held only once those that use it have stopped: their requests in flight may need it.
    for layer in services::stop_order(cx, plan.volume.id) {
        layer.iter().for_each(|id| cx.proxy.hold(*id));
        let draining = async {
            let each = layer.iter().map(|id| connections::drain(steps, *id));
            join_all(each).await.into_iter().collect::<Result<Vec<_>, _>>()
        };
        drained.extend(steps.run("drain", "waiting for in-flight requests", draining).await?);
        let stopping = async {
            let each = join_all(layer.iter().map(|id| stop(cx, *id, is_leaving, &permit))).await;
            let mut outcome = Ok(());
            for (stopped, sessions) in each {
                abandoned += sessions;
                outcome = outcome.and(stopped.map(|left| clearing.extend(left)));
            }
            outcome
        };
        steps.run("stop", "stopping the service", stopping).await?;
    }
    connections::report_abandoned(steps, abandoned);
    // Other replicas would share the network with the target, and get the last snapshot from there.
    let _others = cx.replicator.defer(plan.volume.id, LAST_DEADLINE);
    let copied = copy_while_held(cx, plan, &mut layers);
    let sent = async { tokio::join!(copied, connections::announce(steps, plan)).0 };
    steps.run("last-snapshot", "sending the last snapshot", sent).await?;
    steps.run("release", "handing the volume over", release(cx, &plan.volume, plan.target)).await?;
    connections::release_returning(cx, plan.volume.id);
    let started = async {
        match take_over(cx, &plan.volume, plan.target, !is_leaving).await {
            Err(error) if !is_leaving => {
                handover::await_slow_start(cx, &plan.volume, plan.target, hold_ends, error).await
            }
            outcome => outcome,
        }
    };
    let epoch = steps.run("start", "starting the service on the target node", started).await?;
    cx.volumes.masters.learn(plan.volume.id, epoch, plan.target);
    cx.refresh_routes();
    connections::forget_returning(cx, plan.volume.id);
    release_requests(cx, plan.volume.id);
    Ok(Switched { epoch, drained, abandoned })
}

/// Lets the held requests of a volume's services go on.
fn release_requests(cx: &Context, volume: VolumeId) {
    services::stop_order(cx, volume).concat().into_iter().for_each(|id| cx.proxy.release(id));
}

fn name_of(cx: &Context, service: ServiceId) -> String {
    cx.map_view().service(&service).map_or_else(|| service.short(), |it| it.spec.name.to_string())
}

/// Copies what has changed, but waits for no target that is gone.
async fn copy_while_held(cx: &Context, plan: &Move, layers: &mut Carrier) -> Result<(), ApiError> {
    let volume = bring_up_to_date(cx, &plan.volume, plan.target, LAST_DEADLINE);
    let files = async {
        let late =
            |_late| Err(ApiError::internal("the files outside volumes were not copied in time"));
        tokio::time::timeout(LAST_DEADLINE, layers.finish(cx)).await.unwrap_or_else(late)
    };
    tokio::select! {
        copied = Box::pin(try_join(volume, files)) => copied.map(drop),
        gone = until_silent(cx, plan) => Err(gone),
    }
}

/// Returns once the target is taken for dead, or has said nothing for a while
/// ([`flocker_quic::EndpointConfig::silence`]) and is reached no more.
async fn until_silent(cx: &Context, plan: &Move) -> ApiError {
    let dead = async {
        let mut last_live = cx.clock.boot();
        while cx.clock.boot() - last_live < RECONNECT_TIMEOUT {
            tokio::time::sleep(RECONNECT_TIMEOUT / 10).await;
            if cx.is_live(plan.target) {
                last_live = cx.clock.boot();
            }
        }
    };
    let away = async {
        while let Ok(connection) = cx.control_peers.connection(plan.target, RECONNECT_TIMEOUT).await
        {
            drop(connection.closed().await);
        }
    };
    tokio::select! {
        () = dead => {}
        () = away => {}
    }
    ApiError::internal(format!("{} stopped responding", cx.name_of(plan.target)))
        .hint("see which nodes are up: flocker status")
}

/// Hands a volume that no service runs with to a node, which may have nothing of it yet. Once it is in hand,
/// `unused` says whether it may go.
pub async fn move_idle_volume(
    cx: &Context,
    lock: &VolumeLock,
    (volume, to): (&VolumeSpec, StoreId),
    unused: impl Fn() -> Result<(), ApiError>,
) -> Result<(), ApiError> {
    lock.set_step("copying the volume");
    pre_copy(cx, volume, to).await?;
    check_can_lead(cx, volume.id, to).await?;
    lock.pause_reconcile();
    cx.settled(volume.id).await;
    unused()?;
    lock.set_step("transferring the volume");
    bring_up_to_date(cx, volume, to, LAST_DEADLINE).await?;
    let led = leads(cx, volume)?;
    handover::transfer(cx, volume, led, to).await
}

/// Waits until the service serves again, wherever that is, and lets the held requests go on.
async fn undo(cx: &Context, plan: &Move, led: Epoch, error: ApiError) -> ApiError {
    handover::claim_again(cx, plan.volume.id, led);
    // A target that says so will not run it, though it may lead for a moment more.
    let back = if error.code == ErrorCode::CannotPlace {
        until_announced(cx, plan, led).await
    } else {
        cx.until_served(plan.volume.id, UNDO_DEADLINE).await
    };
    cx.refresh_routes();
    release_requests(cx, plan.volume.id);
    let state = match back {
        Some(store) => format!("the service is running on {}", cx.name_of(store)),
        None => "the service is not running again yet: see flocker status".to_owned(),
    };
    let hint = if error.hint.is_empty() { state } else { format!("{state}; {}", error.hint) };
    ApiError { hint, ..error }
}

/// Waits until this node serves again, or another says that it does, for at most [`UNDO_DEADLINE`].
async fn until_announced(cx: &Context, plan: &Move, led: Epoch) -> Option<StoreId> {
    let volume = plan.volume.id;
    let server = || {
        if cx.serves(volume).is_some() {
            return Some(cx.me);
        }
        // A member's master announces itself before the member starts.
        let is_member = flocker_records::ensembles::votes_alone(&cx.map_view(), volume);
        let placement = cx.placement(volume).filter(|_| !is_member)?;
        (placement.epoch > led && placement.holder != cx.me).then_some(placement.holder)
    };
    cx.local_changes().until(UNDO_DEADLINE, server).await
}

/// Tells of each step as it starts and ends.
pub struct Steps<'a> {
    cx: &'a Context,
    lock: &'a VolumeLock,
    progress: mpsc::Sender<Progress>,
    began: BootTime,
    intent: Intent,
    /// Time for the requests in flight to finish once new ones are held.
    drain_within: Duration,
}

impl Steps<'_> {
    /// Whether work that outlasts the drain is cut.
    const fn is_forced(&self) -> bool {
        matches!(self.intent, Intent::ForcedMove | Intent::MoveAtShutdown)
    }

    async fn run<T>(
        &self,
        step: &str,
        text: &str,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        self.lock.set_step(step);
        self.tell(step, text, StepState::Started);
        let done = work.await;
        self.tell(step, text, if done.is_ok() { StepState::Done } else { StepState::Failed });
        done
    }

    /// A reader that is slow or gone misses lines; the move does not wait for it.
    fn tell(&self, step: &str, text: &str, state: StepState) {
        let elapsed_ms = millis(self.cx.clock.boot() - self.began);
        tracing::info!(step, ?state, elapsed_ms, "move");
        let line = Progress { step: step.to_owned(), text: text.to_owned(), state, elapsed_ms };
        if let Err(error) = self.progress.try_send(line) {
            tracing::debug!(%error, "cannot deliver a progress update");
        }
    }
}
