//! The decisions about an address of four nodes, of which the first three vote.

use flocker_placement::testing::store;

use super::Fitness::{Conflict, Cordoned, LastResort, Ready, Stopping, Unable};
use super::*;

fn added(fitness: [Fitness; 4]) -> Floating {
    let (lease, nodes) = (new_lease([0; 10]), [0, 1, 2, 3].map(store));
    let spec = Spec {
        lease,
        revision: 1,
        voters: [0, 1, 2].map(store).into(),
        region: Name::new("eu").unwrap(),
        nodes: Vec::new(),
        interface: None,
        command: None,
        credentials: None,
    };
    let reports = fitness.map(|fitness| Report { fitness, ..Report::new(lease) });
    let reports = nodes.into_iter().zip(reports).collect();
    Floating {
        address: [192, 0, 2, 9].into(),
        spec,
        reports,
        nodes: nodes.into(),
        live: nodes.into(),
    }
}

fn won(mut floating: Floating, node: StoreId, serves: bool) -> Floating {
    let epoch = floating.newest().map_or(Epoch::ZERO, |(epoch, ..)| epoch).next();
    let won = Some((epoch, floating.config()));
    let report = floating.reports.get_mut(&node).unwrap();
    (report.won, report.holds, report.serves) = (won, true, serves);
    floating
}

fn ranks(floating: &Floating, silent: bool) -> [Option<u32>; 3] {
    let lease = LeaseView {
        volume: floating.spec.lease,
        config: floating.config(),
        max_epoch_seen: Epoch::ZERO,
        held: None,
        grantee: floating.newest().map(|(epoch, node, _)| (node, epoch, true)),
        released: false,
        successor: None,
        silent,
        hint: None,
        campaigning: false,
    };
    [1, 2, 3].map(store).map(|me| floating.rank(me, floating.reports[&me].fitness, &lease))
}

#[test]
fn the_first_election_waits_for_every_node_that_may_have_the_address() {
    assert_eq!(ranks(&added([Unable, Ready, Ready, Ready]), false)[0], Some(0));
    let mut floating = added([Conflict, Ready, Ready, Ready]);
    assert_eq!(ranks(&floating, false), [None; 3]);
    floating.reports.remove(&store(0));
    floating.live.remove(&store(0));
    assert_eq!(ranks(&floating, false), [None; 3]);
}

#[test]
fn the_fittest_voter_campaigns_first_once_the_lease_has_ended() {
    for (fitness, expected) in [
        ([Ready; 4], [Some(0), Some(1), Some(6)]),
        ([Ready, LastResort, Cordoned, Unable], [Some(1), Some(0), None]),
        ([Ready, Stopping, Unable, Ready], [None, None, Some(0)]),
    ] {
        let mut floating = won(added(fitness), store(0), true);
        assert_eq!(ranks(&floating, false), [None; 3]);
        floating.live.remove(&store(0));
        assert_eq!(floating.holder(), None);
        assert_eq!(ranks(&floating, false)[..2], [None; 2]);
        assert_eq!(ranks(&floating, true), expected);
    }
}

#[test]
fn a_holder_that_can_serve_leaves_only_for_a_fitter_node() {
    for (own, other, expected) in [
        (Cordoned, Ready, false),
        (Fitness::Degraded, Ready, true),
        (LastResort, Fitness::Degraded, true),
        (LastResort, Cordoned, true),
        (LastResort, LastResort, false),
        (Stopping, LastResort, true),
        (Stopping, Stopping, false),
        (Unable, Unable, true),
    ] {
        let floating = added([Ready, other, Unable, Unable]);
        assert_eq!(floating.should_leave(store(0), own), expected, "{own:?} {other:?}");
    }
}

#[test]
fn a_handover_ends_when_the_successor_serves_without_the_old_holders_vote() {
    for (serves, votes_alone, expected) in
        [(false, false, true), (true, true, true), (true, false, false)]
    {
        let mut floating = added([Ready; 4]);
        if votes_alone {
            floating.spec.voters = [store(0)].into();
        }
        let floating = won(won(floating, store(0), true), store(1), serves);
        assert_eq!(floating.depends_on(store(0)), expected);
        assert!(!floating.depends_on(store(2)));
    }
}

#[test]
fn voters_are_local_and_an_outage_does_not_reduce_them() {
    let live =
        [(0, "eu"), (1, "us"), (2, "ap"), (3, "eu"), (4, "eu")].map(|(n, region)| Candidate {
            store: store(n),
            region: Name::new(region).unwrap(),
            zone: None,
            load: 0,
            storage: None,
            docker: true,
            witness: false,
        });
    let voters = |count: usize, total| wanted_voters(store(0), live[..count].to_vec(), total, &[]);
    assert_eq!(voters(5, 5), Some([0, 3, 4].map(store).into()));
    assert_eq!(voters(2, 5), None);
    assert_eq!(voters(2, 2), Some([store(0)].into()));
}

#[test]
fn the_node_with_the_most_routes_is_preferred_once_all_nodes_count_them() {
    let with_routes = |fitness, counts: [Option<usize>; 4]| {
        let mut floating = won(added(fitness), store(0), true);
        floating.reports.values_mut().zip(counts).for_each(|(it, count)| it.local_routes = count);
        floating
    };
    let counts = [1, 0, 2, 1].map(Some);
    let mut floating = with_routes([Ready; 4], counts);
    assert!(floating.prefers_another(store(0)));
    assert_eq!(ranks(&floating, true)[..2], [Some(1), Some(0)]);
    floating.spec.command = Some("reassign".to_owned());
    assert!(!floating.prefers_another(store(0)));

    assert!(!with_routes([Ready; 4], [2, 0, 2, 1].map(Some)).prefers_another(store(0)));
    assert!(!with_routes([Ready, Ready, Cordoned, Ready], counts).prefers_another(store(0)));
    let mixed = with_routes([Ready; 4], [Some(1), Some(0), Some(2), None]);
    assert!(!mixed.prefers_another(store(0)));
    assert_eq!(ranks(&mixed, true)[..2], [Some(0), Some(1)]);
}
