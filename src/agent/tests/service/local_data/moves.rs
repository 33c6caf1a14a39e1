//! A container's files outside volumes in moves and drains.

#![expect(clippy::disallowed_methods, reason = "tests write a container's files")]

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flocker_agent::service::local_data::transfer::LIMIT;
use flocker_agent::service::stateless::executor;
use flocker_transfers::pairs::set_stopped;
use tokio::sync::mpsc;

use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{
    ApiError, Availability, Destination, ErrorCode, MarkRequest, MoveRequest, Operations as _,
    PlacementRequest, ServiceRequest,
};
use crate::engine::fake::Operation;

const SHOP: &str = "services:
  db: {image: db, expose: [1], volumes: ['data:/data']}
  web: {image: web, expose: [1]}
volumes: {data: }";
const WEB: &str = "services: {web: {image: web, expose: [1]}}";

async fn idle_cluster() -> TestCluster {
    let cluster = TestCluster::with_containers(3).await;
    for node in &cluster.nodes {
        node.engine.keep_layers(node.directory.path().join("fake-layers"));
    }
    cluster
}

async fn cluster(file: &str) -> TestCluster {
    let cluster = idle_cluster().await;
    cluster.up(file).await;
    cluster.settle().await;
    cluster
}

/// The node and the root directory of each instance.
async fn roots<'a>(cluster: &'a TestCluster, service: &str) -> Vec<(&'a TestNode, PathBuf)> {
    let instances = cluster.instances(service).await.into_iter();
    instances.map(|(node, it)| (node, node.engine.layer_of(it.service))).collect()
}

/// Writes a file in the service's only container, and returns its node.
async fn write<'a>(cluster: &'a TestCluster, service: &str, file: &str) -> &'a TestNode {
    let (node, root) = roots(cluster, service).await.pop().expect("it runs");
    fs::write(root.join(file), file).expect("writes");
    node
}

fn files(root: &Path) -> Vec<String> {
    let entries = fs::read_dir(root).expect("lists").map(|entry| entry.expect("an entry").path());
    let mut all: Vec<_> = entries.map(|path| fs::read_to_string(path).expect("reads")).collect();
    all.sort();
    all
}

/// The files of the service once it runs only on a node that passes this test.
async fn files_on(
    cluster: &TestCluster,
    service: &str,
    is_there: impl Fn(&TestNode) -> bool,
) -> Vec<String> {
    eventually(&format!("{service} has arrived"), async || match &roots(cluster, service).await[..]
    {
        [(node, root)] if is_there(node) => Some(files(root)),
        _ => None,
    })
    .await
}

fn other<'a>(cluster: &'a TestCluster, node: &TestNode) -> &'a TestNode {
    cluster.nodes.iter().find(|other| other.cx.me != node.cx.me).expect("another node")
}

async fn move_db(to: &TestNode) -> Result<(), ApiError> {
    let request = MoveRequest { service: name("db"), to: Destination::Node(to.cx.name.clone()) };
    to.api.move_service(request, mpsc::channel(64).0).await.map(drop)
}

async fn mark(node: &TestNode, availability: Availability) -> Result<(), ApiError> {
    let nodes = vec![node.cx.name.to_string()];
    let request =
        MarkRequest { nodes, availability, dry_run: false, partial: false, within_ms: 60_000 };
    node.api.placement(PlacementRequest::Mark(request), mpsc::channel(1).0).await.map(drop)
}

#[tokio::test]
async fn a_move_carries_the_files_of_the_database_and_of_its_follower_there_and_back() {
    let rule = "image: web, deploy: {placement: {x-flocker: {rebalance: auto}}}";
    let cluster = cluster(&SHOP.replace("image: web", rule)).await;
    let source = write(&cluster, "db", "first").await;
    write(&cluster, "web", "first").await;
    let target = other(&cluster, source);
    let (_, root) = roots(&cluster, "db").await.pop().expect("it runs");
    source.engine.save_on_exit(source.service("db").id, root.join("empty"));

    move_db(target).await.expect("moves");
    assert_eq!(files_on(&cluster, "db", |it| it.cx.me == target.cx.me).await, ["", "first"]);
    assert_eq!(files_on(&cluster, "web", |it| it.cx.me == target.cx.me).await, ["first"]);

    for service in ["db", "web"] {
        let (_, root) = roots(&cluster, service).await.pop().expect("it runs");
        fs::remove_file(root.join("empty")).ok();
        fs::remove_file(root.join("first")).expect("deletes");
        write(&cluster, service, "second").await;
    }
    move_db(source).await.expect("moves back");
    for service in ["db", "web"] {
        assert_eq!(files_on(&cluster, service, |it| it.cx.me == source.cx.me).await, ["second"]);
    }
}

#[tokio::test]
async fn a_large_layer_arrives_with_what_changed_after_its_first_copy() {
    let cluster = cluster(SHOP).await;
    let (source, root) = roots(&cluster, "db").await.pop().expect("it runs");
    let large = "x".repeat(2 << 20);
    fs::write(root.join("large"), &large).expect("writes");
    source.engine.save_on_exit(source.service("db").id, root.join("empty"));
    let target = other(&cluster, source);

    move_db(target).await.expect("moves");
    assert!(files_on(&cluster, "db", |it| it.cx.me == target.cx.me).await == ["", &large]);
}

#[tokio::test]
async fn a_restart_keeps_the_files_of_a_service_that_otherwise_starts_first() {
    for (deploy, count) in [("{}", 1), ("{replicas: 5}", 5), ("{mode: global}", 3)] {
        let cluster = idle_cluster().await;
        let routed = "image: web, expose: [1], x-flocker: {routes: ['http://a.example']}";
        cluster.up(&format!("services: {{web: {{{routed}, deploy: {deploy}}}}}")).await;
        let running = async || {
            let all =
                Vec::from_iter(roots(&cluster, "web").await.into_iter().map(|(_, root)| root));
            (all.len() == count).then_some(all)
        };
        for root in eventually("they run", running).await {
            fs::write(root.join("photo"), "photo").expect("writes");
        }
        let before = cluster.instances("web").await;

        let request = ServiceRequest::Restart { service: name("web") };
        cluster.nodes[0].api.service(request, mpsc::channel(64).0).await.expect("restarts");
        for root in eventually("they run again", running).await {
            assert_eq!(files(&root), ["photo"], "{deploy}");
        }
        for (node, new) in cluster.instances("web").await {
            assert!(before.iter().all(|(on, old)| on.cx.me != node.cx.me || old.pid != new.pid));
        }
    }
}

#[tokio::test]
async fn an_undone_move_keeps_the_files() {
    let cluster = cluster(SHOP).await;
    let source = write(&cluster, "db", "rows").await;
    write(&cluster, "web", "photo").await;
    let target = other(&cluster, source);
    target.engine.fail_next(Operation::Start, u32::MAX);

    move_db(target).await.expect_err("the move is undone");
    assert_eq!(files_on(&cluster, "db", |it| it.cx.me == source.cx.me).await, ["rows"]);
    assert_eq!(files_on(&cluster, "web", |it| it.cx.me == source.cx.me).await, ["photo"]);
}

#[tokio::test]
async fn a_drain_and_an_undrain_carry_the_files() {
    for (file, service) in [(SHOP, "db"), (SHOP, "web"), (WEB, "web")] {
        let cluster = cluster(file).await;
        let home = write(&cluster, service, "first").await;
        mark(home, Availability::Drained).await.expect("drains");
        assert_eq!(files_on(&cluster, service, |it| it.cx.me != home.cx.me).await, ["first"]);

        write(&cluster, service, "second").await;
        mark(home, Availability::Active).await.expect("undrains");
        if file == SHOP {
            files_on(&cluster, "db", |it| it.cx.me == home.cx.me).await;
            cluster.settle().await;
        }
        if service == "web" {
            let request = ServiceRequest::Restart { service: name("web") };
            home.api.service(request, mpsc::channel(64).0).await.expect("restarts");
        }
        let found = files_on(&cluster, service, |it| it.cx.me == home.cx.me).await;
        assert_eq!(found, ["first", "second"], "{service}");
    }
}

#[tokio::test]
async fn each_of_several_instances_keeps_its_own_files() {
    let cluster = cluster("services: {web: {image: web, expose: [1], scale: 6}}").await;
    for (number, (_, root)) in roots(&cluster, "web").await.iter().enumerate() {
        fs::write(root.join("own"), number.to_string()).expect("writes");
    }
    mark(&cluster.nodes[1], Availability::Drained).await.expect("drains");
    cluster.settle().await;
    let found = roots(&cluster, "web").await;
    let mut found: Vec<_> = found.iter().map(|(_, root)| files(root).concat()).collect();
    found.sort();
    assert_eq!(found, ["0", "1", "2", "3", "4", "5"]);
}

#[tokio::test]
async fn an_instance_without_files_serves_until_it_is_replaced_and_its_last_writes_follow() {
    let cluster = cluster(WEB).await;
    let (source, old_root) = roots(&cluster, "web").await.pop().expect("it runs");
    let others = || cluster.nodes.iter().filter(|node| node.cx.me != source.cx.me);
    others().for_each(|node| node.engine.set_starting(true));
    let meanwhile = async {
        let both = eventually("the successor runs beside it", async || {
            Some(roots(&cluster, "web").await).filter(|all| all.len() == 2)
        });
        for (_, root) in both.await {
            let file = if root == old_root { "old" } else { "new" };
            fs::write(root.join(file), file).expect("writes");
        }
        others().for_each(|node| node.engine.set_starting(false));
    };
    tokio::join!(mark(source, Availability::Drained), meanwhile).0.expect("drains");
    eventually("one instance has both files", async || {
        (files_on(&cluster, "web", |_| true).await == ["new", "old"]).then_some(())
    })
    .await;
}

#[tokio::test]
async fn last_writes_are_merged_although_their_senders_connection_ends() {
    let cluster = cluster(WEB).await;
    let (source, old_root) = roots(&cluster, "web").await.pop().expect("it runs");
    let others = || cluster.nodes.iter().filter(|node| node.cx.me != source.cx.me);
    others().for_each(|node| node.engine.set_starting(true));
    let meanwhile = async {
        let both = eventually("the successor runs beside it", async || {
            Some(roots(&cluster, "web").await).filter(|all| all.len() == 2)
        });
        let (target, new_root) =
            both.await.into_iter().find(|(_, root)| *root != old_root).expect("a successor");
        fs::write(old_root.join("old"), "old").expect("writes");
        fs::write(new_root.join("new"), "new").expect("writes");
        others().for_each(|node| node.engine.set_starting(false));
        let layers = target.cx.engine.layers().expect("it has layers");
        eventually("they have arrived", async || layers.services_with_idle().pop_first()).await;
        target.stop_task("data port");
    };
    tokio::join!(mark(source, Availability::Drained), meanwhile).0.expect("drains");
    eventually("one instance has both files", async || {
        (files_on(&cluster, "web", |_| true).await == ["new", "old"]).then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_files_of_stopped_services_leave_a_drained_node() {
    let cluster = cluster(SHOP).await;
    let source = write(&cluster, "db", "rows").await;
    write(&cluster, "web", "photo").await;
    let set_all_stopped = async |is_stopped| {
        for service in ["db", "web"] {
            set_stopped(&source.cx, &source.service(service), is_stopped).await.expect("changes");
        }
    };
    set_all_stopped(true).await;
    eventually("both have stopped", async || {
        source.cx.engine.instances().await.is_empty().then_some(())
    })
    .await;
    mark(source, Availability::Retired).await.expect("drains");
    // Nothing on the drained node is needed any more.
    fs::remove_dir_all(source.directory.path().join("fake-layers")).expect("deletes");
    tokio::time::sleep(Duration::from_secs(120)).await;

    set_all_stopped(false).await;
    assert_eq!(files_on(&cluster, "db", |it| it.cx.me != source.cx.me).await, ["rows"]);
    assert_eq!(files_on(&cluster, "web", |it| it.cx.me != source.cx.me).await, ["photo"]);
}

#[tokio::test]
async fn an_agent_that_shuts_down_hands_over_the_files_of_its_instances() {
    let cluster = cluster(WEB).await;
    let source = write(&cluster, "web", "photo").await;
    source.cx.shutting_down.store(true, std::sync::atomic::Ordering::Relaxed);
    executor::evacuate(&source.cx.shared(), true).await;
    source.cx.engine.layers().expect("it has layers").retain(&|_| None);
    assert_eq!(files_on(&cluster, "web", |it| it.cx.me != source.cx.me).await, ["photo"]);
}

async fn exceed_limit(cluster: &TestCluster, service: &str) {
    let (_, root) = roots(cluster, service).await.pop().expect("it runs");
    // Each name of a file counts.
    fs::write(root.join("part"), vec![1; 1 << 20]).expect("writes");
    for number in 0..LIMIT.bytes >> 20 {
        fs::hard_link(root.join("part"), root.join(number.to_string())).expect("links");
    }
}

#[tokio::test]
async fn a_singleton_takes_its_files_along_or_keeps_running() {
    let cluster = cluster("services: {worker: {image: worker}}").await;
    let home = write(&cluster, "worker", "state").await;
    mark(home, Availability::Drained).await.expect("drains");
    assert_eq!(files_on(&cluster, "worker", |it| it.cx.me != home.cx.me).await, ["state"]);

    exceed_limit(&cluster, "worker").await;
    let (node, before) = cluster.running("worker").await;
    let nodes = vec![node.cx.name.to_string()];
    let availability = Availability::Drained;
    let request =
        MarkRequest { nodes, availability, dry_run: false, partial: true, within_ms: 60_000 };
    node.api.placement(PlacementRequest::Mark(request), mpsc::channel(1).0).await.expect("drains");
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(node.cx.engine.instances().await, [before]);
}

#[tokio::test]
async fn an_instance_with_only_directories_keeps_them() {
    let cluster = cluster(WEB).await;
    let (source, root) = roots(&cluster, "web").await.pop().expect("it runs");
    for directory in ["uploads", "run"] {
        fs::create_dir(root.join(directory)).expect("creates");
    }
    mark(source, Availability::Drained).await.expect("drains");
    let (node, root) = roots(&cluster, "web").await.pop().expect("it runs");
    assert_ne!(node.cx.me, source.cx.me);
    assert!(root.join("uploads").is_dir() && !root.join("run").exists());
}

#[tokio::test]
async fn beyond_the_limit_a_move_and_a_drain_are_refused_before_anything_stops() {
    let cluster = cluster(SHOP).await;
    let (source, _) = cluster.running("db").await;
    let before = source.cx.engine.instances().await;
    for service in ["web", "db"] {
        exceed_limit(&cluster, service).await;
        let error = mark(source, Availability::Drained).await.expect_err("refused");
        assert_eq!(error.code, ErrorCode::CannotPlace);
        assert!(error.message.contains(&format!("{service} has outside its volumes")), "{error}");
    }
    let error = move_db(other(&cluster, source)).await.expect_err("refused");
    assert!(error.message.contains("exceed the 1 GiB"), "{error}");
    assert_eq!(source.cx.engine.instances().await, before);
    assert!(source.cx.map_view().node_marks(&source.cx.me).availability.is_active());
}
