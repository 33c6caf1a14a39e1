//! Releases under rivals, partitions and failures, on nodes whose containers are fakes.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_agent::state::operation_records::Subject;
use flocker_base::Name;
use flocker_gossip::map::Edit;
use flocker_protocol::backup::Policy;
use flocker_protocol::lifecycle::{Lifecycle, Verb};
use flocker_protocol::releases::{Rollback, RolledBack};
use flocker_records::annotations::BACKUP_POLICY;
use flocker_releases::deployment::{converge, project_rollback, replacement};
use flocker_releases::lifecycle;
use flocker_releases_core::annotations::{RELEASE, RELEASE_PART};
use flocker_releases_core::target::Target;
use tokio::sync::mpsc;

mod arrivals;
mod dangling_routes;

use crate::agent::api::exec::control;
use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{
    ApiError, DownRequest, ErrorCode, MapRequest, Operations as _, Problem, ProblemKind,
    ProjectHistory, ProjectRequest, ReleaseReply, RollbackRequest, RouteRequest, SecretRequest,
    ServiceRequest, ServiceState,
};
use crate::manifest::loader::{self, Loaded, Options};
use crate::manifest::{SecretSource, SecretValue};

/// Each service has this version in `V`. Those whose names begin with `db` have a volume.
fn file(version: &str, services: &[&str]) -> String {
    let service = |name: &&str| {
        let mount = if name.starts_with("db") { "volumes: ['data:/data']" } else { "" };
        format!("  {name}: {{image: app, expose: [1], environment: {{V: '{version}'}}, {mount}}}\n")
    };
    format!(
        "x-flocker: {{placement: spread}}\nvolumes: {{data: }}\nservices:\n{}",
        String::from_iter(services.iter().map(service))
    )
}

fn request(file: &str) -> ProjectRequest {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("compose.yaml");
    flocker_base::durable::write_plain(&path, file.as_bytes(), 0o600).unwrap();
    let options = Options {
        directory: directory.path().into(),
        project_name: Some("test".into()),
        environment: [("KEY".to_owned(), "unused".to_owned())].into(),
        ..Options::default()
    };
    let Ok((Loaded::Project(project, _), _)) = loader::load(&options) else { panic!("{file}") };
    ProjectRequest { remove_orphans: true, adopt: Some(true), ..ProjectRequest::new(*project) }
}

async fn deploy(node: &TestNode, version: &str, services: &[&str]) -> ReleaseReply {
    node.api.release_project(request(&file(version, services)), None, None).await.unwrap()
}

async fn start(size: u8, services: &[&str]) -> TestCluster {
    let cluster = TestCluster::with_containers(size).await;
    deploy(&cluster.nodes[0], "1", services).await;
    cluster.settle().await;
    cluster
}

fn versions(node: &TestNode) -> String {
    let view = node.cx.map_view();
    let all = view
        .services()
        .filter_map(|own| Some(format!("{}={}", own.name, own.environment.get("V")?)));
    Vec::from_iter(BTreeSet::from_iter(all)).join(" ")
}

async fn until_versions(node: &TestNode, expected: &str) {
    let is_applied = || flocker_releases_core::is_applied(&node.cx.map_view(), &name("test"));
    eventually(expected, async || (versions(node) == expected && is_applied()).then_some(())).await;
}

async fn listed(node: &TestNode) -> ProjectHistory {
    node.client().history(&name("test")).await.unwrap()
}

async fn states(node: &TestNode) -> String {
    let all = listed(node).await.releases.into_iter();
    Vec::from_iter(all.map(|own| format!("{} {} {}", own.number, own.cause, own.state))).join(", ")
}

async fn problem(node: &TestNode, kind: ProblemKind) -> Option<Problem> {
    node.api.status_report().await.unwrap().problems.into_iter().find(|own| own.kind == kind)
}

async fn command(node: &TestNode, request: ServiceRequest) -> Result<String, ApiError> {
    Ok(format!("{:?}", node.api.service(request, mpsc::channel(1).0).await?))
}

async fn wait(node: &TestNode, service: &str) -> Result<String, ApiError> {
    command(node, ServiceRequest::Await { services: vec![name(service)], within_ms: 30_000 }).await
}

async fn down(node: &TestNode, volumes: bool) {
    node.api.down(DownRequest { project: name("test"), volumes, purge: false }).await.unwrap();
}

async fn apply_verb(node: &TestNode, verb: Verb) -> Vec<Name> {
    let request = Lifecycle { project: name("test"), verb, services: vec![], timeout_ms: None };
    let op = lifecycle::begin(&node.cx, &request).await.unwrap();
    let result = lifecycle::run(&node.cx, &op, &request, mpsc::channel(1).0).await;
    op.end(result).await.unwrap()
}

async fn roll_back(
    node: &TestNode,
    change: impl FnOnce(&mut Rollback),
) -> Result<RolledBack, ApiError> {
    let mut request =
        Rollback { project: name("test"), to: None, point: None, data: false, is_plan: false };
    change(&mut request);
    Box::pin(project_rollback::run(&node.cx, request, &mpsc::channel(1).0)).await
}

/// The indices of the master of `data`, and of the two other nodes.
fn roles(cluster: &TestCluster) -> [usize; 3] {
    let volume = cluster.nodes[0].volume("data").id;
    let master = cluster.nodes.iter().position(|node| node.cx.holds(volume).is_some()).unwrap();
    [master, (master + 1) % 3, (master + 2) % 3]
}

#[tokio::test]
async fn overlapping_deployments_end_on_one_release() {
    let all = ["db", "web", "worker"];
    let cluster = start(3, &all).await;
    for round in 0..4 {
        let [a, b] = ["a", "b"].map(|side| format!("{side}{round}"));
        let replies =
            tokio::join!(deploy(&cluster.nodes[0], &a, &all), deploy(&cluster.nodes[1], &b, &all));
        assert_ne!(replies.0.release, replies.1.release);
        let last = if replies.0.release > replies.1.release { a } else { b };
        assert_eq!(versions(&cluster.nodes[2]), format!("db={last} web={last} worker={last}"));
    }
    cluster.settle().await;
}

#[tokio::test]
async fn host_names_and_backup_settings_survive_down() {
    let cluster = start(1, &["db", "web"]).await;
    let node = &cluster.nodes[0];
    let route = "http://blog.test".to_owned();
    let add = RouteRequest::Add {
        route,
        service: name("web"),
        certificate: None,
        told: None,
        replace: false,
        reset: false,
    };
    node.api.route(add).await.unwrap();
    let policy = Policy { off: true, ..Policy::default() };
    node.cx
        .map
        .edit_annotated(&[], &[BACKUP_POLICY.set(&node.volume("data").id, &policy)])
        .unwrap();
    for volumes in [false, true] {
        down(node, volumes).await;
        assert_eq!(node.cx.map_view().routes().count(), 0);
        let reply = deploy(node, "2", &["db", "web"]).await;
        assert!(format!("{reply:?}").contains("blog.test"), "{reply:?}");
        let view = node.cx.map_view();
        assert_eq!(view.routes().next().unwrap().service, node.service("web").id);
        assert_eq!(BACKUP_POLICY.readable(&view, &node.volume("data").id), Some(policy));
        cluster.settle().await;
    }
    down(node, false).await;
    roll_back(node, |_| {}).await.unwrap();
    assert_eq!(versions(node), "db=2 web=2");
    assert_eq!(node.cx.map_view().routes().next().unwrap().service, node.service("web").id);
}

#[tokio::test]
async fn after_a_partition_one_release_wins_whole() {
    let cluster = start(3, &["db", "web", "worker"]).await;
    let [master, apart, _] = roles(&cluster);
    let node = &cluster.nodes[master];
    cluster.isolate(apart).await;
    deploy(node, "lost", &["db", "web", "twice", "extra"]).await;
    command(node, ServiceRequest::Stop { service: name("web") }).await.unwrap();
    let all = ["db", "web", "worker", "twice"];
    deploy(&cluster.nodes[apart], "won", &all).await;
    cluster.heal().await;

    until_versions(node, "db=won twice=won web=won worker=won").await;
    assert!(node.service("web").stopped);
    assert_eq!(node.cx.map_view().conflicts().count(), 0);
    assert_eq!(states(node).await, "2 deploy current, 2 deploy lost, 1 deploy replaced");
    let text = problem(node, ProblemKind::ReleaseSuperseded).await.unwrap().entry.text;
    assert!(text.contains(&format!("on {} has lost", node.cx.name)), "{text}");
    deploy(node, "won", &all).await;
    assert_eq!(problem(node, ProblemKind::ReleaseSuperseded).await, None);
}

#[tokio::test]
async fn a_volume_that_only_the_loser_created_is_kept_and_named() {
    let cluster = TestCluster::with_containers(2).await;
    cluster.isolate(1).await;
    deploy(&cluster.nodes[0], "lost", &["db"]).await;
    cluster.running("db").await;
    let node = &cluster.nodes[1];
    deploy(node, "won", &["db"]).await;
    let [lost, won] = [0, 1].map(|index| cluster.nodes[index].volume("data").id);
    cluster.heal().await;
    until_versions(node, "db=won").await;
    assert_eq!(node.volume("data").id, won);
    let text = problem(node, ProblemKind::ReleaseSuperseded).await.unwrap().entry.text;
    assert!(text.contains(&format!("volume data-{} is kept", lost.short())), "{text}");
}

#[tokio::test]
async fn a_down_that_loses_is_undone_with_its_volumes() {
    let cluster = start(3, &["db", "web"]).await;
    let [master, apart, _] = roles(&cluster);
    let node = &cluster.nodes[master];
    cluster.touch("db", "/data", "table");
    cluster.isolate(apart).await;
    down(node, true).await;
    deploy(&cluster.nodes[apart], "2", &["db", "web"]).await;
    cluster.heal().await;
    until_versions(node, "db=2 web=2").await;
    cluster.settle().await;
    assert_eq!(cluster.files("db", "/data"), ["table"]);
}

#[tokio::test]
async fn other_nodes_finish_a_release_and_leave_later_edits_alone() {
    let cluster = start(3, &["db", "web"]).await;
    let [master, author, other] = roles(&cluster);
    let node = &cluster.nodes[other];
    cluster.set_liveness(master, flocker_gossip::membership::Liveness::Suspected);
    cluster.cut_off(master);
    deploy(&cluster.nodes[author], "2", &["db", "web"]).await;
    deploy(&cluster.nodes[author], "3", &["db", "web"]).await;
    assert_eq!(versions(node), "db=1 web=3");
    assert_eq!(cluster.nodes[author].cx.map_view().pending().count(), 0);
    assert!(problem(node, ProblemKind::ReleaseIncomplete).await.is_some());
    let own = RollbackRequest { service: name("web"), to: Some(1), data: false };
    node.api.rollback(own, mpsc::channel(1).0).await.unwrap();

    cluster.set_liveness(master, flocker_gossip::membership::Liveness::Live);
    cluster.heal().await;
    cluster.cut_off(author);
    until_versions(node, "db=3 web=1").await;
    assert!(states(node).await.starts_with("3 deploy modified"));
}

/// Cuts a node off just after its map has these versions. Its map keeps changing until then, so that it pauses
/// between pushes, and its answer to an edit usually leaves before the edit does.
async fn cut_off_after_edit(cluster: &TestCluster, master: usize, expected: &str) {
    let node = &cluster.nodes[master];
    let unused = flocker_base::VolumeId::from_bytes([9; 16]);
    let mut ticks = 0_u32;
    while versions(node) != expected {
        if ticks.is_multiple_of(4) {
            let policy = Policy { off: ticks.is_multiple_of(8), ..Policy::default() };
            node.cx.map.edit_annotated(&[], &[BACKUP_POLICY.set(&unused, &policy)]).unwrap();
        }
        ticks += 1;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    tokio::time::sleep(Duration::from_millis(1)).await;
    cluster.cut_off(master);
}

#[tokio::test]
async fn a_release_is_not_applied_while_only_a_lost_master_has_its_edit() {
    let cluster = start(3, &["db"]).await;
    // Each round loses the edit only by chance. The test ends with the first that does.
    for round in 2..42 {
        let [master, author, _] = roles(&cluster);
        let node = &cluster.nodes[author];
        let (version, expected) = (round.to_string(), format!("db={round}"));
        let cut = async {
            cut_off_after_edit(&cluster, master, &expected).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
            versions(node) != expected
        };
        let (_, was_lost) = tokio::join!(deploy(node, &version, &["db"]), cut);
        if flocker_releases_core::is_applied(&node.cx.map_view(), &name("test")) {
            assert_eq!(versions(node), expected, "the release counts as applied");
        }
        cluster.heal().await;
        until_versions(node, &expected).await;
        if was_lost {
            return;
        }
        cluster.settle().await;
    }
    panic!("every edit left its master before the partition");
}

#[tokio::test]
async fn a_large_release_counts_only_when_it_is_whole() {
    let all = ["a", "b", "c", "d", "e", "f"];
    let cluster = start(1, &all).await;
    let node = &cluster.nodes[0];
    let large = "x".repeat(6000);
    assert_eq!(deploy(node, &large, &all).await.release, Some(2));
    assert_eq!(deploy(node, &large, &all).await.release, Some(2), "nothing has changed");
    let refused = node.api.deploy_project(request(&file(&"x".repeat(33_000), &all))).await;
    assert_eq!(refused.unwrap_err().code, ErrorCode::BadManifest);
    assert_eq!(flocker_releases_core::running(&node.cx.map_view(), &name("test")), Some(2));

    let second_part = RELEASE_PART.remove(&(name("test"), (node.cx.me, (1, 1))));
    node.cx.map.edit_annotated(&[], &[second_part]).unwrap();
    assert_eq!(flocker_releases_core::running(&node.cx.map_view(), &name("test")), Some(1));
}

/// The service `web`, which depends on another and has a value of this length.
fn large_file(version: u8, length: usize) -> String {
    let value = "x".repeat(length);
    format!(
        "services: {{cache: {{image: app, expose: [1]}}, web: {{image: 'app:{version}', \
         expose: [1], depends_on: [cache], environment: {{V: {value}}}}}}}"
    )
}

fn assert_is_applied(cluster: &TestCluster) {
    let view = cluster.nodes[0].cx.map_view();
    assert_eq!(flocker_releases_core::passes::unfinished(&view, &name("test")), None);
}

#[tokio::test]
async fn the_largest_definition_that_is_accepted_is_applied() {
    let cluster = TestCluster::with_containers(2).await;
    let mut length = 32 << 10;
    while let Err(error) = cluster.try_up(&large_file(1, length)).await {
        assert_eq!(error.code, ErrorCode::BadManifest, "{error}");
        length -= 64;
    }
    cluster.settle().await;
    cluster.up(&large_file(2, length - 64)).await;
    assert_is_applied(&cluster);
    cluster.settle().await;
}

#[tokio::test]
async fn a_large_service_with_a_dependency_can_be_updated() {
    let cluster = TestCluster::with_containers(2).await;
    for version in 1..=3 {
        cluster.up(&large_file(version, 18 << 10)).await;
        assert_is_applied(&cluster);
        cluster.settle().await;
    }
}

#[tokio::test]
async fn a_definition_that_cannot_be_kept_during_its_update_is_refused() {
    let cluster = TestCluster::with_containers(1).await;
    let control_characters = format!("V: \"{}\"", "\\x01".repeat(20_000));
    let error = cluster.try_up(&large_file(1, 1).replace("V: x", &control_characters)).await;
    let error = error.expect_err("it is refused");
    assert!(error.message.contains("too large"), "{error}");
    assert_eq!(cluster.nodes[0].cx.map_view().services().count(), 0);
}

#[tokio::test]
async fn a_project_without_releases_gets_a_first_one_and_its_history_is_bounded() {
    let cluster = start(1, &["web"]).await;
    let node = &cluster.nodes[0];
    node.cx.map.edit_annotated(&[], &[RELEASE.remove(&(name("test"), (node.cx.me, 0)))]).unwrap();
    deploy(node, "2", &["web", "extra"]).await;
    assert_eq!(states(node).await, "2 deploy current, 1 found replaced");
    roll_back(node, |_| {}).await.unwrap();
    assert_eq!(versions(node), "web=1");
    for version in 4..20 {
        deploy(node, &version.to_string(), &["web"]).await;
    }
    let history = listed(node).await;
    let mut expected = BTreeSet::from_iter(10..20);
    expected.extend(history.restore_points.iter().filter_map(|point| point.release));
    assert_eq!(BTreeSet::from_iter(history.releases.iter().map(|own| own.number)), expected);
    assert!(RELEASE.keys(&node.cx.map_view()).count() <= expected.len() + 1);
    let expired = roll_back(node, |request| request.to = Some(1)).await;
    assert_eq!(expired.unwrap_err().code, ErrorCode::NotFound);
}

#[tokio::test]
async fn a_wait_fails_if_its_release_is_replaced_and_names_stopped_services() {
    let cluster = start(1, &["web"]).await;
    let node = &cluster.nodes[0];
    deploy(node, "2", &["web"]).await;
    let (waited, _) = tokio::join!(wait(node, "web"), deploy(node, "3", &["web"]));
    assert!(waited.unwrap_err().message.contains("has replaced this one"));
    command(node, ServiceRequest::Stop { service: name("web") }).await.unwrap();
    deploy(node, "4", &["web"]).await;
    assert!(wait(node, "web").await.unwrap().contains("1 stopped: web"));
}

#[tokio::test]
async fn a_wait_fails_if_its_service_is_stopped_but_outlasts_a_restart() {
    let cluster = start(1, &["db"]).await;
    let node = &cluster.nodes[0];
    let after_a_second = async |verb| {
        tokio::time::sleep(Duration::from_secs(1)).await;
        apply_verb(node, verb).await
    };
    deploy(node, "2", &["db"]).await;
    tokio::join!(wait(node, "db"), after_a_second(Verb::Restart)).0.unwrap();
    deploy(node, "3", &["db"]).await;
    let error = tokio::join!(wait(node, "db"), after_a_second(Verb::Stop)).0.unwrap_err();
    assert_eq!(error.message, "service db was stopped by another command");
}

#[tokio::test]
async fn a_rollback_with_data_undoes_all_attempts_of_a_migration_and_can_be_undone() {
    const REST: &str = "  job: {image: job, depends_on: [db]}\n  \
        web: {image: web, expose: [1], depends_on: {job: {condition: service_completed_successfully}}}";
    let cluster = TestCluster::with_containers(3).await;
    let node = &cluster.nodes[0];
    let end_job = async |code| {
        let (host, job) = cluster.running("job").await;
        host.engine.exit(job.service, code);
    };
    for (version, code) in [("1", 0), ("2", 1), ("3", 1)] {
        cluster.up(&(file(version, &["db"]) + REST)).await;
        end_job(code).await;
        cluster
            .until_state(
                "job",
                if code == 0 { ServiceState::Completed } else { ServiceState::Failed },
            )
            .await;
        cluster.until_state("web", ServiceState::Running).await;
        cluster.touch("db", "/data", version);
    }
    assert!(wait(node, "job").await.unwrap_err().hint.contains("rollback --all"));
    assert_eq!(states(node).await, "3 deploy failed, 2 deploy failed, 1 deploy replaced");

    let (done, ()) = tokio::join!(roll_back(node, |request| request.data = true), end_job(0));
    assert_eq!(versions(node), "db=1");
    assert_eq!(cluster.files("db", "/data"), ["1"]);
    assert_eq!(cluster.instances("web").await.len(), 1);
    roll_back(node, |request| request.data = true).await.expect_err("a repetition undoes nothing");

    let undo = roll_back(node, |request| {
        request.point = done.unwrap().kept;
        request.data = true;
    });
    tokio::join!(undo, end_job(0)).0.unwrap();
    assert_eq!(versions(node), "db=3");
    assert_eq!(cluster.files("db", "/data"), ["1", "2", "3"]);
}

#[tokio::test]
async fn a_rollback_returns_a_secret_unless_it_was_set_since() {
    const FILE: &str = "services: {web: {image: web, expose: [1], secrets: [key]}}\nsecrets: {key: {environment: KEY}}";
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    let value = |text: &str| SecretValue::new(text.as_bytes().to_vec());
    let sealed = || node.cx.map_view().secrets().next().unwrap().sealed.clone();
    let mut values = Vec::new();
    for text in ["first", "second"] {
        let mut request = request(FILE);
        request.project.deployment.secrets[0].source = SecretSource::Value(value(text));
        node.api.deploy_project(request).await.unwrap();
        cluster.settle().await;
        values.push(sealed());
    }
    assert_ne!(values[0], values[1]);
    roll_back(node, |_| {}).await.unwrap();
    assert_eq!(sealed(), values[0]);
    let set = SecretRequest::Set { name: "key".parse().unwrap(), value: value("third") };
    node.api.secret(set).await.unwrap();
    assert_eq!(roll_back(node, |_| {}).await.unwrap().warnings.len(), 1);
    assert!(!values.contains(&sealed()));
}

#[tokio::test]
async fn a_service_that_exists_twice_on_one_volume_is_to_be_removed_and_not_renamed() {
    let cluster = start(2, &["db"]).await;
    cluster.isolate(1).await;
    for (byte, node) in (1..).zip(&cluster.nodes) {
        let mut twin = node.service("db");
        twin.id = flocker_base::ServiceId::from_bytes([byte; 16]);
        twin.name = name("twin");
        node.cx.map.edit([Edit::PutService(twin)]).unwrap();
    }
    cluster.heal().await;
    let node = &cluster.nodes[0];
    let advice = problem(node, ProblemKind::NameConflict).await.unwrap().entry.command.unwrap();
    let second = advice.strip_prefix("flocker service rm /").unwrap();
    for service in ["twin", second] {
        let rename =
            MapRequest::Rename { record: format!("service/{service}"), name: name("other") };
        assert_eq!(node.api.map(rename).await.unwrap_err().code, ErrorCode::Usage);
    }
}

/// After a `down`, another project takes the name `db`, and so does the project on an isolated node.
async fn with_contested_name() -> (TestCluster, [usize; 3]) {
    let cluster = start(3, &["db"]).await;
    let [master, apart, third] = roles(&cluster);
    cluster.touch("db", "/data", "table");
    down(&cluster.nodes[master], false).await;
    cluster.converge().await;
    cluster.isolate(apart).await;
    let mut other = request("services: {db: {image: app, expose: [1]}}");
    other.project.name = name("other");
    cluster.nodes[master].api.release_project(other, None, None).await.unwrap();
    deploy(&cluster.nodes[apart], "2", &["db"]).await;
    (cluster, [master, apart, third])
}

#[tokio::test]
async fn a_service_with_a_name_from_each_side_of_a_partition_runs_once() {
    let (cluster, [master, ..]) = with_contested_name().await;
    let node = &cluster.nodes[master];
    deploy(node, "3", &["db"]).await;
    let volume = cluster.running("test-db").await.1.volume;
    cluster.stop_task("releases");
    cluster.heal().await;
    assert_eq!(node.cx.services_of(volume).len(), 2);
    for _ in 0..200 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert_eq!(node.cx.instances_of(volume).len(), 1);
    }
    converge::run(&node.cx, &name("test"), false).await.unwrap();
    until_versions(node, "test-db=3").await;
}

#[tokio::test]
async fn down_removes_a_service_whose_name_another_project_has_won() {
    let (cluster, [master, ..]) = with_contested_name().await;
    let node = &cluster.nodes[master];
    let foreign = node.service("db");
    cluster.heal().await;
    assert!(versions(node).ends_with("=2"), "{}", versions(node));
    let refusal = roll_back(node, |request| request.to = Some(1)).await.unwrap_err();
    assert!(refusal.message.contains("another application has a service db"), "{refusal}");
    down(node, false).await;
    assert_eq!((versions(node), node.service("db")), (String::new(), foreign));
    deploy(node, "3", &["db"]).await;
    cluster.settle().await;
    assert_eq!(cluster.files("test-db", "/data"), ["table"]);
}

#[tokio::test]
async fn a_stop_leaves_the_service_of_the_project_that_has_won_its_name() {
    let (cluster, [master, ..]) = with_contested_name().await;
    let node = &cluster.nodes[master];
    cluster.heal().await;
    let progress = mpsc::channel(1).0;
    let refusal = replacement::stop(&node.cx, &name("test"), &progress).await.unwrap_err();
    assert!(refusal.message.contains("another application has a service db"), "{refusal}");

    let early = roll_back(node, |request| (request.data, request.is_plan) = (true, true)).await;
    assert_eq!(early.unwrap_err().hint, refusal.hint);

    let [stopped] = &apply_verb(node, Verb::Stop).await[..] else { panic!("expected one service") };
    assert_eq!(node.service(stopped.as_str()).environment["V"], "2");
    assert!(node.service(stopped.as_str()).stopped && !node.service("db").stopped);
}

#[tokio::test]
async fn a_duplicate_stops_with_its_project_and_does_not_start_with_it() {
    let cluster = TestCluster::with_containers(2).await;
    cluster.isolate(1).await;
    for node in &cluster.nodes {
        deploy(node, "1", &["web"]).await;
    }
    cluster.stop_task("releases");
    cluster.heal().await;
    assert_eq!(apply_verb(&cluster.nodes[0], Verb::Stop).await.len(), 2);
    assert_eq!(apply_verb(&cluster.nodes[0], Verb::Start).await, [name("web")]);
}

#[tokio::test]
async fn the_removal_of_the_last_named_service_leaves_a_renamed_one() {
    let cluster = start(1, &["db", "web"]).await;
    let node = &cluster.nodes[0];
    let rename = MapRequest::Rename { record: "service/db".to_owned(), name: name("other") };
    node.api.map(rename).await.unwrap();
    let remove = flocker_protocol::control::Change::Remove { volumes: true };
    Box::pin(control::run(&node.cx, name("test"), &[name("web")], remove)).await.unwrap();
    cluster.settle().await;
    assert_eq!(versions(node), "other=1");
}

#[tokio::test]
async fn down_does_not_give_a_contested_volume_to_the_other_project() {
    let cluster = TestCluster::with_containers(2).await;
    let node = &cluster.nodes[0];
    cluster.isolate(1).await;
    deploy(node, "first", &["db"]).await;
    cluster.running("db").await;
    cluster.touch("db", "/data", "table");
    let mut other = request(&file("second", &["db"]));
    other.project.name = name("other");
    cluster.nodes[1].api.release_project(other, None, None).await.unwrap();
    cluster.heal().await;
    let subject = Subject::of_service(&node.cx.map_view(), &name("db"));
    assert_eq!(subject, Subject::Project(name("test")));

    down(node, false).await;
    assert_eq!(versions(node), "db=second");
    node.api
        .down(DownRequest { project: name("other"), volumes: true, purge: false })
        .await
        .unwrap();
    assert_eq!(node.volume("data").policy.trash, None);
    deploy(node, "first", &["db"]).await;
    cluster.running("db").await;
    assert_eq!(cluster.files("db", "/data"), ["table"]);
}

#[tokio::test]
async fn a_deployment_replaces_a_renamed_service_of_a_shared_volume() {
    let cluster = start(1, &["db", "db2"]).await;
    let node = &cluster.nodes[0];
    cluster.touch("db", "/data", "table");
    let rename = MapRequest::Rename { record: "service/db".to_owned(), name: name("other") };
    node.api.map(rename).await.unwrap();
    let plan = ProjectRequest { plan: true, ..request(&file("2", &["db", "db2"])) };
    let plan = format!("{:?}", node.api.release_project(plan, None, None).await.unwrap());
    assert!(plan.contains(r#"name: "other", change: Removed"#), "{plan}");
    let reply = format!("{:?}", deploy(node, "2", &["db", "db2"]).await);
    assert!(reply.contains("service other is removed"), "{reply}");
    until_versions(node, "db2=2 db=2").await;
    cluster.settle().await;
    assert_eq!(cluster.files("db", "/data"), ["table"]);
}

#[tokio::test]
async fn a_failed_update_stays_rolled_back_and_the_history_says_so() {
    let cluster = start(2, &["db", "web"]).await;
    let node = &cluster.nodes[0];
    let broken = format!("db: {{command: [{}], ", crate::engine::fake::NO_SUCH_PROGRAM);
    for _ in 0..2 {
        cluster.up(&file("2", &["db", "web"]).replace("db: {", &broken)).await;
        assert!(wait(node, "db").await.unwrap_err().hint.contains("rollback --all"));
        cluster.settle().await;
        assert_eq!(versions(node), "db=1 web=2");
        assert_eq!(listed(node).await.releases[0].failed, [name("db")]);
    }
    roll_back(node, |_| {}).await.unwrap();
    assert_eq!(versions(node), "db=1 web=1");
    assert!(states(node).await.starts_with("4 rollback current, 3 deploy failed"));
}

#[tokio::test]
async fn a_change_through_an_older_node_stays_and_becomes_a_release() {
    let cluster = start(3, &["db", "web"]).await;
    let [master, other, _] = roles(&cluster);
    cluster.change_member(master, |member| member.facts.version = "0.3.0".to_owned());
    let mut web = cluster.nodes[master].service("web");
    web.environment.insert("V".to_owned(), "2".to_owned());
    cluster.nodes[master].cx.map.edit([Edit::PutService(web)]).unwrap();
    cluster.settle().await;
    let node = &cluster.nodes[other];
    assert_eq!(states(node).await, "1 deploy modified");
    deploy(node, "3", &["db", "web"]).await;
    assert_eq!(versions(node), "db=3 web=3");
    roll_back(node, |_| {}).await.unwrap();
    assert_eq!(versions(node), "db=1 web=2");
}

#[tokio::test]
async fn a_release_that_cannot_be_applied_fails_and_does_not_block_the_next() {
    let cluster = start(1, &["web"]).await;
    let node = &cluster.nodes[0];
    // The map refuses a history of this size.
    let directory = Some("x".repeat(40_000));
    let failed = node.api.release_project(request(&file("2", &["web"])), directory, None).await;
    assert_eq!(failed.unwrap_err().code, ErrorCode::Internal);
    tokio::time::sleep(Duration::from_secs(31)).await;
    let problems = node.api.status_report().await.unwrap().problems;
    assert!(problems.iter().any(|problem| problem.kind == ProblemKind::ReleaseIncomplete));
    deploy(node, "3", &["web"]).await;
    until_versions(node, "web=3").await;
}

#[tokio::test]
async fn the_rerun_of_an_unchanged_job_is_part_of_the_release() {
    const REST: &str = "  job: {image: job}\n  \
        web: {image: web, expose: [1], depends_on: {job: {condition: service_completed_successfully}}}";
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    cluster.up(&(file("1", &["db"]) + REST)).await;
    let (host, job) = cluster.running("job").await;
    host.engine.exit(job.service, 0);
    cluster.until_state("job", ServiceState::Completed).await;
    cluster.up(&(file("2", &["db"]) + REST)).await;
    let target = Target::read(&node.cx.map_view(), &name("test")).unwrap();
    assert_eq!(target.body.definitions.services[&name("job")].spec.restarts, 1);
    assert_eq!(node.service("job").restarts, 1);
}

#[tokio::test]
async fn a_failed_stop_for_a_restore_queues_no_edit() {
    let cluster = start(3, &["db"]).await;
    let [_, other, _] = roles(&cluster);
    cluster.isolate(other).await;
    let cx = &cluster.nodes[other].cx;
    replacement::stop(cx, &name("test"), &mpsc::channel(1).0).await.unwrap_err();
    assert_eq!(cx.map_view().pending().count(), 0);
}

#[tokio::test]
async fn a_half_restored_project_keeps_its_command_after_a_deployment() {
    let cluster = start(1, &["db"]).await;
    let node = &cluster.nodes[0];
    let mark = flocker_records::restores::begin_restore(node.volume("data").id);
    node.cx.map.edit_annotated(&[], &[mark]).unwrap();
    deploy(node, "2", &["db"]).await;
    let command = problem(node, ProblemKind::RestoreIncomplete).await.unwrap().entry.command;
    assert_eq!(command.as_deref(), Some("flocker backup restore -p test --replace"));
}

#[tokio::test]
async fn a_rival_brings_no_service_back_that_an_operator_has_removed() {
    let cluster = start(2, &["web", "worker"]).await;
    let node = &cluster.nodes[0];
    cluster.isolate(1).await;
    deploy(&cluster.nodes[1], "lost", &["web", "worker"]).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    deploy(node, "won", &["web", "worker", "extra"]).await;
    for service in ["worker", "extra"] {
        node.api.remove_service(name(service)).await.unwrap();
    }
    cluster.heal().await;
    until_versions(node, "web=won").await;
    assert!(states(node).await.starts_with("2 deploy modified"));
}

/// One side of a partition deploys `extra`, and then the other removes `worker` without a release.
async fn with_removal_beside_release() -> TestCluster {
    let cluster = start(2, &["web", "worker"]).await;
    cluster.isolate(1).await;
    deploy(&cluster.nodes[0], "1", &["web", "worker", "extra"]).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.nodes[1].api.remove_service(name("worker")).await.unwrap();
    cluster.heal().await;
    until_versions(&cluster.nodes[0], "extra=1 web=1").await;
    cluster
}

#[tokio::test]
async fn down_removes_a_service_that_was_added_beside_the_removal_of_another() {
    let cluster = with_removal_beside_release().await;
    let node = &cluster.nodes[0];
    down(node, false).await;
    assert_eq!(versions(node), "");
}

#[tokio::test]
async fn a_deployment_owns_a_service_that_was_added_beside_the_removal_of_another() {
    let cluster = with_removal_beside_release().await;
    let node = &cluster.nodes[0];
    deploy(node, "2", &["web"]).await;
    until_versions(node, "web=2").await;
}

#[tokio::test]
async fn a_waiting_release_does_not_undo_a_down_through_an_older_node() {
    let cluster = start(3, &["db"]).await;
    let [master, apart, _] = roles(&cluster);
    let node = &cluster.nodes[master];
    cluster.isolate(apart).await;
    let added = "  web: {image: app, environment: {V: '2'}, depends_on: [db]}";
    cluster.nodes[apart].api.deploy_project(request(&(file("2", &["db"]) + added))).await.unwrap();
    flocker_releases::deployment::forget(&node.cx, &node.service("db")).await.unwrap();
    cluster.heal().await;
    until_versions(node, "").await;
    deploy(node, "3", &["db"]).await;
    until_versions(node, "db=3").await;
}

#[tokio::test]
async fn a_service_for_one_off_runs_is_defined_without_a_release() {
    let cluster = start(1, &["db"]).await;
    let node = &cluster.nodes[0];
    deploy(node, "2", &["db"]).await;
    cluster.settle().await;
    let before = listed(node).await;
    for version in ["a", "b"] {
        let mut tool = request(&file(version, &["db-tool"]).replace("data", "cache"));
        tool.remove_orphans = false;
        tool.project.disabled_services.extend([name("db")]);
        let options = tool.project.deployment.services[0].engine.options_mut().unwrap();
        options.job = true;
        options.change_behaviour(|own| own.on_demand = true);
        node.api.deploy_project(tool).await.unwrap();
        assert_eq!(versions(node), format!("db-tool={version} db=2"));
        cluster.master_of(node.volume("cache").id).await;
        assert_eq!(listed(node).await, before);
    }
    let repeated = Target::to_apply(&node.cx.map_view(), &name("test")).unwrap();
    assert!(repeated.body.definitions.project.volumes.contains_key(&name("cache")));
    roll_back(node, |_| {}).await.unwrap();
    assert_eq!(versions(node), "db=1");
}

#[tokio::test]
async fn a_backup_has_a_service_as_stopped_only_if_an_operator_has_stopped_it() {
    let cluster = start(1, &["db"]).await;
    let node = &cluster.nodes[0];
    let is_saved_stopped =
        || flocker_backup::definitions::capture(&node.cx, None).services[0].spec.stopped;
    replacement::stop(&node.cx, &name("test"), &mpsc::channel(1).0).await.unwrap();
    deploy(node, "2", &["db"]).await;
    assert!(node.service("db").stopped && !is_saved_stopped());
    command(node, ServiceRequest::Start { service: name("db") }).await.unwrap();
    command(node, ServiceRequest::Stop { service: name("db") }).await.unwrap();
    assert!(is_saved_stopped());
}
