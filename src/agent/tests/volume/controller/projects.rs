//! Groups, jobs and start order, on nodes whose containers are fakes.

use flocker_agent::service::bundles;
use tokio::sync::mpsc;

use super::*;
use crate::api::{ApiError, Destination, ErrorCode, MoveReport, MoveRequest, ServiceState};
use crate::engine::layout;

const GROUP: &str = "
services:
  db: {image: db, expose: [1], volumes: ['a:/a', 'b:/b']}
  web: {image: web, expose: [1], volumes: ['b:/b'], depends_on: [db]}
volumes: {a: , b: }
";

async fn move_away(
    cluster: &TestCluster,
    service: &str,
    from: &TestNode,
) -> Result<MoveReport, ApiError> {
    let to = cluster.nodes.iter().find(|it| it.cx.me != from.cx.me).expect("another node");
    let request = MoveRequest { service: name(service), to: Destination::Node(to.cx.name.clone()) };
    from.api.move_service(request, mpsc::channel(1).0).await
}

#[tokio::test]
async fn a_group_moves_as_one_and_stops_dependants_first() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(GROUP).await;
    cluster.until_state("web", ServiceState::Running).await;
    let (source, db) = cluster.running("db").await;
    let mut exits = source.cx.engine.exits();

    let report = move_away(&cluster, "db", source).await.expect("moves");
    let stopped = [(); 2].map(|()| exits.try_recv().expect("an exit").service);
    assert_eq!(stopped, [source.service("web").id, db.service]);
    for service in ["db", "web"] {
        let [(node, instance)] = &cluster.instances(service).await[..] else {
            panic!("{service} does not run once")
        };
        assert_eq!((&node.cx.name, instance.epoch), (&report.to, report.epoch));
    }
}

#[tokio::test]
async fn a_member_that_never_answers_or_crashes_leaves_the_others_alone() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(&GROUP.replace("image: db,", "image: db, command: [never-ready],")).await;
    cluster.until_state("web", ServiceState::Running).await;
    let ((node, web), (_, db)) = (cluster.running("web").await, cluster.running("db").await);
    eventually("the volume is announced", async || node.cx.placement(db.volume)).await;

    node.engine.crash(db.service);
    assert_ne!(cluster.running("db").await.1.pid, db.pid);
    assert_eq!(cluster.running("web").await.1.pid, web.pid);
}

#[tokio::test]
async fn a_plain_volume_keeps_its_data_when_it_becomes_a_group() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up("services: {db: {image: db, expose: [1], volumes: ['a:/a']}}\nvolumes: {a: }").await;
    let (node, db) = cluster.running("db").await;
    node.write(db.volume, "table", "rows");

    cluster.up(GROUP).await;
    cluster.until_state("web", ServiceState::Running).await;
    assert!(layout::is_complete(&node.live(db.volume).expect("it is writable")));
    assert_eq!(node.read(db.volume, "a/table"), "rows");
}

#[tokio::test]
async fn a_job_runs_once_for_each_deployment_and_a_failed_one_holds_back_the_update() {
    for volumes in ["", "volumes: ['v:/v']"] {
        let file = |version: u8| {
            format!(
                "x-flocker: {{placement: spread}}\nservices:\n  db: {{image: db, expose: [1], {volumes}}}\n  \
                 job: {{image: job, depends_on: {{db: {{condition: service_healthy}}}}, {volumes}}}\n  \
                 web: {{image: 'web:{version}', expose: [1], depends_on: {{job: {{condition: service_completed_successfully}}}}, {volumes}}}\n\
                 volumes: {{v: }}"
            )
        };
        let cluster = TestCluster::with_containers(2).await;
        let end_job = async |code, state| {
            let (node, job) = cluster.running("job").await;
            node.engine.exit(job.service, code);
            cluster.until_state("job", state).await;
        };
        cluster.up(&file(1)).await;
        cluster.running("job").await;
        cluster.until_state("web", ServiceState::Waiting).await;
        end_job(0, ServiceState::Completed).await;
        let (node, first) = cluster.running("web").await;
        cluster.up(&file(1)).await;
        assert!(cluster.instances("job").await.is_empty());

        // It has been started once, so it waits for nothing, whatever becomes of the job.
        cluster.until_state("web", ServiceState::Running).await;
        node.engine.crash(first.service);
        let (_, first) = cluster.running("web").await;

        cluster.up(&file(2)).await;
        end_job(3, ServiceState::Failed).await;
        let (node, old) = cluster.running("web").await;
        assert_eq!(old.pid, first.pid);
        node.engine.crash(old.service);
        let (_, first) = cluster.running("web").await;
        assert_eq!((&first.wanted_as, first.one_of), (&old.wanted_as, old.one_of), "as it was");

        cluster.up(&file(2)).await;
        end_job(0, ServiceState::Completed).await;
        eventually("web is updated", async || {
            cluster
                .instances("web")
                .await
                .pop()
                .filter(|(_, it)| (&it.wanted_as, it.one_of) != (&first.wanted_as, first.one_of))
        })
        .await;
        assert!(cluster.instances("job").await.is_empty());
    }
}

#[tokio::test]
async fn a_job_is_retried_as_its_policy_says_and_a_signal_is_a_failure() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up("services: {job: {image: job, restart: 'on-failure:1', volumes: [/v]}}").await;
    for _ in 0..2 {
        let (node, job) = cluster.running("job").await;
        node.engine.exit(job.service, 1);
    }
    cluster.until_state("job", ServiceState::Failed).await;

    cluster.up("services: {job: {image: job, restart: 'no', volumes: [/v]}}").await;
    let (node, killed) = cluster.running("job").await;
    node.engine.crash(killed.service);
    cluster.until_state("job", ServiceState::Failed).await;
}

#[tokio::test]
async fn a_pinned_service_stays_and_a_global_one_runs_everywhere() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up("services: {app: {image: a, volumes: ['/srv:/srv']}, agent: {image: a, deploy: {mode: global}}}").await;
    let (node, _) = cluster.running("app").await;
    assert_eq!(node.cx.me, cluster.nodes[0].cx.me);
    assert_eq!(
        move_away(&cluster, "app", node).await.expect_err("refused").code,
        ErrorCode::CannotPlace
    );
    cluster.until_state("agent", ServiceState::Running).await;
    let nodes: Vec<_> =
        cluster.instances("agent").await.iter().map(|(node, _)| node.cx.me).collect();
    assert_eq!(nodes, cluster.nodes.iter().map(|it| it.cx.me).collect::<Vec<_>>());
}

#[tokio::test]
async fn deployed_files_are_checked_and_copied_between_nodes() {
    use crate::api::BundleRequest;
    use crate::engine::bundle;
    let (cluster, mut data) = (TestCluster::start(2).await, Vec::new());
    bundle::pack_bytes(Some(&vec![7; 600_000]), bundle::Ownership::default(), &mut data)
        .expect("packs");
    let (id, other) =
        (bundle::identify(&data[..]).expect("a bundle"), "0".repeat(64).parse().expect("an id"));
    for (id, is_right) in [(&other, false), (&id, true)] {
        let append = BundleRequest::Append { id: id.clone(), offset: 0, data: data.clone() };
        cluster.nodes[0].api.bundle(append).await.expect("uploads");
        assert_eq!(
            cluster.nodes[0].api.bundle(BundleRequest::Commit(id.clone())).await.is_ok(),
            is_right
        );
        assert_eq!(bundles::have(&cluster.nodes[1].cx, id).await.is_ok(), is_right);
    }
    assert_eq!(std::fs::read(cluster.nodes[1].cx.bundles.archive(&id)).expect("it is there"), data);
}

#[tokio::test]
async fn a_service_in_anothers_network_runs_beside_it_and_restarts_with_it() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up("x-flocker: {placement: spread}\nservices: {vpn: {image: v, restart: always}, app: {image: a, network_mode: 'service:vpn'}}").await;
    let ((node, app), (other, vpn)) = (cluster.running("app").await, cluster.running("vpn").await);
    assert_eq!((node.cx.me, app.volume), (other.cx.me, vpn.volume));
    node.engine.crash(vpn.service);
    let restarted =
        async || cluster.instances("app").await.pop().filter(|(_, it)| it.pid != app.pid);
    let (_, app) = eventually("app is restarted", restarted).await;
    assert!(cluster.running("vpn").await.1.pid < app.pid);
}
