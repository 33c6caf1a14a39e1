//! The conditions under which a service that a host path pins goes to another node. Flocker does not copy such a
//! path, so the operator has to. The service never starts without its files unless the operator says so.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::catalog::inventory;
use flocker_agent::context::Context;
use flocker_agent::context::host_paths::{ASK_TIMEOUT, promotion, survey};
use flocker_agent::context::placement::master_of;
use flocker_agent::context::replicas::replica_nodes;
use flocker_agent::volume::presence;
use flocker_api::{ApiError, Destination, ErrorCode};
use flocker_base::{StoreId, VolumeId};
use flocker_gossip::model::{Failover, VolumeSpec};
use flocker_placement::host_paths::{Content, Survey};
use flocker_records::ensembles::member_with;
use flocker_records::host_paths::of_volume;

use super::{Move, depose};

/// How long a promotion waits for a replica to arrive. The rest of it must fit into its own deadline.
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_FETCH_TIME: Duration = Duration::from_secs(24 * 3600);

/// What a promotion does if the node has no files in a host path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EmptyPaths {
    Refuse,
    Allow,
}

fn cannot(text: String, hint: String) -> ApiError {
    ApiError::new(ErrorCode::CannotPlace, text).hint(hint)
}

/// The copy of a path is outdated as soon as its service writes again.
pub(super) fn require_stopped(cx: &Context, volume: VolumeId) -> Result<(), ApiError> {
    let services = cx.services_of(volume);
    let writer = services.iter().find(|service| service.options().pinned && !service.stopped);
    let Some(name) = writer.map(|service| &service.name) else { return Ok(()) };
    let paths = of_volume(&cx.map_view(), volume).join(", ");
    Err(cannot(
        format!(
            "{name} stores data in a host path on {}, so it moves only while it is stopped",
            cx.name
        ),
        format!(
            "stop it, copy {paths} to the other node, and move it then: flocker service stop {name}"
        ),
    ))
}

/// Refuses a move to a node that lacks files which this one has.
pub(super) async fn check_move(cx: &Context, plan: &Move) -> Result<(), ApiError> {
    let mut paths = of_volume(&cx.map_view(), plan.volume.id);
    let found = survey(cx, &paths, &[cx.me, plan.target], ASK_TIMEOUT).await;
    paths.retain(|path| found.content(path, cx.me).is_none_or(|own| own == Content::Files));
    match lack(cx, &found, &paths, plan.target) {
        None => Ok(()),
        Some(text) => Err(cannot(text, format!("copy them there from {} first", cx.name))),
    }
}

/// A move needs the master. Without it, the way to another node is a promotion.
pub fn require_live_master(
    cx: &Context,
    volume: VolumeId,
    to: &Destination,
) -> Result<(), ApiError> {
    let view = cx.map_view();
    let lost = master_of(&view, volume).filter(|master| !cx.is_live(*master));
    let (Some(lost), Some(service), Some(spec)) =
        (lost, cx.pinned_by(volume), view.volume(&volume))
    else {
        return Ok(());
    };
    let paths = of_volume(&view, volume).join(", ");
    let text = format!("{service} stores data in {paths} on {}, which is down", cx.name_of(lost));
    let target = match to {
        Destination::Node(name) => view.node_named(name).filter(|node| cx.is_live(node.store)),
        Destination::Region(_) => None,
    };
    let hint = target.map_or_else(
        || "see flocker status".to_owned(),
        |node| {
            let (command, _) = promotion(cx, spec, node.store);
            format!(
                "if it is lost for good, restore the files on {}, and run: {command}",
                node.name
            )
        },
    );
    Err(cannot(text, hint))
}

/// Refuses a promotion on a node that is not the last master, unless it has files in every path.
pub(super) async fn check_promotion(
    cx: &Context,
    volume: &VolumeSpec,
    node: StoreId,
) -> Result<(), ApiError> {
    let last = depose::last_node(cx, volume);
    let Some(service) = cx.pinned_by(volume.id).filter(|_| last != node) else { return Ok(()) };
    let paths = of_volume(&cx.map_view(), volume.id);
    let found = survey(cx, &paths, &[node], ASK_TIMEOUT).await;
    let Some(text) = lack(cx, &found, &paths, node) else { return Ok(()) };
    let (command, _) = promotion(cx, volume, node);
    Err(cannot(
        format!("{text}, where service {service} stores data on {}", cx.name_of(last)),
        format!("restore them there first; or, to start without them: {command} --allow-empty"),
    ))
}

/// A sentence if the node is not known to have files in all the paths.
fn lack(cx: &Context, found: &Survey, paths: &[String], node: StoreId) -> Option<String> {
    let lacking = found.without_files(paths, node);
    let has_answered = found.content(lacking.first()?, node).is_some();
    let verb = if has_answered { "has no files" } else { "cannot tell whether it has files" };
    Some(format!("{} {verb} in {}", cx.name_of(node), lacking.join(", ")))
}

/// Gets the newest live replica of a volume that was pinned to a lost node or a lost copy: the node with the
/// host path cannot be chosen among the replicas, and without a master nothing else sends it one.
pub(super) async fn fetch_replica(cx: &Arc<Context>, volume: &VolumeSpec) -> Result<(), ApiError> {
    let id = volume.id;
    let own = cx.replicator.head(id).map(|(head, _)| head);
    let has_lost_copy = cx.volumes.presence.loss(id).is_some() && cx.pinned_by(id).is_some();
    // The policy outlasts the service, which may have been removed with its node.
    let is_wanted = volume.policy.failover == Failover::Manual
        && member_with(&cx.map_view(), id).is_none()
        && (has_lost_copy || (own.is_none() && !cx.is_live(depose::last_node(cx, volume))))
        && cx.map_view().node(&cx.me).is_some_and(|node| !node.witness);
    if !is_wanted {
        return Ok(());
    }
    let mut sources = Vec::new();
    let placement = cx.placement(id);
    for &node in replica_nodes(volume, placement.as_ref()) {
        if node != cx.me && cx.is_live(node) {
            let snapshots = inventory::snapshots(cx, node, id).await?;
            sources.extend(snapshots.iter().map(|info| info.head).max().map(|head| (head, node)));
        }
    }
    sources.sort_by_key(|(head, _)| Reverse(*head));
    let Some(&(_, source)) = sources.first().filter(|(head, _)| Some(*head) > own) else {
        return Ok(());
    };
    if has_lost_copy && own.is_none() {
        // A copy without a record takes no stream.
        let repaired = presence::repair(cx, id).await;
        repaired.map_err(|error| ApiError::internal(error.to_string()))?;
    }
    // The transfer outlasts the request, so that a large volume arrives too.
    let replicator = cx.replicator.clone();
    let fetch = cx.tasks.spawn(async move { replicator.fetch(id, source, MAX_FETCH_TIME).await });
    let text =
        format!("volume {} was not copied from {} to {}", volume.name, cx.name_of(source), cx.name);
    match tokio::time::timeout(FETCH_TIMEOUT, fetch).await {
        Ok(Ok(Ok(_))) => Ok(()),
        Ok(Ok(Err(error))) => {
            Err(cannot(format!("{text}: {error}"), "see flocker status".to_owned()))
        }
        Ok(Err(error)) => Err(ApiError::internal(format!("{text}: {error}"))),
        Err(_late) => Err(ApiError::new(ErrorCode::TimedOut, format!("{text} yet"))
            .hint("the copy continues: run the command again when it has arrived")),
    }
}
