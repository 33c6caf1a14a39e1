//! What a takeover does about the images, names and other containers of Docker Compose's machine.

use flocker_transfers::takeover::compose_return;

use super::*;

impl World {
    fn set(&self, node: usize, container: usize, field: &str, value: Value) {
        locked(&self.dockers[node]).containers[container][field] = value;
    }
}

#[tokio::test]
async fn the_image_that_ran_is_kept_although_its_tag_has_moved_on() {
    let world = World::new(2).await;
    world.run_compose(1);
    world.set_image(1, "sha256:a");
    world.set(1, 0, "ImageID", json!("sha256:a"));
    let text = world.deploy(&FILE.replace("image: db", "image: 'db:2'"), "--plan").await.text;
    assert!(text.contains("gets db:2, and not the image that Docker Compose ran"), "{text}");
    world.deploy(FILE, "--take-over").await.outcome.unwrap();
    let service = world.cluster.nodes[0].service("db");
    assert_eq!(service.engine.container().unwrap().pinned_image(), "db:a");
}

#[tokio::test]
async fn only_composes_container_is_retired_and_its_return_is_reported() {
    let world = World::new(1).await;
    world.run_compose(0);
    world.container(0, "my_shop", "db-2", &[]);
    locked(&world.dockers[0]).containers[1]["Labels"]["org.flocker.guard"] = json!("ours");
    let named = |number: usize| locked(&world.dockers[0]).containers[number]["Names"][0].clone();
    let node = &world.cluster.nodes[0];
    node.engine.set_starting(true);
    world.deploy(FILE, "--take-over --interrupt=start").await.outcome.unwrap_err();
    assert_eq!(named(0), "my_shop-db-1");
    node.engine.set_starting(false);
    world.deploy(FILE, "--take-over").await.outcome.unwrap();
    assert_eq!([named(0), named(1)], ["my_shop-db-1-before-flocker", "/my_shop-db-2"]);
    assert!(!world.changes(0).concat().contains("db-2"));

    let findings = async || compose_return::findings(&node.cx).await.unwrap();
    assert!(findings().await.is_empty());
    world.set(0, 0, "State", json!("running"));
    let command = findings().await.remove(0).command;
    assert_eq!(command.as_deref(), Some("docker stop my_shop-db-1-before-flocker"));
    node.api
        .down(DownRequest { project: name("my-shop"), volumes: false, purge: false })
        .await
        .unwrap();
    assert!(findings().await.is_empty(), "that is the way back");
    world.deploy(FILE, "--no-take-over").await.outcome.unwrap();
    assert!(findings().await.is_empty(), "both are meant to run");
}

#[tokio::test]
async fn each_neighbour_is_listed_with_what_becomes_of_it() {
    let world = World::new(1).await;
    world.run_compose(0);
    world.container(0, "x", "backup-1", &[("my_shop_db_data", "/source")]);
    for id in ["proxy-1", "admin-1", "tunnel-1", "stranger-1", "stranger-1-before-flocker"] {
        world.container(0, "x", id, &[]);
    }
    let join = |number, networks: Value| {
        world.set(0, number, "NetworkSettings", json!({"Networks": networks}));
    };
    join(0, json!({"edge": {}, "my_shop_default": {}, "bridge": {}}));
    world.set(0, 1, "State", json!("exited"));
    join(2, json!({"edge": {}}));
    join(3, json!({"my_shop_default": {}}));
    world.set(0, 4, "HostConfig", json!({"NetworkMode": "container:db-1"}));
    join(5, json!({"bridge": {}}));
    join(6, json!({"edge": {}}));
    world.set(0, 6, "State", json!("exited"));
    let file = FILE.replace("image: db", "image: db, networks: [edge]")
        + "\nnetworks: {edge: {external: true}}";
    let Seen { outcome, text } = world.deploy(&file, "--plan").await;
    let text = text + &outcome.unwrap().notes.concat();
    for line in [
        "x-backup-1 on node-1 mounts Docker volume my_shop_db_data",
        "x-proxy-1 on node-1 still shares network edge",
        "x-admin-1 on node-1 loses the project's services on network my_shop_default",
        "x-tunnel-1 on node-1 loses its network",
    ] {
        assert!(text.contains(line), "{line}: {text}");
    }
    assert!(!text.contains("stranger"), "{text}");
}

#[tokio::test]
async fn a_later_deployment_creates_an_external_volume_only_if_docker_has_it_blank() {
    let world = World::new(1).await;
    world.deploy("services: {web: {image: web}}", "").await.outcome.unwrap();
    world.volume(0, "db_data", None);
    let file = FILE.replace("db_data: ", "db_data: {external: true}");
    assert!(world.deploy(&file, "").await.outcome.unwrap_err().message.contains("does not exist"));
    fs::remove_file(world.path("db_data/name")).unwrap();
    let Seen { outcome, text } = world.deploy(&file, "").await;
    assert!(outcome.is_ok() && text.is_empty(), "{outcome:?} {text}");
    world.cluster.settle().await;
    let node = &world.cluster.nodes[0];
    node.api
        .down(DownRequest { project: name("my-shop"), volumes: true, purge: false })
        .await
        .unwrap();
    assert!(node.volume("db-data").policy.trash.is_none());
}
