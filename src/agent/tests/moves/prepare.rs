//! Tests of `flocker_moves::migration::prepare` on whole agents.

use std::cell::Cell;

use flocker_gossip::membership::Liveness;
use flocker_moves::migration::prepare::repeat_after_restarts;
use futures_util::FutureExt as _;

use crate::agent::wiring::testing::TestCluster;

#[tokio::test]
async fn a_call_is_repeated_when_its_target_restarts_and_only_then() {
    let cluster = TestCluster::without_controllers(3).await;
    let (cx, target, calls) = (&cluster.nodes[0].cx, cluster.nodes[1].cx.me, Cell::new(0));
    let mut call = Box::pin(repeat_after_restarts(cx, target, || {
        calls.set(calls.get() + 1);
        std::future::pending::<()>()
    }));
    let mut calls_so_far = || {
        assert!(call.as_mut().now_or_never().is_none());
        calls.get()
    };
    assert_eq!(calls_so_far(), 1);
    cluster.set_liveness(1, Liveness::Suspected);
    cluster.change_member(2, |it| it.incarnation.0 += 1);
    assert_eq!(calls_so_far(), 1);
    cluster.change_member(1, |it| it.incarnation.0 += 1);
    assert_eq!(calls_so_far(), 2);
}
