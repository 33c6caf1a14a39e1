//! What moves, marks and an upgrade mean for the containers.

use flocker_agent::context::Context;
use flocker_agent::context::lookup::nodes::find;
use flocker_agent::context::placement::{availability, cluster};
use flocker_agent::prediction::{Assumption, Prediction};
use flocker_api::{ApiError, ContainerChange, PlacementReport};
use flocker_base::{Name, StoreId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::Availability;
use flocker_placement::moves::Cluster;

/// The volume of a move that is named after one of its services, or after the volume itself.
pub(super) fn volume_named(view: &MapView, name: &Name) -> Option<VolumeId> {
    let of_service = view.service_named(name).and_then(|service| service.volume_id());
    of_service.or_else(|| Some(view.volume_named(name)?.id))
}

/// The containers and the notes of moves, each of which has a name and a target.
pub(super) fn of_moves<'a>(
    mut prediction: Prediction<'_>,
    moves: impl IntoIterator<Item = (&'a Name, &'a Name)>,
) -> (Vec<ContainerChange>, Vec<String>) {
    for (name, target) in moves {
        let view = prediction.view();
        let target = view.node_named(target).map(|node| node.store);
        if let Some((volume, target)) = volume_named(view, name).zip(target) {
            prediction.assume(Assumption::Master(volume, target));
        }
    }
    let notes = prediction.left_behind();
    (prediction.containers(), notes)
}

/// Adds to a report what its moves mean, together with what the prediction already assumes.
pub(super) fn complete(report: &mut PlacementReport, prediction: Prediction<'_>) {
    let moves = report.moves.iter().map(|planned| (&planned.name, &planned.to));
    let (containers, notes) = of_moves(prediction, moves);
    report.containers = containers;
    report.notes.extend(notes);
}

/// Each of these nodes in turn is drained, restarts its agent, and gets its previous mark back.
pub(super) async fn of_upgrade(
    cx: &Context,
    nodes: &[String],
) -> Result<PlacementReport, ApiError> {
    super::drain::check_count(nodes)?;
    let view = cx.map_view();
    let mut prediction = Prediction::new(cx).await;
    let mut cluster = cluster(cx, |_| true);
    for name in nodes {
        let node = find(&view, name)?.store;
        let before = availability(&view, node);
        mark(&mut cluster, &mut prediction, node, before.max(Availability::Drained));
        prediction.restart_agent(node);
        mark(&mut cluster, &mut prediction, node, before);
        // A request may name many nodes.
        tokio::task::yield_now().await;
    }
    Ok(PlacementReport {
        summary: format!("{} node(s) would be upgraded; nothing was changed", nodes.len()),
        containers: prediction.containers(),
        ..PlacementReport::default()
    })
}

/// Marks a node, and makes the moves that the masters would.
fn mark(cluster: &mut Cluster, prediction: &mut Prediction<'_>, node: StoreId, mark: Availability) {
    for host in cluster.hosts.iter_mut().filter(|host| host.store() == node) {
        host.availability = mark;
    }
    prediction.assume(Assumption::Availability(node, mark));
    for index in 0..cluster.units.len() {
        let Ok(Some(moved)) = cluster.required(index) else { continue };
        let unit = &mut cluster.units[index];
        unit.home = unit.home.or(Some(moved.from)).filter(|home| *home != moved.to);
        unit.replicas.extend((!moved.has_replica).then_some(moved.to));
        prediction.assume(Assumption::Master(unit.volume, moved.to));
    }
    prediction.settle();
}
