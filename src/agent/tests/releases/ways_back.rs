//! Rollbacks and clones give the code and the data that were there, and empty nothing in silence.

use std::time::Duration;

use flocker_agent::context::operation::{self, is_replacing_data};
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_gossip::map::{Edit, NodeChange};
use flocker_gossip::membership::Liveness;
use flocker_gossip::model::Removal;
use flocker_protocol::releases::{Rollback, RolledBack};
use flocker_protocol::restore_points::PointRequest;
use flocker_releases::deployment::{project_rollback, replacement};
use flocker_releases::restore_point::requests;
use flocker_releases_core::annotations::RESTORE_POINT;
use flocker_replicate::Retention;
use flocker_replicate::backend::memory::Operation;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::sleep;

mod whole;

use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{
    ApiError, CloneSource, Destination, DownRequest, ErrorCode, MoveRequest, Operations as _,
    ProblemKind, ProjectRequest, RollbackRequest, ServiceRequest, ServiceState, VolumeRequest,
};
use crate::engine::fake::{NEVER_READY, NO_SUCH_PROGRAM};
use crate::manifest::route::rules::Rules;
use crate::manifest::{SecretSource, SecretValue};

mod lost_masters;

/// Each service has this version, and mounts the volumes after its colon under their names.
fn file(version: &str, services: &[&str]) -> Value {
    let mut file = json!({"x-flocker": {"placement": "spread"}, "volumes": {}});
    for (service, volumes) in services.iter().map(|it| it.split_once(':').unwrap()) {
        let volumes = Vec::from_iter(volumes.split_terminator(','));
        let mounts = Vec::from_iter(volumes.iter().map(|volume| format!("{volume}:/{volume}")));
        file["services"][service] = json!({"image": "app", "expose": [1], "environment": {"V": version}, "volumes": mounts});
        for volume in volumes {
            file["volumes"][volume] = json!({"x-flocker": {"replicas": 2}});
        }
    }
    file
}

async fn release(cluster: &TestCluster, file: &Value) {
    let with_orphans = |request: &mut ProjectRequest| request.remove_orphans = true;
    cluster.try_up_as("test", &file.to_string(), with_orphans).await.unwrap();
}

async fn deploy(cluster: &TestCluster, version: &str, services: &[&str]) {
    release(cluster, &file(version, services)).await;
    cluster.settle().await;
}

async fn start(size: u8, services: &[&str]) -> TestCluster {
    let cluster = TestCluster::with_containers(size).await;
    deploy(&cluster, "1", services).await;
    cluster
}

fn version(cluster: &TestCluster, service: &str) -> String {
    cluster.nodes[0].service(service).environment["V"].clone()
}

async fn take_point(cluster: &TestCluster, point: &str) -> Result<(), ApiError> {
    let request = PointRequest::Create { project: name("test"), name: Some(point.to_owned()) };
    Box::pin(requests::run(&cluster.nodes[0].cx, request)).await.map(drop)
}

fn to(point: Option<&str>) -> Rollback {
    let point = point.map(str::to_owned);
    Rollback { project: name("test"), to: None, point, data: true, is_plan: false }
}

async fn roll_back(node: &TestNode, request: Rollback) -> Result<RolledBack, ApiError> {
    Box::pin(project_rollback::run(&node.cx, request, &mpsc::channel(1).0)).await
}

/// The fates of the volumes, as `--json` gives them.
fn fates(report: &RolledBack) -> String {
    let all = serde_json::to_value(report).unwrap()["volumes"].take();
    let fate = |it: &Value| format!("{} {}", it["volume"], it["fate"]).replace('"', "");
    Vec::from_iter(all.as_array().unwrap().iter().map(fate)).join(", ")
}

async fn end_job(cluster: &TestCluster, job: &str, code: i32) {
    let (host, instance) = cluster.running(job).await;
    host.engine.exit(instance.service, code);
}

async fn purge(cluster: &TestCluster, volume: &str) {
    let node = &cluster.nodes[0];
    let id = node.volume(volume).id;
    node.cx.map.edit([Edit::DeleteVolume(id)]).unwrap();
    cluster.converge().await;
}

async fn move_to(cluster: &TestCluster, service: &str, node: usize) {
    let target = &cluster.nodes[node];
    if cluster.running(service).await.0.cx.me != target.cx.me {
        let to = Destination::Node(target.cx.name.clone());
        let request = MoveRequest { service: name(service), to };
        target.api.move_service(request, mpsc::channel(64).0).await.unwrap();
    }
    cluster.settle().await;
}

#[tokio::test]
async fn a_point_after_a_failed_update_has_the_code_that_ran() {
    let all = ["db:data", "web:"];
    let cluster = start(1, &all).await;
    let mut broken = file("2", &all);
    broken["services"]["db"]["command"] = json!([NO_SUCH_PROGRAM]);
    // More attempts than the history has releases.
    for attempt in 0..12 {
        broken["services"]["web"]["environment"]["ATTEMPT"] = json!(attempt);
        release(&cluster, &broken).await;
        eventually("it is rolled back", async || (version(&cluster, "db") == "1").then_some(()))
            .await;
        cluster.settle().await;
    }
    take_point(&cluster, "working").await.unwrap();
    for next in 3..15 {
        deploy(&cluster, &next.to_string(), &all).await;
    }
    roll_back(&cluster.nodes[0], to(Some("working"))).await.unwrap();
    assert_eq!([version(&cluster, "db"), version(&cluster, "web")], ["1", "2"]);
}

#[tokio::test]
async fn a_point_after_a_failed_job_has_the_previous_job_or_none() {
    for previous in ["job", "old-job"] {
        let cluster = TestCluster::with_containers(1).await;
        let node = &cluster.nodes[0];
        for (version, job, code) in [("1", previous, 0), ("2", "job", 1)] {
            let mut file = file(version, &["db:data", "web:"]);
            file["services"][job] = json!({"image": "job", "environment": {"V": version}});
            file["services"]["web"]["depends_on"] =
                json!({job: {"condition": "service_completed_successfully"}});
            release(&cluster, &file).await;
            end_job(&cluster, job, code).await;
            let state = if code == 0 { ServiceState::Completed } else { ServiceState::Failed };
            cluster.until_state(job, state).await;
            cluster.until_state("web", ServiceState::Running).await;
        }
        take_point(&cluster, "serving").await.unwrap();
        let saved = flocker_backup::definitions::capture(&node.cx, None);
        let saved = saved.service_specs().map(|it| format!("{}={}", it.name, it.environment["V"]));
        let mut saved = Vec::from_iter(saved);
        saved.sort();
        let returning = roll_back(node, to(Some("serving")));
        if previous == "job" {
            assert_eq!(saved, ["db=2", "job=1", "web=1"]);
            tokio::join!(returning, end_job(&cluster, "job", 0)).0.unwrap();
            assert_eq!(version(&cluster, "job"), "1");
        } else {
            assert_eq!(saved, ["db=2", "web=1"]);
            returning.await.unwrap();
        }
        assert_eq!([version(&cluster, "db"), version(&cluster, "web")], ["2", "1"]);
    }
}

#[tokio::test]
async fn a_rollback_does_not_wait_for_a_service_that_had_never_been_ready() {
    let cluster = start(1, &["db:data"]).await;
    let mut next = file("1", &["db:data", "extra:"]);
    next["services"]["extra"]["command"] = json!([NEVER_READY]);
    release(&cluster, &next).await;
    take_point(&cluster, "partly").await.unwrap();
    let done = roll_back(&cluster.nodes[0], to(Some("partly"))).await.unwrap();
    assert!(done.warnings.iter().any(|it| it.contains("extra had not yet been ready")), "{done:?}");
}

#[tokio::test]
async fn a_point_of_an_earlier_version_says_that_it_assumes_its_release() {
    let cluster = start(1, &["db:data"]).await;
    let node = &cluster.nodes[0];
    take_point(&cluster, "old").await.unwrap();
    let (key, point) = RESTORE_POINT.all(&node.cx.map_view()).next().unwrap();
    let mut stored = serde_json::to_value(point).unwrap();
    stored.as_object_mut().unwrap().remove("ran");
    let change = RESTORE_POINT.set(&key, &serde_json::from_value(stored).unwrap());
    node.cx.map.edit_annotated(&[], &[change]).unwrap();
    deploy(&cluster, "2", &["db:data"]).await;
    let done = roll_back(node, to(Some("old"))).await.unwrap();
    assert_eq!(version(&cluster, "db"), "1");
    assert!(done.warnings[0].contains("assumes release 1"), "{done:?}");
}

#[tokio::test]
async fn the_last_release_is_the_last_one_whatever_it_has_changed() {
    let cluster = start(1, &["db:data"]).await;
    let node = &cluster.nodes[0];
    deploy(&cluster, "2", &["db:data"]).await;
    cluster.touch("db", "/data", "february");
    let mut setting = file("2", &["db:data"]);
    setting["volumes"]["data"]["x-flocker"]["snapshot-every"] = json!("2s");
    release(&cluster, &setting).await;
    cluster.touch("db", "/data", "march");
    roll_back(node, to(None)).await.unwrap();
    assert_eq!(version(&cluster, "db"), "2");
    assert_eq!(cluster.files("db", "/data"), ["february"]);

    deploy(&cluster, "3", &["db:data"]).await;
    cluster.touch("db", "/data", "migrated");
    roll_back(node, Rollback { data: false, ..to(None) }).await.unwrap();
    roll_back(node, to(None)).await.unwrap();
    assert_eq!(cluster.files("db", "/data"), ["february"], "the data follows the code");
    assert_eq!(roll_back(node, to(None)).await.unwrap_err().code, ErrorCode::NotFound);
    deploy(&cluster, "4", &["db:data"]).await;
    node.api
        .down(DownRequest { project: name("test"), volumes: false, purge: false })
        .await
        .unwrap();
    assert_eq!(roll_back(node, to(None)).await.unwrap_err().code, ErrorCode::NotFound);
}

#[tokio::test]
async fn volumes_that_were_added_since_keep_their_data_and_are_empty_in_a_clone() {
    let later = ["app:data,uploads", "search:index"];
    let cluster = start(1, &["app:data"]).await;
    let node = &cluster.nodes[0];
    cluster.touch("app", "/data", "old");
    take_point(&cluster, "first").await.unwrap();
    sleep(Duration::from_secs(2)).await;
    deploy(&cluster, "2", &later).await;
    let mounts = [("app", "/data"), ("app", "/uploads"), ("search", "/index")];
    mounts.iter().for_each(|(service, target)| cluster.touch(service, target, "new"));
    let files = |prefix: &str| {
        mounts
            .map(|(service, target)| cluster.files(&format!("{prefix}{service}"), target).join(" "))
    };

    let source = CloneSource::new(name("test"), Some("first".to_owned()));
    let text = file("2", &later).to_string();
    let cloned = cluster.try_up_as("copy", &text, |it| it.clone_from = Some(source)).await.unwrap();
    for volume in ["copy-index", "uploads"] {
        let fate = format!("volume {volume} is created empty");
        assert!(cloned.notes.iter().any(|it| it.contains(&fate)), "{cloned:?}");
    }
    cluster.settle().await;
    assert_eq!(files("copy-"), ["old", "", ""]);

    let planned = roll_back(node, Rollback { is_plan: true, ..to(Some("first")) }).await.unwrap();
    let done = roll_back(node, to(Some("first"))).await.unwrap();
    deploy(&cluster, "2", &later).await;
    assert_eq!(files(""), ["old", "new", "new"]);
    assert_eq!(fates(&planned), "data set-back, uploads kept, index kept");
    assert_eq!(fates(&done), fates(&planned));
}

#[tokio::test]
async fn a_removed_volume_does_not_void_a_point() {
    let cluster = start(1, &["app:data", "cache:cache"]).await;
    let node = &cluster.nodes[0];
    take_point(&cluster, "mounted").await.unwrap();
    deploy(&cluster, "2", &["app:data"]).await;
    cluster.touch("app", "/data", "paid");
    deploy(&cluster, "3", &["app:data"]).await;
    cluster.touch("app", "/data", "damaged");
    purge(&cluster, "cache").await;
    let done = roll_back(node, to(None)).await.unwrap();
    assert_eq!(cluster.files("app", "/data"), ["paid"]);
    assert_eq!(fates(&done), "cache missing, data set-back");

    let done = roll_back(node, to(Some("mounted"))).await.unwrap();
    assert!(done.warnings[0].contains("service cache does not return"), "{done:?}");
    assert_eq!((version(&cluster, "app"), cluster.files("app", "/data")), ("1".into(), vec![]));
}

#[tokio::test]
async fn a_repeated_rollback_keeps_the_undo_point_of_its_first_attempt() {
    let all = ["db:rows", "web:uploads"];
    let cluster = start(3, &all).await;
    let node = &cluster.nodes[0];
    move_to(&cluster, "db", 1).await;
    move_to(&cluster, "web", 2).await;
    let without_failover = |version: &str| {
        let mut file = file(version, &all);
        file["volumes"]["uploads"]["x-flocker"]["failover"] = json!("manual");
        file
    };
    release(&cluster, &without_failover("2")).await;
    cluster.settle().await;
    let mounts = [("db", "/rows"), ("web", "/uploads")];
    mounts.iter().for_each(|(service, target)| cluster.touch(service, target, "new"));
    let cut = async {
        let held = cluster.nodes[1].hold_at(Operation::Rollback, || true).await;
        cluster.cut_off(2);
        drop(held);
        cluster.isolate(2).await;
    };
    let began = tokio::time::Instant::now();
    let error = tokio::join!(roll_back(node, to(None)), cut).0.unwrap_err();
    assert!(began.elapsed() < Duration::from_secs(45), "it waits for a failover that cannot come");
    assert!(error.hint.contains("to continue: flocker rollback --all"), "{error:?}");
    cluster.heal().await;
    assert_eq!(take_point(&cluster, "mixture").await.unwrap_err().code, ErrorCode::Busy);
    let backup = flocker_backup::point::admit(&node.cx, &name("test")).await;
    assert_eq!(backup.unwrap_err().code, ErrorCode::Busy);
    release(&cluster, &without_failover("3")).await;
    let problems = node.api.status_report().await.unwrap().problems.into_iter();
    let mut commands = problems.filter_map(|problem| problem.entry.command);
    let advice = commands.find(|command| command.starts_with("flocker rollback --all")).unwrap();
    let point = advice.split(' ').rev().nth(1);

    let done =
        eventually("it can be repeated", async || roll_back(node, to(point)).await.ok()).await;
    roll_back(node, to(done.kept.as_deref())).await.unwrap();
    assert_eq!(mounts.map(|(service, target)| cluster.files(service, target)), [["new"]; 2]);
    take_point(&cluster, "whole").await.unwrap();
}

#[tokio::test]
async fn status_names_the_services_that_a_failed_rollback_has_left_stopped() {
    let cluster = start(1, &["db:data"]).await;
    let node = &cluster.nodes[0];
    let advice = async || {
        let problems = node.api.status_report().await.unwrap().problems.into_iter();
        let commands = problems.filter_map(|problem| problem.entry.command);
        Vec::from_iter(commands.filter(|command| command.starts_with("flocker service start")))
    };
    replacement::stop(&node.cx, &name("test"), &mpsc::channel(1).0).await.unwrap();
    release(&cluster, &file("2", &["db:data"])).await;
    assert_eq!(advice().await, ["flocker service start /db"]);
    for request in [
        ServiceRequest::Start { service: name("db") },
        ServiceRequest::Stop { service: name("db") },
    ] {
        node.api.service(request, mpsc::channel(1).0).await.unwrap();
        assert_eq!(advice().await, [""; 0]);
    }
}

/// A cluster whose volume has been written to since the restore point `first`.
async fn start_with_old_point() -> TestCluster {
    let cluster = start(1, &["db:data"]).await;
    take_point(&cluster, "first").await.unwrap();
    cluster.touch("db", "/data", "later");
    take_point(&cluster, "second").await.unwrap();
    cluster
}

/// Leaves only the newest snapshot, as a full disk does.
fn remove_old_snapshots(node: &TestNode) {
    assert_ne!(node.cx.backend.prune(node.volume("data").id, &Retention::newest(1)).unwrap(), 0);
}

#[tokio::test]
async fn a_rollback_stops_nothing_if_its_snapshots_are_removed_while_it_waits() {
    let cluster = start_with_old_point().await;
    let node = &cluster.nodes[0];
    let subject = Subject::Project(name("test"));
    let other = operation::begin(&node.cx, subject, Kind::Edit, "").await.unwrap();
    let lose = async {
        sleep(Duration::from_secs(1)).await;
        remove_old_snapshots(node);
        other.end(Ok(())).await.unwrap();
    };
    let error = tokio::join!(roll_back(node, to(Some("first"))), lose).0.unwrap_err();
    assert_eq!(error.code, ErrorCode::NotFound, "{error}");
    assert!(!node.service("db").stopped);
}

#[tokio::test]
async fn a_rollback_whose_snapshots_are_removed_after_its_stop_advises_the_way_back() {
    let cluster = start_with_old_point().await;
    let node = &cluster.nodes[0];
    let lose = async {
        while !node.service("db").stopped {
            sleep(Duration::from_millis(1)).await;
        }
        remove_old_snapshots(node);
    };
    let error = tokio::join!(roll_back(node, to(Some("first"))), lose).0.unwrap_err();
    let problems = node.api.status_report().await.unwrap().problems;
    let found = problems.into_iter().find(|it| it.kind == ProblemKind::OperationInterrupted);
    let advice = found.unwrap().entry.command.unwrap();
    assert!(error.hint.ends_with(&advice), "{error:?}");
    roll_back(node, to(advice.split(' ').rev().nth(1))).await.unwrap();
    cluster.until_state("db", ServiceState::Running).await;
    assert_eq!(cluster.files("db", "/data"), ["later"]);
}

#[tokio::test]
async fn a_repeated_rollback_whose_snapshots_are_gone_advises_the_way_back() {
    let cluster = start_with_old_point().await;
    let node = &cluster.nodes[0];
    let project = name("test");
    let subject = Subject::Project(project.clone());
    let command = to(Some("first")).command();
    let first = operation::begin(&node.cx, subject, Kind::Rollback, command).await.unwrap();
    replacement::stop(&node.cx, &project, &mpsc::channel(1).0).await.unwrap();
    let undo = replacement::keep_undo_point(&node.cx, &first, &project).await.unwrap();
    drop(first);
    remove_old_snapshots(node);

    let error = roll_back(node, to(Some("first"))).await.unwrap_err();
    let way_back = to(Some(&undo.name));
    assert!(error.hint.ends_with(&way_back.command()), "{error:?}");
    roll_back(node, way_back).await.unwrap();
    cluster.until_state("db", ServiceState::Running).await;
    assert_eq!(cluster.files("db", "/data"), ["later"]);
}

#[tokio::test]
async fn a_rollback_that_an_agent_has_finished_keeps_its_undo_point_when_it_is_repeated() {
    let cluster = start(1, &["db:data"]).await;
    let node = &cluster.nodes[0];
    take_point(&cluster, "first").await.unwrap();
    deploy(&cluster, "2", &["db:data"]).await;
    let is_stopped = async {
        while !node.service("db").stopped {
            sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        done = roll_back(node, to(Some("first"))) => panic!("it has ended with {done:?}"),
        () = is_stopped => {}
    }
    eventually("it is resumed", async || (version(&cluster, "db") == "1").then_some(())).await;
    cluster.settle().await;
    cluster.touch("db", "/data", "between");
    let done = roll_back(node, to(Some("first"))).await.unwrap();
    roll_back(node, to(done.kept.as_deref())).await.unwrap();
    assert_eq!(version(&cluster, "db"), "2");
    let warning = done.warnings.iter().find(|it| it.contains("only the repetition")).unwrap();
    roll_back(node, to(warning.split(' ').rev().nth(1))).await.unwrap();
    assert_eq!(version(&cluster, "db"), "1");
    assert_eq!(cluster.files("db", "/data"), ["between"]);
}

#[tokio::test]
async fn the_data_from_before_a_release_has_what_was_saved_on_exit() {
    let cluster = start(1, &["store:dump", "cache:cache", "db:rows"]).await;
    let node = &cluster.nodes[0];
    let saves = |service: &str, target: &str, file: &str| {
        node.engine
            .save_on_exit(node.service(service).id, cluster.mounts(service)[target].join(file));
    };
    let mounts = [("store", "/dump"), ("cache", "/cache"), ("db", "/rows")];
    mounts.iter().for_each(|(service, target)| saves(service, target, "saved"));
    // The database writes between the point and its stop, which other volumes would not match.
    let rows = cluster.mounts("db")["/rows"].clone();
    let write = async {
        while flocker_releases_core::restore_points::all(&node.cx.map_view(), &name("test"))
            .is_empty()
        {
            node.cx.map.watch().changed().await.unwrap();
        }
        std::fs::File::create_new(rows.join("later")).unwrap();
    };
    tokio::join!(write, deploy(&cluster, "2", &["store:dump", "db:rows"]));
    saves("store", "/dump", "saved-by-the-new-version");
    roll_back(node, to(None)).await.unwrap();
    let found = mounts.map(|(service, target)| cluster.files(service, target).join(" "));
    assert_eq!(found, ["saved", "saved", ""]);
}

#[tokio::test]
async fn a_rollback_says_that_a_shared_volume_is_from_after_an_exit() {
    for (services, is_said) in [(["store:dump", "app:dump"], true), (["store:dump", "app:"], false)]
    {
        let cluster = start(1, &services).await;
        let node = &cluster.nodes[0];
        let file = cluster.mounts("store")["/dump"].join("saved");
        node.engine.save_on_exit(node.service("store").id, file);
        deploy(&cluster, "2", &services).await;
        let warnings = roll_back(node, to(None)).await.unwrap().warnings.join("\n");
        assert_eq!(cluster.files("store", "/dump"), ["saved"]);
        assert_eq!(warnings.contains("not from one instant"), is_said, "{warnings}");
    }
}

#[tokio::test]
async fn the_data_rollback_of_a_service_waits_for_a_replica_and_can_be_repeated() {
    let cluster = start(2, &["db:data"]).await;
    let node = &cluster.nodes[0];
    move_to(&cluster, "db", 0).await;
    deploy(&cluster, "2", &["db:data"]).await;
    cluster.touch("db", "/data", "migrated");
    sleep(Duration::from_secs(10)).await;
    let data = node.volume("data").id;
    let request = || RollbackRequest { service: name("db"), to: None, data: true };
    let cut = async {
        while !node.service("db").stopped {
            sleep(Duration::from_millis(1)).await;
        }
        cluster.set_liveness(1, Liveness::Live);
        cluster.cut_off(1);
    };
    let (first, ()) = tokio::join!(node.api.rollback(request(), mpsc::channel(1).0), cut);
    assert!(first.unwrap_err().hint.contains("flocker rollback /db --to 1 --data"));
    assert!(node.service("db").stopped);
    let volumes = [data];
    let project = name("test");
    let point = flocker_releases::restore_point::take(
        &node.cx,
        &project,
        &volumes,
        Default::default(),
        "me",
    );
    assert!(point.await.unwrap().reason().unwrap().contains("half done"));
    assert!(!is_replacing_data(&node.cx, &Subject::Project(name("test"))));

    cluster.heal().await;
    cluster.master_of(data).await;
    node.api.rollback(request(), mpsc::channel(1).0).await.unwrap();
    assert!(!node.service("db").stopped);
    assert_eq!((version(&cluster, "db"), cluster.files("db", "/data")), ("1".into(), vec![]));
}

#[tokio::test]
async fn the_data_rollback_of_a_service_is_not_forgotten_with_its_record() {
    let cluster = start(2, &["db:data"]).await;
    let node = &cluster.nodes[0];
    move_to(&cluster, "db", 0).await;
    deploy(&cluster, "2", &["db:data"]).await;
    sleep(Duration::from_secs(10)).await;
    let request = || RollbackRequest { service: name("db"), to: Some(1), data: true };
    let cut = async {
        while !node.service("db").stopped {
            sleep(Duration::from_millis(1)).await;
        }
        cluster.set_liveness(1, Liveness::Live);
        cluster.cut_off(1);
    };
    tokio::join!(node.api.rollback(request(), mpsc::channel(1).0), cut).0.unwrap_err();
    cluster.heal().await;
    cluster.master_of(node.volume("data").id).await;
    release(&cluster, &file("1", &["db:data", "web:"])).await;
    let problems = node.api.status_report().await.unwrap().problems;
    let is_named = problems.iter().any(|it| it.entry.text.contains("has left service db stopped"));
    assert!(is_named, "{problems:?}");
    node.api.rollback(request(), mpsc::channel(1).0).await.unwrap();
    assert!(!node.service("db").stopped);
}

#[tokio::test]
async fn a_rollback_is_a_repetition_only_until_its_success_has_been_reported() {
    let cluster = start(1, &["db:data"]).await;
    let node = &cluster.nodes[0];
    take_point(&cluster, "first").await.unwrap();
    let undo = async || roll_back(node, to(Some("first"))).await.unwrap().kept.unwrap();
    let first = undo().await;
    assert_eq!([undo().await, undo().await], [first.clone(), first.clone()]);
    replacement::note_reported(&node.cx, &name("test")).await;
    assert_ne!(undo().await, first);
}

#[tokio::test]
async fn a_failed_update_is_rolled_back_although_route_rules_exceed_the_size_of_the_history() {
    let cluster = TestCluster::with_containers(1).await;
    let redirect = |n| json!({"url": format!("http://shop.test/old/{n}"), "redirect": "/new"});
    let mut file = file("1", &["db:data"]);
    file["services"]["db"]["x-flocker"] = json!({"routes": Vec::from_iter((0..280).map(redirect))});
    release(&cluster, &file).await;
    cluster.settle().await;
    let rules = cluster.nodes[0].service("db").options().label(Rules::LABEL).unwrap().to_owned();
    assert!(json!(rules).to_string().len() > 20 << 10, "{}", rules.len());
    file["services"]["db"]["command"] = json!([NO_SUCH_PROGRAM]);
    file["services"]["db"]["environment"]["V"] = json!("2");
    release(&cluster, &file).await;
    eventually("it is rolled back", async || (version(&cluster, "db") == "1").then_some(())).await;
    assert_eq!(cluster.nodes[0].service("db").options().label(Rules::LABEL), Some(&*rules));
}

#[tokio::test]
async fn an_sqlite_database_is_restored_with_its_journals_and_not_under_its_writer() {
    let cluster = start(1, &["app:data"]).await;
    let node = &cluster.nodes[0];
    let data = node.volume("data").id;
    node.write(data, "app.db", "SQLite format 3\0old");
    node.write(data, "app.db-wal", "old log");
    take_point(&cluster, "good").await.unwrap();
    for (file, content) in [("app.db", "new"), ("app.db-wal", "new log"), ("app.db-shm", "index")] {
        node.write(data, file, content);
    }
    let restore = async |path: &str| {
        let (volume, snapshot) = (name("data"), "good".to_owned());
        let path = path.as_bytes().to_vec().into();
        let request = VolumeRequest::Restore { volume, snapshot, path, into: None, dry_run: false };
        node.api.volume(request, mpsc::channel(1).0).await
    };
    assert_eq!(restore("app.db-wal").await.unwrap_err().code, ErrorCode::Usage);
    let writer = cluster.running("app").await.1;
    restore("app.db").await.unwrap();
    assert_ne!(cluster.running("app").await.1.started, writer.started);
    let files = cluster.files("app", "/data");
    let contents = Vec::from_iter(files.iter().map(|file| node.read(data, file)));
    assert_eq!(contents, ["SQLite format 3\0old", "old log", "new", "index", "new log"]);
    assert_eq!(files[3..], ["-shm", "-wal"].map(|suffix| format!("{}{suffix}", files[2])));
}

#[tokio::test]
async fn a_run_changes_no_secret_or_setting_that_is_in_use_and_makes_no_release() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    let send = async |service: &str, value: &str, every: &str| {
        let mut file = file("1", &[service]);
        file["secrets"] = json!({"shared": {"external": true}, "own": {"external": true}});
        file["volumes"]["cache"]["x-flocker"]["snapshot-every"] = json!(every);
        let is_tool = service.starts_with("tool");
        file["services"][if is_tool { "tool" } else { "db" }]["secrets"] =
            if is_tool { json!(["shared", "own"]) } else { json!(["shared"]) };
        let change = |request: &mut ProjectRequest| {
            for secret in &mut request.project.deployment.secrets {
                secret.source = SecretSource::Value(SecretValue::new(value.into()));
            }
            if is_tool {
                request.project.disabled_services.extend([name("db")]);
                let options = request.project.deployment.services[0].engine.options_mut().unwrap();
                options.job = true;
                options.change_behaviour(|own| own.on_demand = true);
            }
        };
        cluster.try_up_as("test", &file.to_string(), change).await.unwrap();
    };
    send("db:data", "production", "5s").await;
    cluster.settle().await;
    let policy = node.volume("cache").policy;
    for value in ["laptop", "other laptop"] {
        send("tool:cache", value, "9s").await;
        let secrets = flocker_backup::definitions::capture(&node.cx, None).secrets;
        let values = Vec::from_iter(secrets.values().map(|it| String::from_utf8_lossy(it.bytes())));
        assert_eq!(values, [value, "production"]);
        assert_eq!(node.volume("cache").policy, policy);
        assert_eq!(flocker_releases_core::running(&node.cx.map_view(), &name("test")), Some(1));
    }
}

#[tokio::test]
async fn a_service_whose_master_was_removed_can_be_deployed_on_another_volume() {
    let cluster = TestCluster::with_containers(3).await;
    let node = &cluster.nodes[0];
    let mut first = file("1", &["db:data"]);
    first["volumes"]["data"]["x-flocker"] = json!({"replicas": 0, "remote-replicas": 0});
    release(&cluster, &first).await;
    move_to(&cluster, "db", 2).await;
    cluster.isolate(2).await;
    let removal = Removal { at: node.cx.clock.wall(), by: node.cx.me };
    let removal = Edit::ChangeNode(cluster.nodes[2].cx.me, NodeChange::Remove(removal));
    node.cx.map.edit([removal]).unwrap();
    release(&cluster, &file("1", &["db:rescued"])).await;
    assert_eq!(node.service("db").volume_id(), Some(node.volume("rescued").id));
}
