//! What a token learns of problems, events and the trash, and of whose.

use flocker_agent::state::events::About;
use flocker_api::{Destination, EventEntry, EventQuery, MoveRequest};
use tokio::sync::mpsc;

use super::*;

/// An administrator's project, with a volume whose name a token's project gets later.
const NAMESAKE: &str = "
services:
  store: {image: app, volumes: ['data:/data']}
volumes: {data: {name: shop-pr-1-data}}";

impl World {
    async fn event_texts(&self) -> Vec<String> {
        let list = self.client().events(&EventQuery::default()).await.unwrap();
        list.events.into_iter().map(|event| event.text).collect()
    }

    async fn undelete(&self, volume: &str, new_name: Option<&str>) -> String {
        let body = json!({"undelete": {"volume": volume, "name": new_name}});
        self.node().call(&self.ci, "POST /v1/volumes", &body).await.1
    }
}

#[tokio::test]
async fn a_token_learns_of_its_own_failover_and_of_no_other() {
    let world = World::start(3).await;
    let node = world.node();
    let doomed = &world.cluster.nodes[2].cx;
    for (service, volume) in [("other-db", "other-data"), ("shop-db", "shop-data")] {
        if world.cluster.master_of(node.volume(volume).id).await.cx.me != doomed.me {
            let to = Destination::Node(doomed.name.clone());
            let request = MoveRequest { service: name(service), to };
            node.api.move_service(request, mpsc::channel(64).0).await.unwrap();
        }
    }
    world.cluster.settle().await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    world.cluster.isolate(2).await;
    eventually("both volumes have failed over", async || {
        let all = json!(node.api.status().await.unwrap().attention).to_string();
        (all.matches("-data failed over").count() == 2).then_some(())
    })
    .await;
    let (_, status) = node.call(&world.ci, "GET /v1/status", &Value::Null).await;
    assert!(status.contains("volume shop-data failed over from node-3"), "{status}");
    assert!(!status.contains("other-d"), "{status}");
    let events = eventually("the token has the event", async || {
        let events = world.event_texts().await.join("\n");
        events.contains("volume shop-data failed over").then_some(events)
    })
    .await;
    assert!(!events.contains("other-d"), "{events}");
}

#[tokio::test]
async fn an_event_is_shown_by_the_project_that_its_subject_had() {
    let world = World::start(1).await;
    let cx = &world.node().cx;
    let add =
        |about, text: &str| cx.events.add(cx.clock.wall(), "service.test", about, text.into());
    add(About::Service("shop-db"), "test: own service");
    add(About::Volume("shop-data"), "test: own volume");
    add(About::Project("shop"), "test: own project");
    add(About::Service("other-db"), "test: another's service");
    add(About::Cluster("shop-db"), "test: a node with the service's name");
    add(About::Service("shop-pr-1-db"), "test: before the name was taken");
    let old: EventEntry = serde_json::from_value(json!({
        "sequence": 1, "at": cx.clock.wall(), "kind": "service.restarted",
        "subject": "shop-db", "text": "test: from release 0.5",
    }))
    .unwrap();
    cx.events.import(cx.clock.wall(), vec![old]);
    let preview = SHOP.replace("shop.example", "preview.example");
    world.deploy(&TestCluster::load("shop-pr-1", &preview)).await.unwrap();

    let mut texts = world.event_texts().await;
    texts.retain(|text| text.starts_with("test: "));
    assert_eq!(texts, ["test: own service", "test: own volume", "test: own project"]);
}

#[tokio::test]
async fn a_token_lists_and_undeletes_only_its_own_trash() {
    let world = World::start(1).await;
    let foreign = world.node().volume("other-data").id.to_string();
    for project in ["shop", "other"] {
        world.run(&format!("down -p {project} --volumes --yes")).await;
    }
    let trash = world.client().status().await.unwrap().trash;
    assert_eq!(Vec::from_iter(trash.iter().map(|volume| volume.name.as_str())), ["shop-data"]);

    let before = world.definitions();
    for (volume, new_name, code) in [
        ("other-data", None, "not-found"),
        (foreign.as_str(), Some("shop-data"), "not-found"),
        ("shop-data", Some("other-data"), "not-permitted"),
        ("shop-data", Some("plain"), "not-permitted"),
    ] {
        let reply = world.undelete(volume, new_name).await;
        assert!(reply.contains(code), "{volume} as {new_name:?}: {reply}");
    }
    assert_eq!(world.definitions(), before);

    let reply = world.undelete("shop-data", None).await;
    assert!(reply.contains("was restored"), "{reply}");
    world.deploy(&TestCluster::load("shop", SHOP)).await.unwrap();
    assert_eq!(world.node().volume("shop-data").id, trash[0].id);
}

#[tokio::test]
async fn a_volume_in_the_trash_is_not_of_the_project_that_takes_its_name() {
    let world = World::start(1).await;
    world.cluster.try_up_as("former", NAMESAKE, |_| {}).await.unwrap();
    world.cluster.settle().await;
    world.run("down -p former --volumes --yes").await;
    let file = "services: {idle: {image: app}}";
    world.cluster.try_up_as("former", file, |_| {}).await.unwrap();
    let preview = SHOP.replace("shop.example", "preview.example");
    world.deploy(&TestCluster::load("shop-pr-1", &preview)).await.unwrap();

    let trashed = world.node().api.status().await.unwrap().trash[0].id.to_string();
    let (_, status) = world.node().call(&world.ci, "GET /v1/status", &Value::Null).await;
    assert!(!status.contains(&trashed), "{status}");
    let reply = world.undelete("shop-pr-1-data", None).await;
    assert!(reply.contains("not-found"), "{reply}");
}

#[tokio::test]
async fn a_refusal_names_a_linking_service_only_to_those_who_may_see_it() {
    let world = World::start(1).await;
    let target = "services: {db: {image: app, expose: [80]}}";
    world.deploy(&TestCluster::load("shop-pr-1", target)).await.unwrap();
    let db = world.node().cx.map_view().project(&name("shop-pr-1")).unwrap().spec.services
        [&name("db")]
        .clone();
    let user = "services: {other-web: {image: app}}";
    let deployed = world.cluster.try_up_as("other-site", user, |request| {
        request.project.deployment.services[0].links.insert("db".to_owned(), db.clone());
    });
    deployed.await.unwrap();
    world.cluster.settle().await;
    let down = serde_json::from_value(json!({"project": "shop-pr-1"})).unwrap();
    for (client, user) in [(world.client(), "(hidden)"), (world.node().client(), "other-web")] {
        for error in
            [client.down(&down).await.unwrap_err(), client.remove_service(&db).await.unwrap_err()]
        {
            assert!(error.message.ends_with(&format!("{user} links to {db}")), "{error:?}");
            assert!(!error.hint.contains("other"), "{error:?}");
        }
    }
}
