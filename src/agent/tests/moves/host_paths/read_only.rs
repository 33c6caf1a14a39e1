//! A service that only reads a host path runs on the nodes that have its files, and on no others.

use std::time::Duration;

use super::{PHOTOS, lose_last, node_of_app};
use crate::agent::wiring::testing::{TestCluster, eventually};
use crate::api::Operations as _;

const WITH_VOLUME: &str = "
services:
  app: {image: app, expose: [1], volumes: ['/mnt/photos:/photos:ro', 'index:/index']}
volumes: {index: {}}
";
const STATELESS: &str = "
services:
  app: {image: app, expose: [1], volumes: ['/mnt/photos:/photos:ro']}
";

/// The nodes with these indexes have the photos. The first has an empty directory, and gets the deployment.
async fn gallery(nodes: u8, holders: &[usize], file: &str) -> TestCluster {
    let cluster = TestCluster::with_containers(nodes).await;
    cluster.nodes[0].create_host_path(PHOTOS, &[]);
    for holder in holders {
        cluster.nodes[*holder].create_host_path(PHOTOS, &["one.jpg"]);
    }
    cluster.up(file).await;
    cluster.settle().await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    cluster
}

async fn until_on(cluster: &TestCluster, node: &str) {
    let is_there = async || {
        let all = cluster.instances("app").await;
        (!all.is_empty() && all.iter().all(|(own, _)| own.cx.name.as_str() == node)).then_some(())
    };
    eventually(&format!("it runs only on {node}"), is_there).await;
}

#[tokio::test]
async fn it_is_placed_on_the_node_with_the_files_and_holds_up_its_drain() {
    let several = STATELESS.replace("expose", "scale: 3, expose");
    let global = STATELESS.replace("expose", "deploy: {mode: global}, expose");
    for file in [WITH_VOLUME, STATELESS, &several, &global] {
        for holder in 1..3 {
            let cluster = gallery(3, &[holder], file).await;
            let name = cluster.nodes[holder].cx.name.as_str();
            until_on(&cluster, name).await;
            let drained =
                cluster.nodes[0].run(&format!("flocker node drain {name} --timeout 30s")).await;
            if file != global {
                let refusal = drained.unwrap_err();
                assert!(refusal.contains("has no files in /mnt/photos"), "{refusal}");
            }
            until_on(&cluster, name).await;
        }
    }
}

#[tokio::test]
async fn a_drain_takes_it_to_the_other_node_with_the_files() {
    for file in [WITH_VOLUME, STATELESS] {
        let cluster = gallery(4, &[2, 3], file).await;
        let from = node_of_app(&cluster).await;
        cluster.nodes[0].run(&format!("flocker node drain {from}")).await.unwrap();
        until_on(&cluster, if from == "node-3" { "node-4" } else { "node-3" }).await;
    }
}

#[tokio::test]
async fn a_move_is_refused_until_its_target_has_the_files() {
    let cluster = gallery(3, &[2], WITH_VOLUME).await;
    let node = &cluster.nodes[0];
    let refusal = node.run("flocker move app --to node-1").await.unwrap_err();
    assert!(refusal.contains("node-1 has no files in /mnt/photos"), "{refusal}");
    assert!(!node.api.status().await.unwrap().volumes[0].can_fail_over);
    node.create_host_path(PHOTOS, &["one.jpg"]);
    tokio::time::sleep(Duration::from_secs(10)).await;
    node.run("flocker move app --to node-1").await.unwrap();
    assert_eq!(node_of_app(&cluster).await, "node-1");
}

#[tokio::test]
async fn it_fails_over_only_once_a_node_has_the_files() {
    for file in [WITH_VOLUME, STATELESS] {
        let mut cluster = gallery(3, &[2], file).await;
        lose_last(&mut cluster).await;
        assert!(cluster.instances("app").await.is_empty());
        let all = cluster.nodes[0].api.status().await.unwrap().attention;
        let advice = "it reads /mnt/photos. Its files were on node-3";
        assert!(all.iter().any(|problem| problem.text.contains(advice)), "{all:#?}");
        cluster.nodes[0].create_host_path(PHOTOS, &["one.jpg"]);
        until_on(&cluster, "node-1").await;
    }
}

#[tokio::test]
async fn its_volume_has_replicas_and_follows_the_files_to_a_node_without_one() {
    let mut cluster = gallery(5, &[4], WITH_VOLUME).await;
    let volume = cluster.nodes[4].volume("index").id;
    cluster.nodes[4].write(volume, "titles", "one");
    tokio::time::sleep(Duration::from_secs(20)).await;
    let replicas = cluster.nodes[4].cx.placement(volume).unwrap().replicas;
    lose_last(&mut cluster).await;
    let bare = cluster.nodes.iter().find(|node| !replicas.contains(&node.cx.me)).unwrap();
    bare.create_host_path(PHOTOS, &["one.jpg"]);
    until_on(&cluster, bare.cx.name.as_str()).await;
    assert_eq!(bare.read(volume, "titles"), "one");
}

#[tokio::test]
async fn a_path_that_all_nodes_have_or_none_restricts_nothing() {
    let clock = WITH_VOLUME.replace("/mnt/photos", "/etc/localtime");
    for (holders, file) in [(&[0, 1, 2][..], WITH_VOLUME), (&[], WITH_VOLUME), (&[], &clock)] {
        let mut cluster = gallery(3, holders, file).await;
        assert!(cluster.nodes[0].api.status().await.unwrap().volumes[0].can_fail_over);
        if node_of_app(&cluster).await != "node-3" {
            cluster.nodes[0].run("flocker move app --to node-3").await.unwrap();
        }
        lose_last(&mut cluster).await;
        assert_ne!(node_of_app(&cluster).await, "node-3");
    }
}

#[tokio::test]
async fn an_update_that_adds_the_path_takes_the_service_to_the_files() {
    for file in [WITH_VOLUME, STATELESS] {
        let cluster = gallery(3, &[], &file.replace("/mnt/photos", "/etc/localtime")).await;
        let first = node_of_app(&cluster).await;
        let other = cluster.nodes.iter().rfind(|node| node.cx.name.as_str() != first).unwrap();
        other.create_host_path(PHOTOS, &["one.jpg"]);
        cluster.up(file).await;
        until_on(&cluster, other.cx.name.as_str()).await;
        cluster.settle().await;
        let binds = other.service("app").options().host_config["Binds"].to_string();
        assert!(binds.contains(PHOTOS), "the update was rolled back: {binds}");
    }
}

#[tokio::test]
async fn a_constraint_that_keeps_it_from_the_files_is_refused() {
    for file in [WITH_VOLUME, STATELESS] {
        let cluster = TestCluster::with_containers(2).await;
        cluster.nodes[1].create_host_path(PHOTOS, &["one.jpg"]);
        let rule = "deploy: {placement: {constraints: [node.hostname == node-1]}}, expose";
        let error = cluster.try_up(&file.replace("expose", rule)).await.unwrap_err();
        assert!(error.message.contains("node-1 has no files in /mnt/photos"), "{error:?}");
    }
}

#[tokio::test]
async fn a_path_in_the_project_gets_no_empty_volume_while_a_node_has_its_files() {
    let cluster = TestCluster::with_containers(2).await;
    cluster.nodes[1].create_host_path(PHOTOS, &["one.jpg"]);
    let file = "services: {app: {image: app, expose: [1], volumes: ['./photos:/photos']}}";
    let deployed = cluster.try_up_as("test", file, |request| {
        let written = [("/photos".to_owned(), PHOTOS.to_owned())].into();
        request.project.storage.respelt.insert("app".parse().unwrap(), written);
    });
    let error = deployed.await.unwrap_err();
    assert!(error.message.contains("has some on node node-2"), "{error:?}");
}

#[tokio::test]
async fn it_stays_where_its_directory_is_emptied_while_it_runs() {
    for file in [WITH_VOLUME, STATELESS] {
        let cluster = gallery(3, &[2], file).await;
        // A stateless service may otherwise prefer the node with the stray file.
        cluster.nodes[1].run("flocker node drain node-2").await.unwrap();
        cluster.nodes[1].create_host_path(PHOTOS, &["README"]);
        tokio::time::sleep(Duration::from_secs(10)).await;
        until_on(&cluster, "node-3").await;
        let photo = cluster.nodes[2].directory.path().join("host/mnt/photos/one.jpg");
        std::fs::remove_file(photo).unwrap();
        tokio::time::sleep(Duration::from_secs(10)).await;
        let view = cluster.nodes[0].cx.map_view();
        let lacking = flocker_records::host_paths::lacking(&view, &cluster.nodes[0].service("app"));
        assert_eq!(Vec::from_iter(lacking.into_keys()), [cluster.nodes[0].cx.me]);
        until_on(&cluster, "node-3").await;
    }
}
