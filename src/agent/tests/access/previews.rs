//! The command that removes the preview of a closed pull request, with a pipeline's token.

use flocker_agent::state::operation_records;
use flocker_api::{CloneSource, DownRequest};
use flocker_documents::isolation::Restrictions;
use flocker_gossip::map::Edit;
use flocker_protocol::reply::Reply;
use flocker_protocol::session::{Request, answer};
use flocker_records::annotations::ROUTE_RULE;
use flocker_records::isolation;
use flocker_releases::deployment::project_removal;
use flocker_routes::acme::records::host_secret;
use flocker_routes::annotations::MAINTENANCE_PAGE;

use super::*;

const PREVIEW: &str = "
services:
  web:
    image: app
    volumes: ['./uploads:/uploads', 'data:/data']
    secrets: [key]
    x-flocker: {routes: ['http://pr-7.example.com']}
volumes: {data: }
secrets: {key: {file: compose.yaml}}";

fn purge_request() -> DownRequest {
    DownRequest { project: name("shop-pr-7"), volumes: false, purge: true }
}

async fn purge(world: &World) -> Vec<String> {
    let reply = world.client().down(&purge_request()).await.unwrap();
    world.cluster.converge().await;
    reply.warnings
}

/// The records and annotations that name the preview, apart from the trash.
fn remains(node: &TestNode) -> Vec<String> {
    let view = node.cx.map_view();
    let volumes = view.volumes().filter(|own| own.spec.policy.trash.is_none());
    let mut all = Vec::from_iter(volumes.map(|own| format!("volume {}", own.spec.name)));
    all.extend(view.services().map(|own| format!("service {}", own.spec.name)));
    all.extend(view.routes().map(|own| format!("route {}", own.spec.key)));
    all.extend(view.secrets().map(|own| format!("secret {}", own.spec.name)));
    all.extend(view.projects().map(|own| format!("project {}", own.spec.name)));
    all.extend(view.annotations(String::new()).map(|(path, _)| path.to_owned()));
    all.retain(|text| text.contains("pr-7"));
    all
}

#[tokio::test]
async fn a_purge_leaves_nothing_of_a_preview_and_succeeds_without_one() {
    let world = World::start(2).await;
    let cx = &world.node().cx;
    assert!(purge(&world).await.is_empty());
    for _ in 0..2 {
        for file in
            [PREVIEW.to_owned(), PREVIEW.replace("image: app", "image: app\n    init: true")]
        {
            world.deploy(&TestCluster::load("shop-pr-7", &file)).await.unwrap();
            world.cluster.settle().await;
        }
        let mut certificate = cx.map_view().secrets().next().unwrap().spec.clone();
        certificate.name = host_secret("pr-7.example.com").unwrap();
        let page = MAINTENANCE_PAGE.set(&name("shop-pr-7"), &"back soon".to_owned());
        cx.map.edit_annotated(&[Edit::PutSecret(certificate)], &[page]).unwrap();

        assert!(purge(&world).await.is_empty());
        for node in &world.cluster.nodes {
            assert_eq!(remains(node), [""; 0]);
        }
    }
    assert!(purge(&world).await.is_empty());
    world.cluster.running("other-db").await;
    let foreign = DownRequest { project: name("other"), volumes: false, purge: true };
    refusal(world.client().down(&foreign).await);
}

#[tokio::test]
async fn a_purge_keeps_what_another_project_uses_even_while_that_is_down() {
    let world = World::start(1).await;
    let node = world.node();
    world.deploy(&TestCluster::load("shop-pr-7", PREVIEW)).await.unwrap();
    let file = "services: {reader: {image: app, secrets: [shop-pr-7-key]}}\n\
        secrets: {shop-pr-7-key: {external: true}}";
    world.cluster.try_up_as("guest", file, |_| {}).await.unwrap();
    for is_purge in [false, true] {
        let warnings = purge(&world).await;
        assert!(warnings[0].contains("secret shop-pr-7-key is kept"), "{warnings:?}");
        assert!(remains(node).contains(&"secret shop-pr-7-key".to_owned()));
        let down = DownRequest { project: name("guest"), volumes: false, purge: is_purge };
        node.api.down(down).await.unwrap();
    }
    assert!(purge(&world).await.is_empty());
    assert_eq!(remains(node), [""; 0]);
}

#[tokio::test]
async fn a_purge_keeps_a_volume_that_another_project_mounts() {
    let world = World::start(1).await;
    let preview = SHOP.replace("shop.example", "pr-7.example");
    world.deploy(&TestCluster::load("shop-pr-7", &preview)).await.unwrap();
    world.cluster.settle().await;
    world.run("down -p shop-pr-7").await;
    let file = "services: {reader: {image: app, volumes: ['rows:/data']}}\n\
        volumes: {rows: {external: true, name: shop-pr-7-data}}";
    world.cluster.try_up_as("guest", file, |_| {}).await.unwrap();
    world.cluster.settle().await;
    for flags in ["", " --purge --yes"] {
        let warnings = purge(&world).await;
        assert!(warnings[0].contains("volume shop-pr-7-data is kept"), "{warnings:?}");
        world.run(&format!("down -p guest{flags}")).await;
        assert!(remains(world.node()).contains(&"volume shop-pr-7-data".to_owned()));
    }
    assert!(purge(&world).await.is_empty());
    assert_eq!(remains(world.node()), [""; 0]);
}

#[tokio::test]
async fn a_closed_path_outlasts_a_purge_only_while_others_use_its_host() {
    let world = World::start(1).await;
    let site = "services: {web: {image: app, x-flocker: {routes: \
        [{url: 'http://pr-7.example.com', allow: 10.0.0.1, share-with: guest}]}}}";
    world.cluster.try_up_as("shop-pr-7", site, |_| {}).await.unwrap();
    let file =
        "services: {posts: {image: app, x-flocker: {routes: ['http://pr-7.example.com/blog']}}}";
    world.cluster.try_up_as("guest", file, |_| {}).await.unwrap();
    let has_rule = || {
        let view = world.node().cx.map_view();
        let rules = Vec::from_iter(ROUTE_RULE.all(&view));
        rules.iter().any(|(_, rule)| rule.project == Some(name("shop-pr-7")))
    };
    let warnings = purge(&world).await;
    assert!(
        warnings.concat().contains("because others use its host") && has_rule(),
        "{warnings:?}"
    );
    world.run("down -p guest --purge --yes").await;
    assert!(purge(&world).await.is_empty() && !has_rule());
}

#[tokio::test]
async fn an_interrupted_purge_can_be_repeated() {
    let world = World::start(2).await;
    let cx = &world.node().cx;
    world.deploy(&TestCluster::load("shop-pr-7", PREVIEW)).await.unwrap();
    world.cluster.settle().await;
    let mut map = cx.map.watch();
    let until_step = async {
        let reached = map.wait_for(|view| {
            let all = operation_records::all(view);
            all.iter().any(|stored| stored.record.step.as_deref() == Some("volumes"))
        });
        reached.await.map(drop).unwrap();
    };
    tokio::select! {
        biased;
        () = until_step => {}
        _ = Box::pin(project_removal::down(cx, purge_request())) => panic!("it has ended"),
    }
    assert!(remains(world.node()).contains(&"secret shop-pr-7-key".to_owned()));
    assert!(purge(&world).await.is_empty());
    for node in &world.cluster.nodes {
        assert_eq!(remains(node), [""; 0]);
    }
}

#[tokio::test]
async fn the_smaller_side_of_a_partition_purges_nothing() {
    let world = World::start(3).await;
    world.deploy(&TestCluster::load("shop-pr-7", PREVIEW)).await.unwrap();
    world.cluster.settle().await;
    world.cluster.isolate(0).await;
    let error = world.node().api.down(purge_request()).await.unwrap_err();
    assert!(error.message.contains("fewer than half"), "{error}");
    for kept in ["service shop-pr-7-web", "secret shop-pr-7-key"] {
        assert!(remains(world.node()).contains(&kept.to_owned()), "{kept}");
    }
}

#[tokio::test]
async fn a_token_opens_its_own_clone() {
    let world = World::start(1).await;
    let node = world.node();
    let mut request = TestCluster::load("shop-pr-7", &SHOP.replace("shop.example", "pr-7.example"));
    request.clone_from = Some(CloneSource::new(name("shop"), None));
    world.deploy(&request).await.unwrap();
    let in_force = || isolation::of(&node.cx.map_view(), &node.service("shop-pr-7-db"));
    assert_eq!(in_force(), Restrictions::ALL);

    let reply = Reply::default();
    let project = Some(name("shop-pr-7"));
    let request = Request::Isolation { project, lift: Restrictions::ALL, reply };
    let mut stream = world.client().session().await.unwrap();
    request.send(&mut stream).await.unwrap();
    assert!(answer(stream, reply).await.unwrap().is_empty());
    assert_eq!(in_force(), Restrictions::default());
}
