//! From a write to its replica, and what is kept of the early snapshots on the way.

use super::*;
use crate::retention::superseded;

/// No periodic snapshot comes in a test, and all fall into one period.
const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);

fn duty(targets: &[&Node]) -> Duty {
    Duty {
        volume: V,
        epoch: epoch(1),
        interval: CENTURY,
        early: true,
        targets: targets.iter().map(|node| node.id).collect(),
        relays: BTreeMap::new(),
        max_deferral: Duration::MAX,
        quiesce: Arc::new(Still),
        hooks: Arc::new(NoHooks),
    }
}

#[tokio::test]
async fn a_write_reaches_the_replica_without_waiting_for_the_interval() {
    let net = Arc::new(Net::default());
    let (master, storage) = memory_node(&net, 1);
    let (replica, _) = memory_node(&net, 2);
    let live = master.lead(1);
    master.replicator.set_duties(vec![duty(&[&replica])]);
    let stop = CancellationToken::new();
    let writes = async {
        let mut heads = replica.replicator.heads();
        for seq in 1..=3 {
            let has_it = |heads: &Arc<Heads>| heads.get(&V).is_some_and(|it| it.0.seq.0 >= seq);
            drop(in_time(heads.wait_for(has_it)).await.expect("it runs"));
            master.at_once(|| put(&live, "file", &seq.to_string())).await;
            storage.report_write(V);
        }
        stop.cancel();
    };
    tokio::join!(master.replicator.run(stop.clone()), writes);
}

#[tokio::test]
async fn an_early_snapshot_supersedes_none_that_someone_has_asked_for() {
    let net = Arc::new(Net::default());
    let (node, _) = memory_node(&net, 1);
    let live = node.lead(1);
    node.replicator.set_duties(vec![duty(&[])]);
    let take = async |content: &str, cause| {
        put(&live, "file", content);
        node.replicator.inner.snapshot(V, cause, None).await.expect("is taken");
    };
    take("1", Cause::Interval).await;
    take("2", Cause::Write).await;
    take("3", Cause::Write).await;
    // Nothing has changed, so the answer is the third.
    take("3", Cause::Request).await;
    take("4", Cause::Write).await;
    take("5", Cause::Request).await;
    take("6", Cause::Write).await;
    take("7", Cause::Interval).await;
    let line = node.backend.list(V).expect("lists");
    assert_eq!(superseded(line.iter()), [true, true, false, false, false, false, false]);
}

#[tokio::test]
async fn a_request_returns_the_snapshot_that_has_the_state_even_if_it_is_an_earlier_one() {
    let net = Arc::new(Net::default());
    let (node, _) = memory_node(&net, 1);
    put(&node.lead(1), "file", "1");
    let first = node.replicator.snapshot_as_is(V).await.expect("is taken");
    assert!(first.is_new && first.present.is_some());
    let again = node.replicator.snapshot_as_is(V).await.expect("is asked");
    assert_eq!(again, Taken { is_new: false, ..first });
}
