//! Chooses the master, replicas and voters of a new volume. Pure and deterministic.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use flocker_base::{Name, StoreId};
use flocker_model::{Birth, PlacementRules, VolumePolicy};

use crate::eligibility::{Host, Needs, Role, eligible};
use crate::replicas::{emptiest, is_one_region, suitable};
use crate::voters::choose_voters;

/// A live node that may take a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The node.
    pub store: StoreId,
    /// Its region.
    pub region: Name,
    /// Its zone within the region, if it names one.
    pub zone: Option<Name>,
    /// How many volumes it is already master of.
    pub load: usize,
    /// The kind of storage that its volumes are on, if it says so.
    pub storage: Option<Name>,
    /// Whether containers can run there.
    pub docker: bool,
    /// Whether it only votes.
    pub witness: bool,
}

/// Where a new volume goes, and what the mesh is too small for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allocation {
    /// The first configuration.
    pub birth: Birth,
    /// The kind of storage that all copies are on.
    pub storage: Option<Name>,
    /// Replicas that the policy asks for and no node is there to hold.
    pub missing_local: usize,
    /// The same for other regions.
    pub missing_remote: usize,
}

/// The kind of storage whose snapshots are not atomic: taken if no other serves as well.
const PLAIN: &str = "dir";

/// Chooses master, replicas and voters among the live nodes; `None` if there is none but witnesses.
///
/// All copies are on one kind of storage, the one that can hold most of those asked for: no kind can
/// read what another sends. Voters may be on any. The master's region is the one that can hold most of the local replicas asked for; within it
/// the least loaded node leads, and the others are spread over zones. Remote replicas go to other
/// regions, one a region before a second in any, or stay in the only region. If a container is to run with the volume, its copies
/// go where there is Docker.
#[must_use]
pub fn allocate(policy: &VolumePolicy, nodes: &[Candidate], contained: bool) -> Option<Allocation> {
    let hosts: Vec<Host> = nodes.iter().map(Host::unnamed).collect();
    let needs = Needs::new(PlacementRules::default(), contained);
    let found = allocate_among(policy, (&hosts, &needs), nodes, |_| true)?;
    let wanted = 1 + usize::from(policy.local_replicas) + usize::from(policy.remote_replicas);
    let missing_remote = wanted - found.birth.replicas.len() - found.missing_local;
    Some(Allocation { missing_remote, ..found })
}

/// The same with replicas on eligible `hosts`, votes on some of the `nodes`, and a master that
/// `may_lead` accepts. A cluster with one region is never said to miss a remote replica.
pub fn allocate_among(
    policy: &VolumePolicy,
    (hosts, needs): (&[Host], &Needs),
    nodes: &[Candidate],
    may_lead: impl Fn(StoreId) -> bool,
) -> Option<Allocation> {
    let mut by_kind: BTreeMap<Option<&Name>, Vec<&Host>> = BTreeMap::new();
    for host in hosts.iter().filter(|it| eligible(it, needs, Role::Replica).is_ok()) {
        by_kind.entry(host.candidate.storage.as_ref()).or_default().push(host);
    }
    let one_region = is_one_region(hosts.iter().map(|host| &host.candidate));
    let on = |hosts: &Vec<&Host>| allocate_on(policy, (hosts, needs), nodes, one_region, &may_lead);
    by_kind.values().filter_map(on).min_by_key(|found| {
        let is_plain = found.storage.as_ref().is_some_and(|kind| kind.as_str() == PLAIN);
        let master = nodes.iter().find(|n| n.store == found.birth.master);
        (found.missing_local + found.missing_remote, is_plain, master.map(|n| n.load))
    })
}

/// The same among eligible hosts with one kind of storage.
fn allocate_on(
    policy: &VolumePolicy,
    (hosts, needs): (&[&Host], &Needs),
    nodes: &[Candidate],
    one_region: bool,
    may_lead: impl Fn(StoreId) -> bool,
) -> Option<Allocation> {
    let mut sizes: BTreeMap<&Name, usize> = BTreeMap::new();
    hosts.iter().for_each(|it| *sizes.entry(&it.candidate.region).or_default() += 1);
    let wanted_here = usize::from(policy.local_replicas);
    let leaders = hosts.iter().map(|it| &it.candidate).filter(|it| may_lead(it.store));
    let master = leaders.min_by_key(|it| {
        (Reverse(sizes[&it.region].min(wanted_here + 1)), it.load, &it.region, it.store)
    })?;
    let mut holders = vec![master];
    let mut add = |is_local: bool, wanted: usize| {
        let there = || hosts.iter().filter(|it| (it.candidate.region == master.region) == is_local);
        for added in 0..wanted {
            match emptiest(suitable(there().copied(), needs, &holders)) {
                Some(host) => holders.push(&host.candidate),
                None => return wanted - added,
            }
        }
        0
    };
    let missing_local = add(true, wanted_here);
    let unplaced = add(one_region, policy.remote_replicas.into());
    let missing_remote = if one_region { 0 } else { unplaced };
    let replicas: Vec<StoreId> = holders.iter().map(|n| n.store).collect();
    let voters = choose_voters(&replicas, nodes, &[])?;
    Some(Allocation {
        birth: Birth { master: master.store, replicas, voters },
        storage: master.storage.clone(),
        missing_local,
        missing_remote,
    })
}

/// How many of these are in the node's zone. A node that names no zone shares none.
pub(crate) fn in_zone(node: &Candidate, chosen: &[&Candidate]) -> usize {
    let shares =
        |c: &&&Candidate| node.zone.is_some() && c.region == node.region && c.zone == node.zone;
    chosen.iter().filter(shares).count()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn node(n: u8, region: &str, load: usize) -> Candidate {
        Candidate {
            store: StoreId::from_bytes([n; 16]),
            region: Name::new(region).expect("a name"),
            zone: None,
            load,
            storage: None,
            witness: false,
            docker: true,
        }
    }

    fn policy(local: u8, remote: u8) -> VolumePolicy {
        VolumePolicy { local_replicas: local, remote_replicas: remote, ..VolumePolicy::default() }
    }

    #[test]
    fn the_master_goes_where_its_local_replicas_can_be() {
        let nodes = [node(1, "us", 0), node(2, "eu", 5), node(3, "eu", 1)];
        let got = allocate(&policy(1, 1), &nodes, false).expect("nodes");
        assert_eq!(got.birth.master, nodes[2].store, "the less loaded of the two in eu");
        assert_eq!(got.birth.replicas, [nodes[2].store, nodes[1].store, nodes[0].store]);
        assert_eq!(got.birth.voters.len(), 3);
        assert_eq!((got.missing_local, got.missing_remote), (0, 0));
    }

    #[test]
    fn copies_are_on_one_kind_of_storage_and_voters_on_any() {
        let on = |kind: &str, node: Candidate| Candidate {
            storage: Some(Name::new(kind).expect("a name")),
            ..node
        };
        let mut nodes = vec![
            on("btrfs", node(1, "eu", 9)),
            on("dir", node(2, "eu", 0)),
            on("dir", node(3, "eu", 0)),
        ];
        let got = allocate(&policy(1, 0), &nodes, false).expect("nodes");
        assert_eq!(got.birth.replicas, [nodes[1].store, nodes[2].store]);
        assert_eq!((got.missing_local, got.birth.voters.len()), (0, 3));
        nodes.push(on("btrfs", node(4, "eu", 9)));
        let got = allocate(&policy(1, 0), &nodes, false).expect("nodes");
        assert_eq!(got.storage, nodes[0].storage, "the better kind where both serve");
        let got = allocate(&policy(2, 0), &nodes, false).expect("nodes");
        assert_eq!((got.missing_local, got.birth.replicas.len()), (1, 2), "never mixed");
    }

    #[test]
    fn a_containers_copies_go_where_there_is_docker_and_others_vote() {
        let mut nodes = [node(1, "eu", 0), node(2, "eu", 0), node(3, "eu", 5)];
        nodes[0].docker = false;
        let got = allocate(&policy(1, 0), &nodes, true).expect("nodes");
        assert_eq!(got.birth.replicas, [nodes[1].store, nodes[2].store]);
        assert_eq!(got.birth.voters.len(), 3);
        assert!(allocate(&policy(1, 0), &nodes[..1], true).is_none());
    }

    #[test]
    fn a_small_mesh_says_what_it_lacks_and_never_votes_two() {
        let one = allocate(&policy(1, 1), &[node(1, "eu", 0)], false).expect("a node");
        assert_eq!((one.missing_local, one.missing_remote), (1, 1));
        assert_eq!(one.birth.voters.len(), 1);
        let two = allocate(&policy(1, 0), &[node(1, "eu", 0), node(2, "eu", 0)], false);
        let two = two.expect("nodes");
        assert_eq!(two.birth.voters, [two.birth.master].into());
        assert!(allocate(&policy(1, 1), &[], false).is_none());
    }

    #[test]
    fn remote_replicas_go_to_different_regions_before_a_second_in_one() {
        let nodes = [node(1, "eu", 0), node(2, "us", 0), node(3, "us", 0), node(4, "ap", 0)];
        let got = allocate(&policy(0, 2), &nodes, false).expect("nodes");
        let regions: BTreeSet<_> = got
            .birth
            .replicas
            .iter()
            .map(|s| nodes.iter().find(|n| n.store == *s).expect("known").region.clone())
            .collect();
        assert_eq!(regions.len(), 3);
    }

    #[test]
    fn the_only_region_takes_the_remote_replica_if_it_can() {
        let witness = Candidate { witness: true, ..node(9, "us", 0) };
        let nodes =
            [witness, node(1, "eu", 0), node(2, "eu", 0), node(3, "eu", 0), node(4, "eu", 0)];
        for (count, copies) in [(3, 2), (4, 3), (5, 3)] {
            let hosts: Vec<Host> = nodes[..count].iter().map(Host::unnamed).collect();
            let got =
                allocate_among(&policy(1, 1), (&hosts, &Needs::default()), &nodes[..count], |_| {
                    true
                })
                .expect("nodes");
            assert_eq!(
                (got.birth.replicas.len(), got.missing_local, got.missing_remote),
                (copies, 0, 0)
            );
        }
    }

    #[test]
    fn copies_of_one_region_are_spread_over_its_zones() {
        let zone = |n: u8, zone: &str| Candidate {
            zone: Some(Name::new(zone).expect("a name")),
            ..node(n, "eu", 0)
        };
        let nodes = [zone(1, "a"), zone(2, "a"), zone(3, "b")];
        let got = allocate(&policy(1, 0), &nodes, false).expect("nodes");
        assert_eq!(got.birth.replicas, [nodes[0].store, nodes[2].store]);
    }

    #[test]
    fn a_third_node_makes_two_replicas_three_voters_and_a_witness_gets_no_copy() {
        let third = node(3, "eu", 0);
        for third in [third.clone(), Candidate { witness: true, ..third }] {
            let witness = third.witness;
            let nodes = [third, node(1, "eu", 7), node(2, "eu", 7)];
            let got = allocate(&policy(1, 0), &nodes, false).expect("nodes");
            assert_eq!((got.birth.replicas.len(), got.birth.voters.len()), (2, 3));
            assert_eq!(got.birth.replicas.contains(&nodes[0].store), !witness);
            let more = allocate(&policy(2, 0), &nodes, false).expect("nodes");
            assert_eq!(more.missing_local, usize::from(witness));
        }
        let alone = Candidate { witness: true, ..node(1, "eu", 0) };
        assert!(allocate(&policy(0, 0), &[alone], false).is_none());
    }

    proptest! {
        #[test]
        fn copies_are_distinct_and_what_is_missing_is_told(
            local in 0u8..6, remote in 0u8..6, regions in prop::collection::vec(0u8..4, 1..12),
        ) {
            let nodes: Vec<_> = (1u8..).zip(&regions).map(|(n, r)| node(n, ["a", "b", "c", "d"][usize::from(*r)], 0)).collect();
            let got = allocate(&policy(local, remote), &nodes, false).expect("nodes");
            prop_assert!(got.birth.voters.contains(&got.birth.master));
            let distinct: BTreeSet<_> = got.birth.replicas.iter().collect();
            prop_assert_eq!(distinct.len(), got.birth.replicas.len());
            let wanted = usize::from(local) + usize::from(remote) + 1;
            prop_assert_eq!(got.birth.replicas.len() + got.missing_local + got.missing_remote, wanted);
        }
    }
}
