//! The requests of sessions and transfers, as a deploy token sends them.

use flocker_api::attach::{Said, hear};
use flocker_api::{AttachRequest, AttachTo, RollbackRequest};
use flocker_model::exec::{LogQuery, Order, Overrides};
use flocker_protocol::link::Link;
use flocker_protocol::messages::{self, Signal};
use flocker_protocol::reply::Reply;
use flocker_protocol::run::{self, Define, Defined, Start};
use flocker_protocol::session::{self, Request};
use tokio::task::JoinSet;

use super::*;

fn order() -> Order {
    Order { command: vec!["id".to_owned()], terminal: None }
}

impl World {
    /// The error that a session begins with, if any.
    async fn session(&self, request: &Request) -> Result<(), ApiError> {
        let mut stream = self.client().session().await?;
        request.send(&mut stream).await?;
        match tokio::time::timeout(Duration::from_secs(20), hear::<Said>(&mut stream)).await {
            Ok(Ok(Some(Said::Failed(text)))) => Err(Said::error_of(&text)),
            _ => Ok(()),
        }
    }

    async fn transfer(&self, request: Value) -> Result<(), ApiError> {
        let mut tasks = JoinSet::new();
        let (link, mut signals) =
            Link::over(self.client().transfer().await?, "the agent", &mut tasks);
        let request: messages::Request = serde_json::from_value(request).unwrap();
        link.signaller().send(Signal::Request(Box::new(request))).await;
        loop {
            if let Signal::Done(outcome) = signals.recv().await.unwrap() {
                return outcome.map(drop);
            }
        }
    }

    async fn exec(&self, service: &str) -> Result<(), ApiError> {
        let action = session::Action::Exec(order(), Overrides::default());
        self.session(&Request::Enter { service: name(service), container: None, action, hops: 0 })
            .await
    }
}

fn is_refused(result: &Result<(), ApiError>) -> bool {
    result.as_ref().is_err_and(|error| error.code == ErrorCode::NotPermitted)
}

#[tokio::test]
async fn each_request_reaches_only_the_tokens_own_project() {
    let world = World::start(1).await;
    let before = world.definitions();
    for (project, service, volume) in
        [("other", "other-db", "other-data"), ("shop", "shop-db", "shop-data")]
    {
        let query = json!(LogQuery::default());
        let exec = json!({"Exec": [order(), {}]});
        for request in [
            json!({"Log": {"service": service, "query": query}}),
            json!({"Enter": {"service": service, "action": exec, "hops": 0}}),
            json!({"Enter": {"service": service, "action": {"Copy": {"Source": {"path": "/", "follow": false}}}, "hops": 0}}),
            json!({"Control": {"project": project, "services": [service], "change": "Start"}}),
            json!({"Define": {"project": project, "service": "db", "volumes": []}}),
            json!({"Exchange": {"place": {"Member": {"volume": volume, "member": "a"}}, "is_relayed": true}}),
            json!({"Isolation": {"project": project, "lift": {"network": true, "schedules": false}}}),
            json!({"Image": {"project": project, "image": "a", "task": {"Find": []}}}),
        ] {
            let result = world.session(&serde_json::from_value(request.clone()).unwrap()).await;
            assert_eq!(is_refused(&result), project == "other", "{request}: {result:?}");
        }
        for request in [
            json!({"Lifecycle": {"project": project, "verb": "Start", "services": []}}),
            json!({"Rollback": {"project": project, "data": false, "is_plan": true}}),
            json!({"RestorePoint": {"Create": {"project": project}}}),
            json!({"PlanServiceRollback": {"service": service}}),
            json!({"Copies": {"Volume": volume}}),
            json!({"Backup": {"Create": {"project": project}}}),
        ] {
            let result = world.transfer(request.clone()).await;
            assert_eq!(is_refused(&result), project == "other", "{request}: {result:?}");
        }
        if project == "other" {
            assert_eq!(world.definitions(), before);
        }
    }

    let victim = world.cluster.running("other-db").await.1.service;
    for request in [
        json!({"NodeLog": {"service": victim, "query": LogQuery::default()}}),
        json!({"OnNode": {"node": "node-1", "task": {"Log": [victim, LogQuery::default()]}}}),
        json!({"OnNode": {"node": "node-1", "task": {"Signal": [victim, "KILL"]}}}),
        json!({"Enter": {"service": "shop-db", "container": ["node-1", victim], "action": {"Exec": [order(), {}]}, "hops": 0}}),
        json!({"Enter": {"service": "shop-db", "action": {"Exec": [order(), {"privileged": true}]}, "hops": 0}}),
        json!({"Exchange": {"place": {"Temporary": {"node": "node-1", "id": "a"}}, "is_relayed": false}}),
        json!({"Pull": {"image": "other-image", "logins": {}}}),
        json!({"Pull": {"project": "other", "image": "app", "logins": {}}}),
        json!({"Upgrade": {"node": "node-1"}}),
    ] {
        let error =
            world.session(&serde_json::from_value(request.clone()).unwrap()).await.unwrap_err();
        assert!(
            error.code == ErrorCode::NotPermitted || error.message.contains("token's projects"),
            "{request}: {error}"
        );
    }
    for request in [
        json!({"Export": {"volume": "other-data", "to": {"place": "Archive"}}}),
        json!({"Export": {"volume": "shop-data", "to": {"place": {"DockerVolume": "a"}}}}),
        json!({"Import": {"volume": "shop-data", "from": {"place": {"Path": "/etc"}, "node": "node-1"}, "restart": false}}),
        json!({"Backup": {"Create": {}}}),
        json!({"FromReplica": {"primary": "shop-db", "dry_run": true}}),
    ] {
        refusal(world.transfer(request).await);
    }
    let reply = Reply::default();
    let services = vec![name("other-db"), name("shop-db")];
    let inspect = Request::Inspect {
        services,
        processes: false,
        extras: flocker_protocol::control::Extras::default(),
        reply,
    };
    let mut stream = world.client().session().await.unwrap();
    inspect.send(&mut stream).await.unwrap();
    assert!(
        session::answer(stream, reply).await.unwrap().definitions.keys().eq([&name("shop-db")])
    );
}

#[tokio::test]
async fn a_one_off_container_runs_only_as_the_agent_has_defined_it() {
    let world = World::start(1).await;
    let start = |spec| {
        let process = run::Process {
            order: order(),
            overrides: Overrides::default(),
            entrypoint: None,
            name: None,
            secrets: [].into(),
        };
        Request::Run(Box::new(Start { spec, node: name("node-1"), process, temporary: Vec::new() }))
    };
    refusal(world.session(&start(world.node().service("shop-db"))).await);
    let reply = Reply::default();
    let define =
        Define { project: name("shop"), service: name("db"), file: None, volumes: Vec::new() };
    let mut stream = world.client().session().await.unwrap();
    Request::Define(Box::new(define), reply).send(&mut stream).await.unwrap();
    let Defined { spec, .. } = session::answer(stream, reply).await.unwrap().unwrap();

    let mut labelled = spec.clone();
    labelled.engine.options_mut().unwrap().set_label("purpose", Some("test".to_owned()));
    assert!(!is_refused(&world.session(&start(labelled)).await));
    let mut with_path = spec.clone();
    run::append(&mut with_path, "Binds", "/:/host");
    assert!(refusal(world.session(&start(with_path)).await).message.ends_with("path=/"));
    let with_volume =
        flocker_model::ServiceSpec { volume: world.node().service("other-db").volume, ..spec };
    refusal(world.session(&start(with_volume)).await);
}

#[tokio::test]
async fn a_token_gains_nothing_from_what_an_administrator_has_deployed() {
    let world = World::start(1).await;
    let privileged = SHOP.replace("image: app", "image: app, privileged: true");
    world.cluster.try_up_as("shop", &privileged, |_| {}).await.unwrap();
    world.cluster.settle().await;
    assert!(refusal(world.exec("shop-db").await).message.contains("privileged (as deployed)"));
    refusal(world.deploy(&TestCluster::load("shop", SHOP)).await);

    world.cluster.try_up_as("shop", SHOP, |_| {}).await.unwrap();
    world.cluster.settle().await;
    assert!(!is_refused(&world.exec("shop-db").await));
    let before = world.definitions();
    let rollback =
        json!({"Rollback": {"project": "shop", "to": 2, "data": false, "is_plan": false}});
    assert!(
        refusal(world.transfer(rollback).await).message.contains("privileged (after the rollback)")
    );
    let rollback = RollbackRequest { service: name("shop-db"), to: None, data: false };
    refusal(world.client().rollback(&rollback, |_| {}).await);
    assert_eq!(world.definitions(), before);
}

#[tokio::test]
async fn a_token_does_not_enter_a_privileged_definition_that_runs_behind_a_job() {
    let world = World::start(1).await;
    let deploy = async |keys: &str| {
        let waits = "depends_on: {job: {condition: service_completed_successfully}}";
        let file = SHOP
            .replace("image: app,", &format!("image: app, {waits}, {keys}"))
            .replace("services:", "services:\n  job: {image: app}");
        world.cluster.try_up_as("shop", &file, |_| {}).await.unwrap();
    };
    deploy("privileged: true,").await;
    let (node, job) = world.cluster.running("job").await;
    node.engine.exit(job.service, 0);
    tokio::time::sleep(Duration::from_secs(30)).await;
    deploy("").await;
    assert!(refusal(world.exec("shop-db").await).message.contains("privileged (as it runs)"));
}

#[tokio::test]
async fn revoking_a_token_ends_what_it_has_attached() {
    let world = World::start(2).await;
    let follow = LogQuery { follow: true, ..LogQuery::default() };
    let request = AttachRequest { service: name("shop-db"), node: None, to: AttachTo::Log(follow) };
    let mut stream = world.cluster.nodes[1].client_of(&world.ci).attach(&request).await.unwrap();
    let mut has_ended = async |seconds| {
        let reading = async { while let Ok(Some(_)) = hear::<Said>(&mut stream).await {} };
        tokio::time::timeout(Duration::from_secs(seconds), reading).await.is_ok()
    };
    assert!(!has_ended(20).await);
    world.run("api-token revoke ci").await;
    assert!(has_ended(3).await);
}
