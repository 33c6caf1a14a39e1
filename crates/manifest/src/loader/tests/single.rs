//! One file without a project.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_model::{ContainerSpec, HealthCheck};

use crate::{Deployment, Fault, parse};

fn read_service(keys: &str) -> Result<Deployment, Fault> {
    let text = format!("services: {{a: {{volumes: ['v:/v'], {keys}}}}}\nvolumes: {{v: }}\n");
    parse("a.yaml", text.as_bytes(), &|_| None)
}

#[test]
fn a_container_is_read_whole() {
    let keys = "image: 'postgres:17', command: -c fsync=on, entrypoint: [run], user: '999:999', \
                    working_dir: /tmp, expose: [5432], ports: ['5432/tcp'], mem_limit: 1G, cpus: 1.5, \
                    healthcheck: {test: pg_isready, interval: 2s, retries: 9}, links: [db, 'b-2:other.b']";
    let service = read_service(keys).expect("reads").services.remove(0);
    let links: Vec<_> = service.links.iter().map(|(a, s)| format!("{a} {s}")).collect();
    assert_eq!(links, ["db db", "other.b b-2"]);
    assert_eq!(service.command, ["-c", "fsync=on"]);
    let expected = ContainerSpec {
        image: "postgres:17".to_owned(),
        pin: None,
        entrypoint: Some(vec!["run".to_owned()]),
        user: Some("999:999".to_owned()),
        working_dir: Some("/tmp".to_owned()),
        port: Some(5432),
        ports: Vec::new(),
        memory: Some(1 << 30),
        cpus: Some(1500),
        check: Some(HealthCheck {
            test: vec!["CMD-SHELL".to_owned(), "pg_isready".to_owned()],
            interval: Duration::from_secs(2),
            timeout: Duration::from_secs(30),
            retries: 9,
            start_period: Duration::ZERO,
        }),
        links: BTreeMap::new(),
        options: flocker_model::ContainerOptions::default(),
    };
    assert_eq!(service.engine.container(), Some(&expected));
    let least = read_service("image: web").expect("reads").services.remove(0);
    let expected = ContainerSpec { image: "web".to_owned(), ..ContainerSpec::default() };
    assert_eq!(least.engine.container(), Some(&expected));
    assert!(least.command.is_empty(), "the image has one");
    let several = read_service("image: mail, expose: [143, 25, '143']").expect("reads");
    let container = several.services[0].engine.container().expect("one");
    assert_eq!((container.port, &container.ports[..]), (Some(143), &[143, 25][..]));
    let none = read_service("image: worker, expose: []").expect("reads");
    assert_eq!(none.services[0].engine.container().expect("one").port, Some(0));
    let unsaid = read_service("image: web, ports: []").expect("reads");
    assert_eq!(unsaid.services[0].engine.container().expect("one").port, None);
}

#[test]
fn what_makes_no_sense_is_refused_with_what_to_do() {
    for (keys, said) in [
        ("command: x, user: a", "processes run as the agent's user"),
        ("command: x, healthcheck: {test: y}", "x-flocker.health"),
        ("image: '../x'", "postgres:17"),
        ("image: web, ports: ['80:8080']", "x-flocker.routes"),
        ("image: web, ports: ['53/udp']", "not a TCP port"),
        ("image: web, mem_limit: much", "512m"),
        ("image: web, mem_limit: 1k", "at least '6m'"),
        ("image: web, cpus: 0.001", "0.5"),
        ("image: web, links: ['db:a b']", "not a valid host name"),
        ("image: web, links: [a, 'b:a']", "two links have the name 'a'"),
        ("image: web, links: ['']", "name"),
        ("command: x, links: [db]", "through their routes"),
        ("image: web, healthcheck: {interval: 1s}", "without 'test'"),
        ("image: web, restart: always", "unknown key 'restart'"),
        ("image: web, healthcheck: {test: [curl, x]}", "CMD"),
        ("image: web, x-flocker: {engine: process}", "remove"),
    ] {
        let fault = read_service(keys).expect_err(keys);
        let told = format!("{fault}; {}", fault.hint);
        assert!(told.contains(said), "{keys}: {told}");
    }
}

#[test]
fn mounts_that_need_a_project_are_refused() {
    for mounts in [
        "'./a:/a'",
        "'./a:/a:ro'",
        "'/a:/a'",
        "/a",
        "'v:/a:ro'",
        "'v:/a', 'w:/b'",
        "{type: tmpfs, target: /a}",
    ] {
        let text =
            format!("services: {{a: {{image: a, volumes: [{mounts}]}}}}\nvolumes: {{v: , w: }}");
        let fault = parse("a.yaml", text.as_bytes(), &|_| None).expect_err(mounts);
        assert!(fault.what.starts_with("without a project"), "{mounts}: {fault}");
    }
}
