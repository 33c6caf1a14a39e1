//! Serves requests to drain nodes and to rebalance.

use std::collections::BTreeMap;
use std::sync::Arc;

use flocker_base::clock::millis;
use flocker_gossip::map::{Edit, NodeChange};
use flocker_gossip::model::RebalanceMode;
use futures_util::future::join_all;
use tokio::sync::mpsc;

use super::nodes::edit;
use super::{drain, move_service};
use crate::agent::context::Context;
use crate::agent::context::lookup::require_member;
use crate::agent::context::nodes::is_old_release;
use crate::agent::context::placement::{check_no_suspect, cluster, mode};
use crate::agent::migration::relief;
use crate::agent::operations::deployment::rules::require_upgraded;
use crate::agent::placement::moves::{Cluster, Relocation};
use crate::agent::rpc::BalanceRequest;
use crate::agent::state::local_data;
use crate::api::{
    ApiError, Destination, MoveRequest, PlacementReport, PlacementRequest, PlannedMove, Progress,
    StepState,
};

pub(super) async fn handle(
    cx: &Arc<Context>,
    request: PlacementRequest,
    progress: &mpsc::Sender<Progress>,
) -> Result<PlacementReport, ApiError> {
    require_member(cx)?;
    match request {
        PlacementRequest::Mark(request) => drain::mark(cx, &request, progress).await,
        PlacementRequest::Rebalance { dry_run } => {
            require_upgraded(cx, "placement rules")?;
            Ok(rebalance(cx, dry_run, progress).await)
        }
        PlacementRequest::SetMode(new) => set_mode(cx, new),
    }
}

fn set_mode(cx: &Context, new: RebalanceMode) -> Result<PlacementReport, ApiError> {
    let counter = mode(&cx.map_view()).0.saturating_add(1);
    edit(cx, vec![Edit::ChangeNode(cx.me, NodeChange::Rebalance(counter, new))])?;
    Ok(PlacementReport { summary: format!("the rebalancing mode is {new}"), ..Default::default() })
}

pub(super) fn shown(cx: &Context, cluster: &Cluster, found: Relocation) -> PlannedMove {
    let Relocation { unit, from, to, has_replica, reason } = found;
    let name = cluster.units[unit].name.clone();
    PlannedMove { name, from: cx.name_of(from), to: cx.name_of(to), has_replica, reason }
}

/// Makes the moves one at a time. One that fails leaves its service where it was. A node that comes
/// under suspicion meanwhile stops the rest in its region.
async fn rebalance(
    cx: &Arc<Context>,
    dry_run: bool,
    progress: &mpsc::Sender<Progress>,
) -> PlacementReport {
    let (began, mut cluster) = (cx.now(), cluster(cx, |_| true));
    let (moves, mut report) = (cluster.level(), PlacementReport::default());
    let (total, mut held) = (moves.len(), BTreeMap::<String, usize>::new());
    for (done, found) in (1..).zip(moves) {
        if let Err(why) = check_no_suspect(cx, &cluster, &[found.from, found.to]) {
            *held.entry(why).or_default() += 1;
            continue;
        }
        let planned = shown(cx, &cluster, found);
        let view = cx.map_view();
        let lost =
            local_data::listed(&view).filter(|(.., data)| data.group.contains(&planned.name));
        report.notes.extend(lost.map(|(.., data)| data.to_string()));
        if dry_run {
            report.moves.push(planned);
            continue;
        }
        let PlannedMove { name, from, to, reason, .. } = &planned;
        let request = MoveRequest { service: name.clone(), to: Destination::Node(to.clone()) };
        let moved = move_service(cx, request, (false, Some(reason)), &mpsc::channel(1).0).await;
        let (text, elapsed_ms) =
            (format!("{name} from {from} to {to} ({done}/{total})"), millis(cx.now() - began));
        let state = if moved.is_ok() { StepState::Done } else { StepState::Failed };
        drop(progress.try_send(Progress { step: "move".to_owned(), text, state, elapsed_ms }));
        match moved {
            Ok(_) => report.moves.push(planned),
            Err(error) => {
                report.obstacles.push(format!("{name} did not move to {to}: {}", error.message));
            }
        }
    }
    report.obstacles.extend(held.into_iter().map(|(why, count)| {
        format!("{count} move(s) cannot be made while {why}; wait for it, or remove it")
    }));
    report.summary = match report.moves.len() {
        0 if report.obstacles.is_empty() => "no move would improve the placement".to_owned(),
        count if dry_run => format!("{count} move(s) would be made; nothing was changed"),
        count => format!("{count} move(s) were made"),
    };
    let mut full: Vec<_> = cluster.hosts.iter().filter(|it| !it.candidate.witness).collect();
    full.sort_by_key(|it| (&it.candidate.region, &it.name));
    let loads: Vec<String> =
        full.iter().map(|it| format!("{} {}", it.name, it.candidate.load)).collect();
    report.notes.push(format!("planned volumes with services per node: {}", loads.join(", ")));
    report.notes.push(format!("the rebalancing mode under pressure is {}", mode(&cx.map_view()).1));
    let asked =
        full.iter().map(|it| it.store()).filter(|it| cx.is_live(*it) && !is_old_release(cx, *it));
    let reports = join_all(asked.map(|it| relief::ask(cx, it, BalanceRequest::Report))).await;
    report.notes.extend(reports.into_iter().filter_map(|it| it.ok()?.advice));
    report
}

#[cfg(test)]
mod tests;
