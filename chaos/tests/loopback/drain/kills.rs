//! The source, a target or the node that runs the command is killed at a random instant of a drain or a
//! rebalance, under load. Two rounds (`FLOCKER_CHAOS_ROUNDS`); replay them with `FLOCKER_CHAOS_SEED`.
//!
//! Promised: the command finishes or says why not, a drain continues without it, a repeated rebalance
//! finishes, and every acknowledged write is in its service or, after a failover, in a branch.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use flocker::api::{Availability, MarkRequest, PlacementRequest, Status};
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::mesh::{LEASE, Mesh, PATIENCE};
use flocker_chaos::invariants::{evidence, writes};
use flocker_chaos::nemesis::plan;
use flocker_chaos::say;
use flocker_chaos::workload::clients::{Clients, Load};
use flocker_chaos::workload::http::HttpClient;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{NODES, SERVICES, file, is_empty, places, settled};

const SOURCE: &str = NODES[0].0;
/// Long enough for a move to be repeated after it failed twice.
const FINISHES_WITHIN: Duration = Duration::from_secs(90);
const RETRY_EVERY: Duration = Duration::from_millis(100);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_killed_during_a_drain_or_a_rebalance_loses_nothing() {
    let (seed, rounds) = (plan::seed().expect("a seed"), plan::rounds(2).expect("rounds"));
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = run(&mut mesh, seed, rounds).await {
        mesh.keep();
        let logs = mesh.folder().display();
        panic!("{error:#}\nreplay with FLOCKER_CHAOS_SEED={seed}; logs and state are in {logs}");
    }
}

async fn run(mesh: &mut Mesh, seed: u64, rounds: u32) -> Result<()> {
    mesh.deploy_text(0, &file(mesh)).await?;
    settled(mesh, |_| true).await?;
    let through = [(NODES[1].0.to_owned(), mesh.nodes()[1].http())];
    let start = |service: &&'static str| {
        let host = &format!("{service}.chaos");
        let load = Load { host, clients: 1, pace: Duration::from_millis(100) };
        (*service, Clients::start(&through, load, service))
    };
    let clients: Vec<_> = SERVICES[..6].iter().map(start).collect();
    let mut random = StdRng::seed_from_u64(seed);
    let first_role = random.random_range(0..3);
    for number in 0..rounds {
        let round = Round {
            is_drain: number % 2 == 0,
            victim: [Role::Source, Role::Target, Role::Coordinator]
                [(first_role + number as usize) % 3],
            after: Duration::from_millis(random.random_range(0..600)),
            stays_dead: random.random_ratio(1, 3),
        };
        let outcome = round.run(mesh).await.with_context(|| format!("{round:?}"))?;
        say(&format!("drain kills: {round:?}: {outcome}"));
    }
    for (service, clients) in clients {
        let acknowledged = clients.stop().await.acknowledged();
        ensure!(!acknowledged.is_empty(), "{service} acknowledged no write");
        // A former master makes its branch some time after its return.
        retry(async || account(mesh, service, &acknowledged).await).await?;
    }
    mesh.judge_logs()
}

#[derive(Clone, Copy, Debug)]
enum Role {
    Source,
    Target,
    Coordinator,
}

#[derive(Debug)]
struct Round {
    is_drain: bool,
    victim: Role,
    /// From the beginning of the first move.
    after: Duration,
    /// Whether its volumes fail over before it returns.
    stays_dead: bool,
}

impl Round {
    /// Returns what the command said.
    async fn run(&self, mesh: &mut Mesh) -> Result<String> {
        retry(async || gather(mesh).await).await?;
        let plan = mesh.nodes()[1].client().placement(&self.request(true), |_| {}).await?;
        let target =
            mesh.number_of(plan.moves.first().context("no move is planned")?.to.as_str())?;
        let coordinator = NODES.len() - target;
        let victim = [0, target, coordinator][self.victim as usize];
        let (client, request) = (mesh.nodes()[coordinator].client(), self.request(false));
        let fault = async {
            let has_begun = |it: &Status| !it.operations.is_empty() || on(it, SOURCE) < 6;
            mesh.until(0, PATIENCE, "a move is under way", has_begun).await?;
            tokio::time::sleep(self.after).await;
            mesh.node_mut(victim)?.kill().await?;
            tokio::time::sleep(if self.stays_dead { LEASE * 3 / 2 } else { Duration::ZERO }).await;
            mesh.node_mut(victim)?.start(None)?;
            mesh.node_mut(victim)?.wait_until_up().await
        };
        let (outcome, restarted) = tokio::join!(client.placement(&request, |_| {}), fault);
        restarted?;
        let said = match outcome {
            Ok(report) => {
                let is_told =
                    !report.obstacles.is_empty() || report.moves.len() >= plan.moves.len();
                ensure!(is_told, "moves are missing without a reason: {report:?}");
                format!("{} {:?}", report.summary, report.obstacles)
            }
            Err(error) => {
                let is_late = error.message.starts_with("the drain is not finished: ");
                ensure!(victim == coordinator || is_late, "{error}");
                error.message
            }
        };
        if self.is_drain {
            mesh.until(1, FINISHES_WITHIN, "the drain ends", |it| is_empty(it, SOURCE)).await?;
        } else {
            retry(async || level(mesh).await).await?;
        }
        settled(mesh, |_| true).await?;
        Ok(said)
    }

    fn request(&self, dry_run: bool) -> PlacementRequest {
        if !self.is_drain {
            return PlacementRequest::Rebalance { dry_run };
        }
        let (nodes, availability) = (vec![SOURCE.to_owned()], Availability::Drained);
        let within_ms = 60_000;
        PlacementRequest::Mark(MarkRequest {
            nodes,
            availability,
            dry_run,
            partial: false,
            within_ms,
        })
    }
}

/// How many services with volumes run on a node.
fn on(status: &Status, node: &str) -> usize {
    places(status).iter().filter(|(service, on)| service != "web" && on == node).count()
}

/// Repeats a step that a recovering cluster may refuse.
async fn retry(mut step: impl AsyncFnMut() -> Result<()>) -> Result<()> {
    let deadline = SystemClock.boot() + FINISHES_WITHIN;
    loop {
        match step().await {
            Err(_) if SystemClock.boot() < deadline => tokio::time::sleep(RETRY_EVERY).await,
            outcome => return outcome,
        }
    }
}

/// Brings all services with volumes to the source.
async fn gather(mesh: &Mesh) -> Result<()> {
    let at = &mesh.nodes()[0];
    at.run(&["node", "undrain", SOURCE]).await?;
    for (service, node) in places(&settled(mesh, |_| true).await?) {
        if service != "web" && node != SOURCE {
            at.run(&["move", &service, "--to", SOURCE]).await?;
        }
    }
    ensure!(on(&settled(mesh, |_| true).await?, SOURCE) == 6, "a service is elsewhere");
    for node in mesh.nodes() {
        let plan = node.run(&["rebalance", "--dry-run"]).await?;
        ensure!(plan.contains("4 move(s) would be made"), "{} lags: {plan}", node.name());
    }
    Ok(())
}

async fn level(mesh: &Mesh) -> Result<()> {
    settled(mesh, |_| true).await?;
    mesh.nodes()[1].run(&["rebalance"]).await?;
    let status = settled(mesh, |_| true).await?;
    ensure!(NODES.iter().all(|(node, _)| on(&status, node) == 2), "{:?}", places(&status));
    Ok(())
}

async fn account(mesh: &Mesh, service: &str, acknowledged: &BTreeSet<String>) -> Result<()> {
    let mut client = HttpClient::new(mesh.nodes()[0].http(), &format!("{service}.chaos"));
    let log = client.get("/entries", PATIENCE).await.map_err(|it| anyhow!("{service}: {it}"))?;
    let branches = evidence::in_branches(mesh, &mesh.status(0).await?).await?;
    writes::account(acknowledged, &writes::lines(&log), &branches).map(drop)
}
