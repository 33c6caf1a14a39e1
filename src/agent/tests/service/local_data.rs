//! Tests of `flocker_agent::service::local_data` on whole agents.

use std::collections::BTreeMap;
use std::path::PathBuf;

use flocker_agent::service::local_data::{Measured, annotations, measure, publish};
use flocker_records::annotations::LOCAL_DATA;
use flocker_records::local_data;

mod moves;

use crate::agent::wiring::testing::TestCluster;
use crate::api::Operations as _;
use crate::engine::docker::LayerUsage;

#[tokio::test]
async fn status_names_the_path_until_the_data_is_gone() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up("services: {app: {image: app, volumes: [/data]}}").await;
    let (node, instance) = cluster.running("app").await;
    let found = [(LOCAL_DATA.path(&(instance.service, node.cx.me)), "/srv/up\nloads".to_owned())];
    for (found, count) in [(found.into(), 1), (BTreeMap::new(), 0)] {
        publish(&node.cx, &found);
        assert_eq!(
            measure(&node.cx, &[], &mut Measured::new()).len(),
            count,
            "while it is stopped"
        );
        let attention = node.api.status().await.expect("a status").attention;
        assert_eq!(
            attention.iter().filter(|one| one.text.contains(r"/srv/up\nloads")).count(),
            count
        );
        assert_eq!(node.api.local_data().await.expect("a list").containers.len(), count);
    }
}

#[tokio::test]
async fn small_files_are_listed_and_are_a_warning_only_if_they_are_a_databases() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up("services: {app: {image: app, volumes: [/v]}}").await;
    let (node, instance) = cluster.running("app").await;
    for database in [None, Some(PathBuf::from("/data"))] {
        let mut usage = LayerUsage::default();
        usage.paths.push("/data".into());
        usage.paths.extend((0..50).map(|number| PathBuf::from(format!("/srv/up/{number}"))));
        usage.database.clone_from(&database);
        publish(&node.cx, &annotations(instance.service, node.cx.me, usage).into_iter().collect());
        let view = node.cx.map_view();
        assert_eq!(local_data::all(&view).count(), database.iter().count());
        let texts: Vec<_> = local_data::listed(&view).map(|(.., data)| data.to_string()).collect();
        assert!(texts.len() == 1 && texts[0].contains(", in /data, /srv/up, which"), "{texts:?}");
    }
}
