//! Tests of `flocker_releases::deployment::project_clones` on whole agents.

use flocker_releases_core::restore_points;
use flocker_snapshots::volumes;
use tokio::sync::mpsc;

use crate::agent::wiring::testing::{TestCluster, name};
use crate::api::{CloneSource, DownRequest, Operations as _};
use crate::manifest::PolicyDraft;

const FILE: &str = "services: {db: {image: db, volumes: ['data:/data']}}\n\
        volumes: {data: {x-flocker: {snapshot-every: never}}}";

#[tokio::test]
async fn a_clone_starts_on_the_data_of_its_source_and_can_be_made_again() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(FILE).await;
    let (node, _) = cluster.running("db").await;
    let clone = async |at: Option<&str>| {
        let source = CloneSource::new(name("test"), at.map(str::to_owned));
        cluster.try_up_as("copy", FILE, |it| it.clone_from = Some(source)).await
    };
    for content in ["first", "second"] {
        node.write(node.volume("data").id, "file", content);
        clone(Some("2001-01-01T00:00:00Z")).await.expect_err("no snapshot is that old");
        assert!(node.cx.map_view().volume_named(&name("copy-data")).is_none());
        clone(None).await.expect("clones");
        cluster.running("copy-db").await;
        let copy = node.volume("copy-data").id;
        assert_eq!(node.read(copy, "file"), content);
        node.write(copy, "file", "changed");
        assert_eq!(node.read(node.volume("data").id, "file"), content);
        let down = DownRequest { project: name("copy"), volumes: true, purge: false };
        node.api.down(down).await.expect("removes the clone");
    }
    let points = restore_points::all(&node.cx.map_view(), &name("test"));
    assert_eq!(points.len(), 2);
    clone(Some(&points[1].name)).await.expect("clones a restore point");
    cluster.running("copy-db").await;
    assert_eq!(node.read(node.volume("copy-data").id, "file"), "first");

    node.write(node.volume("data").id, "file", "third");
    let (progress, _) = mpsc::channel(1);
    volumes::clone(
        &node.cx,
        &name("data"),
        None,
        vec![name("single")],
        PolicyDraft::default(),
        &progress,
    )
    .await
    .expect("clones one volume");
    let single = node.volume("single").id;
    assert_eq!(cluster.master_of(single).await.read(single, "file"), "third");
}
