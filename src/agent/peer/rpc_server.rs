//! Handles RPC requests from other agents. Every request is validated, because the peer may run
//! another version or have an older map.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flocker_agent::catalog::inventory;
use flocker_agent::context::lookup::require_master;
use flocker_agent::context::sessions::read_mysql_key;
use flocker_agent::context::takeover::own_condition;
use flocker_agent::context::{Context, barrier};
use flocker_agent::diagnosis::log_directories;
use flocker_agent::diagnosis::reports::{own_findings, own_page};
use flocker_agent::rpc::{self, AddedRequest, Reply, Request};
use flocker_agent::service::{
    gate, images, local_data, pairs, progress, startup, stateless, stats, turns,
};
use flocker_agent::state::gate::Intent;
use flocker_agent::volume::{eligibility, pending_edits, replica_gc, services};
use flocker_base::{StoreId, VolumeId, WallTime};
use flocker_gossip::control::Handler;
use flocker_gossip::map::Edit;
use flocker_moves::migration::pinned::EmptyPaths;
use flocker_moves::migration::start::{resolve_move, start_move};
use flocker_moves::migration::{
    connections, estimate, promote, relief, relocate, replace, rollback,
};
use flocker_records::lifecycle::schedule::History;
use flocker_releases::deployment::{image_pins, node_checks, project_images};
use flocker_releases::restore_point::participant;
use flocker_releases::rollout;
use flocker_snapshots::context::SnapshotContext;
use flocker_snapshots::{members, operations, scrub, verify};
use flocker_tasks::spawn_blocking;
use futures_util::FutureExt as _;
use futures_util::future::{Either, OptionFuture};
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use crate::agent::features::Features;
use crate::api::{ApiError, ErrorCode, EventEntry, MoveRequest};

/// How long this node may take to serve what it was asked to take over; less than what the asker
/// waits, so that the answer is heard.
const TAKEOVER: Duration = Duration::from_secs(14);
/// Most snapshots of one volume that a peer is told of.
const MAX_SNAPSHOTS: usize = 4_096;

/// The handler of agents' requests. The context is set once it is built; a request before that
/// is refused. Answers are worked out on the main runtime: the control plane's own thread, which
/// calls this, must not wait for a disk.
#[derive(Debug)]
pub(crate) struct RpcServer {
    cx: OnceLock<Arc<Features>>,
    runtime: Handle,
    tasks: TaskTracker,
}

impl RpcServer {
    pub(crate) fn new(runtime: Handle) -> Self {
        Self { cx: OnceLock::new(), runtime, tasks: TaskTracker::new() }
    }

    /// Sets the context, after which requests are served.
    pub(crate) fn ready(&self, cx: Arc<Features>) {
        // Called once; a second call would keep the first context.
        drop(self.cx.set(cx));
    }
}

#[async_trait]
impl Handler for RpcServer {
    async fn on_message(&self, from: StoreId, _payload: Bytes) {
        tracing::warn!(%from, "ignored a one-way message from an agent");
    }

    async fn on_call(&self, from: StoreId, payload: Bytes) -> Result<Bytes, String> {
        let Some(cx) = self.cx.get() else {
            return Err("this node is still starting: try again in a moment".to_owned());
        };
        let request = rpc::decode(&payload).map(Either::Left).or_else(|error| {
            rpc::decode(&payload).map(Either::Right).map_err(|_neither| {
                tracing::warn!(%from, %error, "cannot decode a request");
                error.to_string()
            })
        })?;
        let cx = Arc::clone(cx);
        let working = self.tasks.spawn_on(
            async move {
                match request {
                    Either::Left(request) => rpc::encode(
                        &answer(&cx, from, request).await.unwrap_or_else(Reply::Refused),
                    ),
                    Either::Right(request) => answer_added(&cx, request).await,
                }
            },
            &self.runtime,
        );
        let reply = working.await.map_err(|e| format!("the request was interrupted: {e}"))?;
        reply.map_err(|e| e.to_string())
    }
}

async fn answer_added(cx: &Arc<Features>, request: AddedRequest) -> Result<Bytes, rpc::RpcError> {
    rpc::encode(&match request {
        AddedRequest::ResetMembers(reset) => started(members::start(cx, reset)),
        AddedRequest::ExpectSessions(all) => connections::expect(cx, all),
        AddedRequest::InspectImage(request) => {
            return rpc::encode(&project_images::own(cx, &request).await);
        }
        AddedRequest::ReportWithFindings => {
            return rpc::encode(&(own_page(cx, None).await, own_findings(cx).await));
        }
        AddedRequest::RestorePoint(round, step) => {
            return rpc::encode(&participant::answer(cx, round, step).await);
        }
        AddedRequest::Barrier(root) => {
            return rpc::encode(&barrier::answer(cx, root).await);
        }
        AddedRequest::MysqlKey { service, directory } => {
            return rpc::encode(&read_mysql_key(cx, service, &directory).await);
        }
        AddedRequest::MeasureLocalData => {
            return rpc::encode(&local_data::refresh(cx).await);
        }
        AddedRequest::ImmovableServices => {
            return rpc::encode(&Box::pin(local_data::immovable(cx)).await);
        }
        AddedRequest::FindOwnFiles => {
            return rpc::encode(&Box::pin(stateless::layout::files::report(cx)).await);
        }
        AddedRequest::HandOverLayer(request) => {
            return rpc::encode(&Box::pin(stateless::handover::answer(cx, request)).await);
        }
        AddedRequest::MemberState(id) => {
            return rpc::encode(&turns::state(cx, id));
        }
        AddedRequest::JobVersion(id, version) => {
            cx.until_map(|view| History::of(view, id).version >= version).await;
            // A removed job's newest history is gone too. What is left must not confirm a master that has missed both.
            let view = cx.map_view();
            return rpc::encode(&view.service(&id).and_then(|_| History::of(&view, id).version));
        }
        AddedRequest::MayReplaceData { volume, takes_turn } => {
            let answer = gate::answer_ahead(cx, volume, takes_turn).await;
            answer.map_or_else(Reply::Refused, |()| Reply::Done)
        }
        AddedRequest::ReadReplica(volume, action) => {
            return rpc::encode(&pairs::answer(cx, volume, action).await);
        }
        AddedRequest::FromReplica(request) => started(flocker_transfers::pairs::start(cx, request)),
        AddedRequest::Replace(request) => {
            Box::pin(replace::run(cx, request)).await.map_or_else(Reply::Refused, Reply::Promoted)
        }
        AddedRequest::PendingStop(edit, starts) => {
            let rest = pending_edits::starts::remainder(&cx.map_view(), edit, starts);
            rest.map_or(Ok(Reply::Done), |rest| pending_edits::answer(cx, rest))
                .unwrap_or_else(Reply::Refused)
        }
        AddedRequest::ReplicaLost(node) => {
            cx.replicator.returned(node);
            Reply::Done
        }
        AddedRequest::ProbeStorage(all) => return rpc::encode(&node_checks::probe(&all).await),
        AddedRequest::InspectHostPaths(paths) => {
            return rpc::encode(&cx.node.host_paths.inspect(&paths).await);
        }
        AddedRequest::PromoteAllowingEmpty(request) => {
            let promoted = Box::pin(promote::here_with(cx, request, EmptyPaths::Allow)).await;
            promoted.map_or_else(Reply::Refused, Reply::Promoted)
        }
        AddedRequest::MoveVolume(volume, to) => {
            let moved = Box::pin(relocate::move_idle(cx, volume, to)).await;
            moved.map_or_else(Reply::Refused, |()| Reply::Done)
        }
        AddedRequest::AuditPush(entries) => {
            cx.access.audit.merge(entries, cx.clock.wall());
            return rpc::encode(&());
        }
        AddedRequest::AuditPull(cursor) => return rpc::encode(&cx.access.audit.page(cursor)),
        AddedRequest::Usage(subject) => {
            let samples = flocker_base::sync::locked(&cx.usage).of(subject);
            return rpc::encode(&samples);
        }
        AddedRequest::Awaited(volume) => return rpc::encode(&startup::awaited(cx, volume)),
        AddedRequest::Loading(id) => return rpc::encode(&startup::holds_while_loading(cx, id)),
        AddedRequest::LogDirectories => return rpc::encode(&log_directories::own(cx).await),
    })
}

async fn forecast(cx: &Context, request: &MoveRequest) -> Result<Reply, ApiError> {
    let plan = resolve_move(cx, request)?;
    Box::pin(estimate::forecast(cx, &plan)).await.map(Reply::Forecast)
}

async fn have_image(cx: &Arc<Context>, volume: VolumeId, image: &str) -> Result<Reply, ApiError> {
    images::have(cx, Some(volume), image).await.map(|()| Reply::Done).map_err(|why| {
        let text = format!("{} cannot run {image}: {why}", cx.name);
        ApiError::new(ErrorCode::CannotPlace, text).hint("choose another node")
    })
}

fn import_events(cx: &Context, events: Vec<EventEntry>) -> Reply {
    cx.events.import(cx.clock.wall(), events);
    Reply::Done
}

async fn answer(cx: &Arc<Features>, from: StoreId, request: Request) -> Result<Reply, ApiError> {
    match request {
        Request::Report => Ok(Reply::Report(own_page(cx, None).await)),
        Request::ReportAfter(volume) => Ok(Reply::Report(own_page(cx, Some(volume)).await)),
        Request::StartMove(request) => start_move(&cx.moves, &request, Intent::Move).map(started),
        Request::ForceMove(request) => {
            start_move(&cx.moves, &request, Intent::ForcedMove).map(started)
        }
        Request::Forecast(request) => forecast(cx, &request).await,
        Request::Connections(volume) => {
            Ok(Reply::Connections(connections::inspected(cx, volume).await))
        }
        Request::WatchMove { operation, from } => watch_move(cx, operation, from),
        Request::TakeOver { volume, on_trial } => take_over(cx, from, volume, on_trial).await,
        Request::InheritHistory(volume, history) => {
            cx.proxy.inherit_history(volume, history);
            Ok(Reply::Done)
        }
        Request::MayLead => eligibility::accept(cx, None).map(|()| Reply::Done),
        Request::CanTakeOver { volume } => {
            eligibility::answer(cx, from, volume).await.map(|()| Reply::Done)
        }
        Request::Condition => Ok(Reply::Condition(own_condition(cx))),
        Request::HaveImage { volume, image } => have_image(cx, volume, &image).await,
        Request::Prepare { volume, next } => {
            let filling = flocker_agent::volume::log_prefill::fill(cx, volume);
            let (prepared, ()) = tokio::join!(services::prepare(cx, volume, next), filling);
            prepared.map(|()| Reply::Done).map_err(|error| ApiError::internal(error.to_string()))
        }
        Request::Amend(amendment) => pending_edits::answer(cx, amendment),
        Request::Promote(request) => {
            Box::pin(promote::here(cx, request)).await.map(Reply::Promoted)
        }
        Request::Snapshots { volume } => snapshots(cx, volume).await,
        Request::Holding { volume, before } => {
            inventory::own(cx, volume, before).await.map(Reply::Holding)
        }
        Request::Order(order) => Ok(started(operations::start(cx, order))),
        Request::WatchOrder { operation, from } => watch_order(cx, operation, from),
        Request::Look(look) => Ok(Reply::Looked(verify::poll(cx, &look))),
        Request::NoteCheck { volume, check } => scrub::note(cx, volume, check).await,
        Request::GiveUpCopy { volume } => give_up_copy(cx, from, volume).await,
        Request::Instances(report) => {
            stateless::receive_report(cx, from, *report);
            let report = cx.services.stateless.report(cx.now() - cx.node.started);
            let early = || ApiError::new(ErrorCode::Busy, "this node is still starting");
            Ok(Reply::Instances(Box::new(report.ok_or_else(early)?)))
        }
        Request::Standings(services) => Ok(Reply::Standings(rollout::own(cx, &services).await)),
        Request::Images { images, tag } => {
            Ok(Reply::Images(image_pins::own(cx, &images, tag).await))
        }
        Request::Stats => Ok(Reply::Stats(stats::own(cx).await)),
        Request::Restart(service) => rollout::restart(cx, service).map(|()| Reply::Done),
        Request::Replicate(volume) => {
            Ok(progress::replicate(cx, volume).map(|()| Reply::Done).await)
        }
        Request::IsPast { time } => Ok(is_past(cx, time)),
        Request::Balance(request) => relief::answer(&cx.moves, from, request).map(Reply::Balance),
        Request::Events(events) => Ok(import_events(cx, events)),
        Request::Clock => Ok(Reply::Clock(cx.now())),
        Request::PutService(spec) => edit(cx, spec.volume_id(), Edit::PutService(spec)),
        Request::PutVolume(spec) => edit(cx, Some(spec.id), Edit::PutVolume(spec)),
        Request::DeleteService(id) => {
            let volume = cx.map_view().service(&id).and_then(|s| s.spec.volume_id());
            edit(cx, volume, Edit::DeleteService(id))
        }
    }
}

fn watch_order(cx: &SnapshotContext, operation: u64, from: u32) -> Result<Reply, ApiError> {
    let watched = cx.snapshot_operations.watch(operation, from);
    let unknown = || ApiError::not_found("no such operation on this node; it may have restarted");
    watched.map(|(lines, outcome)| Reply::OrderProgress { lines, outcome }).ok_or_else(unknown)
}

fn watch_move(cx: &Features, operation: u64, from: u32) -> Result<Reply, ApiError> {
    let watched = cx.moves.moves.watch(operation, from);
    let unknown = || ApiError::not_found("no such move on this node; it may have restarted");
    watched.map(|(lines, outcome)| Reply::Progress { lines, outcome }).ok_or_else(unknown)
}

const fn started(operation: u64) -> Reply {
    Reply::Started { operation }
}

fn is_past(cx: &Context, time: WallTime) -> Reply {
    if cx.clock.wall() >= time {
        return Reply::Done;
    }
    Reply::Outdated { why: "this node's clock has not reached that time".to_owned() }
}

/// Claims a volume that its master releases to this node, and waits until what runs with it serves, or, on trial,
/// is to go back.
async fn take_over(
    cx: &Arc<Context>,
    from: StoreId,
    volume: VolumeId,
    on_trial: bool,
) -> Result<Reply, ApiError> {
    eligibility::accept(cx, Some(volume))?;
    let trial = OptionFuture::from(on_trial.then(|| rollback::begin(cx, volume, from)));
    cx.elections().invited(volume);
    cx.wake.for_volume(volume);
    let serving = tokio::select! {
        serving = cx.until_serving_here(volume, TAKEOVER) => Ok(serving),
        Some(Ok(failed)) = trial => Err(failed),
    };
    cx.elections().uninvited(volume);
    serving?.map(|epoch| Reply::Serving { epoch }).ok_or_else(|| {
        let what =
            if cx.holds(volume).is_some() { "start the service" } else { "acquire the lease" };
        ApiError::internal(format!("{} could not {what} within {TAKEOVER:?}", cx.name))
            .hint(format!("see the log of {}", cx.name))
    })
}

/// The newest snapshots of a volume that this node leads.
async fn snapshots(cx: &Arc<Context>, volume: VolumeId) -> Result<Reply, ApiError> {
    require_master(cx, volume)?;
    let backend = Arc::clone(&cx.backend);
    let listed = spawn_blocking(move || backend.list(volume)).await;
    let listed = listed.map_err(|e| ApiError::internal(e.to_string()))?;
    let listed = listed.map_err(|e| ApiError::internal(e.to_string()))?;
    let newest = listed.iter().rev().take(MAX_SNAPSHOTS).map(|s| s.guid).collect();
    require_master(cx, volume)?;
    Ok(Reply::Snapshots(newest))
}

/// Removes a copy that its master, who asks, wants to make anew.
async fn give_up_copy(
    cx: &Arc<Context>,
    from: StoreId,
    volume: VolumeId,
) -> Result<Reply, ApiError> {
    let spec = cx.map_view().volume(&volume).map(|listed| listed.spec.clone());
    let master = cx.volumes.masters.of(volume).map(|(_, store)| store);
    let (Some(spec), true) = (spec, master == Some(from) && from != cx.me) else {
        return Err(ApiError::new(
            ErrorCode::Fenced,
            "the requesting node is not the known master of the volume",
        ));
    };
    // Until it is gone the copy must not be made writable.
    let Some(_exclusive) = cx.volumes.locks.begin_step(volume) else {
        let text = format!("the replica on {} is busy", cx.name);
        return Err(ApiError::new(ErrorCode::Busy, text));
    };
    let given_up = replica_gc::discard(cx, &spec, from, replica_gc::Why::Damaged).await;
    given_up.map_err(|error| ApiError::new(ErrorCode::Busy, error.to_string()))?;
    Ok(Reply::Done)
}

/// Makes an edit. One that concerns a volume is made only by its master.
fn edit(cx: &Context, volume: Option<VolumeId>, edit: Edit) -> Result<Reply, ApiError> {
    volume.map_or(Ok(()), |volume| require_master(cx, volume))?;
    cx.map.edit(vec![edit]).map_err(|e| ApiError::internal(e.to_string()))?;
    Ok(Reply::Done)
}
