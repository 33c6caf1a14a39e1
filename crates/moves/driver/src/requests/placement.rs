//! Serves requests to drain nodes and to rebalance.

use std::collections::BTreeMap;
use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::require_upgraded;
use flocker_agent::context::colocation::{self, Colocations};
use flocker_agent::context::lookup::nodes::edit;
use flocker_agent::context::lookup::require_member;
use flocker_agent::context::nodes::is_old_release;
use flocker_agent::context::placement::{check_no_suspect, cluster, mode};
use flocker_agent::prediction::{Assumption, Prediction};
use flocker_agent::rpc::BalanceRequest;
use flocker_api::{
    ApiError, Destination, MoveRequest, PlacementReport, PlacementRequest, PlannedMove, Progress,
    StepState,
};
use flocker_base::clock::millis;
use flocker_gossip::map::{Edit, NodeChange};
use flocker_gossip::model::RebalanceMode;
use flocker_placement::moves::{Cluster, Relocation};
use flocker_records::annotations::TOGETHER;
use futures_util::future::join_all;
use tokio::sync::mpsc;

use super::moves::move_service;
use super::{drain, plans};
use crate::context::MoveContext;
use crate::migration::{estimate, relief};

pub async fn handle(
    cx: &Arc<MoveContext>,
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
        PlacementRequest::PlanUpgrade { nodes } => plans::of_upgrade(cx, &nodes).await,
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
    cx: &Arc<MoveContext>,
    dry_run: bool,
    progress: &mpsc::Sender<Progress>,
) -> PlacementReport {
    let mut prediction = Prediction::new(cx).await;
    let (began, mut cluster) = (cx.now(), cluster(cx, |_| true));
    let older = Colocations::new(&cx.map_view(), colocation::adoptable(cx).into_iter());
    older.assign(&cx.map_view(), &mut cluster.units);
    let (moves, mut report) = (cluster.level(), PlacementReport::default());
    let (total, mut held) = (moves.len(), BTreeMap::<String, usize>::new());
    for (done, found) in (1..).zip(moves) {
        if let Err(why) = check_no_suspect(cx, &cluster, &[found.from, found.to]) {
            *held.entry(why).or_default() += 1;
            continue;
        }
        let planned = shown(cx, &cluster, found);
        let slow = estimate::slow_starts_in(cx, &planned);
        report.notes.extend_from_slice(&slow);
        if dry_run {
            report.moves.push(planned);
            continue;
        }
        drain::warn(progress, "warning", slow);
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
    let adopted = adopt(cx, &older, dry_run, &mut report);
    for project in older.projects.iter().filter(|_| adopted > 0) {
        prediction.assume(Assumption::Annotation(TOGETHER.set(&project.name, &())));
    }
    plans::complete(&mut report, prediction);
    report.summary = match report.moves.len() {
        0 if adopted > 0 && dry_run => {
            format!("{adopted} project(s) would be kept together; nothing was changed")
        }
        0 if adopted > 0 => format!("{adopted} project(s) are now kept together"),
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

/// Keeps projects of earlier releases together from now on, and returns how many. It waits until all volumes have
/// moved, so that the stateless services move only once.
fn adopt(cx: &Context, older: &Colocations, dry_run: bool, report: &mut PlacementReport) -> usize {
    if older.projects.is_empty() {
        return 0;
    }
    if !report.obstacles.is_empty() {
        report.notes.push(
            "projects of earlier releases are kept together once a rebalance succeeds".to_owned(),
        );
        return 0;
    }
    let marks: Vec<_> =
        older.projects.iter().map(|project| TOGETHER.set(&project.name, &())).collect();
    if !dry_run && let Err(error) = cx.map.edit_annotated(&[], &marks) {
        report.obstacles.push(format!("cannot record that projects are kept together: {error}"));
        return 0;
    }
    let verb = if dry_run { "would be" } else { "is now" };
    for project in &older.projects {
        report.notes.push(format!(
            "project {} {verb} kept together; 'x-flocker: {{placement: spread}}' in its file turns that off",
            project.name
        ));
    }
    marks.len()
}
