//! A busy PostgreSQL, whose log is shipped between snapshots, meets one fault or move at a time.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use flocker_replicate::Backend as _;
use flocker_replicate::wal::fake::{FakePostgres, recovered};
use flocker_simulator::now;
use tokio::time::sleep;

use super::SETTLE_LIMIT;
use crate::checks::Check;
use crate::checks::settled::is_quiet;
use crate::cluster::{self, within};
use crate::faults::{self, POWER_LOSS};
use crate::history::history;
use crate::machine::containers::Container;
use crate::operations::Command;
use crate::projects::PUBLIC_IMAGE;
use crate::random::{chance, pick, seconds};

const PROJECT: &str = "bank";
const ROUNDS: usize = 3;
const COMMIT_EVERY: Duration = Duration::from_millis(100);
const COMMIT_BYTES: usize = 3000;
const COMMITS_PER_CHECKPOINT: u64 = 70;
/// A commit of this age outlasts any fault that meets a healthy cluster.
const MAX_LOSS: Duration = Duration::from_secs(1);
/// The log does not cover it. It holds the number of the last commit before its change.
const SETTINGS: &str = "pg_hba.conf";

/// What the database's client knows. Commits are numbered from 1.
#[derive(Default)]
struct Client {
    /// By the process of their container.
    servers: BTreeMap<u32, (Duration, FakePostgres)>,
    committed_at: Vec<Duration>,
    last: u64,
    /// A server that starts must have this commit.
    promised: u64,
    /// The content of [`SETTINGS`], which any later commit comes with.
    settings: Option<u64>,
    /// The last commits of servers whose successors began without them.
    lost: Vec<u64>,
}

pub(super) async fn run() -> Result<(), String> {
    let file = format!(
        "services:
  ledger:
    image: '{PUBLIC_IMAGE}'
    command: [serve, ledger]
    restart: always
    environment: {{PROJECT: {PROJECT}, RELEASE: '1', BROKEN: 'false'}}
    volumes: ['accounts:/data']
volumes: {{accounts: {{}}}}"
    );
    fs::write("bank.yaml", file).expect("it is written");
    Command::new(cluster::first(), PROJECT, "deploy -f bank.yaml --wait").run().await?;
    let mut client = Client::default();
    for _ in 0..ROUNDS {
        client.during(sleep(seconds(40.0..90.0)), true).await;
        let container = server().ok_or("the database is down")?;
        let master = cluster::machines()[container.node];
        client.promise(now() - MAX_LOSS);
        if chance(0.25) {
            let changed = fs::write(container.data().join(SETTINGS), client.last.to_string());
            changed.expect("it is written");
            client.settings = Some(client.last);
            client.during(sleep(seconds(0.2..4.0)), false).await;
        }
        if chance(0.2) {
            let target =
                pick(cluster::machines().into_iter().filter(|it| it.index != master.index));
            let line = format!("move ledger --to {}", target.name);
            client.during(Box::pin(Command::new(master, PROJECT, &line).run()), true).await?;
        } else {
            let fault = if chance(0.5) { POWER_LOSS } else { pick(faults::ALL) };
            let victim = if chance(0.8) { master } else { pick(cluster::machines()) };
            client.during(Box::pin(fault.during(victim, sleep(seconds(3.0..20.0)))), false).await;
        }
        let is_back = async || {
            server().ok_or("the database is down")?;
            is_quiet().await
        };
        client.during(Box::pin(within(SETTLE_LIMIT, is_back)), false).await?;
    }
    client.during(sleep(SETTLE_LIMIT / 4), true).await;
    for last in client.lost {
        let outcome =
            is_in_branch(last).then_some(()).ok_or(format!("no branch has commit {last}"));
        history().judge(Check::LostWritesKept, PROJECT, outcome);
    }
    Ok(())
}

fn server() -> Option<Container> {
    cluster::containers().into_iter().find(|own| own.serves() && !own.is_cut_off)
}

fn is_in_branch(commit: u64) -> bool {
    cluster::machines().into_iter().map(|machine| &machine.storage[0]).any(|backend| {
        backend.volumes().unwrap_or_default().into_iter().any(|volume| {
            let branches = backend.branches(volume).unwrap_or_default().into_iter();
            let snapshots = branches.flat_map(|branch| branch.snapshots);
            let mut trees = snapshots.filter_map(|info| backend.open(volume, info.guid).ok());
            trees.any(|tree| recovered(&*tree) == Some(commit))
        })
    })
}

impl Client {
    /// Commits for as long as `work` takes. `loses_nothing` says that nothing happens meanwhile that excuses a loss.
    async fn during<T>(&mut self, work: impl Future<Output = T>, loses_nothing: bool) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            if let Ok(outcome) = tokio::time::timeout(COMMIT_EVERY, &mut work).await {
                return outcome;
            }
            let has_room =
                |own: &Container| cluster::machines()[own.node].state().shortage.is_none();
            let Some(container) = server().filter(|own| !own.is_frozen && has_room(own)) else {
                continue;
            };
            if let Err(why) = self.commit(&container) {
                history().violate(Check::NoDataLost, PROJECT, why);
            }
            if loses_nothing {
                self.promised = self.last;
            }
        }
    }

    fn promise(&mut self, until: Duration) {
        self.promised = self.committed_at.partition_point(|at| *at <= until) as u64;
    }

    fn commit(&mut self, container: &Container) -> Result<(), String> {
        let process = container.group.leader;
        if self.servers.get(&process).is_none_or(|(started, _)| *started != container.started) {
            let server = FakePostgres::start(&container.data()).map_err(|it| it.to_string())?;
            let outcome = self.judge(container, server.value());
            history().judge(Check::NoDataLost, PROJECT, outcome);
            self.servers.insert(process, (container.started, server));
        }
        let (_, server) = self.servers.get_mut(&process).expect("it has started");
        self.committed_at.push(now());
        self.last = self.committed_at.len() as u64;
        server.commit(self.last, COMMIT_BYTES).map_err(|error| error.to_string())?;
        if self.last.is_multiple_of(COMMITS_PER_CHECKPOINT) {
            server.checkpoint().map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Judges the commit to which a server has recovered.
    fn judge(&mut self, container: &Container, found: u64) -> Result<(), String> {
        let text = format!("n{} recovers to commit {found} of {}", container.node + 1, self.last);
        history().note(PROJECT, &format!("  {text}"));
        self.lost.extend((found != self.last).then_some(self.last));
        let settings = fs::read_to_string(container.data().join(SETTINGS)).ok();
        let settings = settings.and_then(|text| text.parse().ok());
        let expected = std::mem::replace(&mut self.settings, settings);
        if found < self.promised {
            Err(format!("{text}, although {} was promised", self.promised))
        } else if expected.is_some_and(|after| found > after) && settings != expected {
            Err(format!("{text}, without the settings that were written before it"))
        } else {
            Ok(())
        }
    }
}
