//! A set as it is made, made larger and smaller, and what it must not take.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::WallTime;
use flocker_documents::ChangeKind;
use flocker_model::EngineKind;

use super::super::{Plan, plan};
use super::*;

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

fn database(instances: u16) -> Deployment {
    let service = ServiceDraft {
        links: BTreeMap::new(),
        secrets: Vec::new(),
        name: name("db"),
        command: vec!["db".into()],
        environment: BTreeMap::new(),
        volume: Some(name("data")),
        volume_path: "/data".into(),
        health_path: None,
        stop_grace_ms: 1_000,
        engine: EngineKind::Process,
        instances: Some(instances),
    };
    let route = |key| RouteDraft { key, service: name("db"), certificate: None, told: None };
    Deployment {
        volumes: vec![VolumeDraft::with_defaults(name("data"))],
        services: vec![service],
        secrets: Vec::new(),
        routes: vec![
            route(RouteKey::TcpPort(5432)),
            route(RouteKey::HttpHost("db.example.com".into())),
        ],
    }
}

fn node(n: u8, region: &str, zone: &str) -> Candidate {
    Candidate {
        store: StoreId::from_bytes([n; 16]),
        region: name(region),
        zone: Some(name(zone)),
        witness: false,
        load: usize::from(n),
        storage: None,
        docker: true,
    }
}

fn run(deployment: &Deployment, existing: &Existing) -> Result<Plan, ApiError> {
    let nodes = [node(1, "eu", "a"), node(2, "eu", "a"), node(3, "eu", "b"), node(4, "us", "a")];
    let mut n = u8::try_from(existing.services.len() * 20).expect("few");
    plan(deployment, existing, &nodes, WallTime::from_millis(5), || {
        n += 1;
        [n; 10]
    })
}

fn after(plan: &Plan, before: &Existing) -> Existing {
    let mut all = before.clone();
    all.volumes.extend(plan.volumes.iter().map(|v| (v.name.clone(), v.clone())));
    all.services.extend(plan.services.iter().map(|s| (s.name.clone(), s.clone())));
    all.routes.extend(plan.routes.iter().map(|r| (r.key.clone(), r.clone())));
    for gone in &plan.surplus {
        all.services.remove(&gone.name);
        all.routes.retain(|_, route| route.service != gone.id);
    }
    all
}

#[test]
fn each_member_has_a_volume_a_name_and_an_address_of_its_own_far_from_the_others() {
    let mut wanted = database(3);
    wanted.volumes[0].policy.replicas = Some(0);
    let plan = run(&wanted, &Existing::default()).expect("plans");
    let services: Vec<_> = plan.services.iter().map(|s| s.name.as_str()).collect();
    let volumes: Vec<_> = plan.volumes.iter().map(|v| v.name.as_str()).collect();
    assert_eq!(
        (services, volumes),
        (vec!["db-1", "db-2", "db-3"], vec!["data-1", "data-2", "data-3"])
    );
    for (service, volume) in plan.services.iter().zip(&plan.volumes) {
        assert_eq!(service.volume_id(), Some(volume.id));
        assert_eq!(service.environment[MEMBER], service.name.as_str()[3..]);
    }
    let routes: BTreeSet<_> = plan.routes.iter().map(|r| r.key.to_string()).collect();
    assert!(routes.contains("tcp://:5432") && routes.contains("tcp://:5434"), "{routes:?}");
    assert!(routes.contains("http://db-2.db.example.com") && routes.len() == 6, "{routes:?}");
    let masters: Vec<_> = plan.volumes.iter().map(|v| v.birth.master.as_bytes()[0]).collect();
    assert_eq!(masters, [1, 4, 3], "another region, then another zone");
}

#[test]
fn a_set_grows_and_shrinks_and_takes_a_volume_up_again() {
    let three =
        after(&run(&database(3), &Existing::default()).expect("plans"), &Existing::default());
    let same = run(&database(3), &three).expect("plans");
    assert!(same.changes.iter().all(|c| c.change == ChangeKind::Unchanged), "{:?}", same.changes);
    let mut silent = database(3);
    silent.services[0].instances = None;
    let same = run(&silent, &three).expect("plans");
    assert!(same.services.is_empty() && same.surplus.is_empty(), "no number leaves it as it is");
    let one = run(&database(1), &three).expect("plans");
    let gone: Vec<_> = one.surplus.iter().map(|s| s.name.as_str()).collect();
    assert_eq!(gone, ["db-2", "db-3"]);
    let left = after(&one, &three);
    assert_eq!((left.services.len(), left.volumes.len()), (1, 3), "the volumes stay");
    let two = run(&database(2), &left).expect("plans");
    assert_eq!((two.services.len(), two.volumes.len()), (1, 0));
    assert_eq!(two.services[0].volume_id(), Some(three.volumes[&name("data-2")].id));
}

#[test]
fn what_belongs_to_others_is_refused_with_a_way_out() {
    let alone =
        after(&run(&database(1), &Existing::default()).expect("plans"), &Existing::default());
    let error = run(&database(2), &alone).expect_err("refused");
    assert!(error.message.contains("is deployed with a single volume"), "{error}");
    let mut web = database(1);
    web.services[0].name = name("web");
    web.routes = vec![RouteDraft {
        key: RouteKey::TcpPort(5433),
        service: name("web"),
        certificate: None,
        told: None,
    }];
    let web = after(&run(&web, &Existing::default()).expect("plans"), &Existing::default());
    let mut other = database(2);
    other.services[0].volume = Some(name("disk"));
    other.volumes[0].name = name("disk");
    let error = run(&other, &web).expect_err("refused");
    assert!(error.message.contains("belongs to web"), "{error}");
    let mut both = database(2);
    let second = ServiceDraft { name: name("db-2"), volume: None, ..both.services[0].clone() };
    both.services.push(second);
    assert!(run(&both, &Existing::default()).is_err(), "one name for two");
    let mut high = database(3);
    high.routes[0].key = RouteKey::TcpPort(65_534);
    assert!(run(&high, &Existing::default()).is_err(), "no such port");
    let set = after(&run(&database(2), &Existing::default()).expect("plans"), &Existing::default());
    let mut none = database(4);
    none.services[0].volume = None;
    let error = run(&none, &set).expect_err("refused");
    assert!(error.message.contains("with volumes"), "{error}");
}
