//! Published ports and networks, from the request to what containers and nodes get.

use flocker_documents::ChangeKind;
use flocker_model::{PublishedPort, Transport};

use super::*;
use crate::deploy::project::endpoints;

const fn tcp(published: u16, target: u16) -> PublishedPort {
    let (host_ip, choose_up_to, transport) = (None, None, Transport::Tcp);
    PublishedPort { host_ip, published, choose_up_to, target, count: 1, transport }
}

fn publishing(project: &str, ports: &[PublishedPort]) -> ProjectRequest {
    let mut request = request(project);
    endpoints_of(&mut request, "db").ports = ports.to_vec();
    request
}

fn published(world: &World) -> Vec<String> {
    world
        .networks()
        .published()
        .map(|(_, service, port)| format!("{port} {}", service.name))
        .collect()
}

#[test]
fn a_port_has_one_owner() {
    let mut world = World::default();
    world
        .deploy(&publishing("orchard", &[PublishedPort { count: 3, ..tcp(80, 1) }]))
        .expect("deploys");
    let mut routed = request("harbour");
    let (key, service) = (RouteKey::TcpPort(81), name("db"));
    routed.project.deployment.routes.push(RouteDraft {
        key,
        service,
        certificate: None,
        told: None,
    });
    for request in [publishing("harbour", &[tcp(82, 1)]), routed] {
        let error = world.deploy(&request).expect_err("refused");
        assert!(
            error.message.contains("80-82 already points to service db of project orchard"),
            "{error}"
        );
    }
    assert!(world.deploy(&publishing("harbour", &[tcp(90, 1), tcp(90, 2)])).is_err());
    let udp = PublishedPort { transport: Transport::Udp, ..tcp(82, 1) };
    world.deploy(&publishing("harbour", &[udp])).expect("deploys");
    assert_eq!(published(&world), ["udp://:82 harbour-db", "tcp://:80-82 db"]);
}

#[test]
fn a_services_own_route_may_have_its_port_if_it_leads_to_the_same_target() {
    for (target, is_accepted) in [(1, true), (2, false)] {
        let mut request = publishing("shop", &[tcp(80, target)]);
        let (key, service) = (RouteKey::TcpPort(80), name("db"));
        let route = RouteDraft { key, service, certificate: None, told: None };
        request.project.deployment.routes.push(route);
        assert_eq!(World::default().deploy(&request).is_ok(), is_accepted);
    }
}

#[test]
fn a_chosen_port_is_free_and_stays_and_no_change_of_ports_restarts_a_service() {
    let any = |target| PublishedPort { choose_up_to: Some(82), ..tcp(80, target) };
    let mut world = World::default();
    world.deploy(&publishing("shop", &[any(1), tcp(80, 2)])).expect("deploys");
    assert_eq!(published(&world), ["tcp://:81 db", "tcp://:80 db"]);
    let before = world.mesh.clone();
    let (resolved, plan) = world.deploy(&publishing("shop", &[any(1)])).expect("deploys");
    assert!(plan.services.is_empty());
    let changes = endpoints::port_changes(&before, &resolved.record, &[]);
    let changes: Vec<_> = changes.iter().map(|it| (it.name.as_str(), it.change)).collect();
    assert_eq!(changes, [("tcp://:81", ChangeKind::Unchanged), ("tcp://:80", ChangeKind::Removed)]);
    let error = world.deploy(&publishing("shop", &[1, 2, 3, 4].map(any))).expect_err("refused");
    assert!(error.message.contains("from 80 to 82"), "{error}");
}

#[test]
fn adoption_warns_of_a_port_that_becomes_public() {
    let request = publishing("shop", &[PublishedPort { choose_up_to: Some(82), ..tcp(80, 1) }]);
    let mut world = World::with_unowned(&request);
    assert!(warns(&world.deploy(&request).expect("deploys").0, "port 1 of db is now published"));
    assert!(world.deploy(&request).expect("deploys").0.warnings.is_empty());
}

#[test]
fn invalid_endpoints_are_refused() {
    let mut named = request("shop");
    endpoints_of(&mut named, "db").name = "db\n10.0.0.1 bank".to_owned();
    let counts = [0, 5000].map(|count| publishing("shop", &[PublishedPort { count, ..tcp(1, 1) }]));
    for request in counts.iter().chain([&named]) {
        assert!(World::default().deploy(request).is_err(), "{:?}", request.project.endpoints);
    }
}

#[test]
fn projects_reach_each_other_only_in_a_shared_network_and_prefer_their_own_names() {
    let mut world = World::default();
    let [mut first, mut second] = ["orchard", "harbour"].map(|it| with_web(request(it)));
    world.deploy(&first).expect("deploys");
    world.deploy(&second).expect("deploys");
    let id = |world: &World, service| world.service(service).id;
    let reaches =
        |world: &World, from, to| world.directory().allows(id(world, from), id(world, to));
    assert!(reaches(&world, "web", "db") && !reaches(&world, "harbour-web", "db"));

    endpoints_of(&mut first, "db").networks.insert("edge".into(), ["fruit".to_owned()].into());
    let web = endpoints_of(&mut second, "web");
    web.networks.insert("edge".into(), BTreeSet::new());
    web.links.insert("store".into(), "fruit".into());
    for request in [first, second] {
        assert!(world.deploy(&request).expect("deploys").1.services.is_empty());
    }
    assert!(reaches(&world, "harbour-web", "db") && !reaches(&world, "harbour-web", "web"));
    let known = ["db", "web", "fruit", "store", "orchard-db-1"]
        .map(|name| world.lookup("harbour-web", name).expect(name));
    assert_eq!(known, ["harbour-db", "harbour-web", "db", "db", "db"].map(|it| id(&world, it)));
    assert!(world.lookup("web", "fruit").is_none());
}
