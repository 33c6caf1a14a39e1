//! Tests of `flocker_agent::volume::pending_edits::starts` on whole agents.

use flocker_agent::volume::pending_edits::starts::queue;
use flocker_agent::volume::pending_edits::{look, send};
use flocker_gossip::map::Amendment;
use flocker_gossip::membership::Liveness;
use flocker_gossip::model::ServiceSpec;
use tokio::sync::mpsc;

use crate::agent::wiring::testing::{DATABASE, TestCluster, name};
use crate::api::{Operations as _, ServiceRequest};

#[tokio::test]
async fn a_start_cancels_the_earlier_stops_that_are_pending_on_another_node() {
    let cluster = TestCluster::start(3).await;
    cluster.deploy(DATABASE).await;
    cluster.stop_task("waiting edits");
    let volume = cluster.nodes[0].volume("data").id;
    let master = cluster.master_of(volume).await;
    let index = cluster.nodes.iter().position(|node| node.cx.me != master.cx.me).unwrap();
    let (author, db) = (&cluster.nodes[index].cx, master.service("db"));
    let stop = Amendment::change(&db, &ServiceSpec { stopped: true, ..db.clone() });
    cluster.converge().await;

    cluster.set_liveness(index, Liveness::Suspected);
    cluster.cut_off(index);
    flocker_agent::volume::pending_edits::amend(author, volume, stop.clone()).await.unwrap();
    let rerun = Amendment::change(&db, &ServiceSpec { restarts: 1, ..db.clone() });
    queue(author, &author.map_view(), rerun).unwrap();
    let start = ServiceRequest::Start { service: name("db") };
    master.api.service(start, mpsc::channel(1).0).await.unwrap();
    cluster.set_liveness(index, Liveness::Live);
    cluster.heal().await;

    assert!(send(author, volume, &stop, Some(0)).await.is_ok());
    assert!(!master.service("db").stopped, "the master checks, if the author is behind");
    look(author).await.unwrap();
    assert_eq!(author.map_view().pending().count(), 0);
    assert_eq!(master.service("db"), ServiceSpec { restarts: 1, ..db });

    cluster.converge().await;
    queue(author, &author.map_view(), stop).unwrap();
    look(author).await.unwrap();
    assert!(master.service("db").stopped, "a later stop holds");
}
