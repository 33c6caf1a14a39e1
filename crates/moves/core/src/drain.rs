//! What a drain would leave behind besides volumes that cannot move: stateless instances, and for a
//! removal, replicas and votes. Pure. The hosts already carry the drain's marks.

use flocker_base::StoreId;
use flocker_model::{Availability, VolumePolicy};

use crate::eligibility::{Host, Needs, Role, eligible, refusals};
use crate::moves::{Cluster, Unit};
use crate::voters::MIN_VOTERS;

/// Why the active nodes cannot run so many instances of a stateless service, if they cannot.
pub fn stranded(hosts: &[Host], needs: &Needs, instances: u16) -> Option<String> {
    let open = |it: &Host| match it.availability {
        // It takes instances before a drained node does.
        Availability::Cordoned => Host { availability: Availability::Active, ..it.clone() },
        _ => it.clone(),
    };
    // Instances overcommit a node before they stay on a drained one.
    let hosts: Vec<Host> = hosts.iter().map(|it| Host { capacity: None, ..open(it) }).collect();
    let able = hosts.iter().filter(|it| eligible(it, needs, Role::Service).is_ok()).count();
    let room = able.saturating_mul(needs.rules.max_per_node.unwrap_or(u16::MAX).into());
    (room < usize::from(instances)).then(|| match able {
        0 => refusals(&hosts, needs),
        _ => format!(
            "max_replicas_per_node lets the other nodes run {room} of {instances} instances"
        ),
    })
}

/// Why a replica or a vote of this volume cannot leave a node that is drained for removal, if so.
pub fn leftover(
    cluster: &Cluster,
    (unit, policy): (&Unit, &VolumePolicy),
    voters: &[StoreId],
    node: &Host,
) -> Option<&'static str> {
    let (needs, home) = (cluster.needs(unit), &cluster.host(unit.master)?.candidate.region);
    let others = || {
        let live = cluster.hosts.iter().filter(|it| it.obstacle.is_none());
        live.filter(|it| it.availability < Availability::Retired)
    };
    let is_local = node.candidate.region == *home;
    let wanted = if is_local {
        usize::from(policy.local_replicas) + 1
    } else {
        policy.remote_replicas.into()
    };
    let holders = others().filter(|it| (it.candidate.region == *home) == is_local).filter(|it| {
        let keeps = unit.replicas.contains(&it.store()) && it.meets(&needs.rules).is_ok();
        keeps || eligible(it, &needs, Role::Replica).is_ok()
    });
    if unit.replicas.contains(&node.store()) && holders.count() < wanted {
        return Some("no other eligible node can hold its replica");
    }
    let is_needed = voters.len() >= MIN_VOTERS && voters.contains(&node.store());
    (is_needed && others().count() < MIN_VOTERS).then_some("fewer than three voters would remain")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::moves::tests::unit;
    use crate::testing::{host, rules, store};

    fn hosts(count: u8) -> Vec<Host> {
        let retired = Host { availability: Availability::Retired, ..host(1, "eu") };
        [retired].into_iter().chain((2..=count).map(|it| host(it, "eu"))).collect()
    }

    #[test]
    fn a_removal_needs_a_place_for_each_replica_and_vote() {
        let left = |count| {
            let (cluster, voters) =
                (Cluster { hosts: hosts(count), units: Vec::new() }, [1, 2, 3].map(store));
            leftover(
                &cluster,
                (&unit(0, &[2, 1]), &VolumePolicy::default()),
                &voters,
                &cluster.hosts[0],
            )
        };
        assert_eq!(left(2), Some("no other eligible node can hold its replica"));
        assert_eq!(left(3), Some("fewer than three voters would remain"));
        assert_eq!(left(4), None);
    }

    #[test]
    fn instances_need_room_under_their_limit() {
        let needs = Needs::new(rules(serde_json::json!({"max_per_node": 1})), false);
        assert_eq!(stranded(&hosts(3), &needs, 2), None);
        assert!(stranded(&hosts(3), &needs, 3).is_some_and(|it| it.contains("2 of 3")));
        assert_eq!(stranded(&hosts(1), &needs, 1).as_deref(), Some("n1 is drained for removal"));
    }
}
