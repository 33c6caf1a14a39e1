//! Says what protection the volumes lose with the nodes that are drained for removal, and when it is unsafe.

use std::collections::{BTreeMap, BTreeSet};

use flocker_agent::context::Context;
use flocker_base::{Name, StoreId};
use flocker_placement::drain::{Hazard, Loss, leftover};
use flocker_placement::moves::Cluster;

use super::{HISTORY, Preview, REPLICA, VOTE, listed};

/// The cluster already has the drain's marks and moves.
pub(super) fn examine(
    cx: &Context,
    cluster: &Cluster,
    nodes: &BTreeSet<StoreId>,
    preview: &mut Preview,
) {
    let view = cx.map_view();
    let mut losses: BTreeMap<Loss, Vec<String>> = BTreeMap::new();
    for unit in &cluster.units {
        let Some(volume) = view.volume(&unit.volume).map(|listed| &listed.spec) else { continue };
        let placement = view.placement(&volume.id);
        let voters = placement.map_or(&volume.birth.voters, |placed| &placed.voters.voters);
        if !unit.replicas.iter().chain(voters.iter()).any(|node| nodes.contains(node)) {
            continue;
        }
        let name = &volume.name;
        let is_trashed = volume.policy.trash.is_some();
        match leftover(cluster, (unit, &volume.policy), voters) {
            Ok(left) => {
                for (kind, on) in [(REPLICA, left.replicas), (VOTE, left.votes)] {
                    let stays = on.iter().any(|node| nodes.contains(node));
                    preview.stuck.extend(stays.then(|| (name.clone(), kind)));
                }
                for loss in left.losses.into_iter().filter(|_| !is_trashed) {
                    losses.entry(loss).or_default().push(name.to_string());
                }
            }
            Err(hazard) => {
                preview.stuck.extend([REPLICA, VOTE, HISTORY].map(|kind| (name.clone(), kind)));
                if !is_trashed {
                    let (why, remedy) = explain(cx, &hazard, nodes);
                    preview.report.obstacles.push(format!("volume {name} {why}"));
                    preview.remedy = Some(remedy);
                }
            }
        }
    }
    for (loss, volumes) in losses {
        let noun = if volumes.len() == 1 { "volume" } else { "volumes" };
        let volumes = listed(volumes.into_iter(), ", ");
        preview
            .report
            .notes
            .push(format!("after the removal, {noun} {volumes} {}", describe(loss)));
    }
}

fn describe(loss: Loss) -> String {
    match loss {
        Loss::Failover => "will no longer fail over automatically: that needs three nodes, one of \
                           which can be a witness"
            .to_owned(),
        Loss::Copies(1) => "will have no replica: the master's disk has the only copy".to_owned(),
        Loss::Copies(count) => format!("will be on only {count} nodes"),
        Loss::RemoteReplicas => "will have no replica in another region".to_owned(),
    }
}

/// What a volume risks, and what to do about it.
fn explain(cx: &Context, hazard: &Hazard, nodes: &BTreeSet<StoreId>) -> (String, String) {
    match hazard {
        Hazard::Unfit(node, obstacle) => (
            format!("needs its replicas and voters while {node} {obstacle}"),
            format!("first repair {node}, or remove it if it is lost"),
        ),
        Hazard::Majority(voters) => {
            let is_named = |voter: &&Name| nodes.iter().any(|node| cx.name_of(*node) == **voter);
            let first = match voters.iter().find(|voter| !is_named(voter)) {
                Some(drained) => {
                    format!("stop the agent of {drained}, and run: flocker node rm {drained}")
                }
                None => format!("begin with: flocker node drain {} --for-removal", voters[0]),
            };
            let voters = listed(voters.iter().map(Name::to_string), " and ");
            (
                format!("would lose a majority of its voters with {voters}"),
                format!("remove the nodes one at a time; {first}"),
            )
        }
    }
}
