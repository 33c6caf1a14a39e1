//! Which messages follow from which problems.

use std::collections::BTreeMap;

use flocker_agent::diagnosis::status::causes::entries;
use flocker_backup::diagnosis;
use flocker_base::BootTime;
use flocker_notifications::alert::Alert;
use flocker_notifications::message::State::{self, Firing, Resolved};
use flocker_notifications::tracker::Tracker;
use serde_json::json;

use super::*;
use crate::agent::diagnosis::diagnose;
use crate::agent::wiring::testing::{DATABASE, eventually};
use crate::api::{BackupRepository, Operations as _};

/// A tracker with a receiver that confirms everything.
#[derive(Default)]
struct Watch {
    tracker: Tracker,
    told: BTreeMap<String, Alert>,
    now: BootTime,
    sent: Vec<Message>,
}

impl Watch {
    /// Takes steps of ten seconds, and returns what they have sent.
    fn see(&mut self, diagnosis: &Diagnosis, steps: u32) -> Vec<String> {
        let before = self.sent.len();
        for _ in 0..steps {
            self.now = BootTime::from_duration(self.now.since_boot() + Duration::from_secs(10));
            let told: Vec<_> = self.told.values().cloned().collect();
            for message in self.tracker.step(self.now, diagnosis, &told) {
                self.told.remove(&message.alert.id());
                self.told.extend(message.confirmed().map(|alert| (alert.id(), alert)));
                self.sent.push(message);
            }
        }
        self.sent[before..].iter().map(|sent| format!("{:?}: {}", sent.state, sent.text)).collect()
    }

    /// With the record that release 0.3 keeps of an open alert.
    fn upgraded(fault: &Value, text: &str) -> Self {
        let id = blake3::hash(fault.to_string().as_bytes()).to_hex()[..16].to_owned();
        let record =
            json!({"fault": fault, "severity": "warning", "text": text, "is_confirmed": true});
        Self { told: [(id, serde_json::from_value(record).unwrap())].into(), ..Self::default() }
    }

    /// A sign stands for ten seconds: `x` the service is down, `.` it runs, `?` it is unknown, `n` its
    /// node is down, `m` this node is in a minority. At `|` the turn to send has changed.
    /// `p` is planned downtime, and `l` a lagging replica on that node.
    fn play(mut self, timeline: &str) -> Vec<State> {
        for sign in timeline.chars() {
            let now = match sign {
                'x' => diagnosis(vec![crash()]),
                'n' => diagnosis(vec![crash().caused_by([down("n1").id]), down("n1")]),
                'p' => Diagnosis { planned: [crash().id].into(), ..diagnosis(vec![crash()]) },
                'l' => {
                    let id = Kind::ReplicaLagging.of_volume(&name("data"));
                    diagnosis(vec![Finding::warning(id, String::new()).caused_by([down("n1").id])])
                }
                'm' => minority(Vec::new()),
                '?' => Diagnosis { unknown: [name("db")].into(), ..Diagnosis::default() },
                '|' => {
                    self.tracker = self.tracker.for_next_turn();
                    continue;
                }
                _ => Diagnosis::default(),
            };
            self.see(&now, 1);
        }
        self.sent.iter().map(|message| message.state).collect()
    }
}

fn down(node: &str) -> Finding {
    Finding::warning(Kind::NodeDown.of_node(&name(node)), format!("node {node} is not responding"))
}

fn minority(mut others: Vec<Finding>) -> Diagnosis {
    let advice = Finding::warning(Kind::NoMajority.of_cluster(), "recover".to_owned());
    others.push(advice.caused_by([down("n1").id]));
    Diagnosis {
        problems: group([vec![down("n1"), down("n2"), crash()], others].concat()),
        unknown: ["n1", "n2", "db"].map(name).into(),
        in_minority: Some(name("n3")),
        ..Diagnosis::default()
    }
}

fn backups(volumes: &[&str]) -> Vec<Finding> {
    let failed = |volume: &&str| {
        let mut row = BackupRepository::default();
        row.volume = Some(name(volume));
        row.error = Some("hunter2".to_owned());
        row
    };
    diagnosis::failures(&Vec::from_iter(volumes.iter().map(failed)))
}

#[test]
fn a_problem_is_told_once_when_it_begins_and_once_when_it_ends() {
    for (timeline, expected) in [
        ("xx...xx...", &[][..]),
        // A service that moves away and back.
        ("x.x...", &[]),
        ("xxxxxx......", &[Firing, Resolved]),
        ("x.x.x.x..x..x", &[Firing]),
        ("xxx|xxxx|....|....", &[Firing, Resolved]),
        ("xxx??????xxx", &[Firing]),
        ("nnnnnnx......", &[Firing, Resolved]),
        ("xxxnnnnnn", &[Firing, Firing]),
        ("xxx...xxx", &[Firing, Resolved, Firing]),
    ] {
        assert_eq!(Watch::default().play(timeline), expected, "{timeline}");
    }
}

#[test]
fn planned_work_is_an_alert_only_if_it_is_stuck_or_leaves_its_problem_behind() {
    assert_eq!(Watch::default().play(&format!("{}x...", "p".repeat(50))), []);
    assert_eq!(Watch::default().play("pppppxx"), [Firing]);
    assert_eq!(Watch::default().play(&"p".repeat(61)), [Firing]);
}

#[test]
fn an_election_is_an_alert_once_it_outlasts_the_held_connections() {
    let electing = diagnosis(vec![Finding::warning(Kind::NoPrimary.of_item("db"), "none".into())]);
    let mut watch = Watch::default();
    assert!(watch.see(&electing, 4).is_empty());
    assert_eq!(watch.see(&electing, 1), ["Firing: none"]);
}

#[tokio::test]
async fn a_live_node_that_never_reports_is_an_alert() {
    let cluster = TestCluster::without_controllers(2).await;
    cluster.set_liveness(1, Liveness::Live);
    cluster.cut_off(1);
    let silent = Box::pin(diagnose(cluster.nodes[0].cx.shared())).await;
    let is_told = |steps| Watch::default().see(&silent, steps).concat().contains("does not report");
    assert_eq!([9, 61].map(is_told), [false, true]);
}

#[test]
fn a_returned_node_has_time_to_catch_up() {
    assert_eq!(Watch::default().play("nnllllll...."), [Firing, Resolved]);
    assert_eq!(Watch::default().play("nnllllllllll"), [Firing, Resolved, Firing]);
    assert_eq!(Watch::default().play("lll"), [Firing]);
}

#[test]
fn after_an_unconfirmed_message_the_receiver_is_told_what_is_true() {
    for (timeline, expected) in [("xxxxx", Firing), (".....", Resolved)] {
        let alert = Alert::new(&crash(), None);
        let watch = Watch { told: [(alert.id(), alert)].into(), ..Watch::default() };
        assert_eq!(watch.play(timeline), [expected]);
    }
}

#[test]
fn a_flapping_node_is_one_incident_or_two_if_it_seemed_to_have_recovered() {
    for (cycle, incidents) in [
        ("nn..", 1),
        ("nnxnx", 1),
        ("nnn|x....|", 1),
        ("mmn...", 1),
        ("nnn............", 2),
        ("nnn|............|", 2),
    ] {
        let timeline = cycle.repeat(8) + &".".repeat(31);
        assert_eq!(
            Watch::default().play(&timeline),
            [Firing, Resolved].repeat(incidents),
            "{cycle}"
        );
    }
}

#[test]
fn a_second_failing_backup_is_a_second_alert() {
    let mut watch = Watch::default();
    assert_eq!(watch.see(&diagnosis(backups(&["a"])), 9), ["Firing: the last backup failed for a"]);
    let both = diagnosis(backups(&["a", "b"]));
    assert_eq!(watch.see(&both, 9), ["Firing: the last backup failed for b"]);
    assert_eq!(
        watch.see(&diagnosis(backups(&["b"])), 9),
        ["Resolved: the last backup failed for a"]
    );
    let [shown] = &entries(&both.problems)[..] else { panic!("{both:?}") };
    assert_eq!(shown.entry.text, "the last backup failed for a, b: hunter2");
    assert_eq!(shown.subjects.len(), 2);
}

#[test]
fn a_minority_says_only_what_it_knows() {
    let mut watch = Watch::default();
    let [text] = &watch.see(&minority(Vec::new()), 30)[..] else { panic!("{:?}", watch.sent) };
    assert!(text.starts_with("Firing: node n3 cannot reach n1, n2, and has no majority"), "{text}");
    let full = Finding::critical(Kind::DiskFull.of_node(&name("n3")), "full".to_owned());
    assert_eq!(watch.see(&minority(vec![full]), 9), ["Firing: full"]);
    assert_eq!(watch.see(&minority(Vec::new()), 9), ["Resolved: full"]);
    let rejoined = diagnosis(vec![down("n2")]);
    assert!(watch.see(&rejoined, 3).is_empty(), "it may not have heard from n2 yet");
    assert_eq!(
        watch.see(&rejoined, 9),
        ["Firing: node n2 is not responding", "Resolved: a majority of the nodes is connected"]
    );
}

#[test]
fn a_node_that_could_not_send_while_cut_off_blames_nobody_afterwards() {
    let mut watch = Watch::default();
    watch.see(&minority(Vec::new()), 30);
    watch.told.clear();
    watch.sent.clear();
    assert_eq!(watch.play("nn........."), []);
}

#[test]
fn an_alert_of_release_0_3_is_not_repeated_and_ends_under_its_id_without_its_output() {
    let db = name("db");
    let found = |id, text: &str| vec![Finding::warning(id, text.to_owned())];
    for (fault, text, findings) in [
        (json!({"node-down": "n1"}), "node n1 is not responding", vec![down("n1")]),
        (json!({"service": "db"}), "service db is unhealthy (on n1: hunter2)", vec![crash()]),
        (
            json!({"other": "backups"}),
            "the last backup failed for a, b: hunter2",
            backups(&["a", "b"]),
        ),
        (
            json!({"other": "job db"}),
            "job db failed: hunter2",
            found(Kind::JobFailing.of_service(&db), ""),
        ),
        (
            json!({"other": "snapshots of db"}),
            "snapshots of volume db are failing: 'hunter2' failed",
            found(Kind::SnapshotsFailing.of_volume(&db), ""),
        ),
        (
            json!({"other": "volume db the replica on n1 is behind"}),
            "volume db: the replica on n1 is 2m behind, more",
            found(
                Kind::ReplicaLagging.of_volume(&db),
                "volume db: the replica on n1 is 3m 5s behind, more",
            ),
        ),
    ] {
        let mut watch = Watch::upgraded(&fault, text);
        assert!(watch.see(&diagnosis(findings), 30).is_empty(), "{fault}");
        let [end] = &watch.see(&Diagnosis::default(), 30)[..] else { panic!("{:?}", watch.sent) };
        assert!(watch.told.is_empty() && !end.contains("hunter2"), "{end}");
    }
    let mut watch =
        Watch::upgraded(&json!({"other": "backups"}), "the last backup failed for a: b");
    assert_eq!(
        watch.see(&diagnosis(backups(&["a", "b"])), 9),
        ["Firing: the last backup failed for b"]
    );
    assert_eq!(json!(Alert::new(&down("n1"), None))["fault"], json!({"node-down": "n1"}));
}

/// The documents that a node would send if what it sees now lasted.
async fn alerts(cx: &Arc<Context>) -> Vec<Value> {
    let mut watch = Watch::default();
    watch.see(&Box::pin(diagnose(Arc::clone(cx))).await, 9);
    let document = |message| {
        request_to("https://a.test", ReceiverKind::Webhook, message).body().parse().unwrap()
    };
    watch.sent.iter().map(document).collect()
}

#[tokio::test]
async fn a_node_that_reaches_no_peer_sends_one_alert() {
    let cluster = TestCluster::start(3).await;
    cluster.deploy(DATABASE).await;
    let master = cluster.master_of(cluster.nodes[0].volume("data").id).await.cx.me;
    let alone = cluster.nodes.iter().position(|node| node.cx.me != master).unwrap();
    cluster.isolate(alone).await;
    let sent = alerts(&cluster.nodes[alone].cx).await;
    let [alert] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!([&alert["kind"], &alert["severity"]], ["no-majority", "critical"]);
}

#[tokio::test]
async fn repeated_crashes_on_a_peer_are_an_alert_until_the_service_is_changed() {
    let cluster = TestCluster::start(3).await;
    cluster.deploy(DATABASE).await;
    let volume = cluster.nodes[0].volume("data").id;
    let master = cluster.master_of(volume).await;
    let peer = cluster.nodes.iter().find(|node| node.cx.me != master.cx.me).unwrap();
    let crashing = async || {
        alerts(&peer.cx).await.into_iter().find(|alert| alert["kind"] == "service-crashing")
    };
    let alert = eventually("the crashes are reported", async || {
        if master.cx.serves(volume).is_some() {
            master.engine.crash(master.service("db").id);
        }
        crashing().await
    })
    .await;
    assert_eq!(alert["subject"], json!({"service": "db"}));
    cluster.deploy(&DATABASE.replace("[serve]", "[serve, fixed]")).await;
    assert_eq!(crashing().await, None);
}

#[tokio::test]
async fn the_reason_for_a_failure_is_in_the_status_and_in_no_alert() {
    let cluster = TestCluster::start(1).await;
    let node = &cluster.nodes[0];
    node.engine.fail_next(crate::engine::fake::Operation::Start, 1000);
    cluster.deploy(DATABASE).await;
    eventually("status has the reason", async || {
        let problems = node.api.status_report().await.unwrap().problems;
        problems.into_iter().find(|problem| problem.entry.text.contains("told to fail"))
    })
    .await;
    let sent = json!(alerts(&node.cx).await).to_string();
    assert!(sent.contains("service-down") && !sent.contains("told to fail"), "{sent}");
}

#[tokio::test]
async fn a_peers_problems_are_the_same_before_and_after_its_upgrade() {
    let cluster = TestCluster::without_controllers(2).await;
    let peer = &cluster.nodes[1].cx;
    let mut seen = Vec::new();
    for version in [flocker_agent::node::capability::announcement(), "0.3.0+c7ff".to_owned()] {
        cluster.change_member(1, |member| member.facts.version = version);
        let problems = eventually("the peer reports in time", async || {
            peer.health.set_disk(Some("its volume disk is not writable".to_owned()));
            *locked(&peer.routing.ingress.acme_failures) =
                vec![("a.test".into(), "a.test (soon): refused".into())];
            let problems = cluster.nodes[0].api.status_report().await.unwrap().problems;
            problems
                .iter()
                .map(|problem| problem.kind)
                .eq([Kind::DiskFailed, Kind::CertificateOrder])
                .then_some(problems)
        });
        seen.push(problems.await);
    }
    assert_eq!(seen[0], seen[1]);
}

#[tokio::test]
async fn an_unreadable_value_is_an_alert() {
    let cluster = TestCluster::without_controllers(1).await;
    let cx = &cluster.nodes[0].cx;
    cx.map
        .edit_annotated(&[], &[Annotation::set("backup/settings".to_owned(), b"{".to_vec())])
        .unwrap();
    let sent = alerts(cx).await;
    assert!(sent.len() == 1 && sent[0]["kind"] == "unreadable", "{sent:?}");
}

#[test]
fn a_message_advises_no_blind_decision_and_its_end_repeats_no_advice() {
    let firing = |finding| Message::firing(&group(vec![finding])[0], None);
    let edit = Finding::warning(Kind::PendingEdit.of_item("1"), "waits".to_owned());
    let message = firing(edit.command("flocker pending drop 1".to_owned()));
    assert_eq!(message.command.as_deref(), Some("flocker pending ls"));
    let pool = Finding::warning(Kind::PoolLow.of_node(&name("a")), "grow it".to_owned());
    assert_eq!(firing(pool).alert.resolution(), "the pool of node a is no longer low on space");
}
