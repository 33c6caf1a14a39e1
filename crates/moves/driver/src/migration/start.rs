//! Validates a move request on the volume's master, chooses the target, and starts the move.

use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::context::lookup::find_service;
use flocker_agent::context::placement::{cluster, unit};
use flocker_agent::context::takeover::require_shared_storage;
use flocker_agent::service::gate;
use flocker_agent::state::gate::Intent;
use flocker_api::{ApiError, Destination, ErrorCode, MoveRequest};
use flocker_base::{StoreId, VolumeId};
use flocker_gossip::model::{ServiceSpec, VolumeSpec};
use flocker_placement::eligibility::{Host, Refusal, Role, eligible};
use flocker_placement::moves::Unit;
use flocker_records::host_paths;

use super::Move;
use crate::context::MoveContext;
use crate::migration;

/// Starts a move on this node, the volume's master, and returns at once.
pub fn start_move(
    cx: &Arc<MoveContext>,
    request: &MoveRequest,
    intent: Intent,
) -> Result<u64, ApiError> {
    let plan = resolve_move(cx, request)?;
    gate::check(cx, intent, plan.volume.id)?;
    let text = format!("move {} to {}", request.service, cx.name_of(plan.target));
    let lock = cx.volumes.locks.acquire(plan.volume.id, text, cx.now())?;
    let cx = Arc::clone(cx);
    let moves = Arc::clone(&cx.moves);
    Ok(moves.start(move |lines| async move {
        let outcome = migration::run(&cx, lock, &plan, intent, lines).await;
        if let Err(error) = &outcome {
            tracing::warn!(%error, service = %plan.service.name, "the move failed");
        }
        outcome
    }))
}

/// The volume that a service goes with.
pub fn mounted(service: &ServiceSpec) -> Result<VolumeId, ApiError> {
    service.volume_id().ok_or_else(|| {
        let text =
            format!("{} has no volume: its instances are placed automatically", service.name);
        ApiError::new(ErrorCode::CannotPlace, text)
            .hint("when a node's agent stops, its instances start on other nodes first")
    })
}

/// Checks a move on the master and says where it leads.
pub fn resolve_move(cx: &Context, request: &MoveRequest) -> Result<Move, ApiError> {
    let service = find_service(cx, &request.service)?;
    let id = mounted(&service)?;
    let view = cx.map_view();
    let volume: VolumeSpec = view.volume(&id).map(|v| v.spec.clone()).ok_or_else(|| {
        ApiError::not_found(format!("the volume of {} no longer exists", service.name))
    })?;
    if cx.holds(id).is_none() {
        return Err(ApiError::new(
            ErrorCode::Fenced,
            format!("{} is not currently the master of volume {}", cx.name, volume.name),
        )
        .hint("find its master: flocker status"));
    }
    check_movable(cx, id)?;
    let target = choose_target(cx, &request.to, &Unit { master: cx.me, ..unit(&view, &volume) })?;
    Ok(Move { service, volume, target })
}

/// Refuses to move a volume that is tied to this node, or whose services are not ready for it.
fn check_movable(cx: &Context, volume: VolumeId) -> Result<(), ApiError> {
    super::pinned::require_stopped(cx, volume)?;
    // Not even force overrides these.
    gate::check(cx, Intent::ForcedMove, volume)?;
    // The others would be held for as long as the target waits for it.
    let (running, active) = (cx.instances_of(volume), cx.active_with(volume));
    let is_ready = |it: &&ServiceSpec| {
        it.options().job
            // It can become ready only on another node.
            || host_paths::lacking(&cx.map_view(), it).contains_key(&cx.me)
            || running
                .iter()
                .any(|runs| runs.service == it.id && cx.services.readiness.has(it.id, runs.epoch))
    };
    match active.iter().find(|it| !is_ready(it)).filter(|_| active.len() > 1) {
        Some(unready) => Err(ApiError::new(
            ErrorCode::Busy,
            format!("{} is in the same group, and is not ready", unready.name),
        )
        .hint(format!("wait for it, or move without it: flocker service stop {}", unready.name))),
        None => Ok(()),
    }
}

/// The node that is meant: of a region, the best one.
fn choose_target(cx: &Context, to: &Destination, unit: &Unit) -> Result<StoreId, ApiError> {
    let names: Vec<_> = unit.replicas.iter().map(|s| cx.name_of(*s).to_string()).collect();
    let holders = format!("replicas are on: {}", names.join(", "));
    let cannot = |text: String, hint: &str| ApiError::new(ErrorCode::CannotPlace, text).hint(hint);
    let cluster = cluster(cx, |_| false);
    let name = match to {
        Destination::Node(name) => name,
        Destination::Region(region) => {
            let found = cluster.target(unit, |it| it.candidate.region == *region);
            return found.map(Host::store).map_err(|why| {
                let text = format!("no other live node in region {region} can store the volume");
                cannot(format!("{text}: {why}"), &holders)
            });
        }
    };
    let node = cx.map_view().node_named(name).map(|n| n.spec.store).ok_or_else(|| {
        ApiError::not_found(format!("there is no node {name}")).hint(holders.clone())
    })?;
    if node == cx.me {
        let service = &unit.name;
        return Err(cannot(
            format!("{service} is already on {name}"),
            "choose another node or region",
        ));
    }
    let Some(host) = cluster.host(node).filter(|_| cx.is_live(node)) else {
        let hint = "wait for it, or choose another node: flocker status";
        return Err(cannot(format!("node {name} is not responding"), hint));
    };
    require_shared_storage(cx, unit.volume, node)?;
    // The move asks the node itself about its health.
    let host = Host { obstacle: None, ..host.clone() };
    eligible(&host, &cluster.needs(unit), Role::Service).map(|()| node).map_err(|refusal| {
        let hint = match refusal {
            Refusal::NoDocker => "check dockerd there, or choose another node".to_owned(),
            Refusal::Marked(_) => {
                format!("choose another node, or run: flocker node undrain {name}")
            }
            _ => holders,
        };
        cannot(format!("node {name} {refusal}"), &hint)
    })
}
