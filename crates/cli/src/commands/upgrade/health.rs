//! Decides from a status whether an upgrade may go on. Pure.

use std::collections::BTreeSet;

use flocker_api::{Liveness, ReplicaStatus, ServiceState, Status, VolumeState};

/// A replica of a volume that is being written is current if it lags by at most two snapshots and this.
const LAG_ALLOWANCE_MS: u64 = 5000;

/// What must hold.
#[derive(Debug)]
pub(super) enum Requirement {
    /// Every node is live. More cannot be asked while one is drained, which may itself be a problem.
    Live,
    /// Everything is ready too, and status lists no problem.
    Healthy,
    /// Every node is live, and nothing is unready but this.
    NoWorseThan(BTreeSet<String>),
}

impl Requirement {
    /// The first reason why it does not hold.
    pub(super) fn obstacle(&self, status: &Status) -> Option<String> {
        let mut nodes = status.nodes.iter();
        let down = nodes.find(|node| !matches!(node.liveness, Liveness::Live | Liveness::Removed));
        down.map(|node| format!("node {} is not responding", node.name)).or_else(|| match self {
            Self::Live => None,
            Self::Healthy => {
                let problem = status.attention.first().map(|problem| problem.text.clone());
                problem.or_else(|| unready(status).pop_first())
            }
            Self::NoWorseThan(before) => unready(status).difference(before).next().cloned(),
        })
    }
}

/// One sentence for each volume, replica and service that is not ready.
pub(super) fn unready(status: &Status) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for volume in status.volumes.iter().filter(|volume| volume.state != VolumeState::Deleted) {
        if volume.state != VolumeState::Active {
            found.insert(format!("volume {} is moving or has no master", volume.name));
        }
        let has_snapshot = volume.replicas.iter().any(|replica| replica.head.is_some());
        let limit = volume.snapshot_every_ms.saturating_mul(2).saturating_add(LAG_ALLOWANCE_MS);
        let is_current = |replica: &&ReplicaStatus| {
            replica.acked || replica.lag_ms.is_some_and(|lag| lag <= limit)
        };
        // An added replica's first copy may take hours. It matters only if the master has no other.
        let is_redundant = volume.replicas.iter().filter(is_current).count() > 1;
        let is_behind = |replica: &&ReplicaStatus| {
            has_snapshot && !is_current(replica) && (replica.head.is_some() || !is_redundant)
        };
        for replica in volume.replicas.iter().filter(is_behind) {
            found.insert(format!("the replica of {} on {} is behind", volume.name, replica.node));
        }
    }
    for service in &status.services {
        let mut states =
            service.instances.iter().map(|instance| instance.state).chain([service.state]);
        if !states.all(is_settled) {
            found.insert(format!("service {} is not ready", service.name));
        }
    }
    found
}

/// Status lists a service as a problem if it has stopped or failed against its definition.
const fn is_settled(state: ServiceState) -> bool {
    use ServiceState::{Completed, Failed, Running, Stopped, Waiting};
    matches!(state, Running | Completed | Stopped | Failed | Waiting)
}

#[cfg(test)]
mod tests {
    use flocker_api::{Attention, Severity};

    use super::*;

    #[test]
    fn ignoring_problems_excuses_neither_new_ones_nor_a_missing_node() {
        let id = "01".repeat(16);
        let head = flocker_base::Head::new(flocker_base::Epoch::new(0, 1), 1);
        let current = serde_json::json!({"node": "a", "head": head, "acked": true});
        let status = serde_json::json!({
            "viewed_from": "a", "at_unix_ms": 0, "cluster": {"id": id},
            "attention": [], "routes": [], "trash": [], "operations": [],
            "nodes": [{"store": id, "name": "a", "region": "eu", "liveness": "live", "is_self": true}],
            "services": [{"id": id, "name": "db", "state": "unhealthy", "instances": []}],
            "volumes": [{
                "id": id, "name": "db", "state": "active", "snapshot_every_ms": 1000, "voters": [],
                "replicas": [current, current, {"node": "new", "acked": false}],
                "branches": [], "can_fail_over": true,
            }],
        });
        let mut status: Status = serde_json::from_value(status).expect("a status");
        let all =
            [Requirement::Live, Requirement::NoWorseThan(unready(&status)), Requirement::Healthy];
        let holds = |status: &Status| all.each_ref().map(|one| one.obstacle(status).is_none());
        assert_eq!(holds(&status), [true, true, false]);
        status.services[0].state = ServiceState::Running;
        assert_eq!(holds(&status), [true, true, true]);
        status.attention.push(Attention {
            severity: Severity::Warning,
            text: "low".into(),
            command: None,
        });
        assert_eq!(holds(&status), [true, true, false]);
        status.volumes[0].replicas[1].acked = false;
        assert_eq!(holds(&status), [true, false, false]);
        status.nodes[0].liveness = Liveness::Suspected;
        assert_eq!(holds(&status), [false, false, false]);
    }
}
