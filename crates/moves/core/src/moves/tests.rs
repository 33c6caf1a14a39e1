//! What a drain, a constraint and levelling move, and what they leave.

use flocker_model::RebalanceMode;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::testing::{GIB, host, labelled, rules, store};

/// Service `sNUMBER`, whose master is the first of these replicas.
pub(crate) fn unit(number: u16, replicas: &[u8]) -> Unit {
    Unit {
        volume: VolumeId::from_bytes(u128::from(number).to_be_bytes()),
        name: Name::new(format!("s{number}")).expect("a name"),
        has_services: true,
        master: store(replicas[0]),
        replicas: replicas.iter().copied().map(store).collect(),
        rules: PlacementRules::default(),
        container: false,
        set: None,
        pinned: false,
        home: None,
        avoid: BTreeSet::new(),
        project: None,
    }
}

fn drained(number: u8) -> Host {
    Host { availability: Availability::Drained, ..host(number, "eu") }
}

fn required(cluster: &mut Cluster, index: usize) -> Result<Option<StoreId>, String> {
    cluster.required(index).map(|it| it.map(|it| it.to))
}

#[test]
fn a_drain_prefers_a_replica_in_the_region_and_skips_other_drained_nodes() {
    let hosts = vec![drained(1), drained(2), host(3, "eu"), host(4, "eu"), host(5, "us")];
    let failed = Unit { avoid: [store(4)].into(), ..unit(2, &[1, 4]) };
    let units = vec![unit(0, &[1, 2, 4]), unit(1, &[1, 5]), failed, unit(3, &[3, 1])];
    let mut cluster = Cluster { hosts, units };
    let targets = [0, 1, 2, 3].map(|it| required(&mut cluster, it).expect("it has a place"));
    assert_eq!(targets, [Some(store(4)), Some(store(3)), Some(store(3)), None]);
}

#[test]
fn a_drain_counts_the_reservations_of_its_earlier_moves() {
    let large = |number| Unit {
        rules: rules(json!({"reserves": {"memory": 5 * GIB}})),
        ..unit(number, &[1])
    };
    let units = vec![large(0), large(1), Unit { pinned: true, ..unit(2, &[1]) }];
    let mut cluster = Cluster { hosts: vec![drained(1), host(2, "eu")], units };
    assert_eq!(required(&mut cluster, 0), Ok(Some(store(2))));
    let full = "n2 has 3072 MiB unreserved, and 5120 MiB are needed";
    assert_eq!(required(&mut cluster, 1), Err(full.to_owned()));
    assert_eq!(required(&mut cluster, 2), Err("it stores data in a host path".to_owned()));
}

#[test]
fn a_service_returns_once_its_home_is_active_and_a_cordon_moves_nothing() {
    let cordoned = |number| Host { availability: Availability::Cordoned, ..host(number, "eu") };
    let units = vec![Unit { home: Some(store(1)), ..unit(0, &[2, 1]) }];
    let mut cluster = Cluster { hosts: vec![cordoned(1), cordoned(2), host(3, "eu")], units };
    assert_eq!(required(&mut cluster, 0), Ok(None));
    cluster.hosts[0] = host(1, "eu");
    assert_eq!(required(&mut cluster, 0), Ok(Some(store(1))));
    assert_eq!(required(&mut cluster, 0), Ok(None));
}

#[test]
fn levelling_follows_preferences_and_never_undoes_them() {
    let fast = rules(json!({"prefer": ["node.labels.disk == ssd"]}));
    let units = (0..4).map(|it| Unit { rules: fast.clone(), ..unit(it, &[2]) }).collect();
    let hosts = vec![labelled(host(1, "eu"), "disk", "ssd"), host(2, "eu")];
    let mut cluster = Cluster { hosts, units };
    cluster.units[3].rules.rebalance = Some(RebalanceMode::Off);
    let moves = cluster.level();
    assert_eq!(moves.iter().map(|it| it.unit).collect::<Vec<_>>(), [0, 1, 2]);
    assert_eq!(moves[0].reason, "n1 matches 1 of its 1 preference(s) and n2 matches 0");
    assert_eq!(cluster.level(), []);
}

#[test]
fn a_node_that_came_back_gets_its_share_from_its_replicas() {
    let units =
        (0..300_u16).map(|it| unit(it, &[1 + u8::from(it % 2 == 0), 3 + u8::from(it < 100)]));
    let hosts = vec![host(1, "eu"), host(2, "eu"), host(3, "eu"), host(4, "us")];
    let moves = Cluster { hosts, units: units.collect() }.level();
    assert_eq!(moves.len(), 100);
    assert!(moves.iter().all(|it| it.to == store(3) && it.has_replica));
    assert_eq!(moves[0].reason, "n1 is master of 150 volumes with services, n3 of 0");
}

proptest! {
    #[test]
    fn levelling_ends_within_one_and_a_second_run_moves_nothing(
        masters in prop::collection::vec(1u8..=4, 0..60), nodes in 4u8..9,
    ) {
        let units = (0..).zip(&masters).map(|(number, master)| unit(number, &[*master])).collect();
        let mut cluster = Cluster { hosts: (1..=nodes).map(|it| host(it, "eu")).collect(), units };
        let moves = cluster.level();
        let loads = || cluster.hosts.iter().map(|it| it.candidate.load);
        prop_assert!(loads().max() <= loads().min().map(|it| it + 1));
        prop_assert!(moves.iter().all(|a| moves.iter().all(|b| a.to != b.from)), "a needless move");
        prop_assert_eq!(cluster.level(), []);
    }
}

#[test]
fn members_of_a_set_leave_drained_nodes_one_after_another() {
    let set = Name::new("db").ok();
    let member = |number, master| Unit { set: set.clone(), ..unit(number, &[master]) };
    let hosts = vec![drained(1), drained(2), host(3, "eu"), host(4, "eu")];
    let mut cluster = Cluster { hosts, units: vec![member(0, 1), member(1, 2), unit(2, &[2])] };
    assert_eq!([0, 1, 2].map(|it| cluster.goes_first(it).is_some()), [false, true, false]);
    let first = required(&mut cluster, 0);
    assert!(cluster.goes_first(1).is_none());
    assert_ne!(required(&mut cluster, 1), first);
}

/// Makes these units one project that is kept together.
pub(crate) fn join(units: &mut [Unit]) {
    let project = Arc::new(Colocation {
        replicas: units.iter().flat_map(|unit| unit.replicas.clone()).collect(),
        rules: crate::eligibility::combined(units.iter().map(|unit| &unit.rules)),
        ..Colocation::new(units[0].name.clone())
    });
    for unit in units {
        unit.project = Some(Arc::clone(&project));
    }
}

fn reserving(memory: u64, unit: Unit) -> Unit {
    Unit { rules: rules(json!({"reserves": {"memory": memory * GIB}})), ..unit }
}

#[test]
fn a_drain_takes_a_project_to_a_node_with_room_for_all_of_it() {
    let mut units = vec![reserving(3, unit(0, &[1, 2, 3])), reserving(3, unit(1, &[1, 2, 3]))];
    join(&mut units);
    let mut cluster = Cluster { hosts: vec![drained(1), host(2, "eu"), host(3, "eu")], units };
    cluster.hosts[1].reserved.memory = 4 * GIB;
    for index in 0..2 {
        assert_eq!(required(&mut cluster, index), Ok(Some(store(3))));
    }
}

#[test]
fn a_project_gathers_as_far_as_rules_and_room_allow() {
    let prefers = rules(json!({"prefer": ["node.hostname == n2"]}));
    let mut units = vec![
        Unit { pinned: true, ..unit(0, &[1]) },
        Unit { rules: prefers, ..unit(1, &[2]) },
        reserving(5, unit(2, &[3])),
        reserving(5, unit(3, &[4])),
    ];
    join(&mut units);
    let mut cluster = Cluster { hosts: (1..=4).map(|node| host(node, "eu")).collect(), units };
    for host in &mut cluster.hosts[2..] {
        host.reserved.memory = 5 * GIB;
    }
    let moves: Vec<_> = cluster.level().iter().map(|found| (found.unit, found.to)).collect();
    assert_eq!(moves, [(2, store(2))]);
    assert_eq!(cluster.level(), []);
}

proptest! {
    #[test]
    fn levelling_leaves_projects_whole_and_spread(
        masters in prop::collection::vec(1u8..=3, 1..30), size in 1usize..4,
    ) {
        let mut units: Vec<_> = (0..).zip(&masters).map(|(number, master)| unit(number, &[*master])).collect();
        units.chunks_mut(size).for_each(join);
        let mut cluster = Cluster { hosts: (1..=5).map(|node| host(node, "eu")).collect(), units };
        for found in cluster.level() {
            prop_assert_eq!((found.from, found.to), (store(masters[found.unit]), cluster.units[found.unit].master));
        }
        prop_assert!(cluster.units.chunks(size).all(|own| own.iter().all(|unit| unit.master == own[0].master)));
        let loads = || cluster.hosts.iter().map(|host| host.candidate.load);
        prop_assert!(loads().max() <= loads().min().map(|least| least + size));
        prop_assert_eq!(cluster.level(), []);
    }
}
