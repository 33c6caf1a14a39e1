//! A project's rollback gives one release or code that ran together, and leaves the volumes' settings alone.

use std::time::Duration;

use flocker_plan::model::Decode as _;
use flocker_protocol::releases::Rollback;
use flocker_records::lifecycle::Phase;
use flocker_records::trials;
use flocker_releases::services::mark_stopped;
use serde_json::json;
use tokio::time::sleep;

use super::{deploy, end_job, file, release, roll_back, start, take_point, to, version};
use crate::agent::wiring::testing::{DUAL_STORAGE, TestCluster, eventually, name};
use crate::api::{DownRequest, Operations as _, ServiceState};
use crate::engine::fake::{NEVER_READY, NO_SUCH_PROGRAM};

const ALL: [&str; 2] = ["db:data", "web:"];

async fn set_stopped(cluster: &TestCluster, services: &[&str], is_stopped: bool) {
    for service in services {
        mark_stopped(&cluster.nodes[0].cx, &name(service), is_stopped).await.unwrap();
        let is_done =
            async || (cluster.instances(service).await.is_empty() == is_stopped).then_some(());
        eventually("it has stopped or started", is_done).await;
    }
}

#[tokio::test]
async fn after_deployments_to_stopped_services_a_rollback_gives_one_release() {
    for (stopped, data) in [(&["db", "web"][..], false), (&["db", "web"], true), (&["db"], false)] {
        let cluster = start(1, &ALL).await;
        set_stopped(&cluster, stopped, true).await;
        for next in ["2", "3"] {
            release(&cluster, &file(next, &ALL)).await;
        }
        set_stopped(&cluster, stopped, false).await;
        cluster.settle().await;
        let done = roll_back(&cluster.nodes[0], Rollback { data, ..to(None) }).await.unwrap();
        assert_eq!([version(&cluster, "db"), version(&cluster, "web")], ["2", "2"]);
        assert!(done.release == 2 && !done.text().contains("parts"), "{done:?}");
    }
}

#[tokio::test]
async fn a_rollback_of_data_repeats_no_task_that_has_ended() {
    for (code, state) in [(0, ServiceState::Completed), (1, ServiceState::Failed)] {
        let cluster = TestCluster::with_containers(1).await;
        let node = &cluster.nodes[0];
        let mut first = file("1", &ALL);
        first["services"]["import"] = json!({"image": "app", "command": ["import"]});
        release(&cluster, &first).await;
        cluster.settle().await;
        end_job(&cluster, "import", code).await;
        cluster.until_state("import", state).await;
        take_point(&cluster, "imported").await.unwrap();
        let done = roll_back(node, to(Some("imported"))).await.unwrap();
        assert!(done.containers.iter().all(|own| own.service != name("import")), "{done:?}");
        assert_eq!(node.cx.phase(&node.service("import")), Phase::Exited(code));
    }
}

#[tokio::test]
async fn a_mix_has_a_stateless_update_only_if_that_has_been_ready() {
    for (command, expected) in [(NEVER_READY, ["1", "1"]), ("serve", ["1", "2"])] {
        let cluster = start(1, &ALL).await;
        let mut starting = file("2", &ALL);
        starting["services"]["job"] = json!({"image": "job"});
        starting["services"]["db"]["depends_on"] =
            json!({"job": {"condition": "service_completed_successfully"}});
        starting["services"]["web"]["command"] = json!([command]);
        starting["services"]["web"]["deploy"] = json!({"update_config": {"monitor": "60s"}});
        release(&cluster, &starting).await;
        sleep(Duration::from_secs(5)).await;
        deploy(&cluster, "3", &ALL).await;
        roll_back(&cluster.nodes[0], Rollback { data: false, ..to(None) }).await.unwrap();
        assert_eq!([version(&cluster, "db"), version(&cluster, "web")], expected, "{command}");
    }
}

#[tokio::test]
async fn a_release_that_is_replaced_while_it_converts_its_data_is_no_way_back() {
    let cluster = start(1, &ALL).await;
    let node = &cluster.nodes[0];
    let mut converting = file("2", &ALL);
    converting["services"]["db"]["command"] = json!([NEVER_READY]);
    converting["services"]["db"]["deploy"] = json!({"update_config": {"monitor": "60s"}});
    release(&cluster, &converting).await;
    eventually("the new version runs", async || {
        trials::undecided(&node.cx.map_view(), &node.service("db"))
    })
    .await;
    cluster.running("db").await;
    cluster.touch("db", "/data", "half");
    deploy(&cluster, "3", &ALL).await;
    roll_back(node, to(None)).await.unwrap();
    assert_eq!([version(&cluster, "db"), version(&cluster, "web")], ["1", "1"]);
    assert_eq!(cluster.files("db", "/data"), [""; 0]);
}

#[tokio::test]
async fn a_rollback_says_that_it_has_parts_of_another_release() {
    let cluster = start(1, &ALL).await;
    let mut broken = file("2", &ALL);
    broken["services"]["db"]["command"] = json!([NO_SUCH_PROGRAM]);
    release(&cluster, &broken).await;
    eventually("it is rolled back", async || (version(&cluster, "db") == "1").then_some(())).await;
    cluster.settle().await;
    take_point(&cluster, "mixed").await.unwrap();
    deploy(&cluster, "3", &ALL).await;
    let text = roll_back(&cluster.nodes[0], to(Some("mixed"))).await.unwrap().text();
    assert!(text.contains("to release 2 (as it ran, with parts of release 1)"), "{text}");
}

#[tokio::test]
async fn a_rollback_keeps_the_settings_of_volumes() {
    let pool = json!({"storage": "pool"});
    let plain = json!({"storage": "dir", "snapshot-every": "7s"});
    let with_log = json!({"storage": "pool", "log-directory": "wal"});
    for (first, second, data, is_down) in [
        (&pool, &plain, false, false),
        (&pool, &plain, true, false),
        (&plain, &pool, false, true),
        (&pool, &with_log, false, false),
        (&with_log, &pool, true, false),
    ] {
        let cluster = TestCluster::in_regions(&[DUAL_STORAGE]).await;
        let node = &cluster.nodes[0];
        for (version, settings) in [("1", first), ("2", second)] {
            let mut file = file(version, &["db:data"]);
            file["volumes"]["data"]["x-flocker"] = settings.clone();
            release(&cluster, &file).await;
            cluster.settle().await;
        }
        let settings = || {
            let db = node.service("db");
            let volume = node.volume("data");
            let is_plain = node.cx.backend.outside_pool(volume.id).is_some();
            (
                db.options().setup().plain_directory,
                db.options().log_directory(),
                volume.policy,
                is_plain,
            )
        };
        let before = settings();
        if is_down {
            let request = DownRequest { project: name("test"), volumes: false, purge: false };
            node.api.down(request).await.unwrap();
        }
        roll_back(node, Rollback { data, to: Some(1), ..to(None) }).await.unwrap();
        cluster.settle().await;
        assert_eq!(version(&cluster, "db"), "1");
        assert_eq!(settings(), before, "from {second} to {first}");
    }
}
