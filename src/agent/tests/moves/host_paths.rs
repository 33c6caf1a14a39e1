//! The life of a service that writes to a host path.

use std::time::Duration;

use flocker_base::VolumeId;

use crate::agent::tests::command_line::advice;
use crate::agent::wiring::testing::{TestCluster, eventually};
use crate::api::{Attention, Operations as _};

mod read_only;

const PHOTOS: &str = "/mnt/photos";
const ALBUM: &str = "
services:
  app: {image: app, expose: [1], volumes: ['/mnt/photos:/photos', 'settings:/settings']}
volumes: {settings: {}}
";

async fn node_of_app(cluster: &TestCluster) -> String {
    cluster.running("app").await.0.cx.name.to_string()
}

/// Only the last node has the photos. The first gets the deployment.
async fn album(nodes: u8) -> (TestCluster, VolumeId) {
    let cluster = TestCluster::with_containers(nodes).await;
    cluster.nodes[0].create_host_path(PHOTOS, &[]);
    let last = cluster.nodes.last().unwrap();
    last.create_host_path(PHOTOS, &["one.jpg"]);
    cluster.up(ALBUM).await;
    cluster.settle().await;
    assert_eq!(node_of_app(&cluster).await, last.cx.name.as_str());
    let volume = last.volume("settings").id;
    last.write(volume, "theme", "dark");
    tokio::time::sleep(Duration::from_secs(20)).await;
    (cluster, volume)
}

/// Ends the last node, and waits until its lease has expired.
async fn lose_last(cluster: &mut TestCluster) {
    cluster.nodes.pop();
    tokio::time::sleep(Duration::from_secs(45)).await;
}

async fn problem(cluster: &TestCluster) -> Attention {
    let all = cluster.nodes[0].api.status().await.unwrap().attention;
    let found = all.iter().find(|problem| problem.text.contains(PHOTOS));
    found.unwrap_or_else(|| panic!("the path is not named: {all:#?}")).clone()
}

/// Runs the command that status gives, and checks that the service is back on this node with its volume.
async fn follow_status(cluster: &TestCluster, volume: VolumeId, node: &str) {
    let command = problem(cluster).await.command.expect("status has advice");
    cluster.nodes[0].run(&format!("{command} --yes")).await.unwrap();
    assert_eq!(node_of_app(cluster).await, node);
    assert_eq!(cluster.master_of(volume).await.read(volume, "theme"), "dark");
}

#[tokio::test]
async fn a_path_that_no_node_has_is_created_on_the_deploying_node_with_a_note() {
    let cluster = TestCluster::with_containers(3).await;
    let reply = cluster.try_up(ALBUM).await.unwrap();
    assert!(reply.notes.iter().any(|note| note.contains("no files in /mnt/photos")), "{reply:?}");
    assert_eq!(node_of_app(&cluster).await, "node-1");
}

#[tokio::test]
async fn a_path_that_several_other_nodes_have_needs_a_constraint() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.nodes[1..].iter().for_each(|node| node.create_host_path(PHOTOS, &["one.jpg"]));
    let error = cluster.try_up(ALBUM).await.unwrap_err();
    assert!(error.hint.contains("node.hostname == node-"), "{error:?}");
    let rule = "deploy: {placement: {constraints: [node.hostname == node-3]}}, expose";
    cluster.up(&ALBUM.replace("expose", rule)).await;
    assert_eq!(node_of_app(&cluster).await, "node-3");
}

#[tokio::test]
async fn nothing_starts_on_an_empty_path_unless_it_is_told_to() {
    let (mut cluster, _) = album(3).await;
    lose_last(&mut cluster).await;
    assert_eq!(problem(&cluster).await.command, None);
    let node = &cluster.nodes[0];
    for line in [
        "flocker volume promote settings",
        "flocker volume promote settings --node node-2",
        "flocker volume promote settings --force --gone node-3 --yes",
        "flocker move app --to node-2",
        "flocker recover --gone node-3 --yes",
    ] {
        let refusal = node.run(line).await.unwrap_err();
        assert!(refusal.contains(PHOTOS), "{line}: {refusal}");
        assert!(cluster.instances("app").await.is_empty(), "{line}");
    }
    let refusal = node.run("flocker volume promote settings --node node-2").await.unwrap_err();
    node.run(advice(&refusal)).await.unwrap();
    assert_eq!(node_of_app(&cluster).await, "node-2");
}

#[tokio::test]
async fn a_lost_service_comes_back_where_its_directory_was_copied() {
    let (mut cluster, volume) = album(3).await;
    lose_last(&mut cluster).await;
    cluster.nodes[1].create_host_path(PHOTOS, &["one.jpg"]);
    let command = problem(&cluster).await.command.unwrap();
    let refusal = cluster.nodes[0].run("flocker move app --to node-2").await.unwrap_err();
    assert_eq!(advice(&refusal), command);
    follow_status(&cluster, volume, "node-2").await;
}

#[tokio::test]
async fn a_lost_service_comes_back_on_its_reinstalled_node() {
    for nodes in [3, 2] {
        let (mut cluster, volume) = album(nodes).await;
        let name = format!("node-{nodes}");
        lose_last(&mut cluster).await;
        let refusal = format!("{:#}", cluster.join(&name).await.unwrap_err());
        let removal = format!("{} --yes", advice(&refusal));
        let refusal = cluster.nodes[0].run(&removal).await.unwrap_err();
        assert!(refusal.contains("add --force"), "{refusal}");
        let said = cluster.nodes[0].run(&format!("{removal} --force")).await.unwrap();
        assert!(said.contains(PHOTOS), "{said}");
        cluster.converge().await;
        cluster.join(&name).await.unwrap();
        cluster.nodes.last().unwrap().create_host_path(PHOTOS, &["one.jpg"]);
        follow_status(&cluster, volume, &name).await;
    }
}

#[tokio::test]
async fn a_service_that_was_removed_with_its_node_is_deployed_where_its_path_is() {
    let (mut cluster, volume) = album(3).await;
    lose_last(&mut cluster).await;
    for line in ["flocker node rm node-3 --force --yes", "flocker service rm app --yes"] {
        cluster.nodes[0].run(line).await.unwrap();
    }
    cluster.converge().await;
    cluster.join("node-3").await.unwrap();
    cluster.nodes[2].create_host_path(PHOTOS, &["one.jpg"]);
    let error = cluster.try_up(ALBUM).await.unwrap_err();
    cluster.nodes[0].run(advice(&error.hint)).await.unwrap();
    cluster.up(ALBUM).await;
    assert_eq!(node_of_app(&cluster).await, "node-3");
    assert_eq!(cluster.master_of(volume).await.read(volume, "theme"), "dark");
}

#[tokio::test]
async fn a_stopped_service_moves_to_a_copy_of_its_directory() {
    let (cluster, volume) = album(3).await;
    let node = &cluster.nodes[0];
    let refusal = node.run("flocker move app --to node-1").await.unwrap_err();
    node.run(advice(&refusal)).await.unwrap();
    for line in ["flocker move app --to node-1", "flocker move app --to node-1 --dry-run"] {
        let refusal = node.run(line).await.unwrap_err();
        assert!(refusal.contains("node-1 has no files in /mnt/photos"), "{refusal}");
    }
    node.create_host_path(PHOTOS, &["one.jpg"]);
    node.run("flocker move app --to node-1").await.unwrap();
    node.run("flocker service start app").await.unwrap();
    assert_eq!(node_of_app(&cluster).await, "node-1");
    assert_eq!(cluster.master_of(volume).await.read(volume, "theme"), "dark");
}

#[tokio::test]
async fn a_removed_service_returns_to_its_node_through_any_other() {
    let (cluster, _) = album(3).await;
    cluster.nodes[0].create_host_path(PHOTOS, &["older.jpg"]);
    cluster.nodes[0].run("flocker service rm app --yes").await.unwrap();
    cluster.up(ALBUM).await;
    assert_eq!(node_of_app(&cluster).await, "node-3");
}

#[tokio::test]
async fn the_volume_of_a_new_host_path_goes_to_the_node_that_has_it() {
    for is_removed in [false, true] {
        let cluster = TestCluster::with_containers(3).await;
        cluster.up(&ALBUM.replace("'/mnt/photos:/photos', ", "")).await;
        cluster.settle().await;
        let first = node_of_app(&cluster).await;
        let other = cluster.nodes.iter().rfind(|node| node.cx.name.as_str() != first).unwrap();
        other.create_host_path(PHOTOS, &["one.jpg"]);
        if is_removed {
            cluster.nodes[0].run("flocker service rm app --yes").await.unwrap();
        } else {
            let error = cluster.try_up(ALBUM).await.unwrap_err();
            cluster.nodes[0].run(advice(&error.hint)).await.unwrap();
        }
        cluster.up(ALBUM).await;
        let is_there =
            async || (node_of_app(&cluster).await == other.cx.name.as_str()).then_some(());
        eventually("it runs where the path is", is_there).await;
    }
}

#[tokio::test]
async fn a_node_that_has_lost_the_volume_but_not_the_path_continues_with_the_replicas_data() {
    let (cluster, volume) = album(2).await;
    let node = &cluster.nodes[1];
    node.cx.backend.destroy(volume, &flocker_replicate::Destroy::Everything).unwrap();
    tokio::time::sleep(Duration::from_secs(20)).await;
    let problems = node.api.status().await.unwrap().attention;
    let command = problems[0].command.as_deref().unwrap();
    node.run(&format!("{command} --yes")).await.unwrap();
    assert_eq!(node_of_app(&cluster).await, "node-2");
    assert_eq!(node.read(volume, "theme"), "dark");
}

#[tokio::test]
async fn a_service_with_only_a_host_path_returns_without_any_replica() {
    let mut cluster = TestCluster::with_containers(3).await;
    cluster.nodes[2].create_host_path(PHOTOS, &["one.jpg"]);
    cluster
        .up("services: {app: {image: app, expose: [1], volumes: ['/mnt/photos:/photos']}}")
        .await;
    cluster.settle().await;
    let volume = cluster.running("app").await.1.volume;
    lose_last(&mut cluster).await;
    for node in &cluster.nodes {
        drop(node.cx.backend.destroy(volume, &flocker_replicate::Destroy::Everything));
    }
    cluster.nodes[1].create_host_path(PHOTOS, &["one.jpg"]);
    tokio::time::sleep(Duration::from_secs(10)).await;
    let command = problem(&cluster).await.command.expect("status has advice");
    cluster.nodes[0].run(&format!("{command} --yes")).await.unwrap();
    assert_eq!(node_of_app(&cluster).await, "node-2");
}
