//! Screens, whole.

use flocker_api::{
    Attention, BranchStatus, Change, ClusterStatus, Envelope, InstanceStats, InstanceStatus,
    Liveness, NodeStatus, OperationStatus, ReplicaStatus, RouteStatus, ServiceState, ServiceStatus,
    Severity, Status, VolumeState, VolumeStatus,
};
use flocker_base::{ClusterId, Epoch, Head, Name, ServiceId, StoreId, VolumeId, WallTime};

use super::*;

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

fn node(id: u8, text: &str, region: &str) -> NodeStatus {
    NodeStatus {
        store: StoreId::from_bytes([id; 16]),
        name: name(text),
        region: name(region),
        witness: false,
        availability: Default::default(),
        liveness: Liveness::Live,
        suspected_for_ms: None,
        control: Some(([127, 0, 0, id], 4523).into()),
        data: Some(([127, 0, 0, id], 4524).into()),
        http: Some(([127, 0, 0, id], 8080).into()),
        version: Some("0.1.0".to_owned()),
        storage: Some(name("btrfs")),
        pool: None,
        is_self: false,
        rtt_ms: Some(1),
    }
}

fn volume() -> VolumeStatus {
    let replica = |text, seq, lag_ms, acked| ReplicaStatus {
        node: name(text),
        head: Some(Head::new(Epoch::new(0, 3), seq)),
        lag_ms,
        acked,
        space: None,
    };
    VolumeStatus {
        id: VolumeId::from_bytes([5; 16]),
        name: name("tally-data"),
        master: Some(name("eu-1")),
        epoch: Some(Epoch::new(0, 3)),
        state: VolumeState::Active,
        lease_left_ms: Some(2_150),
        snapshot_every_ms: 5_000,
        voters: vec![name("eu-1"), name("eu-2"), name("us-1")],
        replicas: vec![
            replica("eu-1", 41, Some(0), true),
            replica("eu-2", 41, Some(0), true),
            ReplicaStatus { head: None, ..replica("us-1", 0, None, false) },
        ],
        branches: vec![BranchStatus {
            name: "epoch-2-tail".to_owned(),
            node: name("eu-2"),
            head: Some(Head::new(Epoch::new(0, 2), 33)),
        }],
        snapshot_error: None,
        unsaved: None,
        can_fail_over: true,
        why_not: None,
    }
}

/// A mesh with one of everything, some of it unknown.
fn mesh() -> Status {
    let lost = NodeStatus {
        liveness: Liveness::Suspected,
        suspected_for_ms: Some(12_340),
        rtt_ms: None,
        http: None,
        version: None,
        storage: None,
        ..node(3, "us-1", "us")
    };
    Status {
        viewed_from: name("eu-1"),
        at: WallTime::from_millis(1_750_000_000_000),
        oldest_fact_ms: Some(400),
        cluster: ClusterStatus { id: ClusterId::from_bytes([0xab; 16]) },
        attention: vec![Attention {
            severity: Severity::Warning,
            text: "us-1 has not been heard of for 12 s".to_owned(),
            command: Some("flocker status".to_owned()),
        }],
        nodes: vec![
            NodeStatus { is_self: true, rtt_ms: None, ..node(1, "eu-1", "eu") },
            node(2, "eu-2", "eu"),
            lost,
        ],
        volumes: vec![volume()],
        services: vec![ServiceStatus {
            id: ServiceId::from_bytes([6; 16]),
            name: name("tally"),
            volume: Some(name("tally-data")),
            node: Some(name("eu-1")),
            state: ServiceState::Running,
            reason: None,
            address: Some(([127, 0, 0, 1], 40_001).into()),
            pid: Some(4711),
            epoch: Some(Epoch::new(0, 3)),
            wanted: None,
            instances: Vec::new(),
        }],
        routes: vec![RouteStatus {
            route: "http://tally.demo".to_owned(),
            service: name("tally"),
            node: None,
        }],
        trash: Vec::new(),
        operations: vec![OperationStatus {
            id: "1".to_owned(),
            text: "move tally to eu-2".to_owned(),
            step: "pre-copy".to_owned(),
            elapsed_ms: 61_000,
        }],
    }
}

#[test]
fn a_replica_is_not_current_while_a_server_has_unsaved_changes() {
    let shown = |age_ms, lag_ms| {
        let unsaved = Some(flocker_documents::UnsavedStatus { age_ms, error: None });
        let mut volume = VolumeStatus { unsaved, ..volume() };
        volume.replicas[1].acked = true;
        volume.replicas[1].lag_ms = Some(lag_ms);
        values::of_replica_in(&volume, &volume.replicas[1]).1
    };
    assert_eq!(shown(Some(40_000), 0), format!("saved {} ago", values::span(40_000)));
    assert!(shown(Some(40_000), 2_000).contains(" behind, saved "));
    assert_eq!(shown(None, 0), "last save unknown");
}

#[test]
fn the_mesh_at_a_glance() {
    let expected = "\
Cluster abababab as seen from eu-1 at 2025-06-15T15:06:40Z, data up to 400 ms old

Problems
  ◐ warning: us-1 has not been heard of for 12 s
      → flocker status

Region eu
  ● eu-1  live  this node  version 0.1.0  http 127.0.0.1:8080  storage btrfs
  ● eu-2  live  rtt 1 ms   version 0.1.0  http 127.0.0.2:8080  storage btrfs

Region us
  ◐ us-1  suspected for 12.3 s  rtt ?  version ?  http ?  storage ?

Volumes
  ● tally-data  active, master eu-1, epoch 3, lease expires in 2.1 s, fails over by itself: yes
      voters eu-1 eu-2 us-1
      ● eu-1  master   snapshot 3/41
      ● eu-2  current  snapshot 3/41
      ? us-1  lag ?    snapshot ?
      branch on eu-2: epoch-2-tail up to 2/33

Services
  ● tally  running  on eu-1  volume tally-data  epoch 3

Routes
  http://tally.demo  → tally  on ?

Operations
  move tally to eu-2: pre-copy, for 1 min 1 s

Next: flocker status
";
    assert_eq!(status(&mesh(), &Style::default()), expected);
}

#[test]
fn a_copy_is_not_current_while_the_next_snapshot_is_late() {
    let mut mesh = mesh();
    mesh.volumes[0].replicas[1].lag_ms = Some(61_000);
    let text = status(&mesh, &Style::default());
    assert!(text.contains("◐ eu-2  1 min 1 s behind"), "{text}");
}

#[test]
fn nothing_known_is_shown_as_unknown_and_never_as_nought() {
    let mut mesh = mesh();
    mesh.oldest_fact_ms = None;
    mesh.at = WallTime::from_millis(u64::MAX);
    let volume = &mut mesh.volumes[0];
    (volume.master, volume.epoch, volume.lease_left_ms) = (None, None, None);
    volume.state = VolumeState::Unknown;
    volume.can_fail_over = false;
    volume.why_not = Some("no copy has been heard of".to_owned());
    for replica in &mut volume.replicas {
        (replica.head, replica.lag_ms, replica.acked) = (None, None, false);
    }
    let service = &mut mesh.services[0];
    (service.node, service.epoch, service.pid, service.address) = (None, None, None, None);
    service.state = ServiceState::Unknown;
    let text = status(&mesh, &Style { wide: true, ..Style::default() });
    for line in [
        "Cluster abababab as seen from eu-1 at ?, some data of unknown age",
        "  ? tally-data  unknown, master ?, epoch ?, fails over by itself: no (no copy has been heard of)",
        "      ? eu-1  lag ?  snapshot ?",
    ] {
        assert!(text.lines().any(|found| found == line), "{line}\n{text}");
    }
    assert!(
        text.contains("? tally  unknown  on ?  volume tally-data  epoch ?  at ?  pid ?"),
        "{text}"
    );
    let table = services(&mesh.services, &Style::default());
    assert_eq!(
        table,
        "SERVICE  STATE      NODE  VOLUME      EPOCH\ntally    ? unknown  ?     tally-data  ?\n"
    );
}

#[test]
fn ascii_and_colour_change_symbols_only() {
    let plain = status(&mesh(), &Style::default());
    let ascii = status(&mesh(), &Style { ascii: true, ..Style::default() });
    assert!(ascii.is_ascii(), "{ascii}");
    assert!(ascii.contains("[+] tally  running  on eu-1"), "{ascii}");
    let mut coloured = status(&mesh(), &Style { colour: true, ..Style::default() });
    for code in ["\x1b[0m", "\x1b[1m", "\x1b[31m", "\x1b[32m", "\x1b[33m"] {
        coloured = coloured.replace(code, "");
    }
    assert_eq!(coloured, plain);
}

#[test]
fn lists_are_tables() {
    let mesh = mesh();
    assert_eq!(
        volumes(&mesh.volumes, &Style::default()),
        "\
VOLUME      STATE     MASTER  EPOCH  REPLICAS      FAILS OVER
tally-data  ● active  eu-1    3      eu-2 current  yes
                                     us-1 lag ?
"
    );
    assert!(volumes(&[], &Style::default()).contains("flocker deploy FILE"));
    assert!(services(&[], &Style::default()).contains("flocker deploy FILE"));
    let wide = services(&mesh.services, &Style { wide: true, ..Style::default() });
    assert!(wide.contains("127.0.0.1:40001  4711"), "{wide}");
}

#[test]
fn a_service_that_is_to_run_is_not_called_stopped() {
    use flocker_api::DownReason::{Restarting, Unknown, WaitingForImage};
    for (reason, word) in [
        (None, " stopped"),
        (Some(Unknown), " stopped"),
        (Some(Restarting), " restarting"),
        (Some(WaitingForImage), " waiting for image"),
    ] {
        let mut mesh = mesh();
        mesh.services[0].state = ServiceState::Stopped;
        mesh.services[0].reason = reason;
        let style = Style::default();
        let ps = projects::ps(&mesh.services, &Default::default(), &style);
        for text in [ps, services(&mesh.services, &style), status(&mesh, &style)] {
            assert!(text.contains(word), "{text}");
        }
    }
}

#[test]
fn a_service_in_many_places_shows_each() {
    let instance = |node, state, port| InstanceStatus {
        node: name(node),
        state,
        address: Some(([127, 0, 0, 1], port).into()),
        pid: Some(port.into()),
    };
    let runs = ServiceState::Running;
    let mut mesh = mesh();
    mesh.services.push(ServiceStatus {
        name: name("web"),
        volume: None,
        wanted: Some(4),
        instances: vec![
            instance("eu-1", runs, 1),
            instance("eu-1", runs, 2),
            instance("eu-2", ServiceState::Starting, 3),
            instance("us-1", runs, 4),
        ],
        ..mesh.services[0].clone()
    });
    mesh.routes[0].service = name("web");
    let text = status(&mesh, &Style::default());
    assert!(text.contains("● web    running  on eu-1 (2), us-1  4 desired"), "{text}");
    assert!(text.contains("→ web  on eu-1 (2), us-1"), "{text}");
    assert_eq!(
        services(&mesh.services[1..], &Style::default()),
        "\
SERVICE  STATE      NODE           VOLUME  EPOCH
web      ● running  eu-1           none    4 desired
                    eu-1
                    eu-2 starting
                    us-1
"
    );
    let wide = services(&mesh.services[1..], &Style { wide: true, ..Style::default() });
    assert!(wide.contains("127.0.0.1:4  4"), "{wide}");
}

#[test]
fn what_was_done_is_said_in_a_line() {
    let reply = DeployReply {
        changes: vec![
            Change {
                record: ChangedRecord::Volume,
                name: "v".to_owned(),
                change: ChangeKind::Created,
            },
            Change {
                record: ChangedRecord::Route,
                name: "http://x".to_owned(),
                change: ChangeKind::Unchanged,
            },
        ],
        warnings: Vec::new(),
    };
    assert_eq!(changes(&reply), "created    volume   v\nunchanged  route    http://x\n");
    assert_eq!(
        changes(&DeployReply { changes: Vec::new(), warnings: Vec::new() }),
        "nothing to change\n"
    );
    let report = MoveReport {
        service: name("tally"),
        from: name("eu-1"),
        to: name("eu-2"),
        epoch: Epoch::new(0, 4),
        pause_ms: 87,
        elapsed_ms: 2_310,
        containers: Vec::new(),
        notes: Vec::new(),
        ended: 0,
        cut: 0,
    };
    let text =
        "tally moved from eu-1 to eu-2 in 2.3 s (epoch 4); requests were held for at most 87 ms";
    assert_eq!(moved(&report), format!("{text}\n"));
    let report = MoveReport { ended: 2, ..report };
    let cut = moved(&MoveReport { cut: 1, ..report.clone() });
    assert!(cut.ends_with("2 connections were closed (1 aborted at the deadline)\n"), "{cut}");
    assert_eq!(moved(&report), format!("{text}; 2 connections were closed\n"));
}

#[test]
fn text_from_elsewhere_can_not_drive_the_terminal() {
    let mut mesh = mesh();
    mesh.attention[0].text = "a\x1b]0;evil\x07\nb\u{202e}c".to_owned();
    mesh.nodes[1].version = Some("\x1b[2J".to_owned());
    mesh.volumes[0].branches[0].name = "x\r\x08".to_owned();
    let text = status(&mesh, &Style::default());
    assert!(!text.chars().any(|c| c.is_control() && c != '\n'), "{text:?}");
    assert!(text.contains("a?]0;evil??b?c"), "{text}");
}

/// The document's form is a promise to programs: fields are added, never changed.
#[test]
fn the_status_document_keeps_its_form() {
    let text = serde_json::to_string_pretty(&Envelope::new(mesh())).expect("JSON");
    assert_eq!(text, include_str!("status.golden.json").trim_end());
    let back: Envelope<Status> = serde_json::from_str(&text).expect("reads");
    assert_eq!((back.schema.as_str(), back.body), ("flocker.status/1", mesh()));
    let newer = text.replace("\"running\"", "\"levitating\"").replacen('{', "{\"new\":1,", 1);
    let read: Envelope<Status> = serde_json::from_str(&newer).expect("newer agents are read");
    assert_eq!(read.body.services[0].state, ServiceState::Unknown);
}

#[test]
fn what_services_take_lines_up() {
    let one = |service, node, cpu_milli, memory_bytes, network: Option<u64>| InstanceStats {
        service: name(service),
        node: name(node),
        cpu_milli,
        memory_bytes,
        received_bytes_per_s: network,
        sent_bytes_per_s: network.map(|_| 0),
    };
    let all =
        [one("db", "eu-1", 1_234, 3 << 28, Some(2_048)), one("tally", "eu-2", 5, 1 << 20, None)];
    let expected = "\
SERVICE  NODE     CPU     MEMORY   RECEIVED   SENT
db       eu-1  123.4%  768.0 MiB  2.0 KiB/s  0 B/s
tally    eu-2    0.5%    1.0 MiB          -      -
";
    assert_eq!(stats(&all, &Style::default()), expected);
    assert_eq!(stats(&[], &Style::default()), "no running instances\n");
}

#[test]
fn the_summary_has_problems_regions_and_counts() {
    let expected = "\
Cluster abababab as seen from eu-1 at 2025-06-15T15:06:40Z, data up to 400 ms old

Problems
  ◐ warning: us-1 has not been heard of for 12 s
      → flocker status

Regions
  ○ us  0/1 nodes live  masters: 0  down: us-1
  ● eu  2/2 nodes live  masters: 1

Volumes   1 active
Services  1 running
Routes    1
Operation move tally to eu-2

Details: flocker status --all, --region REGION or --node NODE
";
    assert_eq!(summary(&mesh(), &Style::default(), 24), expected);
}

#[test]
fn the_summary_of_a_large_mesh_fits_and_begins_with_the_worst() {
    let mut large = mesh();
    large.nodes.extend((4..=100).map(|n| node(n, &format!("n{n}"), &format!("r{}", n % 40))));
    large.volumes = vec![volume(); 1000];
    large.attention = vec![large.attention[0].clone(); 300];
    let text = "the worst".to_owned();
    large.attention.push(Attention { severity: Severity::Critical, text, command: None });
    for rows in 16..100 {
        let shown = summary(&large, &Style::default(), rows);
        assert!(shown.lines().count() <= rows, "{rows}: {shown}");
        assert_eq!(shown.lines().nth(3), Some("  ○ critical: the worst"));
        for part in ["more problems", "more regions", "1000 active"] {
            assert!(shown.contains(part), "{rows}: {shown}");
        }
    }
}

#[test]
fn a_filter_keeps_what_is_on_its_nodes() {
    let counts = |node: Option<&str>, region: Option<&str>| {
        let it = only(mesh(), node.map(name).as_ref(), region.map(name).as_ref())?;
        Some([
            it.nodes.len(),
            it.volumes.len(),
            it.services.len(),
            it.routes.len(),
            it.attention.len(),
        ])
    };
    assert_eq!(counts(None, Some("eu")), Some([2, 1, 1, 1, 1]));
    assert_eq!(counts(Some("us-1"), None), Some([1, 1, 0, 0, 1]));
    assert_eq!(counts(Some("us-1"), Some("eu")), None);
}

#[test]
fn effects_stand_below_their_cause() {
    let mut mesh = mesh();
    let effect = Attention { text: "data has no master".to_owned(), ..mesh.attention[0].clone() };
    mesh.attention.extend(vec![effect.into_effect(); 100]);
    let expected =
        "for 12 s\n      → flocker status\n      - data has no master\n        → flocker status\n";
    for shown in [status(&mesh, &Style::default()), summary(&mesh, &Style::default(), 24)] {
        assert!(shown.contains(expected) && shown.matches("warning").count() == 1, "{shown}");
    }
}

#[test]
fn a_healthy_member_that_is_being_written_has_no_warning_mark() {
    let mut mesh = mesh();
    let volume = &mut mesh.volumes[0];
    (volume.can_fail_over, volume.why_not) =
        (false, Some(format!("db {}", VolumeStatus::OF_MEMBER)));
    volume.replicas[1].lag_ms = Some(4_000);
    let shown = status(&mesh, &Style::default());
    assert!(shown.contains("● tally-data") && shown.contains("● eu-2  4.0 s behind"), "{shown}");
    assert!(!summary(&mesh, &Style::default(), 24).contains("cannot fail over"));
}

#[test]
fn ps_and_routes_name_the_primary() {
    use flocker_protocol::session::{Definition, Inventory};

    let mut report = flocker_api::StatusReport::from(mesh());
    let service = &mut report.status.services[0];
    service.name = name("db-2");
    service.node = Some(name("us-9"));
    report.primaries.insert(name("tally"), name("db-2"));
    let shown = routes_of(&report, &Style::default());
    assert!(shown.contains("db-2 (primary)") && shown.contains("on us-9"), "{shown}");

    let mut inventory = Inventory::default();
    inventory
        .definitions
        .insert(name("db-2"), Definition { primary: true, ..Definition::default() });
    let shown = projects::ps(&report.status.services, &inventory, &Style::default());
    assert_eq!(shown.matches(", primary").count(), 1, "{shown}");
}

#[test]
fn the_overview_has_the_problems_and_then_a_line_for_each_service() {
    let expected = "\
Problems
  ◐ warning: us-1 has not been heard of for 12 s
      → flocker status

2 of 3 nodes are live.

SERVICE  STATE      NODE  URL                REPLICAS       BACKUP
tally    ● running  eu-1  http://tally.demo  ◐ 1 of 2 down  off

Operations
  move tally to eu-2: pre-copy, for 1 min 1 s

Nodes, volumes and routes: flocker status --all
";
    let backups = flocker_api::BackupStatus::default();
    assert_eq!(overview(&mesh().into(), Some(&backups), &Style::default()), expected);
}

#[test]
fn five_healthy_services_fit_in_twenty_lines() {
    let mut mesh = Status { attention: Vec::new(), operations: Vec::new(), ..mesh() };
    mesh.nodes.truncate(2);
    mesh.volumes[0].replicas.truncate(2);
    mesh.volumes[0].replicas[1].lag_ms = Some(4_000);
    mesh.services = vec![mesh.services[0].clone(); 5];
    let shown = overview(&mesh.into(), None, &Style::default());
    assert!(shown.starts_with("No problems. 2 of 2 nodes are live.\n"), "{shown}");
    assert_eq!(shown.matches("● 4.0 s behind  ? unknown").count(), 5, "{shown}");
    assert!(shown.lines().count() <= 20, "{shown}");
}

#[test]
fn a_replica_on_a_dead_node_is_not_green() {
    let mut mesh = mesh();
    mesh.nodes[1].liveness = Liveness::Suspected;
    let shown = status(&mesh, &Style::default());
    assert!(shown.contains("○ eu-2  current, node down"), "{shown}");
}

#[test]
fn a_published_port_is_shown_with_the_address_of_a_node() {
    let mut mesh = mesh();
    let route = |text: &str| RouteStatus { route: text.to_owned(), ..mesh.routes[0].clone() };
    mesh.routes = ["tcp://:5432", "tcp://:80", "http://a.test"].map(route).into();
    let found =
        Vec::from_iter(urls(&mesh.into(), &[name("tally")]).into_iter().map(|(_, url)| url));
    assert_eq!(found, ["http://a.test", "http://127.0.0.1", "tcp://127.0.0.1:5432"]);
}
