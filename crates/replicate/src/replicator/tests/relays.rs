//! Replicas that get from one another what their master sends once.

use super::*;
use crate::replicator::relay::is_wanted;

fn duty(relays: &[(&Node, &Node)], targets: &[&Node]) -> Duty {
    Duty {
        volume: V,
        epoch: epoch(1),
        interval: Duration::from_millis(10),
        targets: targets.iter().map(|node| node.id).collect(),
        early: false,
        relays: relays.iter().map(|(to, relay)| (to.id, relay.id)).collect(),
        max_deferral: Duration::MAX,
        quiesce: Arc::new(Still),
        hooks: Arc::new(NoHooks),
    }
}

async fn until_all_have(master: &Node, seq: u64) {
    let mut progress = master.replicator.progress();
    let have = |all: &Arc<BTreeMap<VolumeId, VolumeProgress>>| {
        all.get(&V).is_some_and(|volume| {
            volume.replicas.len() == 2
                && volume.replicas.values().all(|it| it.acked.is_some_and(|at| at.seq.0 >= seq))
        })
    };
    let all = progress.wait_for(have);
    drop(timeout(Duration::from_secs(60), all).await.expect("in time").expect("runs"));
}

#[tokio::test]
async fn the_master_sends_once_and_the_relay_passes_it_on() {
    let net = Arc::new(Net::default());
    let (a, b, c) = (dir_node(&net, 1), dir_node(&net, 2), dir_node(&net, 3));
    let live = a.lead(1);
    put(&live, "file", "first");
    a.replicator.set_duties(vec![duty(&[(&c, &b)], &[&b, &c])]);
    let stop = CancellationToken::new();
    let writing = async {
        until_all_have(&a, 1).await;
        a.at_once(|| put(&live, "file", "second")).await;
        until_all_have(&a, 2).await;
        stop.cancel();
    };
    tokio::join!(a.replicator.run(stop.clone()), in_time(writing));
    assert_eq!(a.guids(), c.guids());
    let ways = net.ways.lock().expect("lock").clone();
    assert!(ways.contains(&(c.id, b.id)), "{ways:?}");
    assert_eq!(get(&c.backend.promote(V).expect("promote"), "file"), "second");
}

#[tokio::test]
async fn without_its_relay_a_replica_is_sent_to() {
    let net = Arc::new(Net::default());
    let (a, b, c) = (dir_node(&net, 1), dir_node(&net, 2), dir_node(&net, 3));
    let live = a.lead(1);
    put(&live, "file", "first");
    a.to(&b).await.expect("the relay has it");
    a.replicator.set_duties(vec![duty(&[(&c, &b)], &[&b, &c])]);
    // The master still reaches it, and nobody else does.
    let stop = CancellationToken::new();
    let gone = async {
        let mut heads = c.replicator.heads();
        net.nodes.lock().expect("lock").remove(&b.id);
        let came = heads.wait_for(|heads| heads.contains_key(&V));
        drop(timeout(Duration::from_secs(60), came).await.expect("in time"));
        stop.cancel();
    };
    tokio::join!(a.replicator.run(stop.clone()), in_time(gone));
    assert_eq!(a.guids(), c.guids());
}

#[tokio::test]
async fn a_relay_gives_way_to_what_is_sent_from_here() {
    let a = dir_node(&Arc::new(Net::default()), 1);
    let turn = || a.replicator.inner.turn(V, Turn::Stream(store(2)));
    let held = turn();
    let alone = timeout(Duration::from_millis(120), is_wanted(&held)).await;
    assert!(alone.is_err(), "nobody else wants it");
    let _other = turn();
    timeout(Duration::from_secs(60), is_wanted(&held)).await.expect("it is noticed");
}

#[tokio::test]
async fn an_old_master_has_nothing_fetched() {
    let net = Arc::new(Net::default());
    let (a, b, c) = (dir_node(&net, 1), dir_node(&net, 2), dir_node(&net, 3));
    put(&a.lead(1), "file", "first");
    a.to(&b).await.expect("the relay has it");
    c.fence.see(2);
    let refused = a.replicator.inner.relay(V, c.id, b.id).await;
    assert!(refused.is_err_and(|error| error.to_string().contains("epoch")));
    assert!(c.guids().is_empty());
}

#[tokio::test]
async fn a_refusal_is_called_one_once_whichever_way_it_came() {
    let net = Arc::new(Net::default());
    let (a, b, c) = (dir_node(&net, 1), dir_node(&net, 2), dir_node(&net, 3));
    let (other_kind, _memory) = memory_node(&net, 4);
    put(&a.lead(1), "file", "first");
    b.fence.see(2);
    let pushed = a.to(&b).await.map(drop);
    // Its relay has nothing, and says so.
    let passed_on = a.replicator.inner.relay(V, c.id, b.id).await.map(drop);
    let fetched = other_kind.replicator.fetch(V, a.id, Duration::from_secs(60)).await.map(drop);
    for (refused, why) in
        [(pushed, "epoch"), (passed_on, "not stored"), (fetched, "backend, not version")]
    {
        let told = refused.expect_err(why).to_string();
        assert!(told.contains(why), "{told}");
        assert_eq!(told.matches("the peer refused").count(), 1, "{told}");
    }
}
