//! Chooses the node for a volume's next replica, at its first placement and in repair. Pure.

use std::cmp::Reverse;

use flocker_base::VolumeId;

use crate::allocate::{Candidate, in_zone};
use crate::eligibility::{Host, Needs, Role, eligible, score};
use crate::instances::weight;

/// Whether all nodes that store volumes are in one region. Remote replicas are then placed there, as
/// far as it has nodes for them. A node that is down counts, so that an outage moves no replica.
pub(crate) fn is_one_region<'a>(nodes: impl Iterator<Item = &'a Candidate>) -> bool {
    let mut regions = nodes.filter(|node| !node.witness).map(|node| &node.region);
    let first = regions.next();
    regions.all(|region| Some(region) == first)
}

/// The eligible nodes that suit a further replica best: apart from the `holders` by region, then by
/// zone, then by [`score`], then beside the replicas of the project's other volumes.
pub(crate) fn suitable<'a>(
    hosts: impl IntoIterator<Item = &'a Host>,
    needs: &Needs,
    holders: &[&Candidate],
) -> Vec<&'a Host> {
    let is_open = |it: &&Host| {
        holders.iter().all(|holder| holder.store != it.store())
            && eligible(it, needs, Role::Replica).is_ok()
    };
    let rank = |it: &Host| {
        let in_region = holders.iter().filter(|holder| holder.region == it.candidate.region);
        let shared = needs.project.as_ref().map(|project| project.held_by(it.store()));
        (in_region.count(), in_zone(&it.candidate, holders), score(it, needs), Reverse(shared))
    };
    let ranked: Vec<_> = hosts.into_iter().filter(is_open).map(|it| (rank(it), it)).collect();
    let best = ranked.iter().map(|(rank, _)| rank).min();
    ranked.iter().filter(|(rank, _)| Some(rank) == best).map(|(_, it)| *it).collect()
}

/// The node with the fewest replicas. For a planner that counts its own choices, and is the only one.
pub(crate) fn emptiest(hosts: Vec<&Host>) -> Option<&Host> {
    hosts.into_iter().min_by_key(|it| (it.replicas, it.candidate.load, it.store()))
}

/// The emptier of two nodes that the volume's id picks. After the loss of a node, many masters choose
/// at once from the same counts, and would all take the emptiest ("the power of two choices").
pub(crate) fn emptier_of_two(mut hosts: Vec<&Host>, volume: VolumeId) -> Option<&Host> {
    hosts.sort_by_cached_key(|it| weight(volume.as_bytes(), it.store()));
    hosts.into_iter().take(2).min_by_key(|it| it.replicas)
}
