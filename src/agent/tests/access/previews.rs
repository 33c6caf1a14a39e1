//! The command that removes the preview of a closed pull request, with a pipeline's token.

use flocker_api::DownRequest;
use flocker_gossip::map::Edit;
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

async fn purge(world: &World) -> Vec<String> {
    let request = DownRequest { project: name("shop-pr-7"), volumes: false, purge: true };
    let reply = world.client().down(&request).await.unwrap();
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
