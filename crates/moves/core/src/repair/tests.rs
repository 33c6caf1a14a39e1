//! What is mended, what is left, and that mending ends.

use proptest::prelude::*;

use super::*;
use crate::testing::{labelled, rules};

const MINUTE: Duration = Duration::from_secs(60);
const GRACE: Duration = Duration::from_secs(600);

const fn store(n: u8) -> StoreId {
    StoreId::from_bytes([n; 16])
}

fn stores(list: &[u8]) -> Vec<StoreId> {
    list.iter().map(|n| store(*n)).collect()
}

/// What the volume holds.
const BYTES: u64 = 1 << 30;

fn node(n: u8, region: &str, presence: Presence) -> Node {
    let region = Name::new(region).expect("a name");
    let candidate = Candidate {
        store: store(n),
        region,
        zone: None,
        load: 0,
        storage: None,
        docker: n < 100,
        witness: false,
    };
    Node { candidate, presence, room: None }
}

fn live(n: u8, region: &str) -> Node {
    node(n, region, Presence::Live)
}

fn mend(
    nodes: &[Node],
    (local, remote): (u8, u8),
    replicas: &[u8],
    whole: &[u8],
    voters: &[u8],
) -> Option<(Repair, Due)> {
    let policy =
        VolumePolicy { local_replicas: local, remote_replicas: remote, ..VolumePolicy::default() };
    let (replicas, whole, voters) = (stores(replicas), stores(whole), stores(voters));
    Mesh::new(nodes.to_vec(), GRACE).mend(&Kept {
        master: replicas[0],
        policy: &policy,
        replicas: &replicas,
        whole: &whole,
        voters: &voters,
        contained: false,
        bytes: BYTES,
    })
}

fn copies(list: &[u8], due: Due) -> Option<(Repair, Due)> {
    Some((Repair::Replicas(stores(list)), due))
}

fn votes(list: &[u8], due: Due) -> Option<(Repair, Due)> {
    Some((Repair::Voters(stores(list).into_iter().collect()), due))
}

#[test]
fn a_new_copy_goes_where_there_is_room_for_it() {
    let with = |n, room| Node { room: Some(room), ..live(n, "eu") };
    let nodes = [live(1, "eu"), with(2, BYTES), with(3, 4 * BYTES)];
    assert_eq!(mend(&nodes, (1, 0), &[1], &[1], &[1]), copies(&[1, 3], Due::Now));
    let nodes = [live(1, "eu"), with(2, BYTES)];
    assert_ne!(mend(&nodes, (1, 0), &[1], &[1], &[1]), copies(&[1, 2], Due::Now));
}

#[test]
fn what_is_as_it_should_be_is_left() {
    let nodes = [live(1, "eu"), live(2, "eu"), live(3, "us"), live(4, "us")];
    assert_eq!(mend(&nodes, (1, 1), &[1, 2, 3], &[2, 3], &[1, 2, 3]), None);
}

#[test]
fn a_volume_born_on_too_few_nodes_gets_its_copies_and_voters_as_they_join() {
    let one = [live(1, "eu")];
    assert_eq!(mend(&one, (1, 1), &[1], &[], &[1]), None, "there is nobody");
    let two = [live(1, "eu"), live(2, "eu")];
    assert_eq!(mend(&two, (1, 1), &[1], &[], &[1]), copies(&[1, 2], Due::Now));
    assert_eq!(mend(&two, (1, 1), &[1, 2], &[2], &[1]), None, "two do not elect");
    let three = [live(1, "eu"), live(2, "eu"), live(3, "us")];
    assert_eq!(mend(&three, (1, 1), &[1, 2], &[2], &[1]), copies(&[1, 2, 3], Due::Now));
    let before = mend(&three, (1, 1), &[1, 2, 3], &[], &[1]);
    assert_eq!(before, votes(&[1, 2, 3], Due::Now), "until they have copies they are witnesses");
}

#[test]
fn a_witness_votes_and_is_given_no_copy() {
    let mut nodes = [live(1, "eu"), live(2, "eu"), live(3, "us")];
    nodes[2].candidate.witness = true;
    assert_eq!(mend(&nodes, (2, 1), &[1, 2], &[2], &[1]), votes(&[1, 2, 3], Due::Now));
    assert_eq!(mend(&nodes, (2, 1), &[1, 2], &[2], &[1, 2, 3]), None);
    let given = mend(&nodes, (1, 1), &[1, 2, 3], &[2, 3], &[1, 2, 3]);
    assert_eq!(given, copies(&[1, 2], Due::Now), "it was a full node a moment ago");
}

#[test]
fn the_vote_follows_the_master() {
    let two = [live(1, "eu"), live(2, "eu")];
    assert_eq!(mend(&two, (1, 0), &[2, 1], &[1], &[1]), votes(&[2], Due::Now));
}

#[test]
fn a_node_that_is_away_keeps_its_vote_for_a_minute_and_its_copy_for_ten() {
    let with = |away| {
        let lost = node(2, "eu", Presence::Away(away));
        [live(1, "eu"), lost, live(3, "us"), live(4, "eu"), live(5, "us")]
    };
    assert_eq!(mend(&with(MINUTE / 2), (1, 1), &[1, 2, 3], &[2, 3], &[1, 2, 3]), None);
    let sooner = mend(&with(MINUTE), (1, 1), &[1, 2, 3], &[2, 3], &[1, 2, 3]);
    assert_eq!(sooner, votes(&[1, 3, 4], Due::Now));
    assert_eq!(mend(&with(MINUTE * 9), (1, 1), &[1, 2, 3], &[2, 3], &[1, 3, 4]), None);
    let later = mend(&with(GRACE), (1, 1), &[1, 2, 3], &[2, 3], &[1, 3, 4]);
    assert_eq!(later, copies(&[1, 2, 3, 4], Due::Now));
    let copying = mend(&with(GRACE), (1, 1), &[1, 2, 3, 4], &[2, 3], &[1, 3, 4]);
    assert_eq!(copying, None, "the lost copy counts until the new one is whole");
    let done = mend(&with(GRACE), (1, 1), &[1, 2, 3, 4], &[2, 3, 4], &[1, 3, 4]);
    assert_eq!(done, copies(&[1, 3, 4], Due::Now));
}

#[test]
fn the_master_votes_alone_once_the_third_node_is_removed_and_not_while_it_is_away() {
    let with = |presence| [live(1, "eu"), live(2, "eu"), node(3, "us", presence)];
    let away = with(Presence::Away(GRACE * 9));
    assert_eq!(mend(&away, (1, 1), &[1, 2, 3], &[2, 3], &[1, 2, 3]), None);
    let removed = mend(&with(Presence::Removed), (1, 0), &[1, 2], &[2], &[1, 2, 3]);
    assert_eq!(removed, votes(&[1], Due::Now));
    let five: Vec<Node> = (1..=5)
        .map(|n| {
            node(
                n,
                "eu",
                if n < 4 { Presence::Live } else { Presence::Away(GRACE * u32::from(n) * 3) },
            )
        })
        .collect();
    assert_eq!(mend(&five, (1, 0), &[1, 2], &[2], &[1, 2, 3, 4, 5]), votes(&[1, 2, 3], Due::Now));
}

#[test]
fn a_lost_copy_is_listed_as_long_as_nothing_takes_its_place() {
    let nodes = [live(1, "eu"), node(2, "eu", Presence::Away(GRACE)), live(3, "us"), live(4, "us")];
    assert_eq!(mend(&nodes, (1, 1), &[1, 2, 3], &[2, 3], &[1, 3, 4]), None);
}

#[test]
fn a_removed_node_loses_its_places_at_once() {
    let nodes = [live(1, "eu"), node(2, "eu", Presence::Removed), live(3, "us"), live(4, "us")];
    assert_eq!(mend(&nodes, (1, 1), &[1, 2, 3], &[2, 3], &[1, 2, 3]), copies(&[1, 3], Due::Now));
    assert_eq!(mend(&nodes, (1, 1), &[1, 3], &[3], &[1, 2, 3]), votes(&[1, 3, 4], Due::Now));
}

#[test]
fn many_that_went_at_once_are_waited_for() {
    let away = |n, region, by| node(n, region, Presence::Away(GRACE * 6 + by));
    let nodes = [
        live(1, "eu"),
        away(2, "eu", Duration::ZERO),
        away(3, "us", MINUTE),
        live(4, "eu"),
        live(5, "us"),
    ];
    assert_eq!(mend(&nodes, (1, 1), &[1, 2, 3], &[2, 3], &[1, 2, 3]), None);
    let hours_apart = [
        live(1, "eu"),
        away(2, "eu", Duration::ZERO),
        away(3, "us", GRACE * 6),
        live(4, "eu"),
        live(5, "us"),
    ];
    let first = mend(&hours_apart, (1, 1), &[1, 2, 3], &[2, 3], &[1, 2, 3]);
    assert_eq!(first, copies(&[1, 2, 3, 4], Due::Now));
}

#[test]
fn a_master_in_another_region_gets_its_copies_there_in_time() {
    let nodes = [live(1, "eu"), live(2, "eu"), live(3, "us"), live(4, "us")];
    let moved = mend(&nodes, (1, 1), &[3, 1, 2], &[1, 2], &[1, 2, 3]);
    assert_eq!(moved, copies(&[3, 1, 2, 4], Due::Later), "there are three, as wanted");
    let whole = mend(&nodes, (1, 1), &[3, 1, 2, 4], &[1, 2, 4], &[1, 2, 3]);
    assert_eq!(whole, copies(&[3, 1, 4], Due::Later));
    let partly = mend(&nodes, (1, 1), &[3, 1, 2, 4], &[2, 4], &[1, 2, 3]);
    assert_eq!(partly, copies(&[3, 2, 4], Due::Later), "the one that is not whole");
    let too_few = mend(&nodes, (1, 1), &[3, 1, 2, 4], &[1, 2], &[1, 2, 3]);
    assert_eq!(too_few, None, "not before the new one is whole");
}

#[test]
fn only_what_changes_an_answer_changes_the_stamp() {
    let stamp = |nodes: &[Node]| Mesh::new(nodes.to_vec(), GRACE).stamp();
    let away = |minutes| {
        [
            live(1, "eu"),
            live(2, "eu"),
            live(3, "us"),
            node(4, "us", Presence::Away(MINUTE * minutes)),
        ]
    };
    assert_eq!(stamp(&away(2)), stamp(&away(3)));
    assert_ne!(stamp(&away(0)), stamp(&away(2)), "its votes go");
    assert_ne!(stamp(&away(3)), stamp(&away(10)), "its copies go");
    let mut removed = away(10);
    removed[3].presence = Presence::Removed;
    assert_ne!(stamp(&removed), stamp(&away(10)), "it does not come back");
    let mut busy = away(2);
    busy[0].candidate.load = 7;
    assert_eq!(stamp(&busy), stamp(&away(2)));
    let mut moved = away(2);
    moved[0].candidate.region = Name::new("ap").expect("a name");
    assert_ne!(stamp(&moved), stamp(&away(2)));
}

#[test]
fn fewer_copies_wanted_are_fewer_kept() {
    let nodes = [live(1, "eu"), live(2, "eu"), live(3, "us")];
    assert_eq!(mend(&nodes, (0, 1), &[1, 2, 3], &[2, 3], &[1, 2, 3]), copies(&[1, 3], Due::Later));
    assert_eq!(mend(&nodes, (0, 1), &[1, 2, 3], &[2], &[1, 2, 3]), None, "the other is not whole");
}

fn any_node() -> impl Strategy<Value = (u8, u8, bool)> {
    (0u8..3, 0u8..8, any::<bool>())
}

proptest! {
    #[test]
    fn mending_ends_with_what_can_be_had(
        (local, remote) in (0u8..3, 0u8..3),
        kinds in prop::collection::vec(any_node(), 1..10),
        held in prop::collection::vec(any::<bool>(), 10),
    ) {
        let nodes: Vec<Node> = (1u8..).zip(&kinds).map(|(n, (region, kind, _))| {
            let presence = match kind {
                _ if n == 1 => Presence::Live,
                0 => Presence::Removed,
                1 => Presence::Away(GRACE * 2),
                2 => Presence::Away(GRACE / 2),
                _ => Presence::Live,
            };
            node(n, ["a", "b", "c"][usize::from(*region)], presence)
        }).collect();
        let policy = VolumePolicy {
            local_replicas: local, remote_replicas: remote, ..VolumePolicy::default()
        };
        let mesh = Mesh::new(nodes.clone(), GRACE);
        let mut replicas = vec![store(1)];
        replicas.extend(nodes.iter().zip(&held).skip(1).filter(|(_, h)| **h).map(|(n, _)| n.candidate.store));
        let mut voters: Vec<StoreId> = replicas.iter().copied().take(1).collect();
        let mut left = 40;
        loop {
            // Whoever lives and holds a copy has it whole by the next step.
            let whole: Vec<_> = replicas.iter().copied().filter(|s| mesh.lives(*s)).collect();
            let kept = Kept { master: store(1), policy: &policy, replicas: &replicas, whole: &whole, voters: &voters, contained: false, bytes: 0 };
            match mesh.mend(&kept) {
                None => break,
                Some((Repair::Replicas(next), _)) => {
                    prop_assert_eq!(next[0], store(1));
                    // No copy is given up that is whole, live and wanted.
                    let live = |list: &[StoreId]| list.iter().filter(|s| mesh.lives(**s)).count();
                    let wanted = usize::from(local) + usize::from(remote) + 1;
                    prop_assert!(live(&next) >= live(&replicas).min(wanted.min(live(&next))));
                    replicas = next;
                }
                Some((Repair::Voters(next), _)) => {
                    prop_assert!(next.contains(&store(1)) && next.len() % 2 == 1);
                    voters = next.to_vec();
                }
            }
            left -= 1;
            prop_assert!(left > 0, "it goes on and on: {:?} {:?}", replicas, voters);
        }
        let region = mesh.region(store(1)).cloned();
        let of = |home: bool, list: &dyn Fn(&Node) -> bool| nodes.iter().filter(|n| {
            list(n) && (Some(&n.candidate.region) == region.as_ref()) == home
        }).count();
        for (home, wanted) in [(true, usize::from(local) + 1), (false, usize::from(remote))] {
            let able = of(home, &|n| n.presence == Presence::Live);
            let have = of(home, &|n| replicas.contains(&n.candidate.store) && mesh.keeps(n.candidate.store, GRACE));
            prop_assert!(have >= wanted.min(able), "{home}: {have} of {wanted}, {able} could");
        }
    }
}

#[test]
fn a_node_that_the_map_does_not_know_yet_keeps_its_copy_and_vote() {
    let nodes = [live(1, "eu"), live(2, "eu")];
    assert_eq!(mend(&nodes, (1, 1), &[1, 2, 3], &[1, 2], &[1, 2, 3]), None);
    assert_eq!(mend(&nodes, (1, 0), &[1, 2], &[1, 2], &[1, 2, 3]), None);
}

/// Every change until the volume is at rest, if nodes 1 to `count` are live and `retired` is drained for removal.
fn retire(count: u8, retired: u8) -> Vec<Repair> {
    retire_beside(count, retired, Availability::Active)
}

/// The same if the last node has this mark.
fn retire_beside(count: u8, retired: u8, last: Availability) -> Vec<Repair> {
    let nodes: Vec<Node> = (1..=count).map(|n| live(n, "eu")).collect();
    let (mut mesh, limits) = (Mesh::new(nodes, GRACE), Limits::default());
    mesh.hosts[usize::from(count) - 1].availability = last;
    mesh.hosts[usize::from(retired) - 1].availability = Availability::Retired;
    let (policy, mut changes) =
        (VolumePolicy { remote_replicas: 0, ..VolumePolicy::default() }, Vec::new());
    let (mut replicas, mut voters) = (stores(&[1, 2]), stores(&[1, 2, 3]));
    loop {
        let next = |whole: &[StoreId]| {
            let (replicas, voters) = (&replicas[..], &voters[..]);
            let (master, policy) = (store(1), &policy);
            let kept = Kept { master, policy, replicas, whole, voters, contained: false, bytes: 0 };
            mesh.next_change(&kept, &limits)
        };
        if replicas.len() == 3 {
            assert_eq!(
                next(&stores(&[2])),
                None,
                "nothing is dropped before the new replica is whole"
            );
        }
        let Some((change, Due::Now)) = next(&replicas) else { return changes };
        match &change {
            Repair::Replicas(now) => replicas.clone_from(now),
            Repair::Voters(now) => voters = now.to_vec(),
        }
        changes.push(change);
    }
}

#[test]
fn a_node_that_is_drained_for_removal_loses_its_replica_and_vote_after_they_are_replaced() {
    let replicas = |list| Repair::Replicas(stores(list));
    let voters = |list| Repair::Voters(stores(list).into_iter().collect());
    assert_eq!(retire(4, 2), [replicas(&[1, 2, 3]), replicas(&[1, 3]), voters(&[1, 3, 4])]);
    assert_eq!(retire(4, 3), [voters(&[1, 2, 4])]);
    assert_eq!(retire_beside(4, 3, Availability::Cordoned), [voters(&[1, 2, 4])]);
    assert_eq!(retire(3, 3), [], "the third vote has no other place");
}

/// The node that gets the remote replica of a volume that has only its master, node 1.
fn remote_replica(mesh: &Mesh, limits: &Limits) -> Option<StoreId> {
    let policy = &VolumePolicy { local_replicas: 0, remote_replicas: 1, ..VolumePolicy::default() };
    let (master, replicas) = (store(1), &[store(1)]);
    let kept =
        Kept { master, policy, replicas, whole: &[], voters: replicas, contained: true, bytes: 0 };
    mesh.next_change(&kept, limits)?.0.added(replicas)
}

fn volume(number: u128) -> Limits {
    Limits { volume: Some(VolumeId::from_bytes(number.to_be_bytes())), ..Limits::default() }
}

/// Node 1 is in eu. Nodes 2 to 11 are in two other regions and have 20 replicas, but node 2 has 19.
fn eleven_nodes() -> Mesh {
    let others = (2..=11).map(|n| live(n, if n < 7 { "ap" } else { "us" }));
    let nodes = [live(1, "eu")].into_iter().chain(others).collect();
    let replicas = |it: &Candidate| 20 - usize::from(it.store == store(2));
    Mesh::with_hosts(nodes, GRACE, |it| Host { replicas: replicas(it), ..Host::unnamed(it) })
}

#[test]
fn one_master_spreads_its_new_replicas_evenly() {
    let mut mesh = eleven_nodes();
    for number in 0..100 {
        let chosen = remote_replica(&mesh, &volume(number)).expect("a node");
        mesh.count_replica(chosen);
    }
    let counts: Vec<usize> = mesh.hosts[1..].iter().map(|it| it.replicas).collect();
    assert!(counts.iter().all(|it| it.abs_diff(30) <= 2), "{counts:?}");
}

#[test]
fn masters_that_choose_at_the_same_time_do_not_all_take_the_emptiest_node() {
    let (mesh, mut added) = (eleven_nodes(), BTreeMap::<StoreId, usize>::new());
    for number in 0..100 {
        *added.entry(remote_replica(&mesh, &volume(number)).expect("a node")).or_default() += 1;
    }
    assert!(added.len() == 10 && added.values().all(|it| *it <= 30), "{added:?}");
}

#[test]
fn a_new_replica_goes_to_an_eligible_node_and_to_a_preferred_one_however_full() {
    let mut mesh = eleven_nodes();
    for host in &mut mesh.hosts[6..] {
        *host = labelled(host.clone(), "disk", "ssd");
    }
    mesh.hosts[6].availability = Availability::Cordoned;
    mesh.hosts[7].candidate.docker = false;
    mesh.hosts[8].candidate.witness = true;
    mesh.hosts[10].replicas = 1000;
    let rules = rules(serde_json::json!({
        "constraints": ["node.labels.disk == ssd"], "prefer": [format!("node.id == {}", store(11))],
    }));
    let mut limits = Limits { rules, ..volume(0) };
    assert_eq!(remote_replica(&mesh, &limits), Some(store(11)));
    limits.replacement = Some((store(3), store(7)));
    assert_eq!(remote_replica(&mesh, &limits), Some(store(11)), "node 7 is cordoned");
    mesh.hosts[10].availability = Availability::Drained;
    assert_eq!(remote_replica(&mesh, &limits), Some(store(10)));
}

#[test]
fn marks_and_labels_change_the_stamp_and_counts_of_replicas_do_not() {
    let stamp = |change: fn(Host) -> Host| {
        Mesh::with_hosts(vec![live(1, "eu")], GRACE, |it| change(Host::unnamed(it))).stamp()
    };
    assert_eq!(stamp(|it| Host { replicas: 5, ..it }), stamp(|it| it));
    assert_ne!(stamp(|it| Host { availability: Availability::Retired, ..it }), stamp(|it| it));
    assert_ne!(stamp(|it| labelled(it, "disk", "ssd")), stamp(|it| it));
}

#[test]
fn another_node_for_the_same_new_replica_does_not_restart_the_wait() {
    let is_like = |a, b| {
        Repair::Replicas(stores(a)).is_like(&Repair::Replicas(stores(b)), &stores(&[1, 2, 3]))
    };
    assert!(is_like(&[1, 2, 3, 4], &[1, 2, 3, 5]));
    assert!(!is_like(&[1, 2, 3, 4], &[1, 2]) && !is_like(&[1, 2], &[1, 3]));
}

#[test]
fn the_remote_replica_is_in_the_only_region_until_another_can_take_it() {
    let mut nodes = vec![live(1, "eu"), live(2, "eu"), live(3, "eu")];
    let next = |nodes: &[Node], replicas: &[u8], whole: &[u8]| {
        mend(nodes, (1, 1), replicas, whole, &[1, 2, 3])
    };
    assert_eq!(next(&nodes, &[1, 2], &[2]), copies(&[1, 2, 3], Due::Now));
    assert_eq!(next(&nodes, &[1, 2, 3], &[2, 3]), None);
    nodes.push(node(4, "us", Presence::Away(GRACE)));
    assert_eq!(next(&nodes, &[1, 2, 3], &[2, 3]), None, "it stays");
    assert_eq!(next(&nodes, &[1, 2, 4], &[2]), None, "an outage of a region moves nothing");
    nodes[3] = live(4, "us");
    assert_eq!(next(&nodes, &[1, 2, 3], &[2, 3]), copies(&[1, 2, 3, 4], Due::Now));
    assert_eq!(next(&nodes, &[1, 2, 3, 4], &[2, 3]), None, "the new one is not whole");
    assert_eq!(next(&nodes, &[1, 2, 3, 4], &[2, 3, 4]), copies(&[1, 2, 4], Due::Later));
}

#[test]
fn a_new_replica_avoids_the_nodes_of_the_other_members() {
    let mesh = Mesh::new((1..=4).map(|n| live(n, "eu")).collect(), GRACE);
    for number in 0..20 {
        let limits = Limits { siblings: stores(&[2, 4]), ..volume(number) };
        assert_eq!(remote_replica(&mesh, &limits), Some(store(3)));
    }
}
