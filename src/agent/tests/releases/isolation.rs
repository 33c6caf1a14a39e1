//! Isolated copies, on nodes whose containers are fakes.

use std::time::Duration;

use flocker_backup::definitions;
use flocker_backup::isolation::for_restore;
use flocker_backup::saved::Definitions;
use flocker_documents::isolation::{Mark, Restrictions};
use flocker_gossip::model::{EngineKind, NetworkMode};
use flocker_manifest::naming::Naming;
use flocker_network::{Directory, Range};
use flocker_protocol::releases::Rollback;
use flocker_records::isolation;
use flocker_records::lifecycle::{self, schedule};
use flocker_releases::deployment::project_rollback;
use flocker_releases::isolation::lift;
use tokio::sync::mpsc;

use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{ApiError, CloneSource, DownRequest, ErrorCode, Operations as _, RollbackRequest};

const NETWORK: Restrictions = Restrictions { network: true, schedules: false };
const SCHEDULES: Restrictions = Restrictions { network: false, schedules: true };
const APP: &str = "services: {db: {image: db, command: [v1], volumes: ['data:/data']}, web: {image: web, restart: always, deploy: {replicas: 2}}}\nvolumes: {data: }";

async fn deploy_isolated(cluster: &TestCluster, file: &str) -> Result<(), ApiError> {
    let deploying = cluster.try_up_as("test", file, |request| {
        for draft in &mut request.project.deployment.services {
            Mark::set(draft.engine.options_mut().unwrap(), Some(&Mark::REQUEST));
        }
    });
    deploying.await.map(drop)
}

fn starts_isolated(cluster: &TestCluster, service: &str) -> bool {
    let node = &cluster.nodes[0];
    let container = lifecycle::container(&node.cx.map_view(), &node.service(service));
    let options = container.unwrap().unwrap().options;
    assert_eq!(Mark::of(&options), None, "Docker would refuse it");
    options.label(isolation::LABEL).is_some() && options.network_mode == Some(NetworkMode::Internal)
}

#[tokio::test]
async fn a_copy_stays_isolated_through_deployments_rollbacks_and_down() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    deploy_isolated(&cluster, APP).await.unwrap();
    cluster.settle().await;
    let first = node.service("db");
    deploy_isolated(&cluster, APP).await.unwrap();
    assert_eq!(node.service("db"), first);

    cluster.up(&APP.replace("v1", "v2").replace("web: ", "added: {image: app}, web: ")).await;
    cluster.settle().await;
    assert!(starts_isolated(&cluster, "db") && starts_isolated(&cluster, "added"));
    let request = RollbackRequest { service: name("db"), to: None, data: false };
    node.api.rollback(request, mpsc::channel(1).0).await.unwrap();
    assert!(starts_isolated(&cluster, "db"));
    let refusal = cluster.try_up(&APP.replace("image: db", "image: db, privileged: true")).await;
    assert!(refusal.unwrap_err().message.contains("db cannot be isolated"));

    for volumes in [false, true] {
        node.api.down(DownRequest { project: name("test"), volumes, purge: false }).await.unwrap();
        cluster.up(APP).await;
        cluster.settle().await;
        assert_eq!(starts_isolated(&cluster, "db"), !volumes);
    }
}

#[tokio::test]
async fn a_clone_is_isolated_until_the_line_that_it_prints_is_run() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    cluster.up(APP).await;
    cluster.settle().await;
    let source = CloneSource::new(name("test"), None);
    let clone = async |project: &str, source: CloneSource| {
        cluster.try_up_as(project, APP, |request| request.clone_from = Some(source)).await
    };
    let reply = clone("copy", source.clone()).await.unwrap();
    let in_force = |service: &str| isolation::of(&node.cx.map_view(), &node.service(service));
    assert_eq!(in_force("copy-db"), Restrictions::ALL);
    assert!(starts_isolated(&cluster, "copy-db") && !starts_isolated(&cluster, "db"));

    let open = CloneSource { allow_network: true, ..source.clone() };
    let refusal = clone("copy", open.clone()).await.unwrap_err();
    assert_eq!(refusal.hint, "to open it: flocker isolation -p copy --lift network");
    clone("open", open).await.unwrap();
    assert_eq!(in_force("open-db"), SCHEDULES);

    let line = reply.notes.iter().find_map(|note| note.split_once("to open it: ")).unwrap().1;
    node.run(line).await.unwrap();
    clone("copy", source).await.unwrap();
    assert_eq!(in_force("copy-db"), Restrictions::default());
}

#[tokio::test]
async fn a_clone_without_isolation_stays_so() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(APP).await;
    cluster.settle().await;
    let plain = CloneSource::new(name("test"), None);
    let open = CloneSource { allow_network: true, allow_schedules: true, ..plain.clone() };
    for source in [open, plain] {
        cluster.try_up_as("copy", APP, |request| request.clone_from = Some(source)).await.unwrap();
        assert_eq!(Mark::of(cluster.nodes[0].service("copy-db").options()), None);
    }
}

#[tokio::test]
async fn a_clone_takes_nothing_from_a_source_that_is_down() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    let file = "services: {web: {image: web, container_name: front, ports: ['8080:80'], \
        x-flocker: {routes: ['http://shop.example.com']}}}";
    cluster.up(file).await;
    for (project, source) in [("test", Some(CloneSource::new(name("test"), None))), ("copy", None)]
    {
        let down = DownRequest { project: name(project), volumes: false, purge: false };
        node.api.down(down).await.unwrap();
        cluster.try_up_as("copy", file, |request| request.clone_from = source).await.unwrap();
        let view = node.cx.map_view();
        let record = view.project(&name("copy")).unwrap();
        assert!(record.endpoints.values().all(|own| own.ports.is_empty()));
        assert_eq!(view.routes().count(), 0);
        assert_eq!(Naming::of(node.service("copy-web").options()), None);
        assert!(starts_isolated(&cluster, "copy-web"));
    }
}

const SITE: &str = "services: {web: {image: web, ports: ['8080:80'], \
    x-flocker: {routes: ['http://shop.example.com']}}}";

/// The number of routes in the cluster, and of the ports of project `copy`.
fn addresses(cluster: &TestCluster) -> (usize, usize) {
    let view = cluster.nodes[0].cx.map_view();
    let record = view.project(&name("copy")).unwrap();
    (view.routes().count(), record.endpoints.values().map(|own| own.ports.len()).sum())
}

#[tokio::test]
async fn an_open_clone_takes_only_addresses_that_its_source_did_not_have() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(SITE).await;
    cluster.nodes[0].run("flocker down -p test").await.unwrap();
    let source = CloneSource { allow_network: true, ..CloneSource::new(name("test"), None) };
    cluster.try_up_as("copy", SITE, |request| request.clone_from = Some(source)).await.unwrap();
    assert_eq!(addresses(&cluster), (0, 0));
    let path = SITE.replace(".com", ".com/api");
    cluster.try_up_as("copy", &path, |_| {}).await.unwrap();
    assert_eq!(addresses(&cluster), (0, 0));

    let own = SITE.replace("shop.", "staging.").replace("8080", "8081");
    cluster.try_up_as("copy", &own, |_| {}).await.unwrap();
    assert_eq!(addresses(&cluster), (1, 1));
    cluster.try_up(SITE).await.unwrap();
    assert_eq!(addresses(&cluster), (2, 1));
}

#[tokio::test]
async fn an_open_clone_leaves_its_source_the_container_name() {
    let cluster = TestCluster::with_containers(1).await;
    let file = "services: {web: {image: web, container_name: shop}}";
    let is_named = || {
        let view = cluster.nodes[0].cx.map_view();
        let mut namings = view.services().filter_map(|own| Naming::of(own.spec.options()));
        namings.any(|naming| naming.container.is_some())
    };
    cluster.up(file).await;
    assert!(is_named());
    cluster.nodes[0].run("flocker down -p test").await.unwrap();
    let source = CloneSource { allow_network: true, ..CloneSource::new(name("test"), None) };
    cluster.try_up_as("copy", file, |request| request.clone_from = Some(source)).await.unwrap();
    assert!(!is_named());
}

#[tokio::test]
async fn a_rollback_brings_no_address_from_before_the_isolation() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    cluster.up("services: {other: {image: app}}").await;
    cluster.try_up_as("copy", SITE, |_| {}).await.unwrap();
    cluster.settle().await;
    node.run("flocker down -p copy").await.unwrap();
    let source = CloneSource::new(name("test"), None);
    cluster.try_up_as("copy", SITE, |request| request.clone_from = Some(source)).await.unwrap();

    let request =
        Rollback { project: name("copy"), to: Some(1), point: None, data: false, is_plan: true };
    let target = Box::pin(project_rollback::target(&node.cx, &request)).await.unwrap();
    assert!(target.routes.is_empty());
    assert!(target.project.endpoints.values().all(|own| own.ports.is_empty()));
    assert_eq!(target.project.cloned_from, Some(name("test")));
}

#[tokio::test]
async fn a_copy_without_volumes_stays_isolated_through_down() {
    let cluster = TestCluster::with_containers(1).await;
    let file = "services: {web: {image: web}}";
    deploy_isolated(&cluster, file).await.unwrap();
    cluster.nodes[0]
        .api
        .down(DownRequest { project: name("test"), volumes: false, purge: false })
        .await
        .unwrap();
    cluster.up(file).await;
    assert!(starts_isolated(&cluster, "web"));
}

#[tokio::test]
async fn lifting_the_network_restarts_the_containers_and_does_not_free_a_later_copy() {
    let cluster = TestCluster::with_containers(2).await;
    deploy_isolated(&cluster, APP).await.unwrap();
    cluster.settle().await;
    let cx = &cluster.nodes[1].cx;
    let before = cx.now();
    assert_eq!(lift(cx, Some(&name("other")), NETWORK).await.unwrap(), []);
    assert_eq!(lift(cx, None, NETWORK).await.unwrap()[0].restrictions, SCHEDULES);
    for service in ["db", "web"] {
        eventually("it has restarted", async || {
            let all = cluster.instances(service).await;
            all.iter().map(|(_, instance)| instance.started).min().filter(|first| *first >= before)
        })
        .await;
    }
    cluster.up(APP).await;
    assert!(!starts_isolated(&cluster, "db"));
    let mut saved = cluster.nodes[0].service("db");
    isolation::settle(&cx.map_view(), &mut saved);
    assert_eq!(Mark::of(saved.options()).unwrap().restrictions, SCHEDULES);

    assert_eq!(deploy_isolated(&cluster, APP).await.unwrap_err().code, ErrorCode::Usage);
    cluster.nodes[0]
        .api
        .down(DownRequest { project: name("test"), volumes: false, purge: false })
        .await
        .unwrap();
    deploy_isolated(&cluster, APP).await.unwrap();
    assert!(starts_isolated(&cluster, "db"));
}

#[tokio::test]
async fn schedules_that_are_off_are_not_late_and_do_not_catch_up() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    let file = "services: {bill: {image: app, x-flocker: {schedule: '* * * * *'}}}";
    deploy_isolated(&cluster, file).await.unwrap();
    tokio::time::sleep(schedule::CATCH_UP + Duration::from_secs(90)).await;
    let job =
        || schedule::job(&node.cx.map_view(), &node.service("bill"), node.cx.clock.wall()).unwrap();
    assert!(job().off && job().next.is_none() && job().runs.is_empty());
    assert_eq!(node.api.status().await.unwrap().attention, []);

    let lifted = node.cx.clock.wall();
    lift(&node.cx, None, SCHEDULES).await.unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    let run = eventually("it runs", async || job().runs.pop()).await;
    assert!(run.scheduled >= lifted && !run.merged && starts_isolated(&cluster, "bill"));
}

#[tokio::test]
async fn in_a_shared_network_a_copy_reaches_only_itself() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    let shared = |file: &str| format!("{file}\nnetworks: {{default: {{name: edge}}}}");
    cluster.try_up_as("shop", &shared("services: {real: {image: app}}"), |_| {}).await.unwrap();
    deploy_isolated(&cluster, &shared(APP)).await.unwrap();
    let reaches = |from: &str, to: &str| {
        let view = node.cx.map_view();
        let mut services = flocker_records::directory::services(
            view.projects().map(|it| &it.spec),
            view.services().map(|listed| &listed.spec),
        );
        isolation::separate(&view, &mut services);
        let web = node.service("web");
        assert_eq!(services[&web.id].is_isolated, isolation::of(&view, &web).network);
        let directory = Directory::default().next(Range::default(), services, Vec::new());
        directory.allows(node.service(from).id, node.service(to).id)
    };
    assert!(reaches("web", "db") && !reaches("web", "real") && !reaches("real", "db"));
    lift(&node.cx, None, NETWORK).await.unwrap();
    assert!(reaches("web", "real"));
}

#[tokio::test]
async fn what_cannot_be_isolated_is_restored_stopped_and_cannot_be_started() {
    let cases = [
        ("network_mode: host", false),
        ("pid: host", false),
        ("cap_add: [cap_sys_admin]", false),
        ("devices: ['/dev/example']", false),
        ("volumes: ['/srv/files:/files']", false),
        ("volumes: ['/var:/host:ro']", false),
        ("volumes: ['/srv/docker.sock:/socket:ro']", false),
        ("volumes: ['/srv/docker.sock:/socket'], x-flocker: {docker-socket: cluster}", true),
        ("volumes: ['/srv/files:/files:ro', '/etc/localtime:/etc/localtime']", true),
        ("network_mode: none", true),
    ];
    let cluster = TestCluster::with_containers(1).await;
    let cx = &cluster.nodes[0].cx;
    let services = cases
        .iter()
        .enumerate()
        .map(|(index, (keys, _))| format!("s{index}: {{image: app, {keys}}}"));
    cluster.up(&format!("services: {{{}}}", Vec::from_iter(services).join(", "))).await;
    let mut saved = definitions::capture(cx, None);
    let stopped = for_restore(cx, Restrictions::ALL, true, &mut saved).unwrap();
    for (index, (keys, may_run)) in cases.into_iter().enumerate() {
        let spec =
            saved.service_specs().find(|spec| spec.name == name(&format!("s{index}"))).unwrap();
        assert_eq!(lifecycle::container(&cx.map_view(), spec).is_ok(), may_run, "{keys}");
        assert_eq!(
            [spec.stopped, stopped.iter().any(|(name, _)| *name == spec.name)],
            [!may_run; 2]
        );
    }

    let refusal = |is_copy, saved: &Definitions| {
        for_restore(cx, Restrictions::ALL, is_copy, &mut saved.clone()).unwrap_err().message
    };
    assert!(refusal(false, &saved).contains("spare cluster"));
    saved.services[0].spec.engine = EngineKind::Process;
    assert!(refusal(true, &saved).contains("plain process"));
    cluster.change_member(0, |member| member.facts.version = "0.3.0+c7ff".to_owned());
    assert!(refusal(true, &saved).contains("release 0.3.0"));
}
