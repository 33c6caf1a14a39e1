//! Keeps a second instance of a worker from starting. Pure. A singleton has no lease, so one that is
//! cut off with its node keeps running beside its replacement.

use std::time::Duration;

use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_records::instance::limits::SINGLETON_GRACE;
use flocker_records::view::networks_of;
use flocker_records::{lifecycle, updates};

/// Whether this is a single container that is updated stop-first, and to which nothing connects.
pub fn is_singleton(view: &MapView, service: &ServiceSpec) -> bool {
    service.instances == 1
        && service.engine.container().is_some_and(|container| container.port.unwrap_or(0) == 0)
        && !service.options().global
        && updates::policy(view, service.id).stop_first
        && lifecycle::listens(view, service) != Some(true)
        && networks_of(view).published().all(|(_, own, _)| own.id != service.id)
}

/// Another node of the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Peer {
    /// For how long it has been unreachable, if it is.
    pub(super) away: Option<Duration>,
    /// Whether its last report listed an instance. `None` if this agent has had no report.
    pub(super) runs: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// A reachable node has yet to stop its instance.
    Running,
    /// The node that ran it may only have lost its agent.
    Grace,
    /// This node may be the one that is cut off.
    Minority,
}

/// Why this node must not start the singleton now.
pub(super) fn obstacle(peers: &[Peer]) -> Option<Obstacle> {
    let away = peers.iter().filter(|peer| peer.away.is_some()).count();
    let has_majority = away * 2 <= peers.len();
    peers.iter().find_map(|peer| match (peer.away, peer.runs) {
        (None, Some(true)) => Some(Obstacle::Running),
        (Some(_), Some(true) | None) if !has_majority => Some(Obstacle::Minority),
        (Some(away), Some(true) | None) if away < SINGLETON_GRACE => Some(Obstacle::Grace),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_replaces_a_singleton_and_only_after_the_grace_period() {
        let live = |runs| Peer { away: None, runs: Some(runs) };
        let away = |seconds, runs| Peer { away: Some(Duration::from_secs(seconds)), runs };
        for (peers, expected) in [
            (vec![], None),
            (vec![live(false), live(true)], Some(Obstacle::Running)),
            (vec![live(false), away(59, Some(true))], Some(Obstacle::Grace)),
            (vec![live(false), away(60, Some(true))], None),
            (vec![live(false), away(1, None)], Some(Obstacle::Grace)),
            (vec![live(false), away(60, None)], None),
            (vec![away(999, Some(false)), away(999, Some(true))], Some(Obstacle::Minority)),
            (vec![away(999, None)], Some(Obstacle::Minority)),
            (vec![away(1, Some(false)), away(1, Some(false))], None),
        ] {
            assert_eq!(obstacle(&peers), expected, "{peers:?}");
        }
    }
}
