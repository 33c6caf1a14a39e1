//! Limits on how fast snapshots leave a node.

use flocker_base::ManualClock;

use super::*;

/// Bytes of the volume: more than a stream has that may run ahead of a limit.
const BYTES: usize = 1_200_000;
/// Longer than any of this takes.
const WITHIN: Duration = Duration::from_secs(600);

#[tokio::test]
async fn a_limit_for_a_region_slows_streams_to_that_region_and_no_others() {
    let net = Arc::new(Net::default());
    let [mut master, near, far] = [1, 2, 3].map(|number| memory_node(&net, number).0);
    let [eu, us] = ["eu", "us"].map(|name| Name::new(name).expect("a name"));
    net.regions.lock().expect("lock").extend([(near.id, eu), (far.id, us.clone())]);
    // The master's clock stands still: what was sent stays counted, however slow this machine is.
    let now = (BootTime::ZERO, WallTime::default());
    master.replicator = Replicator::new(
        ReplicatorConfig { bandwidth: vec!["us=4MB/s".parse().expect("a limit")], ..config() },
        master.backend.clone(),
        master.fence.clone(),
        Arc::new(Dialer { net: net.clone(), me: master.id }),
        Arc::new(ManualClock::new(now.0, now.1)),
        [1; 32],
    )
    .expect("replicator");
    let next_waits = || {
        let mut bandwidth = master.replicator.inner.bandwidth.lock().expect("lock");
        bandwidth.send(now, Some(&us), 0, false)
    };
    // A limit counts what is left after compression.
    let mut noise = vec![0; BYTES];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    fs::write(master.lead(1).join("file"), noise).expect("write");

    master.replicator.bring_up_to_date(V, near.id, WITHIN).await.expect("sent");
    assert_eq!(next_waits(), Duration::ZERO, "what goes elsewhere does not count");

    let began = tokio::time::Instant::now();
    master.replicator.bring_up_to_date(V, far.id, WITHIN).await.expect("sent");
    let took = began.elapsed();
    // All of it takes 300 ms at this rate, and its last piece waits for those before it.
    assert!(took >= Duration::from_millis(250), "it took {took:?}");
    let counted = next_waits();
    assert!((299..=310).contains(&counted.as_millis()), "it counts for {counted:?}");
    assert_eq!([near.guids(), far.guids()], [master.guids(), master.guids()]);
}
