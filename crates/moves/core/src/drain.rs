//! What a drain would leave behind besides volumes that cannot move: stateless instances, and for a
//! removal, replicas and votes. Pure. The hosts already carry the drain's marks.

use flocker_base::{Name, StoreId};
use flocker_model::{Availability, Failover, VolumePolicy};

use crate::eligibility::{Host, Needs, Role, eligible, refusals};
use crate::moves::{Cluster, Unit};
use crate::replicas::is_one_region;
use crate::takeover::Obstacle;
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

/// What the removal of the nodes that are drained for it means for one volume. A replica or a vote that has no other
/// place stays on its node, and protects the volume until that is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leftover {
    /// The nodes that keep their replica.
    pub replicas: Vec<StoreId>,
    /// The nodes that keep their vote.
    pub votes: Vec<StoreId>,
    pub losses: Vec<Loss>,
}

/// Protection that a volume no longer has once the nodes are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    Failover,
    /// It has only this many copies, including the master's.
    Copies(usize),
    /// It has no replica outside its master's region.
    RemoteReplicas,
}

/// Why the nodes must not be stopped yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hazard {
    /// This remaining node cannot take over their part now.
    Unfit(Name, Obstacle),
    /// These nodes would take a majority of the votes with them.
    Majority(Vec<Name>),
}

pub fn leftover(
    cluster: &Cluster,
    (unit, policy): (&Unit, &VolumePolicy),
    voters: &[StoreId],
) -> Result<Leftover, Hazard> {
    let Some(master) = cluster.host(unit.master) else { return Ok(Leftover::default()) };
    let needs = cluster.needs(unit);
    let (leaving, staying): (Vec<&Host>, Vec<&Host>) =
        cluster.hosts.iter().partition(|host| host.availability == Availability::Retired);
    let fit = || staying.iter().filter(|host| host.obstacle.is_none());
    let is_local = |host: &Host| host.candidate.region == master.candidate.region;
    let has_replica = |host: &Host| unit.replicas.contains(&host.store());
    let holders = |local: bool| {
        let can_hold = |host: &Host| {
            (has_replica(host) && host.meets(&needs.rules).is_ok())
                || eligible(host, &needs, Role::Replica).is_ok()
        };
        fit().filter(|host| is_local(host) == local && can_hold(host)).count()
    };
    let wanted = |local: bool| match local {
        true => usize::from(policy.local_replicas) + 1,
        false => usize::from(policy.remote_replicas),
    };
    let keeps_replica =
        |host: &Host| has_replica(host) && holders(is_local(host)) < wanted(is_local(host));
    // With fewer than three nodes, the only vote follows the master.
    let has_quorum = voters.len() >= MIN_VOTERS && cluster.hosts.len() >= MIN_VOTERS;
    let keeps_vote = |host: &Host| {
        has_quorum
            && voters.contains(&host.store())
            && (fit().count() < MIN_VOTERS || keeps_replica(host))
    };
    let those = |keeps: &dyn Fn(&Host) -> bool| -> Vec<StoreId> {
        leaving.iter().filter(|host| keeps(host)).map(|host| host.store()).collect()
    };
    let mut left =
        Leftover { replicas: those(&keeps_replica), votes: those(&keeps_vote), losses: Vec::new() };

    let unfit = staying.iter().find_map(|host| Some((&host.name, host.obstacle.as_ref()?)));
    if let Some((name, obstacle)) = unfit.filter(|_| left != Leftover::default()) {
        return Err(Hazard::Unfit(name.clone(), obstacle.clone()));
    }
    if left.votes.len() * 2 > voters.len() {
        let names = leaving.iter().filter(|host| keeps_vote(host)).map(|host| host.name.clone());
        return Err(Hazard::Majority(names.collect()));
    }

    if has_quorum && staying.len() < MIN_VOTERS && policy.failover != Failover::Manual {
        left.losses.push(Loss::Failover);
    }
    let copies = if is_one_region(staying.iter().map(|host| &host.candidate)) {
        holders(true).min(wanted(true) + wanted(false))
    } else {
        holders(true).min(wanted(true)) + holders(false).min(wanted(false))
    };
    let is_affected = leaving.iter().any(|host| has_replica(host));
    if is_affected && (1..unit.replicas.len().min(wanted(true) + wanted(false))).contains(&copies) {
        left.losses.push(Loss::Copies(copies));
    }
    if holders(false) == 0 && leaving.iter().any(|host| !is_local(host) && keeps_replica(host)) {
        left.losses.push(Loss::RemoteReplicas);
    }
    Ok(left)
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

    /// The first replica is the master.
    fn left(hosts: Vec<Host>, replicas: &[u8], voters: &[u8]) -> Result<Leftover, Hazard> {
        let cluster = Cluster { hosts, units: Vec::new() };
        let voters: Vec<StoreId> = voters.iter().copied().map(store).collect();
        leftover(&cluster, (&unit(0, replicas), &VolumePolicy::default()), &voters)
    }

    #[test]
    fn what_has_no_other_place_stays_and_its_loss_is_named() {
        let one = || vec![store(1)];
        assert_eq!(left(hosts(4), &[2, 1, 3], &[1, 2, 3]), Ok(Leftover::default()));
        let losses = vec![Loss::Failover, Loss::Copies(2)];
        let to_two = Leftover { replicas: Vec::new(), votes: one(), losses };
        assert_eq!(left(hosts(3), &[2, 1, 3], &[1, 2, 3]), Ok(to_two));
        let to_one = Leftover { replicas: one(), votes: Vec::new(), losses: vec![Loss::Copies(1)] };
        assert_eq!(left(hosts(2), &[2, 1], &[2]), Ok(to_one.clone()));
        assert_eq!(left(hosts(2), &[2, 1], &[1, 2, 3]), Ok(to_one), "node 3 was just removed");

        let mut abroad = hosts(4);
        abroad[0].candidate.region = host(1, "us").candidate.region;
        let remote = Leftover { replicas: one(), votes: one(), losses: vec![Loss::RemoteReplicas] };
        assert_eq!(left(abroad, &[2, 1, 3], &[1, 2, 3]), Ok(remote));
    }

    #[test]
    fn the_remaining_nodes_must_keep_a_majority() {
        let mut two_leave = hosts(3);
        two_leave[2].availability = Availability::Retired;
        let names = [0, 2].map(|index| two_leave[index].name.clone()).into();
        assert_eq!(left(two_leave, &[2, 1], &[1, 2, 3]), Err(Hazard::Majority(names)));

        let mut one_is_down = hosts(4);
        one_is_down[2].obstacle = Some(Obstacle::Unresponsive);
        let hazard = Hazard::Unfit(one_is_down[2].name.clone(), Obstacle::Unresponsive);
        assert_eq!(left(one_is_down, &[2, 1], &[1, 2, 3]), Err(hazard));
    }

    #[test]
    fn instances_need_room_under_their_limit() {
        let needs = Needs::new(rules(serde_json::json!({"max_per_node": 1})), false);
        assert_eq!(stranded(&hosts(3), &needs, 2), None);
        assert!(stranded(&hosts(3), &needs, 3).is_some_and(|it| it.contains("2 of 3")));
        assert_eq!(stranded(&hosts(1), &needs, 1).as_deref(), Some("n1 is drained for removal"));
    }
}
