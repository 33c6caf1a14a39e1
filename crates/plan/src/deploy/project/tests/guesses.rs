//! What becomes of the loader's guesses, and what the plan says of them.

use super::groups::{load, load_files};
use super::*;

fn members(world: &World) -> usize {
    let services = world.mesh.existing.services.values();
    services.filter(|service| service.options().member_of().is_some()).count()
}

#[test]
fn servers_that_never_name_one_another_stay_single() {
    let file = "
x-mongo: &mongo {image: mongo, command: mongod --replSet rs0, volumes: [/data/db]}
x-redis: &redis {image: redis, command: /etc/redis.conf, volumes: [/data, './r.conf:/etc/redis.conf']}
services:
  users: {<<: *mongo, networks: [a]}
  orders: {<<: *mongo, networks: [b]}
  bills: {<<: *mongo, networks: [c]}
  redis: *redis
  queue: *redis
networks: {a: , b: , c: }";
    for (file, is_advised) in [(file.to_owned(), false), (file.replace("[b]", "[a]"), true)] {
        let mut world = World::default();
        let files = [("compose.yaml", file.as_str()), ("r.conf", "rename-command SLAVEOF \"\"")];
        let (resolved, _) = world.deploy(&load_files("shop", &files)).expect("deploys");
        assert_eq!(members(&world), 0);
        assert_eq!(warns(&resolved, "replicate one another"), is_advised);
        assert_eq!(warns(&resolved, "orders, users may replicate"), is_advised);
        assert!(!format!("{:?}", world.service("users")).contains("guess"));
    }
}

#[test]
fn either_key_ends_the_advice() {
    for (key, expected) in [("mongodb", 2), ("false", 0)] {
        let file = format!(
            "services:\n  a: &a {{image: mongo, command: --replSet r, volumes: [/d], x-flocker: {{member-of: {key}}}}}\n  b: *a"
        );
        let mut world = World::default();
        assert!(!warns(&world.deploy(&load("shop", &file)).expect("deploys").0, "replicate"));
        assert_eq!(members(&world), expected);
    }
}

#[test]
fn a_server_without_a_volume_is_not_dropped_in_silence() {
    for (volumes, warning, expected) in [
        (["", "", ""], "there is no volume for a, b, c", 0),
        (["/d", "", ""], "there is no volume for b, c", 0),
        (["/d", "/d", ""], "c cannot be among the members of etcd", 2),
    ] {
        let service = |(name, volume)| {
            format!(
                "  {name}: {{image: etcd, command: '--initial-cluster a:80', volumes: [{volume}]}}\n"
            )
        };
        let file = format!("services:\n{}", String::from_iter(('a'..).zip(volumes).map(service)));
        let mut world = World::default();
        let (resolved, _) = world.deploy(&load("shop", &file)).expect("deploys");
        assert!(warns(&resolved, warning), "{:?}", resolved.warnings);
        assert_eq!(members(&world), expected);
    }
}

#[test]
fn the_plan_names_the_key_that_separates_the_readers_of_a_volume() {
    let file = "
services:
  setup: {image: store, volumes: ['certs:/certs']}
  s1: &s {image: store, command: '--peers s1,s2', volumes: ['certs:/certs', /d], depends_on: [setup]}
  s2: *s
  ui: {image: ui, volumes: ['certs:/certs']}
volumes: {certs: {}}";
    let key = "x-flocker: {writer: setup}";
    assert!(warns(&World::default().deploy(&load("shop", file)).expect("deploys").0, key));
    let mut world = World::default();
    let request = load("shop", &file.replace("{}", &format!("{{{key}}}")));
    world.deploy(&request).expect("deploys");
    assert_eq!(members(&world), 2);
    assert_eq!(world.service("ui").options().depends_on[0].service, name("setup"));
    assert!(world.deploy(&request).expect("deploys").1.services.is_empty());
}

#[test]
fn a_set_that_elects_nothing_is_a_member_only_by_a_key() {
    let file = "
services:
  redis:
    image: redis
    command: --replicaof primary 6379
    expose: [6379]
    links: ['redis-1:primary']
    volumes: ['data:/data']
    x-flocker: {instances: 3, KEY}
volumes: {data: }";
    for (key, expected, is_warned, has_rare_snapshots) in [
        ("", 0, true, false),
        ("member-of: false", 0, false, false),
        ("member-of: db", 3, true, false),
        ("fixed-primary: false", 3, false, true),
        ("primary: {name: main, test: x}", 3, false, true),
    ] {
        let mut world = World::default();
        let (resolved, plan) = world.deploy(&load("shop", &file.replace("KEY", key))).expect(key);
        assert_eq!(members(&world), expected, "{key}");
        assert_eq!(warns(&resolved, "nothing seems to elect"), is_warned, "{key}");
        let interval = plan.volumes[0].policy.snapshot_interval;
        assert_eq!(interval.as_secs() > 60, has_rare_snapshots, "{key}");
        world.deploy(&load("shop", &file.replace("KEY", ""))).expect(key);
        assert_eq!(members(&world), expected, "{key}");
    }
}
