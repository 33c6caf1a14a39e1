//! Three Redis that copy one another by their own means, each with a volume and a machine of its own: the machine of
//! the one that is written to dies and comes back. Needs root, docker.io, btrfs-progs and iproute2.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker::api::{ServiceState, Status};
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::mesh::{live, since};
use flocker_chaos::{millis, say};

const HOSTS: [&str; 3] = ["host-1", "host-2", "host-3"];
const WELL_WITHIN: Duration = Duration::from_secs(90);

/// The first one is written to, and the others reach it by its link wherever it is.
const MANIFEST: &str = "
services:
  redis:
    image: redis:debian
    entrypoint: [sh, -c]
    command:
    - |
      set -- --protected-mode no --appendonly yes
      if [ $$FLOCKER_MEMBER != 1 ]; then set -- \"$$@\" --replicaof primary 6379; fi
      exec redis-server \"$$@\"
    expose: [6379]
    links: ['redis-1:primary']
    volumes: ['redis:/data']
    healthcheck: {test: [CMD, redis-cli, ping]}
    x-flocker: {instances: 3}
volumes:
  redis:
    x-flocker: {replicas: 1, remote-replicas: 0, snapshot-every: 1s}
";

#[test]
fn three_redis_copy_one_another_while_their_machines_die() {
    fleet::run(&HOSTS, &["redis"], async |fleet| all(fleet).await).expect("it holds");
}

async fn all(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["redis"])?;
    fleet.mesh.deploy_text(0, MANIFEST).await?;
    let status = fleet.mesh.until(0, WELL_WITHIN, "all three run", all_run).await?;
    let places: BTreeSet<_> = status.services.iter().filter_map(|it| it.node.clone()).collect();
    ensure!(places.len() == HOSTS.len(), "they are on {places:?} alone");
    replicates(fleet, 1).await?;
    say("three Redis on a machine each: what one is given, all have");

    let first = status.services.iter().find(|it| it.name.as_str() == "redis-1");
    let victim = first.and_then(|it| it.node.clone()).context("the first is nowhere")?;
    let victim = fleet.mesh.number_of(victim.as_str())?;
    let through = (victim + 1) % HOSTS.len();
    // `acked` refers to the newest snapshot, which may be older than the write.
    let volume = first.and_then(|it| it.volume.as_ref()).context("the first has no volume")?;
    fleet.mesh.nodes()[victim].run(&["snapshot", "create", volume.as_str()]).await?;
    let copied = |s: &Status| {
        let copies = s.volumes.iter().flat_map(|volume| &volume.replicas);
        copies.clone().count() == 2 * HOSTS.len() && copies.into_iter().all(|it| it.acked)
    };
    fleet.mesh.until(through, WELL_WITHIN, "every volume has its copy", copied).await?;
    let at = fleet.kill(victim).await?;
    let elsewhere = |s: &Status| {
        let first = s.services.iter().find(|it| it.name.as_str() == "redis-1");
        first.is_some_and(|it| {
            let node = it.node.as_ref().map(flocker_base::Name::as_str);
            it.state == ServiceState::Running && node != Some(HOSTS[victim])
        })
    };
    fleet.mesh.until(through, WELL_WITHIN, "the first runs elsewhere", elsewhere).await?;
    say(&format!("its machine died; the first runs elsewhere after {} ms", since(at)));
    ensure!(number(fleet, "redis-1") == Some(1), "what was written is not there");
    fleet.revive(victim).await?;
    let back = |s: &Status| live(s) == HOSTS.len() && all_run(s);
    fleet.mesh.until(through, WELL_WITHIN, "all three run again", back).await?;
    replicates(fleet, 2).await?;
    say("the machine is back, and what the first is given, all have");
    fleet.mesh.judge_logs()
}

fn all_run(status: &Status) -> bool {
    let runs = status.services.iter().filter(|it| it.state == ServiceState::Running);
    (runs.count(), status.services.len()) == (HOSTS.len(), HOSTS.len())
}

fn number(fleet: &Fleet, service: &str) -> Option<u32> {
    fleet.inside(service, &["redis-cli", "get", "number"]).ok()?.trim().parse().ok()
}

/// A number that the first is given is on all of them.
async fn replicates(fleet: &Fleet, given: u32) -> Result<()> {
    let said = fleet.inside("redis-1", &["redis-cli", "set", "number", &given.to_string()])?;
    ensure!(said.trim() == "OK", "{said}");
    let began = SystemClock.boot();
    while !(1..=HOSTS.len()).all(|one| number(fleet, &format!("redis-{one}")) == Some(given)) {
        ensure!(since(began) < millis(WELL_WITHIN), "the others have not got {given}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}
