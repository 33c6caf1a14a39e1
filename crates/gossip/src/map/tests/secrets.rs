//! Secrets in the map, and what a service no longer has of those fields that it may lack.

use flocker_base::ProxyProtocol;

use super::*;
use crate::model::{ContainerSpec, Link, SecretName, SecretSpec, SecretUse};

fn secret(sealed: &[u8]) -> SecretSpec {
    let name = SecretName::new("db_password").expect("a name");
    SecretSpec { name, sealed: sealed.to_vec(), changed: NOON }
}

#[test]
fn a_secret_is_set_changed_deleted_and_set_again() {
    let (map, _) = map(1);
    let name = secret(b"").name;
    let value = |map: &Map| map.view().secret(&name).map(|it| it.spec.sealed.clone());
    for sealed in [b"first", b"other"] {
        map.edit([Edit::PutSecret(secret(sealed))]).expect("sets");
        assert_eq!(value(&map).as_deref(), Some(&sealed[..]));
    }
    map.edit([Edit::DeleteSecret(name.clone())]).expect("deletes");
    assert_eq!(value(&map), None);
    let key = Edit::DeleteSecret(name.clone()).key();
    let left = map.inner.store.get(&key).expect("reads").expect("a tombstone");
    assert!(!left.windows(5).any(|bytes| bytes == b"other"), "nothing of its value stays");
    map.edit([Edit::PutSecret(secret(b"third"))]).expect("sets");
    assert_eq!(value(&map).as_deref(), Some(&b"third"[..]));
}

#[test]
fn a_secret_that_two_sides_set_is_told_without_either_value() {
    let ((one, _), (two, _)) = (map(1), map(2));
    one.edit([Edit::PutSecret(secret(b"first"))]).expect("sets");
    two.edit([Edit::PutSecret(secret(b"other, and longer"))]).expect("sets");
    carry(&one, &two);
    carry(&two, &one);
    assert_eq!(one.root(), two.root());
    let view = one.view();
    let conflict = view.conflicts().next().expect("a conflict");
    assert_eq!(
        (conflict.key.to_string().starts_with("secret"), conflict.field_name()),
        (true, "value")
    );
    assert!(conflict.contenders.iter().all(|it| it.text == "hidden"), "{conflict:?}");
    assert!(!format!("{:?}", view.secrets().next()).contains("sealed"));
}

#[test]
fn links_ports_and_secrets_go_when_a_service_has_none_any_more() {
    let (map, _) = map(1);
    let plain = ContainerSpec { image: "web".to_owned(), ..ContainerSpec::default() };
    let links = [("db".to_owned(), Link { service: ServiceId::from_bytes([9; 16]), port: 1 })];
    let linked = ContainerSpec { links: links.into(), ports: vec![143, 25], ..plain.clone() };
    let target = "/run/secrets/db_password".to_owned();
    let secret = secret(b"").name;
    let reads = SecretUse { secret, target, uid: None, gid: None, mode: 0o444 };
    let with = ServiceSpec {
        engine: EngineKind::Container(Box::new(linked)),
        secrets: vec![reads],
        ..service(1, "web")
    };
    let without =
        ServiceSpec { engine: EngineKind::Container(Box::new(plain)), ..service(1, "web") };
    let shown = || map.view().service_named(&name("web")).expect("there").spec.clone();
    for _ in 0..2 {
        map.edit([Edit::PutService(with.clone())]).expect("edits");
        assert_eq!(shown(), with);
        map.edit([Edit::PutService(without.clone())]).expect("edits");
        assert_eq!(shown(), without);
        for wanted in [&with, &without] {
            map.edit([Edit::Amend(Amendment::change(&shown(), wanted))]).expect("amends");
            assert_eq!(shown(), *wanted);
        }
    }
}

#[test]
fn a_service_is_no_longer_told_whose_connections_it_gets() {
    let (map, _) = map(1);
    map.edit([Edit::PutService(service(1, "web"))]).expect("edits");
    let key = RouteKey::TcpPort(7000);
    for told in [Some(ProxyProtocol::V1), Some(ProxyProtocol::V2), Some(ProxyProtocol::V1), None] {
        let service = ServiceId::from_bytes([1; 16]);
        let wanted = RouteSpec { key: key.clone(), service, certificate: None, told };
        map.edit([Edit::PutRoute(wanted.clone())]).expect("edits");
        assert_eq!(map.view().route(&key).expect("there").spec, wanted);
    }
}

#[test]
fn a_conflict_shows_the_variables_that_differ_and_hides_secrets() {
    let ((one, _), (two, _)) = (map(1), map(2));
    one.edit([Edit::PutService(service(1, "web"))]).expect("edits");
    carry(&one, &two);
    for (map, side) in [(&one, "left"), (&two, "right")] {
        let url = format!("postgres://app:{side}@db");
        let variables = [("MODE", side), ("DB_PASSWORD", side), ("DB", &url), ("SAME", "1")];
        let environment = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        map.edit([Edit::PutService(ServiceSpec { environment, ..service(1, "web") })])
            .expect("edits");
    }
    carry(&two, &one);
    let view = one.view();
    let conflict = view.conflicts().next().expect("a conflict");
    let mut texts: Vec<_> = conflict.contenders.iter().map(|it| it.text.as_str()).collect();
    texts.sort_unstable();
    assert_eq!(texts, ["DB=(hidden) DB_PASSWORD=(hidden) MODE=(hidden)"; 2]);
}
