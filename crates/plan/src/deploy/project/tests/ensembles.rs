//! Services that replicate one another.

use flocker_model::{Failover, Link};

use super::groups::{load, load_files};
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
    let primary = world.lookup("a", "main").expect("the primary has a name");
    assert_eq!(world.directory().services[&primary].name, "main");
    assert!(world.mesh.existing.services.values().all(|service| service.id != primary));
}

#[test]
fn only_a_fixed_primary_keeps_frequent_snapshots() {
    let declared = PAIR.replacen("KEYS", "KEYS, fixed-primary: true", 1).replace("redis", "other");
    for (request, is_fixed) in [
        (pair(""), true),
        (pair("fixed-primary: false"), false),
        (load("shop", &declared.replace("KEYS", "member-of: db")), true),
    ] {
        let (resolved, plan) = World::default().deploy(&request).expect("deploys");
        let [a, b] = [0, 1].map(|index| plan.volumes[index].policy.snapshot_interval);
        assert_eq!(a < b, is_fixed);
        assert_eq!(resolved.notes.concat().contains("a is a fixed primary"), is_fixed);
    }
}

#[test]
fn a_contradictory_declaration_is_refused() {
    let declared = PAIR.replace("KEYS", "member-of: db");
    for (from, to, cause) in [
        ("'b:/data'", "", "b has no volume"),
        ("'b:/data'", "'a:/data'", "shares a volume"),
        (": db", ": db, fixed-primary: true", "several fixed primaries"),
        (": db", ": false, fixed-primary: true", "is no member"),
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

/// Redis servers with these names, which all mount one configuration file without `:ro`.
fn configured(names: &str, config: &str) -> ProjectRequest {
    let service = |name| {
        format!("  {name}: {{image: redis, volumes: [/data, './redis.conf:/redis.conf']}}\n")
    };
    let text = format!("services:\n{}", names.chars().map(service).collect::<String>());
    let text = text.replace("redis,", "redis, environment: {SEEDS: 'a,b'},");
    load_files("shop", &[("compose.yaml", &text), ("redis.conf", config)])
}

#[test]
fn a_mounted_file_counts_without_its_comments() {
    for (config, is_cluster) in [
        ("cluster-enabled yes", true),
        ("\u{feff}# cluster-enabled no\r\n\tCLUSTER-ENABLED  yes\r\n", true),
        ("\u{feff}# cluster-enabled yes\nport 1 # cluster-enabled yes", false),
        ("<!--\ncluster-enabled yes\n-->", false),
    ] {
        let mut world = World::default();
        world.deploy(&configured("ab", config)).expect("deploys");
        assert_eq!(world.service("a").options().member_of().is_some(), is_cluster, "{config}");
        assert_eq!(world.volume_of("a") != world.volume_of("b"), is_cluster, "{config}");
    }
}

#[test]
fn each_member_keeps_its_own_copy_of_a_shared_file() {
    let (mut world, cluster) = (World::default(), "cluster-enabled yes");
    for (names, config, changed) in [
        ("abc", cluster, 3),
        ("abc", cluster, 0),
        ("abcd", cluster, 1),
        ("abcd", "port 1", 0),
        ("b", cluster, 0),
    ] {
        let (_, plan) = world.deploy(&configured(names, config)).expect("deploys");
        assert_eq!((plan.services.len(), plan.volumes.len()), (changed, changed));
    }
}

#[test]
fn services_that_join_a_single_server_get_their_own_copies() {
    let mut world = World::default();
    for (names, added) in [("a", 1), ("abc", 2), ("abc", 0)] {
        let (_, plan) = world.deploy(&configured(names, "cluster-enabled yes")).expect("deploys");
        assert_eq!((plan.services.len(), plan.volumes.len()), (added, added));
    }
}

#[test]
fn a_file_that_deployed_services_share_stays_shared() {
    let mut world = World::default();
    world.deploy(&configured("ab", "port 1")).expect("deploys");
    let (resolved, plan) = world.deploy(&configured("ab", "cluster-enabled yes")).expect("deploys");
    assert!(plan.services.is_empty() && plan.volumes.is_empty());
    assert!(warns(&resolved, "shares a volume"));
}

#[test]
fn a_member_that_is_deployed_before_the_others_is_recognized() {
    let (mut world, mut request) = (World::default(), pair(""));
    let left_out = request.project.deployment.services.remove(1);
    request.project.endpoints.remove(&left_out.name);
    request.project.disabled_services.push(left_out.name);
    world.deploy(&request).expect("deploys");
    assert_eq!(failover(&world), Failover::Manual);
    world.deploy(&pair("")).expect("deploys");
    assert_eq!(world.service("b").options().member_of().as_deref(), Some("redis"));
}

#[test]
fn a_pair_is_warned_of_only_if_it_needs_a_majority() {
    for (image, is_warned) in [("etcd", true), ("redis", false)] {
        let request = load("shop", &PAIR.replace("KEYS", "member-of: db").replace("redis", image));
        let (resolved, _) = World::default().deploy(&request).expect("deploys");
        assert_eq!(warns(&resolved, "add a third"), is_warned);
    }
}

#[test]
fn a_member_that_is_deployed_again_gets_its_address_back() {
    let mut world = World::default();
    let [before, after] = [(); 2].map(|()| {
        world.mesh.existing.services.clear();
        world.deploy(&pair("")).expect("deploys");
        world.service("a").id
    });
    assert_ne!(before, after);
    assert_eq!(Link::address_of(before), Link::address_of(after));
}
