//! The status from complete, partial and absent knowledge.

use std::time::Duration;

use flocker_api::Severity;
use flocker_base::{Head, ServiceId, VolumeId};
use flocker_gossip::model::{
    Birth, EngineKind, Failover, VolumeMount, VolumePolicy, VoterConfig, Voters,
};

use super::*;
use crate::rpc::ReplicaReport;

pub(super) const fn store(n: u8) -> StoreId {
    StoreId::from_bytes([n; 16])
}

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

pub(super) fn node(n: u8, region: &str, liveness: Liveness) -> NodeStatus {
    NodeStatus {
        store: store(n),
        name: name(&format!("{region}-{n}")),
        region: name(region),
        witness: false,
        availability: Default::default(),
        liveness,
        suspected_for_ms: None,
        control: None,
        data: None,
        http: None,
        version: None,
        storage: None,
        pool: None,
        is_self: n == 1,
        rtt_ms: None,
    }
}

fn head(seq: u64) -> Head {
    Head::new(Epoch::new(0, 2), seq)
}

fn instance(service: ServiceId) -> InstanceReport {
    InstanceReport {
        service,
        pid: 7,
        address: "127.0.0.1:9".parse().expect("an address"),
        epoch: Epoch::new(0, 2),
        ready: true,
        frozen: false,
        held: false,
        unhealthy: false,
    }
}

fn report(copy: CopyReport, instances: Vec<InstanceReport>) -> Report {
    Report { copies: vec![copy], instances, ..Report::default() }
}

pub(super) fn copy_of(volume: VolumeId, head: Head) -> CopyReport {
    CopyReport {
        volume,
        head: Some(head),
        lease: None,
        frozen: false,
        replicas: Vec::new(),
        branches: Vec::new(),
        needs_decision: None,
        snapshot_error: None,
        unsaved: None,
        damage: None,
        space: None,
        takeover: None,
    }
}

pub(super) fn sources() -> Sources {
    let volume = VolumeId::new(WallTime::from_millis(1), [1; 10]);
    let service = ServiceId::new(WallTime::from_millis(1), [2; 10]);
    let replicas = vec![store(2), store(1), store(3)];
    let voters: Voters = replicas.iter().copied().collect();
    let spec = VolumeSpec {
        id: volume,
        name: name("data"),
        policy: VolumePolicy::default(),
        birth: Birth { master: store(2), replicas: replicas.clone(), voters: voters.clone() },
    };
    let placement = Placement {
        volume,
        epoch: Epoch::new(0, 2),
        sequence: 1,
        holder: store(2),
        voters: VoterConfig::birth(voters),
        replicas,
        head: head(1),
        state: PlacementState::Active,
    };
    let copy = |head| copy_of(volume, head);
    let master = CopyReport {
        lease: Some((Epoch::new(0, 2), 2_500)),
        replicas: vec![
            ReplicaReport { store: store(1), acked: Some(head(9)), lag_ms: Some(5), error: None },
            ReplicaReport { store: store(3), acked: Some(head(7)), lag_ms: Some(900), error: None },
        ],
        ..copy(head(9))
    };
    Sources {
        me: store(1),
        at: WallTime::from_millis(10),
        cluster: ClusterId::from_bytes([7; 16]),
        nodes: vec![
            node(1, "eu", Liveness::Live),
            node(2, "eu", Liveness::Live),
            node(3, "us", Liveness::Live),
        ],
        volumes: vec![(spec, Some(placement))],
        trash: Vec::new(),
        services: vec![ServiceSpec {
            id: service,
            name: name("tally"),
            command: vec!["tally".into()],
            environment: BTreeMap::new(),
            volume: Some(VolumeMount { volume, path: "/data".into() }),
            health_path: None,
            stop_grace: Duration::from_secs(1),
            engine: EngineKind::Process,
            instances: 1,
            member: None,
            stopped: false,
            restarts: 0,
            secrets: Vec::new(),
        }],
        routes: Vec::new(),
        conflicts: Vec::new(),
        certificate: Vec::new(),
        reports: [
            (store(1), report(copy(head(9)), Vec::new())),
            (store(2), report(master, vec![instance(service)])),
            (store(3), report(copy(head(7)), Vec::new())),
        ]
        .into(),
        operations: Vec::new(),
    }
}

#[test]
fn a_healthy_mesh_needs_no_one() {
    let status = build(&sources());
    assert!(status.attention.is_empty(), "{:?}", status.attention);
    assert_eq!(status.oldest_fact_ms, Some(0));
    let volume = &status.volumes[0];
    assert_eq!(volume.master, Some(name("eu-2")));
    assert_eq!(volume.state, VolumeState::Active);
    assert!(volume.can_fail_over);
    let shown: Vec<_> =
        volume.replicas.iter().map(|r| (r.node.as_str(), r.lag_ms, r.acked)).collect();
    assert_eq!(
        shown,
        [("eu-2", Some(0), true), ("eu-1", Some(5), true), ("us-3", Some(900), false)]
    );
    assert_eq!(status.services[0].state, ServiceState::Running);
}

#[test]
fn what_was_not_reported_is_unknown_and_never_zero() {
    let mut sources = sources();
    sources.reports.remove(&store(2));
    let status = build(&sources);
    assert_eq!(status.oldest_fact_ms, None, "a node did not answer");
    let volume = &status.volumes[0];
    assert_eq!(volume.state, VolumeState::Unknown);
    assert_eq!(volume.lease_left_ms, None);
    assert!(volume.replicas.iter().skip(1).all(|r| r.lag_ms.is_none() && !r.acked));
    assert_eq!(status.services[0].state, ServiceState::Unknown);
    assert_eq!(status.services[0].pid, None);
}

#[test]
fn a_dead_master_is_an_election_and_a_branch_is_shown() {
    let mut sources = sources();
    sources.reports.remove(&store(2));
    sources.nodes[1].liveness = Liveness::Suspected;
    if let Some(report) = sources.reports.get_mut(&store(1)) {
        report.copies[0].branches.push(("tail-2".into(), head(9)));
    }
    let status = build(&sources);
    assert_eq!(status.volumes[0].state, VolumeState::Electing);
    assert_eq!(status.volumes[0].master, None);
    assert_eq!(status.volumes[0].branches[0].node, name("eu-1"));
    let texts: Vec<_> = status.attention.iter().map(|a| a.text.as_str()).collect();
    assert!(texts.iter().any(|t| t.contains("no master")), "{texts:?}");
    assert!(texts.iter().any(|t| t.contains("branch tail-2")), "{texts:?}");
    assert!(texts.iter().any(|t| t.contains("eu-2 is not responding")), "{texts:?}");
}

#[test]
fn copies_that_no_node_can_read_say_why_they_are_missing() {
    let mut sources = sources();
    for (node, kind) in sources.nodes.iter_mut().zip(["dir", "btrfs", "dir"]) {
        node.storage = Some(name(kind));
    }
    let (spec, placement) = &mut sources.volumes[0];
    spec.policy.local_replicas = 1;
    placement.as_mut().expect("placed").replicas = vec![store(2)];
    let text = |sources: &Sources| {
        let attention = build(sources).attention;
        attention.into_iter().map(|a| a.text).find(|text| text.contains("stores volumes on btrfs"))
    };
    assert!(text(&sources).is_some());
    sources.nodes[0].storage = Some(name("btrfs"));
    assert_eq!(text(&sources), None, "it is made there soon");
}

#[test]
fn a_copy_beyond_the_lag_limit_needs_a_person() {
    let mut sources = sources();
    let master = sources.reports.get_mut(&store(2)).expect("it reports");
    master.copies[0].replicas[1].lag_ms = Some(95_400);
    master.copies[0].replicas[1].error = Some("no room to write".to_owned());
    let status = build(&sources);
    let texts: Vec<_> = status.attention.iter().map(|a| a.text.as_str()).collect();
    let [text] = texts.as_slice() else { panic!("{texts:?}") };
    assert!(text.contains("us-3 is 1m 35s behind, more than its lag limit of 1m"), "{text}");
    assert!(text.ends_with("(no room to write)"), "{text}");
}

#[test]
fn a_slow_snapshot_of_an_old_master_is_reported_and_keeps_no_replica_from_taking_over() {
    let mut sources = sources();
    sources.volumes[0].0.policy.failover = Failover::InRegion;
    let master = sources.reports.get_mut(&store(2)).expect("it reports");
    master.copies[0].replicas[0].lag_ms = Some(95_400);
    let status = build(&sources);
    assert!(status.volumes[0].can_fail_over, "{:?}", status.volumes[0].why_not);
    let texts: Vec<_> = status.attention.iter().map(|a| a.text.as_str()).collect();
    let [text] = texts.as_slice() else { panic!("{texts:?}") };
    assert!(text.contains("eu-1 is 1m 35s behind"), "{text}");
    assert!(text.contains("the next snapshot is not finished"), "{text}");
}

#[test]
fn a_copy_that_its_own_node_does_not_have_is_not_current() {
    let mut sources = sources();
    sources.reports.insert(store(1), Report::default());
    let shown = |sources: &Sources| {
        let copy = &build(sources).volumes[0].replicas[1];
        (copy.node.clone(), copy.head, copy.lag_ms, copy.acked)
    };
    assert_eq!(shown(&sources), (name("eu-1"), None, None, false), "its master thinks it is");
    let partly = Report { more_after: Some(VolumeId::from_bytes([0; 16])), ..Report::default() };
    sources.reports.insert(store(1), partly);
    assert_eq!(shown(&sources), (name("eu-1"), Some(head(9)), Some(5), true), "not told yet");
}

#[test]
fn what_was_stopped_needs_nobody_and_what_stopped_does() {
    let mut sources = sources();
    sources.reports.get_mut(&store(2)).expect("it reports").instances.clear();
    let said = |sources: &Sources| {
        build(sources).attention.iter().any(|a| a.text.contains("tally is not running on any node"))
    };
    assert!(said(&sources));
    sources.services[0].stopped = true;
    assert!(!said(&sources));
}

#[test]
fn why_a_service_does_not_run_is_told_with_its_node() {
    let mut sources = sources();
    let (service, leader) = (sources.services[0].id, store(2));
    let report = sources.reports.get_mut(&leader).expect("it reports");
    report.instances.clear();
    report.failing.insert(service, "nobody has its image".to_owned());
    report.docker_lost = true;
    let said: Vec<_> = build(&sources).attention.into_iter().map(|it| it.text).collect();
    let node = sources.name(leader);
    let why = format!("service tally is not running on any node (on {node}: nobody has its image)");
    assert!(said.contains(&why), "{said:?}");
    let docker = format!("Docker on node {node} is not responding");
    assert!(said.iter().any(|text| text.starts_with(&docker)), "{said:?}");
}

#[test]
fn a_service_that_fails_its_health_check_is_shown_so_though_it_runs() {
    let mut sources = sources();
    sources.reports.get_mut(&store(2)).expect("it reports").instances[0].unhealthy = true;
    let status = build(&sources);
    assert_eq!(status.services[0].state, ServiceState::Unhealthy);
    let said = status.attention.iter().find(|it| it.text.contains("is unhealthy"));
    assert_eq!(said.map(|it| it.severity), Some(Severity::Warning), "{:?}", status.attention);
}

#[test]
fn a_full_disk_needs_a_person() {
    let mut sources = sources();
    sources.reports.get_mut(&store(1)).expect("it reports").disk_full = true;
    let status = build(&sources);
    let said: Vec<_> = status.attention.iter().filter(|a| a.text.contains("is full")).collect();
    assert_eq!(said.len(), 1, "{:?}", status.attention);
    assert_eq!(said[0].severity, Severity::Critical);
}

#[test]
fn a_node_whose_store_went_back_needs_a_person() {
    let mut sources = sources();
    let report = sources.reports.get_mut(&store(1)).expect("it reports");
    report.condemned = true;
    let status = build(&sources);
    let said = status.attention.iter().find(|a| a.text.contains("move the directory away"));
    assert_eq!(said.map(|a| a.severity), Some(Severity::Critical), "{:?}", status.attention);
}

#[test]
fn a_failed_pool_is_critical() {
    let mut sources = sources();
    let report = sources.reports.get_mut(&store(1)).expect("it reports");
    report.storage_trouble = Some("its volume disk is not writable: I/O error".to_owned());
    let status = build(&sources);
    let said = status.attention.iter().find(|entry| entry.text.contains("not writable"));
    assert_eq!(said.map(|entry| entry.severity), Some(Severity::Critical));
}

#[test]
fn a_pool_in_trouble_is_told_with_its_node() {
    let mut sources = sources();
    let report = sources.reports.get_mut(&store(1)).expect("it reports");
    report.storage_trouble = Some("the ZFS pool tank is DEGRADED".to_owned());
    let status = build(&sources);
    let said = status.attention.iter().find(|a| a.text.contains("tank is DEGRADED"));
    assert!(said.is_some_and(|a| a.text.starts_with("node ")), "{:?}", status.attention);
}

#[test]
fn a_volume_that_stays_in_its_region_says_when_nobody_there_could_take_over() {
    let mut sources = sources();
    let able = |sources: &Sources| build(sources).volumes[0].can_fail_over;
    assert!(able(&sources));
    sources.volumes[0].0.policy.failover = Failover::InRegion;
    let master = build(&sources).volumes[0].master.clone().expect("a master");
    let home = sources.nodes.iter().find(|n| n.name == master).expect("known").region.clone();
    let near = sources.nodes.iter().filter(|n| n.region == home && n.name != master).count();
    assert_eq!(able(&sources), near > 0);
    for node in sources.nodes.iter_mut().filter(|n| n.name != master) {
        node.region = name("elsewhere");
    }
    let volume = &build(&sources).volumes[0];
    assert!(!volume.can_fail_over);
    assert!(volume.why_not.as_ref().is_some_and(|why| why.contains("in-region")), "{volume:?}");
}

#[test]
fn the_loss_of_voters_says_that_failover_is_off() {
    let mut sources = sources();
    sources.nodes[0].liveness = Liveness::Suspected;
    let status = build(&sources);
    assert!(!status.volumes[0].can_fail_over);
    assert!(status.volumes[0].why_not.as_deref().is_some_and(|w| w.contains("voters")));
}

#[test]
fn a_copy_that_could_not_lead_is_no_reason_to_trust_in_a_failover() {
    let why = |sources: &Sources| build(sources).volumes[0].why_not.clone().unwrap_or_default();
    let mut behind = sources();
    let master = behind.reports.get_mut(&store(2)).expect("it reports");
    let copies = master.copies[0].replicas.iter_mut();
    copies.for_each(|copy| (copy.acked, copy.lag_ms) = (Some(head(7)), Some(95_000)));
    assert!(why(&behind).contains("lag limit of 1m"), "{}", why(&behind));
    let mut new = sources();
    for reporting in [1, 3] {
        new.reports.get_mut(&store(reporting)).expect("it reports").copies.clear();
    }
    let master = new.reports.get_mut(&store(2)).expect("it reports");
    master.copies[0].replicas.iter_mut().for_each(|copy| (copy.acked, copy.lag_ms) = (None, None));
    assert!(why(&new).contains("has not received its first snapshot yet"), "{}", why(&new));
}

#[test]
fn the_command_to_promote_is_one_that_is_followed() {
    let command = |dead: &[usize]| {
        let mut sources = sources();
        for node in dead {
            let store = sources.nodes[*node].store;
            sources.nodes[*node].liveness = Liveness::Suspected;
            sources.reports.remove(&store);
        }
        for report in sources.reports.values_mut() {
            report.copies[0].lease = None;
        }
        let told = build(&sources).attention;
        told.into_iter().find(|a| a.text.contains("no master")).and_then(|a| a.command)
    };
    let lost = command(&[0, 1]).expect("a command");
    assert_eq!(lost, "flocker volume promote data --node us-3 --force --gone eu-2", "its master");
    let alone = command(&[0, 2]).expect("a command");
    assert!(
        alone.starts_with("flocker volume promote data --node eu-2 --force --gone "),
        "{alone}"
    );
    assert!(!alone.ends_with("eu-2"), "it names a voter that is gone: {alone}");
}

#[test]
fn a_promotion_during_a_change_of_voters_needs_force_without_the_former_majority() {
    let mut sources = sources();
    sources.nodes[1].liveness = Liveness::Suspected;
    sources.reports.remove(&store(2));
    let placement = sources.volumes[0].1.as_mut().expect("a placement");
    placement.voters.joint = Some([store(2)].into_iter().collect());
    let command = "flocker volume promote data --node eu-1 --force --gone eu-2".to_owned();
    assert_eq!(failover::promotion(&sources, &build(&sources).volumes[0]), Some((command, true)));
}

#[test]
fn a_volume_that_left_the_trash_without_its_master_is_advised_a_usable_replica() {
    let mut sources = sources();
    sources.nodes[1].liveness = Liveness::Removed;
    sources.reports.remove(&store(2));
    sources.reports.get_mut(&store(1)).expect("it reports").condemned = true;
    sources.volumes[0].0.policy.failover = Failover::Manual;
    sources.volumes[0].1.as_mut().expect("a placement").state = PlacementState::Deleted;
    let commands =
        Vec::from_iter(build(&sources).attention.into_iter().filter_map(|it| it.command));
    assert!(commands.iter().any(|it| it.contains("promote data --node us-3")), "{commands:?}");
}

#[test]
fn only_the_newest_replica_is_advised_for_a_promotion() {
    let advice = |numbers: [Option<u64>; 2]| {
        let mut sources = sources();
        sources.nodes[1].liveness = Liveness::Suspected;
        sources.reports.remove(&store(2));
        sources.volumes[0].0.policy.failover = Failover::Manual;
        for (report, number) in sources.reports.values_mut().zip(numbers) {
            report.copies[0].head = number.map(head);
        }
        let (command, _) = failover::promotion(&sources, &build(&sources).volumes[0])?;
        command.strip_prefix("flocker volume promote data --node ").map(str::to_owned)
    };
    assert_eq!(advice([Some(2), Some(1)]).as_deref(), Some("eu-1"));
    assert_eq!(advice([Some(1), Some(2)]).as_deref(), Some("us-3"));
    assert_eq!(advice([None, Some(1)]).as_deref(), Some("us-3"));
    assert_eq!(advice([None, None]), None);
}

#[test]
fn a_service_without_a_volume_shows_its_instances_and_how_many_are_missing() {
    let mut sources = sources();
    let web = ServiceId::new(WallTime::from_millis(2), [9; 10]);
    let spec = ServiceSpec {
        id: web,
        name: name("web"),
        volume: None,
        instances: 3,
        ..sources.services[0].clone()
    };
    sources.services.push(spec);
    assert_eq!(build(&sources).services[1].state, ServiceState::Stopped);
    let starting = InstanceReport { ready: false, ..instance(web) };
    let on = |sources: &mut Sources, n, all: &[InstanceReport]| {
        sources.reports.get_mut(&store(n)).expect("a report").instances.extend_from_slice(all);
    };
    on(&mut sources, 1, &[instance(web), starting]);
    on(&mut sources, 3, &[instance(web)]);
    let status = build(&sources);
    let service = &status.services[1];
    assert_eq!((service.state, service.volume.as_ref()), (ServiceState::Starting, None));
    let shown: Vec<_> = service.instances.iter().map(|i| (i.node.as_str(), i.state)).collect();
    let (runs, starts) = (ServiceState::Running, ServiceState::Starting);
    assert_eq!(shown, [("eu-1", runs), ("eu-1", starts), ("us-3", runs)]);
    assert_eq!(status.attention.len(), 1);
    assert!(status.attention[0].text.contains("2/3 instances"), "{:?}", status.attention);
    on(&mut sources, 3, &[instance(web)]);
    let status = build(&sources);
    assert_eq!((status.services[1].state, status.attention.len()), (runs, 0));
}

fn problems(sources: &Sources) -> Vec<String> {
    build(sources).attention.into_iter().map(|it| it.text).collect()
}

#[test]
fn a_volume_that_should_fail_over_and_cannot_is_a_problem() {
    let mut sources = sources();
    for replica in [1, 3] {
        sources.reports.get_mut(&store(replica)).expect("it reports").disk_full = true;
    }
    let warning =
        "as a result, volume data cannot fail over: eu-1 has a full disk; us-3 has a full disk";
    assert!(!build(&sources).volumes[0].can_fail_over);
    assert!(problems(&sources).iter().any(|it| it == warning), "{:?}", problems(&sources));
    sources.volumes[0].0.policy.failover = Failover::Manual;
    assert!(!problems(&sources).iter().any(|it| it.contains("cannot fail over")), "by design");
}

#[test]
fn a_member_that_was_never_heard_from_is_missing() {
    let mut sources = sources();
    sources.nodes.push(node(4, "eu", Liveness::Unknown));
    let [text] = &problems(&sources)[..] else { panic!("{:?}", problems(&sources)) };
    assert!(text.starts_with("node eu-4 is missing"), "{text}");
}

#[test]
fn a_service_behind_a_broken_link_is_named() {
    let mut sources = sources();
    sources.reports.get_mut(&store(1)).expect("it reports").no_data_link.insert(store(2));
    let [entry] = &build(&sources).attention[..] else { panic!("{:?}", problems(&sources)) };
    assert_eq!(entry.severity, Severity::Critical);
    assert_eq!(
        entry.text,
        "node eu-1 cannot reach the data port of node eu-2, so it cannot forward requests to tally there"
    );
}

#[test]
fn a_failing_update_and_a_crash_loop_are_reported_with_their_reason() {
    let mut sources = sources();
    let service = sources.services[0].id;
    let report = sources.reports.get_mut(&store(2)).expect("it reports");
    report.failing.insert(service, "no image".to_owned());
    report.failing_updates.insert(service);
    assert_eq!(
        problems(&sources),
        [
            "the update of service tally is failing; the previous version still runs (on eu-2: no image)"
        ]
    );
    sources.reports.get_mut(&store(2)).expect("it reports").instances[0].ready = false;
    assert_eq!(problems(&sources), ["service tally is not ready (on eu-2: no image)"]);
}

#[test]
fn a_node_that_may_be_cut_off_is_never_told_to_force_first() {
    for viewer in [1, 2] {
        let mut sources = sources();
        sources.me = store(viewer);
        sources.reports.retain(|node, _| *node == store(viewer));
        sources.reports.values_mut().for_each(|report| report.copies[0].lease = None);
        for node in sources.nodes.iter_mut().filter(|node| node.store != store(viewer)) {
            node.liveness = Liveness::Suspected;
        }
        let first = build(&sources).attention.remove(1);
        assert!(first.text.contains("may be cut off"), "{}", first.text);
        assert_eq!(first.command.as_deref(), Some("flocker node ls"));
    }
}

#[test]
fn no_summary_quotes_a_check_or_a_hook() {
    let mut sources = sources();
    let report = sources.reports.get_mut(&store(2)).expect("it reports");
    report.instances[0].unhealthy = true;
    report.failing.insert(sources.services[0].id, "hunter2".to_owned());
    report.closed_links = Some("hunter2".to_owned());
    report.copies[0].snapshot_error = Some("hunter2".to_owned());
    report.copies[0].replicas[1].lag_ms = Some(95_400);
    report.copies[0].replicas[1].error = Some("hunter2".to_owned());
    let (_, found) = examine(&sources, Reported::new());
    assert_eq!(found.iter().filter(|finding| finding.text.contains("hunter2")).count(), 4);
    for group in causes::group(found) {
        assert!(
            !(group.summaries().concat() + &group.cause.summary).contains("hunter2"),
            "{group:?}"
        );
    }
}

#[test]
fn instances_are_not_missing_because_a_report_is_late() {
    let mut sources = sources();
    let service = ServiceSpec { instances: 2, ..sources.services[0].clone() };
    assert_eq!(instances::status(&sources, &service).state, ServiceState::Starting);
    sources.reports.remove(&store(3));
    assert_eq!(instances::status(&sources, &service).state, ServiceState::Unknown);
}

#[test]
fn a_volume_that_gains_its_first_other_voters_asks_for_no_node_back() {
    let mut sources = sources();
    let placement = sources.volumes[0].1.as_mut().unwrap();
    placement.voters.joint = Some([store(2)].into_iter().collect());
    let status = build(&sources);
    assert_eq!(status.volumes[0].why_not.as_deref(), Some("its new voters are being added"));
    assert!(status.attention.iter().all(|entry| !entry.text.contains("voters")), "{status:?}");
}

#[test]
fn a_third_node_is_advised_only_to_a_cluster_that_lacks_one() {
    let mut sources = sources();
    let placement = sources.volumes[0].1.as_mut().expect("a placement");
    placement.voters = VoterConfig::birth([store(2)]);
    let why = |sources: &Sources| build(sources).volumes[0].why_not.clone().expect("a reason");
    assert_eq!(why(&sources), "it has one voter, until its master has added others");
    sources.nodes.retain(|node| node.store != store(3));
    assert!(why(&sources).contains("needs a third node"));
}
