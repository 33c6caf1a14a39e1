//! Services that replicate one another.

use flocker_gossip::model::Failover;

use super::groups::load;
use super::*;

const PAIR: &str = "
services:
  a: {image: redis, volumes: ['a:/data'], x-flocker: {KEYS}}
  b: {image: redis, volumes: ['b:/data'], x-flocker: {KEYS}, command: --replicaof a 6379}
volumes: {a: , b: }";

fn pair(keys: &str) -> ProjectRequest {
    load("shop", &PAIR.replace("KEYS", keys))
}

fn failover(world: &World) -> Failover {
    world.mesh.existing.volumes[&name("a")].policy.failover
}

#[test]
fn recognized_members_are_apart_and_do_not_fail_over_until_they_opt_out() {
    let mut world = World::default();
    let (resolved, plan) = world.deploy(&pair("")).expect("deploys");
    assert!(resolved.notes.iter().any(|it| it.starts_with("members of redis: a, b")));
    assert_ne!(plan.volumes[0].birth.master, plan.volumes[1].birth.master);
    assert_eq!(failover(&world), Failover::Manual);
    assert!(world.deploy(&pair("")).expect("deploys").1.services.is_empty());
    world.deploy(&pair("member-of: false")).expect("deploys");
    assert_eq!(failover(&world), Failover::Auto);
}

#[test]
fn deployed_services_become_members_only_by_the_key() {
    let mut world = World::default();
    world
        .deploy(&load("shop", &PAIR.replace("KEYS", "").replace("replicaof", "other")))
        .expect("deploys");
    assert!(warns(&world.deploy(&pair("")).expect("deploys").0, "member-of: redis"));
    assert_eq!(failover(&world), Failover::Auto);
    world.deploy(&pair("member-of: redis, primary: {name: main, test: 'true'}")).expect("deploys");
    assert_eq!(failover(&world), Failover::Manual);
    assert_eq!(world.lookup("a", "main"), Some(world.networks().primaries()[0].id));
}

#[test]
fn a_contradictory_declaration_is_refused() {
    let declared = PAIR.replace("KEYS", "member-of: db");
    for (from, to, cause) in [
        ("'b:/data'", "", "b has no volume"),
        ("'b:/data'", "'a:/data'", "shares a volume"),
        ("{a: ,", "{a: {x-flocker: {failover: auto}},", "automatic failover"),
        ("db}}", "db, primary: {name: main, test: x}}}", "the same 'primary'"),
        (": db", ": db, primary: {name: a, test: x}", "a service has the name 'a'"),
        (": db", ": false, primary: {name: main, test: x}", "is no member"),
    ] {
        let error =
            World::default().deploy(&load("shop", &declared.replace(from, to))).expect_err(cause);
        assert!(error.message.contains(cause), "{error}");
    }
}
