//! What clients notice while services move between machines with a Docker each: a web server, Redis with
//! 100 MiB, PostgreSQL under `pgbench`'s transaction, and one whose volume of 1 GiB is written all the while.
//! In the same run Docker alone stops and starts a container of the same image, with the same clients: what a
//! restart by hand costs them.
//!
//! Clients ask at a fixed rate, whether they are answered or not, and a wait counts from when the request was
//! due: an answer that is held for a second is then as many long waits as were due in it. A connection that is
//! cut is made again, and the request repeated; both are counted.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use flocker::api::client::Client;
use flocker::api::{Destination, MoveReport, MoveRequest, ServiceState, Status, StepState};
use flocker_base::{Clock as _, Name, SystemClock};
use serde::Serialize;

use super::ms;
use crate::harness::fleet::{Fleet, image};
use crate::harness::mesh::settled;
use crate::say;
use crate::stats::Summary;

mod clients;
mod subjects;

use clients::{Clients, Seen};
use subjects::{SUBJECTS, Subject};

/// The machines.
const HOSTS: [&str; 3] = ["host-1", "host-2", "host-3"];
/// Time for a first start, with all copies of a full volume, and for any move.
const WELL_WITHIN: Duration = Duration::from_secs(180);
/// Under load before the first move, and after each until the next.
const BETWEEN: Duration = Duration::from_secs(2);
/// How often Docker alone stops and starts.
const RESTARTS: usize = 10;

/// What is to be measured.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Moves of the web server; the others are moved a fifth as often.
    pub moves: usize,
    /// The services by name; none means all.
    pub only: Vec<String>,
}

impl Plan {
    fn subjects(&self) -> Result<Vec<&'static Subject>> {
        let known = |name: &String| SUBJECTS.iter().any(|subject| subject.name == name);
        if let Some(name) = self.only.iter().find(|name| !known(name)) {
            let names = SUBJECTS.map(|subject| subject.name).join(", ");
            bail!("there is no service '{name}' to move: name some of {names}");
        }
        let wanted = |subject: &&Subject| {
            self.only.is_empty() || self.only.iter().any(|it| it == subject.name)
        };
        Ok(SUBJECTS.iter().filter(wanted).collect())
    }
}

/// What clients saw of one service, in milliseconds.
#[derive(Clone, Debug, Serialize)]
pub struct Figures {
    /// Its name.
    pub service: String,
    /// Requests while it moved.
    pub requests: usize,
    /// Those of them that failed: the client got an error, or its connection was cut.
    pub failed: usize,
    /// The longest wait in each move.
    pub longest_ms: Option<Summary>,
    /// All waits in all moves.
    pub waits_ms: Option<Summary>,
    /// For how long requests were held, as the mesh says.
    pub held_ms: Option<Summary>,
    /// How long each whole move took.
    pub moved_ms: Option<Summary>,
    /// KiB that all machines received from the start of each move until a while after it, requests and answers among them.
    pub received_kib: Option<Summary>,
    /// The median of each step, in the order in which they come.
    pub steps_ms: Vec<(String, f64)>,
    /// The longest wait when Docker stops and starts such a container.
    pub restart_ms: Option<Summary>,
    /// Requests that failed in that.
    pub restart_failed: usize,
}

/// The document.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// By service.
    pub services: Vec<Figures>,
}

/// Has the images that are needed, while packages can still be fetched.
///
/// # Errors
/// If one cannot be made, or a service is unknown.
pub fn prepare(plan: &Plan) -> Result<()> {
    plan.subjects()?.iter().try_for_each(|subject| image(subject.image).map(drop))
}

/// Measures one service after the other; to be run apart ([`crate::harness::fleet::apart`]).
///
/// # Errors
/// If a service does not run, or a move fails.
pub async fn run(plan: &Plan) -> Result<Report> {
    let names: Vec<_> = HOSTS.iter().map(|name| ((*name).to_owned(), "here")).collect();
    let mut fleet = Box::pin(Fleet::start(&names)).await?;
    let mut services = Vec::new();
    for subject in plan.subjects()? {
        fleet.load(&[subject.image])?;
        match Box::pin(measure(&fleet, subject, plan)).await {
            Ok(figures) => services.push(figures),
            Err(error) => {
                let kept = fleet.save_logs()?;
                return Err(error.context(format!("all logs are in {}", kept.display())));
            }
        }
    }
    Ok(Report { services })
}

async fn measure(fleet: &Fleet, subject: &Subject, plan: &Plan) -> Result<Figures> {
    let (restart, restart_failed) = restarted(fleet, subject).await?;
    fleet.mesh.deploy_text(0, subject.manifest).await?;
    let ready = |s: &Status| {
        let state = s.services.iter().find(|it| it.name.as_str() == subject.name);
        settled(s, HOSTS.len()) && state.is_some_and(|it| it.state == ServiceState::Running)
    };
    fleet.mesh.until(0, WELL_WITHIN, "the service has all its copies", ready).await?;
    for command in subject.fill {
        fleet.inside(subject.name, command)?;
    }
    let clients = Clients::start(subject, through(fleet), subject.route_port);
    let moves = if subject.often { plan.moves } else { plan.moves.div_ceil(5) };
    let (mut seen, mut longest, mut reports, mut steps) = (vec![], vec![], vec![], vec![]);
    let mut received_kib = Vec::new();
    tokio::time::sleep(BETWEEN).await;
    for _ in 0..moves {
        let (before, from) = (fleet.received()?, SystemClock.boot());
        reports.push(moved(fleet, subject, &mut steps).await?);
        let to = SystemClock.boot();
        // Those that waited at its end have their answers by then.
        tokio::time::sleep(BETWEEN).await;
        received_kib.push(super::costs::count_u64((fleet.received()? - before) / 1024));
        let mut during = clients.since(from)?;
        during.retain(|it| it.at.saturating_sub(it.wait) < to);
        longest.push(worst(&during));
        seen.extend(during);
    }
    clients.stop().await;
    fleet.mesh.judge_logs()?;
    let of = |of: fn(&MoveReport) -> u64| {
        let samples = reports.iter().map(|it| super::costs::count_u64(of(it)));
        Summary::of(&samples.collect::<Vec<_>>())
    };
    say(&format!("{}: moved {moves} times", subject.name));
    Ok(Figures {
        service: subject.name.to_owned(),
        requests: seen.len(),
        failed: seen.iter().map(|it| it.failed).sum(),
        longest_ms: Summary::of(&longest),
        waits_ms: Summary::of(&seen.iter().map(|it| ms(it.wait)).collect::<Vec<_>>()),
        held_ms: of(|it| it.pause_ms),
        moved_ms: of(|it| it.elapsed_ms),
        received_kib: Summary::of(&received_kib),
        steps_ms: medians(&steps),
        restart_ms: Summary::of(&restart),
        restart_failed,
    })
}

/// The machine that all clients ask, wherever the service is.
fn through(fleet: &Fleet) -> IpAddr {
    fleet.mesh.nodes()[0].http().ip()
}

fn worst(seen: &[Seen]) -> f64 {
    ms(seen.iter().map(|it| it.wait).max().unwrap_or_default())
}

/// Moves it to the next machine, and notes how long each step took.
async fn moved(
    fleet: &Fleet,
    subject: &Subject,
    steps: &mut Vec<(String, f64)>,
) -> Result<MoveReport> {
    let status = fleet.mesh.status(0).await?;
    let service = status.services.iter().find(|it| it.name.as_str() == subject.name);
    let at = service.and_then(|it| it.node.as_ref()).context("it runs nowhere")?;
    let next = (fleet.mesh.number_of(at.as_str())? + 1) % HOSTS.len();
    let to = Destination::Node(Name::new(HOSTS[next])?);
    let request = MoveRequest { service: Name::new(subject.name)?, to };
    let socket = fleet.mesh.folder().join(HOSTS[0]).join("api.sock");
    let mut began = std::collections::BTreeMap::new();
    let client = Client::new(socket, WELL_WITHIN);
    let report = client.move_service(&request, |progress| {
        if progress.state == StepState::Started {
            began.insert(progress.step.clone(), progress.elapsed_ms);
        } else if let Some(from) = began.remove(&progress.step) {
            let took = progress.elapsed_ms.saturating_sub(from);
            steps.push((progress.step.clone(), super::costs::count_u64(took)));
        }
    });
    report.await.with_context(|| format!("the move of {}", subject.name))
}

fn medians(steps: &[(String, f64)]) -> Vec<(String, f64)> {
    let mut names: Vec<&String> = Vec::new();
    for (name, _) in steps {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    let median = |name: &&String| {
        let of_it = steps.iter().filter(|(step, _)| step == *name).map(|(_, took)| *took);
        Summary::of(&of_it.collect::<Vec<_>>()).map(|it| ((*name).clone(), it.median))
    };
    names.iter().filter_map(median).collect()
}

/// The longest wait of each restart by Docker alone, and how many requests failed in all.
async fn restarted(fleet: &Fleet, subject: &Subject) -> Result<(Vec<f64>, usize)> {
    let machine = fleet.machine(0)?;
    let image = format!("{}:debian", subject.image);
    let mut run = vec!["run", "--detach", "--name", "alone"];
    // What costs Docker the least time.
    run.extend(["--network", "host", &image]);
    run.extend(subject.command);
    machine.docker(&run)?;
    let began = SystemClock.boot();
    for command in subject.fill {
        // It may still be starting.
        while let Err(error) = machine.docker(&[&["exec", "alone"][..], command].concat()) {
            let waited = SystemClock.boot().saturating_since(began);
            ensure!(waited < WELL_WITHIN, "{} cannot be filled: {error:#}", subject.name);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    let clients = Clients::start(subject, through(fleet), subject.own_port);
    let answered = async || -> Result<()> {
        while clients.since(began)?.is_empty() {
            let waited = SystemClock.boot().saturating_since(began);
            ensure!(waited < WELL_WITHIN, "{} does not start by itself", subject.name);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    };
    answered().await?;
    let (mut longest, mut failed) = (Vec::new(), 0);
    for _ in 0..RESTARTS {
        tokio::time::sleep(BETWEEN).await;
        let from = SystemClock.boot();
        machine.docker(&["stop", "alone"])?;
        machine.docker(&["start", "alone"])?;
        tokio::time::sleep(BETWEEN).await;
        let during = clients.since(from)?;
        longest.push(worst(&during));
        failed += during.iter().map(|it| it.failed).sum::<usize>();
    }
    clients.stop().await;
    machine.docker(&["rm", "--force", "--volumes", "alone"])?;
    Ok((longest, failed))
}

impl Report {
    /// As tables.
    #[must_use]
    pub fn table(&self) -> String {
        let mut text = String::from(
            "| service | moves | requests meanwhile | failed | longest wait ms, p50 / max | p99 of all waits | held \
             ms | whole move ms | Docker stop + start: longest wait ms, p50 / max | failed | ratio |\n\
             |---|---|---|---|---|---|---|---|---|---|---|\n",
        );
        let median = |it: Option<Summary>| it.map_or(0.0, |it| it.median);
        for it in &self.services {
            let most = |it: Option<Summary>| it.map_or(0.0, |it| it.max);
            text.push_str(&format!(
                "| {} | {} | {} | {} | {:.0} / {:.0} | {:.0} | {:.0} | {:.0} | {:.0} / {:.0} | {} | {:.2} |\n",
                it.service,
                it.longest_ms.map_or(0, |it| it.samples),
                it.requests,
                it.failed,
                median(it.longest_ms),
                most(it.longest_ms),
                it.waits_ms.map_or(0.0, |it| it.p99),
                median(it.held_ms),
                median(it.moved_ms),
                median(it.restart_ms),
                most(it.restart_ms),
                it.restart_failed,
                median(it.longest_ms) / median(it.restart_ms).max(1.0),
            ));
        }
        for it in &self.services {
            let steps = it.steps_ms.iter().map(|(step, took)| format!("{step} {took:.0}"));
            let steps = steps.collect::<Vec<_>>().join(", ");
            let received = median(it.received_kib);
            text.push_str(&format!(
                "\n{}, median of each step in ms: {steps}; received by all: {received:.0} KiB\n",
                it.service
            ));
        }
        text
    }
}
