//! Shared storage, and the notes on what containers take from their node.

use flocker_model::Failover;

use super::groups::load;
use super::*;
use crate::deploy::project::node_notes;

const FILE: &str = "
x-flocker: {shared-paths: [/mnt/nas]}
services:
  writer: {image: i, volumes: ['/mnt/nas/a:/a']}
  remote: {image: i, volumes: ['v:/v']}
  reader: {image: i, volumes: ['v:/v:ro'], extra_hosts: ['host.docker.internal:host-gateway']}
  many: {image: i, volumes: ['/mnt/nas/b:/b'], scale: 2}
  home: {image: i, network_mode: host}
volumes: {v: {driver_opts: {type: cifs, device: //nas/v, o: password=p}}}
";

#[test]
fn only_a_single_writer_of_shared_storage_runs_under_a_lease() {
    let mut world = World::default();
    world.deploy(&load("shop", FILE)).expect("deploys");
    assert_eq!(
        ["writer", "remote", "reader", "many"].map(|service| world.volume_of(service)),
        [Some("writer-node"), Some("remote-node"), None, None]
    );
}

#[test]
fn a_pinned_service_fails_over_once_its_path_is_declared_shared() {
    let (mut world, pinned) = (World::default(), "services: {a: {image: i, volumes: ['/m:/m']}}");
    world.deploy(&load("shop", pinned)).expect("deploys");
    let shared = load("shop", &format!("{pinned}\nx-flocker: {{shared-paths: [/m]}}"));
    let (resolved, _) = world.deploy(&shared).expect("deploys");
    assert!(resolved.warnings.is_empty(), "{:?}", resolved.warnings);
    assert_eq!(world.mesh.existing.volumes[&name("a-node")].policy.failover, Failover::Auto);
}

#[test]
fn the_plan_says_what_services_take_from_their_node() {
    let (resolved, _) = World::default().deploy(&load("shop", FILE)).expect("deploys");
    let notes = node_notes::notes(&resolved.deployment.services, &[80, 4523].into()).join("\n");
    for expected in [
        "writer starts only on nodes that have /mnt/nas: Flocker neither replicates nor backs up",
        "reader starts only on nodes that have cifs volume v",
        "its instances write at the same time",
        "changes with a move (reader)",
        "(home), the ports that Flocker has on every node cannot be bound: 80, 4523,",
    ] {
        assert_eq!(notes.matches(expected).count(), 1, "{expected}: {notes}");
    }
}
