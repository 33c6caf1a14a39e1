//! Starts a move on the volume's master, follows it, and records it.

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::lookup::{self, find_service, remote_master};
use flocker_agent::context::master_loss::MasterWatch;
use flocker_agent::context::nodes::is_old_release;
use flocker_agent::context::placement::{cluster, master_of, record_move, unit};
use flocker_agent::context::progress::follow;
use flocker_agent::context::rpc_client::{call_peer, unexpected_reply};
use flocker_agent::prediction::Prediction;
use flocker_agent::rpc::{Reply, Request};
use flocker_agent::service::local_data::transfer::LayerError;
use flocker_agent::state::events::About;
use flocker_agent::state::gate::Intent;
use flocker_api::{
    ApiError, Destination, ErrorCode, Forecast, MovePreview, MoveReport, MoveRequest, Progress,
};
use flocker_base::{Name, StoreId, VolumeId};
use flocker_gossip::model::LastMove;
use flocker_placement::pressure::MAX_REST_MINUTES;
use flocker_records::{ensembles, local_data};
use tokio::sync::mpsc;

use super::plans;
use crate::context::MoveContext;
use crate::migration::start::{mounted, start_move};
use crate::migration::{connections, pinned};

/// Time for a master to take in an edit.
const EDIT_DEADLINE: Duration = Duration::from_secs(5);

/// A master of an older release would leave its containers' own files behind.
fn require_able_master(
    cx: &MoveContext,
    volume: VolumeId,
    master: StoreId,
) -> Result<(), ApiError> {
    let view = cx.map_view();
    let found = local_data::listed(&view)
        .find(|(service, node, _)| *node == master && service.volume_id() == Some(volume));
    let Some((service, ..)) = found.filter(|_| lacks(cx, master, Capability::Keeping)) else {
        return Ok(());
    };
    let error = LayerError::OldRelease(cx.name_of(master)).of_service(&service.name);
    Err(error.hint("copy them out, and move it with --force"))
}

/// Says so if a move would put a member beside another of its database, so that one failure would take both.
fn shared_node(cx: &Context, volume: VolumeId, to: &Destination) -> Option<String> {
    let view = cx.map_view();
    let member = ensembles::member_with(&view, volume)?;
    let target = match to {
        Destination::Node(name) => view.node_named(name)?.store,
        Destination::Region(region) => {
            let unit = unit(&view, view.volume(&volume)?);
            let cluster = cluster(cx, |_| false);
            cluster.target(&unit, |host| host.candidate.region == *region).ok()?.store()
        }
    };
    let is_there = |volume| master_of(&view, volume) == Some(target);
    let mut siblings = ensembles::siblings(&view, member).into_iter();
    let other = siblings.find(|other| other.volume_id().is_some_and(is_there))?;
    let node = cx.name_of(target);
    (!is_there(volume)).then(|| {
        format!("{node} would run two members of one database, {} and {}", member.name, other.name)
    })
}

/// Completes the master's estimate of a move.
pub async fn preview(cx: &Context, forecast: Forecast) -> Result<MovePreview, ApiError> {
    let volume = mounted(&find_service(cx, &forecast.service)?)?;
    let connections = connections::of_master(cx, volume).await;
    let prediction = Prediction::new(cx).await;
    let (containers, mut notes) = plans::of_moves(prediction, [(&forecast.service, &forecast.to)]);
    let shared = shared_node(cx, volume, &Destination::Node(forecast.to.clone()));
    notes.extend(shared.map(|why| format!("the move needs --force: {why}")));
    Ok(MovePreview { forecast, connections, containers, notes })
}

/// Serves `flocker move`.
pub async fn move_by_hand(
    cx: &Arc<MoveContext>,
    request: MoveRequest,
    is_forced: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<MoveReport, ApiError> {
    lookup::require_member(cx)?;
    let volume = mounted(&find_service(cx, &request.service)?)?;
    if !is_forced && let Some(why) = shared_node(cx, volume, &request.to) {
        let hint = "choose another node, or let them fail together with 'flocker move --force'";
        return Err(ApiError::new(ErrorCode::CannotPlace, why).hint(hint));
    }
    let prediction = Prediction::new(cx).await;
    let report = Box::pin(move_service(cx, request, (is_forced, None), progress)).await?;
    let (containers, notes) = plans::of_moves(prediction, [(&report.service, &report.to)]);
    Ok(MoveReport { containers, notes, ..report })
}

/// Without a reason it is a move by hand, which rebalancing under pressure leaves alone for a day.
pub(super) async fn move_service(
    cx: &Arc<MoveContext>,
    request: MoveRequest,
    (is_forced, reason): (bool, Option<&str>),
    progress: &mpsc::Sender<Progress>,
) -> Result<MoveReport, ApiError> {
    lookup::require_member(cx)?;
    let spec = find_service(cx, &request.service)?;
    let volume = mounted(&spec)?;
    let master = remote_master(cx, volume).unwrap_or(cx.me);
    pinned::require_live_master(cx, volume, &request.to)?;
    if !is_forced {
        require_able_master(cx, volume, master)?;
    }
    let masters = MasterWatch::new(cx, vec![volume]);
    let report = match run_on(cx, master, request.clone(), is_forced, progress).await {
        Ok(report) => report,
        Err(error) => {
            let advice = format!("to continue: {}", command(&spec.name, &request.to, is_forced));
            let error = masters.advise(cx, error, &advice).await;
            if error.hint == advice && has_arrived(cx, volume, &request.to) {
                let to = &request.to;
                return Err(error.hint(format!("{to} has taken over, so nothing is left to move")));
            }
            return Err(error);
        }
    };
    let text =
        format!("moved from {} to {}: {}", report.from, report.to, reason.unwrap_or("on request"));
    let (at, rest_minutes) = (cx.clock.wall(), if reason.is_none() { MAX_REST_MINUTES } else { 0 });
    if reason.is_some() {
        cx.events.add(
            at,
            "placement.moved",
            About::Cluster(spec.name.as_str()),
            format!("{} {text}", spec.name),
        );
    }
    record_move(cx, volume, LastMove { at, text, home: None, rest_minutes }).await;
    Ok(report)
}

async fn run_on(
    cx: &Arc<MoveContext>,
    master: StoreId,
    request: MoveRequest,
    is_forced: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<MoveReport, ApiError> {
    let operation = if master == cx.me {
        start_move(cx, &request, if is_forced { Intent::ForcedMove } else { Intent::Move })?
    } else {
        // Release 0.1 knows one kind of move, which cuts most work.
        let is_forced = is_forced && !is_old_release(cx, master);
        let request =
            if is_forced { Request::ForceMove(request) } else { Request::StartMove(request) };
        match call_peer(cx, master, &request, EDIT_DEADLINE).await? {
            Reply::Started { operation } => operation,
            other => return Err(unexpected_reply(&other)),
        }
    };
    follow(cx, &cx.moves, master, operation, progress).await
}

fn command(service: &Name, to: &Destination, is_forced: bool) -> String {
    let force = if is_forced { " --force" } else { "" };
    match to {
        Destination::Node(node) => format!("flocker move /{service} --to {node}{force}"),
        Destination::Region(region) => format!("flocker move /{service} --region {region}{force}"),
    }
}

fn has_arrived(cx: &MoveContext, volume: VolumeId, to: &Destination) -> bool {
    lookup::master(cx, volume).is_ok_and(|master| match to {
        Destination::Node(node) => cx.name_of(master) == *node,
        Destination::Region(region) => cx.region_of(master).as_ref() == Some(region),
    })
}
