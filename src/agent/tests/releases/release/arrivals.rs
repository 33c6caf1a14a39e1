//! What another node has written arrives between the plan of a deployment and its commit.

use std::collections::BTreeSet;

use flocker_agent::state::operation_records::{self, Stored};
use flocker_gossip::map::{Annotation, Edit};
use flocker_releases_core::annotations::{RELEASE, RELEASE_HELD, RELEASE_PART};
use flocker_releases_core::definitions::essence;
use flocker_releases_core::target::Target;

use super::{file, problem, request, roles, roll_back, start, until_versions};
use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{Operations as _, ProblemKind};

const ALL: [&str; 2] = ["db", "web"];

/// Deploys a file. These changes reach the node's map while the restore point is taken.
async fn deploy_during(node: &TestNode, text: &str, edits: &[Edit], annotations: &[Annotation]) {
    let arrive = async {
        let is_at_release = |it: &Stored| it.record.step.as_deref() == Some("release");
        let mut map = node.cx.map.watch();
        map.wait_for(|view| operation_records::all(view).iter().any(is_at_release)).await.unwrap();
        node.cx.map.edit_annotated(edits, annotations).unwrap();
    };
    tokio::join!(arrive, node.api.release_project(request(text), None, None)).1.unwrap();
}

/// Deploys a file on each side of a partition, which then heals. The `first` release arrives during the `second`.
async fn deploy_on_both_sides<'a>(
    cluster: &'a TestCluster,
    first: &str,
    second: &str,
) -> &'a TestNode {
    let [master, other, _] = roles(cluster);
    cluster.isolate(other).await;
    cluster.nodes[other].api.release_project(request(first), None, None).await.unwrap();
    let view = cluster.nodes[other].cx.map_view();
    let headers = RELEASE.all(&view).map(|(key, header)| RELEASE.set(&key, &header));
    let parts = RELEASE_PART.all(&view).map(|(key, part)| RELEASE_PART.set(&key, &part));
    let node = &cluster.nodes[master];
    deploy_during(node, second, &[], &Vec::from_iter(headers.chain(parts))).await;
    cluster.heal().await;
    cluster.converge().await;
    node
}

#[tokio::test]
async fn a_release_replaces_a_definition_that_arrives_while_its_point_is_taken() {
    let cluster = start(3, &ALL).await;
    let node = &cluster.nodes[0];
    let mut arrived = node.service("web");
    arrived.environment.insert("V".into(), "other".into());
    deploy_during(node, &file("2", &ALL), &[Edit::PutService(arrived.clone())], &[]).await;
    let target = Target::read(&node.cx.map_view(), &name("test")).unwrap();
    assert!(target.body.replaces(&essence(&arrived)), "a later pass would leave it in place");
}

#[tokio::test]
async fn a_service_that_an_arriving_release_has_added_too_exists_once() {
    let cluster = start(3, &ALL).await;
    let more = ["db", "web", "extra"];
    let node = deploy_on_both_sides(&cluster, &file("2", &more), &file("3", &more)).await;
    until_versions(node, "db=3 extra=3 web=3").await;
    assert!(problem(node, ProblemKind::ReleaseSuperseded).await.is_some());
}

#[tokio::test]
async fn a_rollback_skips_a_release_that_lost_during_a_commit() {
    for data in [false, true] {
        let cluster = start(3, &ALL).await;
        let node = deploy_on_both_sides(&cluster, &file("lost", &ALL), &file("3", &ALL)).await;
        until_versions(node, "db=3 web=3").await;
        cluster.settle().await;
        let done = roll_back(node, |request| request.data = data).await.unwrap();
        assert_eq!(done.release, 1, "{done:?}");
        until_versions(node, "db=1 web=1").await;
    }
}

#[tokio::test]
async fn a_restricted_route_of_an_arriving_release_goes_with_its_rule() {
    let cluster = start(3, &ALL).await;
    let with_routes = |version, routes: &str| {
        let routes = format!("web: {{x-flocker: {{routes: [{routes}]}}, ");
        file(version, &ALL).replace("web: {", &routes)
    };
    let restricted = "'http://a.test', {url: 'http://a.test/admin', allow: 10.0.0.1}";
    let (first, second) = (with_routes("2", restricted), with_routes("3", "'http://a.test'"));
    let node = deploy_on_both_sides(&cluster, &first, &second).await;
    until_versions(node, "db=3 web=3").await;
    let routes = || node.cx.map_view().routes().count();
    eventually("one route is left", async || (routes() == 1).then_some(())).await;
}

#[tokio::test]
async fn a_deployment_does_not_forget_the_services_that_a_rollback_has_begun_to_stop() {
    let cluster = start(3, &ALL).await;
    let node = &cluster.nodes[0];
    let (project, held) = (name("test"), BTreeSet::from(ALL.map(name)));
    let mut stopped = node.service("web");
    stopped.stopped = true;
    let (edits, annotations) = ([Edit::PutService(stopped)], [RELEASE_HELD.set(&project, &held)]);
    deploy_during(node, &file("2", &ALL), &edits, &annotations).await;
    assert_eq!(flocker_releases_core::held(&node.cx.map_view(), &project), held);
    let found = problem(node, ProblemKind::OperationInterrupted).await.unwrap();
    assert_eq!(found.entry.command.as_deref(), Some("flocker service start /web"));
}
