//! The volumes of a group are consistent with one another after the master's host is killed at a
//! random instant. `FLOCKER_CHAOS_ROUNDS` sets the number of kills, and `FLOCKER_CHAOS_SEED` their delays.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::nemesis::plan;
use flocker_chaos::say;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::project::{HOSTS, Project, eventually, fixture};

const KILLS: u32 = 2;
/// Two snapshot intervals of the fixture, so that a kill can hit any step of replication.
const MAX_DELAY_MS: u64 = 2000;

#[test]
fn a_group_is_consistent_after_kills_on_btrfs() {
    fleet::run(&HOSTS, &["busybox"], kills).expect("it holds");
}

#[test]
fn a_group_is_consistent_after_kills_on_dir() {
    fleet::run_on_storage(&HOSTS, &["busybox"], "dir", kills).expect("it holds");
}

async fn kills(fleet: &mut Fleet) -> Result<()> {
    let (seed, rounds) = (plan::seed()?, plan::rounds(KILLS)?);
    say(&format!("FLOCKER_CHAOS_SEED={seed} FLOCKER_CHAOS_ROUNDS={rounds}"));
    let mut random = StdRng::seed_from_u64(seed);
    fleet.load(&["busybox"])?;
    let mut project = Project::copy_of(fleet, &fixture("counter")).await?;
    project.deploy().await?;
    let mut counter = 0;
    for round in 1..=rounds {
        let delay = Duration::from_millis(random.random_range(0..MAX_DELAY_MS));
        let outcome = kill(fleet, &mut project, counter, delay).await;
        counter = outcome.with_context(|| format!("kill {round} of {rounds}"))?;
        say(&format!("kill {round} of {rounds}: both volumes resume at {counter}"));
    }
    fleet.mesh.judge_logs()
}

/// Returns the counter that the new master found.
async fn kill(fleet: &mut Fleet, project: &mut Project, last: u64, delay: Duration) -> Result<u64> {
    let replicated = eventually("the writer counts on", || async {
        let written = project.exec("writer", "busybox wc -l </second/log").await?.trim().parse()?;
        ensure!(written > last, "the counter is still {written}");
        project.host_of("writer").await?;
        Ok::<u64, _>(written)
    })
    .await?;
    project.replicate("writer").await?;
    tokio::time::sleep(delay).await;
    let victim = project.fail_over(fleet, "writer").await?;

    let found =
        eventually("the writer starts", || project.exec("writer", "cat /tmp/found")).await?;
    let (first, second) = found.trim().split_once(' ').context("/tmp/found has no two numbers")?;
    let (first, second): (u64, u64) = (first.parse()?, second.parse()?);
    ensure!(first == second || first == second + 1, "the volumes hold {first} and {second}");
    ensure!(second >= replicated, "{replicated} was replicated, but only {second} is left");
    let gaps = "busybox awk '$0 != FNR { print FILENAME, FNR, $0; exit }' /first/log /second/log";
    project.expect("writer", gaps, "").await?;
    fleet.revive(victim).await?;
    Ok(first)
}
