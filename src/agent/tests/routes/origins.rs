//! A route from the file ends with it, and a route from a command stays.

use flocker_records::annotations::{PROJECT, ROUTE_FROM_FILE};

use super::lifetime::{file, run};
use crate::agent::wiring::testing::TestCluster;
use crate::api::{ChangeKind, ChangedRecord, Operations as _, ProjectOutcome};
use crate::manifest::route::rules::url;

fn routes(cluster: &TestCluster) -> String {
    let view = cluster.nodes[0].cx.map_view();
    let mut urls = Vec::from_iter(view.routes().map(|route| url(&route.key)));
    urls.sort();
    urls.join(" ")
}

/// The routes that a plan of this file would remove.
async fn planned_removals(cluster: &TestCluster, file: &str) -> Vec<String> {
    let reply = cluster.try_up_as("test", file, |request| request.plan = true).await.unwrap();
    let ProjectOutcome::Planned(plan) = reply.outcome else { panic!("it is no plan") };
    let removed = plan
        .changes
        .into_iter()
        .filter(|own| own.record == ChangedRecord::Route && own.change == ChangeKind::Removed);
    removed.map(|own| own.name).collect()
}

#[tokio::test]
async fn a_route_that_is_deleted_from_the_file_ends_and_a_rollback_brings_it_back() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(&file(&[("web", "http://a.x"), ("db", "'tcp://:5433'")])).await;
    cluster.settle().await;
    run(&cluster, "route add http://b.x web").await;
    let without = file(&[("web", ""), ("db", "")]);
    assert_eq!(planned_removals(&cluster, &without).await, ["http://a.x", "tcp://:5433"]);
    cluster.up(&without).await;
    assert_eq!(routes(&cluster), "http://b.x");
    assert!(planned_removals(&cluster, &without).await.is_empty());

    run(&cluster, "rollback --all --to 1 -p test --yes").await;
    assert_eq!(routes(&cluster), "http://a.x http://b.x tcp://:5433");
    cluster.up(&without).await;
    assert_eq!(routes(&cluster), "http://b.x");
}

#[tokio::test]
async fn a_route_belongs_to_the_file_that_names_it_or_the_command_that_creates_it() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(&file(&[("web", "http://a.x, http://b.x")])).await;
    run(&cluster, "route add http://a.x web").await;
    run(&cluster, "route add http://c.x web").await;
    cluster.up(&file(&[("web", "http://a.x, http://b.x, http://c.x")])).await;
    run(&cluster, "route rm http://b.x").await;
    run(&cluster, "route add http://b.x web").await;
    cluster.up(&file(&[("web", "")])).await;
    assert_eq!(routes(&cluster), "http://b.x");
}

#[tokio::test]
async fn an_orphan_loses_its_routes_and_a_service_that_is_left_out_keeps_them() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(&file(&[("web", "http://a.x"), ("adminer", "http://b.x")])).await;
    let smaller = file(&[("web", "http://a.x")]);
    let left_out = "adminer".parse().unwrap();
    cluster
        .try_up_as("test", &smaller, |request| request.project.disabled_services.push(left_out))
        .await
        .unwrap();
    assert_eq!(routes(&cluster), "http://a.x http://b.x");
    cluster.up(&smaller).await;
    assert_eq!(routes(&cluster), "http://a.x");
}

#[tokio::test]
async fn a_route_that_ends_leaves_its_port_to_another_protocol() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(&file(&[("db", "'tcp://:5433'")])).await;
    cluster.up(&file(&[("db", "'postgres://anna@:5433'")])).await;
    assert!(routes(&cluster).starts_with("postgres://") && !routes(&cluster).contains("tcp"));
}

#[tokio::test]
async fn a_route_that_ends_leaves_its_port_to_be_published() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(&file(&[("db", "'tcp://:5433'")])).await;
    cluster.up("services: {db: {image: app, expose: [1], ports: ['5433:2']}}").await;
    assert_eq!(routes(&cluster), "");
}

#[tokio::test]
async fn another_file_with_the_same_project_name_keeps_its_routes() {
    let cluster = TestCluster::with_containers(1).await;
    let deploy = async |name: &str, services: &[(&str, &str)]| {
        let request = TestCluster::load("test", &file(services));
        let directory = Some("/srv/app".to_owned());
        let api = &cluster.nodes[0].api;
        api.release_project(request, directory, Some(name.to_owned())).await.unwrap();
        routes(&cluster)
    };
    let web = ("web", "http://a.x");
    let blog = ("blog", "http://c.x");
    deploy("a.yaml", &[web, ("adminer", "http://b.x")]).await;
    for _ in 0..2 {
        assert_eq!(deploy("b.yaml", &[blog]).await, "http://a.x http://b.x http://c.x");
    }
    // A file that shares a service or its name is a new version.
    assert_eq!(deploy("renamed.yaml", &[web]).await, "http://a.x http://c.x");
    assert_eq!(deploy("b.yaml", &[("news", "http://d.x")]).await, "http://a.x http://d.x");
}

/// Release 0.5 has recorded no files, and a caller of the API need not name one.
#[tokio::test]
async fn the_releases_know_which_services_were_in_one_file() {
    let cluster = TestCluster::with_containers(1).await;
    let web = ("web", "http://a.x");
    let other = file(&[("blog", "http://c.x")]);
    cluster.up(&file(&[web, ("adminer", "http://b.x")])).await;
    cluster.up(&other).await;
    let map = &cluster.nodes[0].cx.map;
    let project: flocker_base::Name = "test".parse().unwrap();
    let mut history = PROJECT.readable(&cluster.nodes[0].cx.map_view(), &project).unwrap();
    history.files.retain(|_| false);
    map.edit_annotated(&[], &[PROJECT.set(&project, &history)]).unwrap();

    assert!(planned_removals(&cluster, &other).await.is_empty());
    cluster.up(&file(&[web])).await;
    assert_eq!(routes(&cluster), "http://a.x http://c.x");
}

/// Release 0.5 has recorded the origin of a route only in the project's release.
#[tokio::test]
async fn the_release_knows_the_routes_of_release_0_5() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(&file(&[("web", "http://a.x")])).await;
    run(&cluster, "route add http://b.x web").await;
    let removals = ["http://a.x", "http://b.x"].map(|url| ROUTE_FROM_FILE.remove(&url.to_owned()));
    cluster.nodes[0].cx.map.edit_annotated(&[], &removals).unwrap();
    cluster.up(&file(&[("web", "")])).await;
    assert_eq!(routes(&cluster), "http://b.x");
}

#[tokio::test]
async fn a_deployment_without_a_project_ends_the_routes_of_its_services() {
    let cluster = TestCluster::start(1).await;
    let deploy = async |service: &str, routes: &str| {
        let text = format!(
            "services: {{{service}: {{command: [serve], x-flocker: {{routes: [{routes}]}}}}}}"
        );
        let deployment = crate::manifest::parse("test", text.as_bytes(), &|_| None).unwrap();
        cluster.nodes[0].api.deploy(deployment).await.unwrap();
    };
    deploy("web", "'http://a.x'").await;
    deploy("blog", "'http://b.x'").await;
    run(&cluster, "route add http://c.x web").await;
    deploy("web", "").await;
    assert_eq!(routes(&cluster), "http://b.x http://c.x");
}
