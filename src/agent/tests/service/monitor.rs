//! Health, dependencies and singletons, on nodes whose containers are fakes.

use flocker_agent::service::stateless::singleton;
use flocker_records::instance::{Condition, Health};

use crate::agent::wiring::testing::{DATABASE, TestCluster, eventually, name};
use crate::api::{Operations as _, ServiceRequest, ServiceState};

#[tokio::test]
async fn the_only_instance_gets_connections_although_its_check_never_passes() {
    for volumes in ["[]", "[/data]"] {
        let cluster = TestCluster::with_containers(2).await;
        let web =
            format!("image: web, command: [never-ready], ports: ['81:1'], volumes: {volumes}");
        cluster.up(&format!("services: {{web: {{{web}}}}}")).await;
        let (node, instance) = cluster.running("web").await;
        node.engine.set_unhealthy(instance.service, true);
        cluster.until_state("web", ServiceState::Unhealthy).await;
        for cx in cluster.nodes.iter().map(|node| &node.cx) {
            eventually("it is routed to", async || {
                let places = cx.services.stateless.places(|store| cx.incarnation_of(store));
                (places.values().flatten().count() == 1
                    || node.cx.serves(instance.volume).is_some())
                .then_some(())
            })
            .await;
        }
    }
}

#[tokio::test]
async fn a_service_is_unhealthy_until_it_recovers_or_is_restarted() {
    let cluster = TestCluster::start(1).await;
    cluster.deploy(DATABASE).await;
    let node = cluster.master_of(cluster.nodes[0].volume("data").id).await;
    let (_, first) = cluster.running("db").await;
    for is_unhealthy in [true, false] {
        node.engine.set_unhealthy(first.service, is_unhealthy);
        eventually("status says so", async || {
            let attention = node.api.status().await.ok()?.attention;
            (attention.iter().any(|one| one.text.contains("check failed")) == is_unhealthy)
                .then_some(())
        })
        .await;
    }
    let expired = Condition { health: Health::Expired, is_routable: true };
    flocker_agent::service::monitor::execute(
        &node.cx,
        &node.service("db"),
        &first,
        flocker_records::instance::Command::Publish(expired),
    );
    let other =
        async || node.instance(&node.service("db")).await.filter(|next| next.pid != first.pid);
    eventually("it is restarted", other).await;
}

#[tokio::test]
async fn only_an_optional_dependency_may_fail() {
    for condition in ["service_healthy", "service_completed_successfully"] {
        let user = |required| {
            format!(
                "{{image: app, depends_on: {{seed: {{condition: {condition}, required: {required}}}}}}}"
            )
        };
        let (strict, app) = (user(true), user(false));
        let cluster = TestCluster::with_containers(1).await;
        let seed = "{image: seed, command: [never-ready]}";
        cluster.up(&format!("services: {{seed: {seed}, strict: {strict}, app: {app}}}")).await;
        let (node, seed) = cluster.running("seed").await;
        cluster.until_state("app", ServiceState::Waiting).await;
        if condition == "service_healthy" {
            node.engine.set_unhealthy(seed.service, true);
        } else {
            node.engine.exit(seed.service, 3);
        }
        cluster.until_state("app", ServiceState::Running).await;
        cluster.until_state("strict", ServiceState::Waiting).await;
    }
}

#[tokio::test]
async fn a_worker_has_no_second_instance_in_an_update() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up("services: {beat: {image: 'beat:1'}}").await;
    cluster.settle().await;
    let (_, old) = cluster.running("beat").await;
    cluster.up("services: {beat: {image: 'beat:2'}}").await;
    eventually("it is updated", async || {
        let mut running = cluster.instances("beat").await;
        assert!(running.len() < 2);
        running.pop().filter(|(_, new)| new.one_of != old.one_of)
    })
    .await;
}

#[tokio::test]
async fn a_deployed_service_keeps_its_variables_and_a_new_one_gets_none() {
    let cluster = TestCluster::with_containers(1).await;
    let service = "{image: app, expose: [1], healthcheck: {test: probe}}";
    let released =
        crate::manifest::parse("test", format!("services: {{old: {service}}}").as_bytes(), &|_| {
            None
        });
    let node = &cluster.nodes[0];
    node.api.deploy(released.expect("a valid file")).await.expect("deploys");
    let before = node.service("old");
    cluster.up(&format!("services: {{old: {service}, new: {service}}}")).await;
    assert_eq!(node.service("old"), before);
    assert!(node.service("new").options().behaviour().plain);
}

#[tokio::test]
async fn a_restart_replaces_a_worker_once_on_its_node() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up("services: {beat: {image: beat}}").await;
    let (node, mut old) = cluster.running("beat").await;
    for _ in 0..3 {
        let request = ServiceRequest::Restart { service: name("beat") };
        node.api.service(request, tokio::sync::mpsc::channel(1).0).await.expect("restarts");
        let next =
            async || cluster.instances("beat").await.pop().filter(|(_, new)| new.pid != old.pid);
        let (_, new) = eventually("it is replaced", next).await;
        assert_eq!((new.service, new.pid), (old.service, old.pid + 1));
        old = new;
    }
    assert_eq!(node.cx.events.failures_of(node.service("beat").id), []);
}

#[tokio::test]
async fn a_failure_does_not_explain_what_happens_after_the_service_was_healthy() {
    let cluster = TestCluster::start(1).await;
    cluster.deploy(DATABASE).await;
    let (node, instance) = cluster.running("db").await;
    cluster.until_state("db", ServiceState::Running).await;
    let (cx, service) = (&node.cx, node.service("db"));
    let healthy = cx.services.readiness.condition(service.id, instance.epoch);
    flocker_agent::service::monitor::execute(
        cx,
        &service,
        &instance,
        flocker_records::instance::Command::ReportSlow,
    );
    assert!(cx.events.has_unresolved_failure(service.id));
    flocker_agent::service::monitor::execute(
        cx,
        &service,
        &instance,
        flocker_records::instance::Command::Publish(healthy),
    );
    assert!(!cx.events.has_unresolved_failure(service.id));
    assert_eq!(cx.events.failures_of(service.id).len(), 1);
}

#[tokio::test]
async fn what_delayed_an_earlier_start_is_not_reported_for_a_new_instance() {
    let cluster = TestCluster::with_containers(1).await;
    let web = "image: web, command: [never-ready], ports: ['81:1'], deploy: {replicas: 1}";
    cluster.up(&format!("services: {{web: {{{web}}}}}")).await;
    let (node, _) = cluster.running("web").await;
    let cx = &node.cx;
    cx.events.failed(cx.clock.wall(), &cx.name, &node.service("web"), "a node was unreachable");
    let is_reported = async || {
        let attention = node.api.status().await.unwrap().attention;
        attention.iter().any(|problem| problem.text.contains("was unreachable"))
    };
    eventually("it is reported", async || is_reported().await.then_some(())).await;
    cluster
        .up(&format!("services: {{web: {{{}}}}}", web.replace("replicas: 1", "replicas: 2")))
        .await;
    eventually("it is not reported", async || (!is_reported().await).then_some(())).await;
}

#[tokio::test]
async fn a_service_with_only_a_udp_port_is_no_worker() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up("services: {dns: {image: dns, ports: ['53:53/udp']}, beat: {image: beat}}").await;
    let node = &cluster.nodes[0];
    let is_singleton =
        |service| singleton::is_singleton(&node.cx.map_view(), &node.service(service));
    assert_eq!(["dns", "beat"].map(is_singleton), [false, true]);
}
