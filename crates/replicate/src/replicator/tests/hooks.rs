//! What is run round snapshots: when, and that it is always ended.

use std::sync::atomic::AtomicBool;

use super::*;

/// Writes into the volume what it is asked to do, as a database would.
#[derive(Debug, Default)]
struct Writes {
    live: PathBuf,
    refuses: AtomicBool,
    begun: AtomicU32,
    ended: AtomicU32,
    /// Told after each end.
    told: tokio::sync::Notify,
}

#[async_trait]
impl Hooks for Writes {
    fn wanted(&self) -> bool {
        true
    }

    async fn before(&self) -> Result<(), String> {
        let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
        if self.refuses.load(Ordering::SeqCst) {
            return Err("the database is busy".to_owned());
        }
        put(&self.live, "flushed", &number.to_string());
        Ok(())
    }

    async fn after(&self) {
        self.ended.fetch_add(1, Ordering::SeqCst);
        self.told.notify_one();
    }
}

fn hooked(node: &Node, live: &Path) -> Arc<Writes> {
    let hooks = Arc::new(Writes { live: live.to_owned(), ..Writes::default() });
    node.replicator.set_duties(vec![Duty {
        volume: V,
        epoch: epoch(1),
        interval: Duration::from_secs(3600),
        targets: Vec::new(),
        early: false,
        relays: BTreeMap::new(),
        max_deferral: Duration::MAX,
        quiesce: Arc::new(Still),
        hooks: hooks.clone(),
    }]);
    hooks
}

#[tokio::test]
async fn a_snapshot_holds_what_was_written_for_it_and_none_is_taken_of_nothing_new() {
    let net = Arc::new(Net::default());
    let a = dir_node(&net, 1);
    let live = a.lead(1);
    put(&live, "file", "x");
    let hooks = hooked(&a, &live);
    let taken = a.replicator.snapshot_now(V).await.expect("taken").created().expect("changed");
    hooks.told.notified().await;
    let folder = tempfile::tempdir().expect("folder");
    a.backend.export(V, taken.guid, &folder.path().join("x")).expect("export");
    assert_eq!(get(&folder.path().join("x"), "flushed"), "1");
    assert_eq!(
        a.replicator.snapshot_now(V).await.expect("asked").created(),
        None,
        "nothing is new"
    );
    assert_eq!(hooks.begun.load(Ordering::SeqCst), 1, "its own write is no reason to ready it");

    put(&live, "file", "y");
    hooks.refuses.store(true, Ordering::SeqCst);
    let refused = a.replicator.snapshot_now(V).await.expect_err("not readied").to_string();
    assert!(refused.contains("the database is busy"), "{refused}");
    hooks.told.notified().await;
    let ended = hooks.ended.load(Ordering::SeqCst);
    assert_eq!((hooks.begun.load(Ordering::SeqCst), ended), (2, 2), "each is ended");
    // What must not wait for it does not.
    a.replicator.snapshot_as_is(V).await.expect("taken").created().expect("changed");
    assert_eq!(hooks.begun.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn a_caller_that_gives_up_leaves_nothing_readied() {
    let net = Arc::new(Net::default());
    let a = dir_node(&net, 1);
    let live = a.lead(1);
    put(&live, "file", "x");
    let hooks = hooked(&a, &live);
    let asking = a.replicator.snapshot_now(V);
    drop(timeout(Duration::ZERO, asking).await);
    if hooks.begun.load(Ordering::SeqCst) > 0 {
        hooks.told.notified().await;
    }
    let (begun, ended) = (&hooks.begun, &hooks.ended);
    assert_eq!(begun.load(Ordering::SeqCst), ended.load(Ordering::SeqCst));
}
