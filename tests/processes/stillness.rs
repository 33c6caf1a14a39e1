//! A service that is stopped for a snapshot while its lease is late, in every order of what follows: it
//! must run on once the lease is renewed, by control groups and by signals alike.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flocker::agent::stillness::{Freezer, Renewal};
use flocker::engine::{Engine, ProcessGroup};
use flocker::guard::{Phase, Protected};
use flocker_replicate::Quiesce;
use rustix::process::Signal;

use crate::engine::launch;
use crate::guard::{Agent, FAR, guard_pid, ms, protected};
use crate::waiting::{LIMIT, Sandbox, is_stopped, now, signal, until};

/// A service that beats, under a lease that ends soon, with the parts of an agent round it.
struct Late {
    folder: Sandbox,
    agent: Agent,
    freezer: Freezer,
    lease_stands: Arc<AtomicBool>,
    group: ProcessGroup,
}

impl Late {
    async fn new(enclose: bool) -> Self {
        let folder = Sandbox::new();
        let agent = Agent::patient(folder.path(), 1, FAR, enclose).await;
        // It starts nothing: a shell that waits for what it has just started is not seen to stand still.
        let script = "while :; do echo . >> beats; done";
        let wanted = launch(folder.path(), 1, &["sh", "-c", script]);
        let instance = agent.engine.start(&wanted).await.expect("starts");
        until("it beats", || folder.path().join("beats").exists()).await;
        let Protected { group, .. } = protected(&instance, FAR, FAR);
        let lease_stands = Arc::new(AtomicBool::new(true));
        let freezer = freezer(&agent, &group, &lease_stands);
        Self { folder, agent, freezer, lease_stands, group }
    }

    /// A snapshot is being taken, and meanwhile the guard finds the lease to be late.
    async fn stopped_twice(enclose: bool) -> Self {
        let late = Self::new(enclose).await;
        assert!(late.freezer.freeze(), "it stands still for the snapshot");
        let instance = late.agent.engine.instances().await.remove(0);
        late.agent.guard.protect(protected(&instance, ms(0), FAR)).await.expect("protects");
        while late.agent.guard.list().await.expect("lists")[0].1 != Phase::Frozen {
            tokio::time::sleep(ms(3)).await;
        }
        late.lease_stands.store(false, Ordering::Relaxed);
        late
    }

    /// What the agent has to tell the guard, now that the lease is renewed.
    async fn renewal(&self) -> Renewal {
        let mut renewal = Renewal::default();
        for found in self.agent.engine.instances().await {
            let until = (now() + FAR, now() + FAR * 2);
            let of = (found.service, found.epoch);
            renewal.add(of, until, found.to_resume, &self.freezer.snapshotting);
        }
        renewal
    }

    async fn tell(&self, renewal: Renewal) {
        renewal.tell(&self.agent.guard, &self.agent.engine).await.expect("tells");
    }

    fn beats(&self) -> u64 {
        std::fs::metadata(self.folder.path().join("beats")).expect("there").len()
    }

    /// The agent tells of its leases again and again. To run for a moment is not enough.
    async fn runs_on(&self) {
        let (began, mut looks) = (now(), 0);
        while looks < 5 {
            assert!(now() - began < LIMIT, "it stands still though its lease is renewed");
            self.tell(self.renewal().await).await;
            let before = self.beats();
            tokio::time::sleep(ms(50)).await;
            looks = if self.beats() > before { looks + 1 } else { 0 };
        }
        let found = self.agent.engine.instances().await.remove(0);
        assert!(!found.frozen && found.to_resume.is_none(), "{found:?}");
        self.agent.engine.kill(found.service).await.expect("kills");
    }
}

fn freezer(agent: &Agent, group: &ProcessGroup, lease_stands: &Arc<AtomicBool>) -> Freezer {
    let stands = Arc::clone(lease_stands);
    Freezer {
        engine: Arc::new(agent.engine.clone()),
        snapshotting: Arc::default(),
        service: group.service,
        lease_stands: Box::new(move || stands.load(Ordering::Relaxed)),
        is_alone: Box::new(|| true),
    }
}

#[tokio::test]
async fn the_snapshot_ends_while_the_lease_is_over() {
    for enclose in [true, false] {
        let late = Late::stopped_twice(enclose).await;
        late.freezer.thaw();
        let before = late.beats();
        tokio::time::sleep(ms(100)).await;
        assert!(late.beats() == before && is_stopped(late.group.leader), "it may not run");
        late.runs_on().await;
    }
}

#[tokio::test]
async fn the_snapshot_ends_after_the_lease_is_renewed() {
    for enclose in [true, false] {
        let late = Late::stopped_twice(enclose).await;
        late.tell(late.renewal().await).await;
        until("it stands for the snapshot", || is_stopped(late.group.leader)).await;
        late.lease_stands.store(true, Ordering::Relaxed);
        late.freezer.thaw();
        late.runs_on().await;
    }
}

#[tokio::test]
async fn the_snapshot_ends_while_the_guard_is_being_told_of_the_renewal() {
    for (enclose, known) in [(true, true), (true, false), (false, true), (false, false)] {
        let late = Late::stopped_twice(enclose).await;
        let under_way = late.renewal().await;
        late.lease_stands.store(known, Ordering::Relaxed);
        late.freezer.thaw();
        // Time for the guard to stop it again.
        tokio::time::sleep(ms(100)).await;
        late.tell(under_way).await;
        late.runs_on().await;
    }
}

#[tokio::test]
async fn the_agent_is_killed_before_the_snapshot_ends() {
    for enclose in [true, false] {
        let mut late = Late::stopped_twice(enclose).await;
        late.agent = Agent::patient(late.folder.path(), 2, FAR, enclose).await;
        late.freezer = freezer(&late.agent, &late.group, &late.lease_stands);
        late.runs_on().await;
    }
}

#[tokio::test]
async fn the_guard_is_killed_before_it_could_write_down_that_it_had_stopped_it() {
    let late = Late::new(false).await;
    let instance = late.agent.engine.instances().await.remove(0);
    late.agent.guard.protect(protected(&instance, FAR, FAR)).await.expect("protects");
    let table = late.folder.path().join("guard/guard.table");
    let service = *instance.service.as_bytes();
    let is_written =
        || std::fs::read(&table).is_ok_and(|table| table.windows(16).any(|w| w == service));
    until("the table is written", is_written).await;
    let guard = guard_pid(late.folder.path()).expect("runs");
    late.group.signal(Signal::STOP).expect("stops");
    signal(guard, Signal::KILL);
    late.runs_on().await;
}
