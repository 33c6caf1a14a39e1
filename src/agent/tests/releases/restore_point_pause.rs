//! Tests of `flocker_releases::restore_point::pause` on whole agents.

use std::sync::Arc;
use std::time::Duration;

use flocker_releases::restore_point::local::SharedRound;
use flocker_releases::restore_point::pause::{MAX_PAUSE, Pause};
use flocker_releases::restore_point::round::Event;
use flocker_replicate::Quiesce as _;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::agent::wiring::testing::TestCluster;
use crate::engine::Instance;

#[tokio::test]
async fn writers_resume_although_their_snapshot_hangs() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up("services: {db: {image: db, volumes: ['rows:/data']}}\nvolumes: {rows: {}}").await;
    cluster.settle().await;
    let (node, Instance { volume, .. }) = cluster.running("db").await;
    let round = Arc::new(SharedRound::new(Arc::clone(&node.cx.clock), &[volume]));
    round.step(Event::Prepared(volume));
    round.step(Event::Freeze);
    let pause = Arc::new(Pause::new(&node.cx, &round, volume).expect("is the master"));
    let backend = Arc::clone(&pause);
    assert!(spawn_blocking(move || backend.freeze()).await.expect("returns"));
    assert!(cluster.running("db").await.1.frozen && !pause.has_expired());
    timeout(MAX_PAUSE + Duration::from_millis(10), pause.enforce_limit())
        .await
        .expect_err("never returns");
    assert!(!cluster.running("db").await.1.frozen && pause.has_expired());
}
