//! Faults at a random request of a backup, a pruning or a restore. Afterwards the schedule makes the
//! next backup by itself, the repository passes a full check, and a repeated restore has the right data.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::mesh::since;
use flocker_chaos::say;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::bucket::{Bucket, Mode, SECRET, status_of};
use crate::project::{HOSTS, Project, eventually, fixture};

/// Long enough for a lease to expire, and for restic to retry several times.
const OUTAGE: Duration = Duration::from_secs(8);
/// Each command, and about how many requests it makes.
const COMMANDS: [(&[&str], u32); 3] = [
    (&["backup", "create", "books"], 18),
    (&["backup", "prune", "books"], 80),
    (&["backup", "restore", "books", "--replace"], 18),
];
const SUM: &str = "cat /books/* | md5sum";

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Move,
    Partition,
    Server(Mode),
}

const FAULTS: [Fault; 6] = [
    Fault::Kill,
    Fault::Move,
    Fault::Partition,
    Fault::Server(Mode::Failing),
    Fault::Server(Mode::StallsAfter(0)),
    Fault::Server(Mode::Full),
];

#[test]
#[ignore = "run by scripts/test recovery"]
fn backups_outlast_faults() {
    fleet::run(&HOSTS, &["busybox"], async |fleet| Box::pin(rounds(fleet)).await)
        .expect("it holds");
}

async fn rounds(fleet: &mut Fleet) -> Result<()> {
    let setting =
        |name, default| std::env::var(name).map_or(Ok(default), |text| text.parse::<usize>());
    let (first, count) = (setting("FLOCKER_SEED", 0)?, setting("FLOCKER_ROUNDS", 30)?);
    let bucket = Bucket::start().await?;
    fleet.load(&["busybox"])?;
    for (host, name) in HOSTS.iter().enumerate() {
        fleet.machine(host)?.set_hostname(name)?;
    }
    let project = Project::copy_of(fleet, &fixture("ledger")).await?;
    project.deploy().await?;
    project.exec("ledger", "echo >/books/first").await?;
    bucket.enable(&project, SECRET).await?;
    project.flocker(&["backup", "set", "books", "--keep", "1"]).await?;
    project.flocker(&["backup", "create"]).await?;
    for number in first..first + count {
        Box::pin(round(fleet, &bucket, &project, number))
            .await
            .with_context(|| format!("in round {number}"))?;
    }
    bucket.restic("cluster", &["check", "--read-data", "--retry-lock=2m"]).await?;
    project.flocker(&["backup", "verify"]).await.map(drop)
}

async fn round(fleet: &mut Fleet, bucket: &Bucket, project: &Project, number: usize) -> Result<()> {
    let ((command, requests), fault) = (COMMANDS[number % 3], FAULTS[number / 3 % 6]);
    let saved = project.exec("ledger", SUM).await?;
    let written = project
        .exec("ledger", &format!("head -c 20000000 /dev/urandom >/books/{}; {SUM}", number % 2))
        .await?;
    project.replicate("ledger").await?;
    let master = project.host_of("ledger").await?;
    let (other, mut mode) = (project.on((master + 1) % HOSTS.len()), bucket.mode.subscribe());
    let mut at = StdRng::seed_from_u64(number as u64).random_range(requests / 2..requests);
    let outcome = loop {
        bucket.mode.send_replace(Mode::StallsAfter(at));
        let mut running = Box::pin(other.flocker(command));
        tokio::select! {
            _ = async { mode.wait_for(|mode| *mode == Mode::StallsAfter(0)).await.is_ok() } => {}
            ended = &mut running => {
                // It needed fewer requests.
                at = ended.map(|_| at * 3 / 4)?;
                continue;
            }
        }
        let (outcome, injected) =
            tokio::join!(running, inject(fleet, bucket, &other, master, fault));
        break injected.map(|()| outcome)?;
    };
    let found = eventually("the service runs", || project.exec("ledger", SUM)).await?;
    let is_restore = command[1] == "restore";
    ensure!(found == written || (is_restore && found == saved), "the volume is in neither state");
    if is_restore {
        if outcome.is_err() {
            eventually("the restore can be repeated", || other.flocker(command)).await?;
        }
        project.expect("ledger", SUM, &saved).await?;
    }
    let healed = SystemClock.boot();
    project.flocker(&["backup", "set", "books", "--every", "10s"]).await?;
    let repository = eventually("the schedule makes a backup", async || {
        let (elapsed, status) = (since(healed), status_of(project, "books").await?);
        ensure!(
            status.age_ms.is_some_and(|age| age < elapsed)
                && status.error.is_none()
                && status.check_error.is_none(),
            "{status:?}"
        );
        Ok(status.repository)
    })
    .await?;
    let seconds = since(healed) / 1000;
    project.flocker(&["backup", "set", "books", "--every", "366d"]).await?;
    bucket.restic(&repository, &["check", "--read-data", "--retry-lock=2m"]).await?;
    let ended = outcome.map_or_else(
        |error| {
            error
                .to_string()
                .rsplit("error: ")
                .next()
                .and_then(|rest| rest.lines().next())
                .unwrap_or_default()
                .to_owned()
        },
        |_| "succeeded".into(),
    );
    say(&format!(
        "round {number}: {fault:?} at request {at} of {}: next backup after {seconds} s; {ended}",
        command[1]
    ));
    Ok(())
}

async fn inject(
    fleet: &mut Fleet,
    bucket: &Bucket,
    other: &Project,
    master: usize,
    fault: Fault,
) -> Result<()> {
    match fault {
        Fault::Kill => drop(fleet.kill(master).await?),
        Fault::Move => match other.flocker(&["move", "ledger", "--to", HOSTS[other.host]]).await {
            // A volume that is being replaced does not move.
            Err(error)
                if ["import into", "the restore of"]
                    .iter()
                    .any(|text| error.to_string().contains(*text)) => {}
            moved => drop(moved?),
        },
        Fault::Partition => {
            (1..HOSTS.len())
                .try_for_each(|step| fleet.part(master, (master + step) % HOSTS.len()))?;
        }
        Fault::Server(mode) => drop(bucket.mode.send_replace(mode)),
    }
    if !matches!(fault, Fault::Move) {
        tokio::time::sleep(OUTAGE).await;
    }
    bucket.mode.send_replace(Mode::Working);
    if matches!(fault, Fault::Kill) { fleet.revive(master).await } else { fleet.mend() }
}
