//! Answers what other agents ask. Each request is checked as if it came from a stranger: a peer may
//! run another version, or know less than this node.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flocker_base::{StoreId, VolumeId, WallTime};
use flocker_gossip::control::Handler;
use flocker_gossip::map::Edit;
use futures_util::future::OptionFuture;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use crate::agent::api::reports::own_page;
use crate::agent::api::{rollout, stats};
use crate::agent::catalog::inventory;
use crate::agent::context::Parts;
use crate::agent::context::lookup::still_master;
use crate::agent::migration::start::{resolve_move, start_move};
use crate::agent::migration::{estimate, promote, rollback};
use crate::agent::rpc::{self, Reply, Request};
use crate::agent::service::{images, stateless};
use crate::agent::snapshot::{operations, scrub, verify};
use crate::agent::volume::{executor, pending_edits, replica_gc};
use crate::api::{ApiError, ErrorCode, MoveRequest};

/// How long this node may take to serve what it was asked to take over; less than what the asker
/// waits, so that the answer is heard.
const TAKEOVER: Duration = Duration::from_secs(14);
/// Most snapshots of one volume that a peer is told of.
const MAX_SNAPSHOTS: usize = 4_096;

/// The handler of agents' requests. The parts come once they are composed; a request before that
/// is refused. Answers are worked out on the main runtime: the control plane's own thread, which
/// calls this, must not wait for a disk.
#[derive(Debug)]
pub(crate) struct Answers {
    parts: OnceLock<Arc<Parts>>,
    runtime: Handle,
    tasks: TaskTracker,
}

impl Answers {
    pub(crate) fn new(runtime: Handle) -> Self {
        Self { parts: OnceLock::new(), runtime, tasks: TaskTracker::new() }
    }

    /// The parts are there: answers can be given.
    pub(crate) fn ready(&self, parts: Arc<Parts>) {
        // Called once; a second call would keep the first parts.
        drop(self.parts.set(parts));
    }
}

#[async_trait]
impl Handler for Answers {
    async fn on_message(&self, from: StoreId, _payload: Bytes) {
        tracing::warn!(from = %from.short(), "an agent's message that asks for no answer: ignored");
    }

    async fn on_call(&self, from: StoreId, payload: Bytes) -> Result<Bytes, String> {
        let Some(parts) = self.parts.get() else {
            return Err("this node is still starting: ask again in a moment".to_owned());
        };
        let request: Request = rpc::decode(&payload).map_err(|e| {
            tracing::warn!(from = %from.short(), error = %e, "a request that cannot be read");
            e.to_string()
        })?;
        let parts = Arc::clone(parts);
        let working = self.tasks.spawn_on(
            async move { answer(&parts, from, request).await.unwrap_or_else(Reply::Refused) },
            &self.runtime,
        );
        let reply = working.await.map_err(|e| format!("the request was cut short: {e}"))?;
        rpc::encode(&reply).map_err(|e| e.to_string())
    }
}

async fn forecast(parts: &Parts, request: &MoveRequest) -> Result<Reply, ApiError> {
    let plan = resolve_move(parts, request)?;
    Box::pin(estimate::forecast(parts, &plan)).await.map(Reply::Forecast)
}

async fn have_image(parts: &Arc<Parts>, volume: VolumeId, image: &str) -> Result<Reply, ApiError> {
    images::have(parts, Some(volume), image).await.map(|()| Reply::Done).map_err(|why| {
        let text = format!("{} cannot run {image}: {why}", parts.name);
        ApiError::new(ErrorCode::CannotPlace, text).hint("name another node")
    })
}

async fn answer(parts: &Arc<Parts>, from: StoreId, request: Request) -> Result<Reply, ApiError> {
    match request {
        Request::Report => Ok(Reply::Report(own_page(parts, None).await)),
        Request::ReportAfter(volume) => Ok(Reply::Report(own_page(parts, Some(volume)).await)),
        Request::StartMove(request) => {
            Ok(Reply::Started { operation: start_move(parts, &request)? })
        }
        Request::Forecast(request) => forecast(parts, &request).await,
        Request::WatchMove { operation, from } => {
            let watched = parts.moves.watch(operation, from).ok_or_else(|| {
                ApiError::not_found("this node knows no such move; it may have restarted")
            });
            watched.map(|(lines, outcome)| Reply::Progress { lines, outcome })
        }
        Request::TakeOver { volume, on_trial } => take_over(parts, from, volume, on_trial).await,
        Request::MayLead => may_lead(parts).map(|()| Reply::Done),
        Request::HaveImage { volume, image } => have_image(parts, volume, &image).await,
        Request::Prepare { volume, next } => {
            let prepared = executor::prepare(parts, volume, next).await;
            prepared.map(|()| Reply::Done).map_err(|error| ApiError::internal(error.to_string()))
        }
        Request::Amend(amendment) => pending_edits::answer(parts, amendment),
        Request::Promote(request) => {
            Box::pin(promote::here(parts, request)).await.map(Reply::Promoted)
        }
        Request::Snapshots { volume } => snapshots(parts, volume).await,
        Request::Holding { volume, before } => {
            inventory::own(parts, volume, before).await.map(Reply::Holding)
        }
        Request::Order(order) => Ok(Reply::Started { operation: operations::start(parts, order) }),
        Request::WatchOrder { operation, from } => {
            let watched = parts.orders.watch(operation, from).ok_or_else(|| {
                ApiError::not_found("this node knows no such operation; it may have restarted")
            });
            watched.map(|(lines, outcome)| Reply::OrderProgress { lines, outcome })
        }
        Request::Look(look) => Ok(Reply::Looked(verify::look(parts, &look))),
        Request::NoteCheck { volume, check } => scrub::note(parts, volume, check).await,
        Request::GiveUpCopy { volume } => give_up_copy(parts, from, volume).await,
        Request::Instances(word) => {
            stateless::hear(parts, from, *word);
            let word = parts.spread.word(parts.now() - parts.started);
            let early = || ApiError::new(ErrorCode::Busy, "this node is still starting");
            Ok(Reply::Instances(Box::new(word.ok_or_else(early)?)))
        }
        Request::Standings(services) => Ok(Reply::Standings(rollout::own(parts, &services))),
        Request::Stats => Ok(Reply::Stats(stats::own(parts).await)),
        Request::Restart(service) => rollout::restart(parts, service).map(|()| Reply::Done),
        Request::IsPast { time } => Ok(is_past(parts, time)),
        Request::Clock => Ok(Reply::Clock(parts.now())),
        Request::PutService(spec) => {
            if let Some(volume) = spec.volume_id() {
                still_master(parts, volume)?;
            }
            edit(parts, Edit::PutService(spec))
        }
        Request::PutVolume(spec) => {
            still_master(parts, spec.id)?;
            edit(parts, Edit::PutVolume(spec))
        }
        Request::DeleteService(id) => {
            let volume = parts.map_view().service(&id).and_then(|s| s.spec.volume_id());
            if let Some(volume) = volume {
                still_master(parts, volume)?;
            }
            edit(parts, Edit::DeleteService(id))
        }
    }
}

fn is_past(parts: &Parts, time: WallTime) -> Reply {
    if parts.clock.wall() >= time {
        return Reply::Done;
    }
    Reply::Outdated { why: "not yet, by this clock".to_owned() }
}

/// Whether this node would take over what it is given.
fn may_lead(parts: &Parts) -> Result<(), ApiError> {
    if parts.leaving.load(Ordering::Relaxed) {
        let error = ApiError::new(ErrorCode::CannotPlace, format!("{} is stopping", parts.name));
        return Err(error.hint("name another node"));
    }
    if !parts.map.has_room() {
        let text = format!("the disk of {} is full", parts.name);
        return Err(ApiError::new(ErrorCode::CannotPlace, text).hint("free some of it"));
    }
    if !parts.fitness.may_lead() {
        let why = parts.fitness.complaint().unwrap_or_default();
        let text = format!("{} can't lead it: {why}", parts.name);
        return Err(ApiError::new(ErrorCode::CannotPlace, text).hint("name another node"));
    }
    Ok(())
}

/// Claims a volume that its master releases to this node, and waits until what runs with it serves, or, on trial,
/// is to go back.
async fn take_over(
    parts: &Arc<Parts>,
    from: StoreId,
    volume: VolumeId,
    on_trial: bool,
) -> Result<Reply, ApiError> {
    may_lead(parts)?;
    let trial = OptionFuture::from(on_trial.then(|| rollback::begin(parts, volume, from)));
    parts.board().invited(volume);
    parts.wake.for_volume(volume);
    let serving = tokio::select! {
        serving = parts.until_serving_here(volume, TAKEOVER) => Ok(serving),
        Some(Ok(failed)) = trial => Err(failed),
    };
    parts.board().uninvited(volume);
    serving?.map(|epoch| Reply::Serving { epoch }).ok_or_else(|| {
        let what =
            if parts.holds(volume).is_some() { "start the service" } else { "get the lease" };
        ApiError::internal(format!("{} could not {what} within {TAKEOVER:?}", parts.name))
            .hint(format!("see the log of {}", parts.name))
    })
}

/// The newest snapshots of a volume that this node leads.
async fn snapshots(parts: &Arc<Parts>, volume: VolumeId) -> Result<Reply, ApiError> {
    still_master(parts, volume)?;
    let backend = Arc::clone(&parts.backend);
    let listed = tokio::task::spawn_blocking(move || backend.list(volume)).await;
    let listed = listed.map_err(|e| ApiError::internal(e.to_string()))?;
    let listed = listed.map_err(|e| ApiError::internal(e.to_string()))?;
    let newest = listed.iter().rev().take(MAX_SNAPSHOTS).map(|s| s.guid).collect();
    still_master(parts, volume)?;
    Ok(Reply::Snapshots(newest))
}

/// Removes a copy that its master, who asks, wants to make anew.
async fn give_up_copy(
    parts: &Arc<Parts>,
    from: StoreId,
    volume: VolumeId,
) -> Result<Reply, ApiError> {
    let spec = parts.map_view().volume(&volume).map(|listed| listed.spec.clone());
    let master = parts.masters.of(volume).map(|(_, store)| store);
    let (Some(spec), true) = (spec, master == Some(from) && from != parts.me) else {
        return Err(ApiError::new(ErrorCode::Fenced, "the asker is not known to lead the volume"));
    };
    // Until it is gone the copy must not be made writable.
    let Some(_alone) = parts.alone(volume) else {
        let text = format!("{} is at work on its copy", parts.name);
        return Err(ApiError::new(ErrorCode::Busy, text));
    };
    let given_up = replica_gc::discard(parts, &spec, from, replica_gc::Why::Damaged).await;
    given_up.map_err(|error| ApiError::new(ErrorCode::Busy, error.to_string()))?;
    Ok(Reply::Done)
}

fn edit(parts: &Parts, edit: Edit) -> Result<Reply, ApiError> {
    parts.map.edit(vec![edit]).map_err(|e| ApiError::internal(e.to_string()))?;
    Ok(Reply::Done)
}
