//! A service without a health check gets connections after a move once it serves, and sees only its clients' requests.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Result, ensure};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::netns::address;
use tokio::process::Command;
use tokio::time::sleep;

use crate::project::{HOSTS, Project, eventually, fixture, output};

#[test]
fn a_late_port_and_a_loading_server_fail_no_request_in_a_move() {
    fleet::run(&HOSTS, &["busybox"], async |fleet| Box::pin(check(fleet)).await).expect("it holds");
}

async fn ask(port: u16, program: &str) -> Result<()> {
    let url = format!("http://{}:{port}/cgi-bin/{program}", address(0));
    let options = ["--disable", "--noproxy", "*", "--fail", "--silent", "--show-error"];
    output(Command::new("curl").args(options).arg(url)).await.map(drop)
}

/// Waits for ten more pages with this text. Returns how many requests of the visitor have failed so far.
async fn visit(project: &Project, page: &str) -> Result<usize> {
    let wanted = project.logs("visitor").await?.matches(page).count() + 10;
    eventually("the visitor gets its page", || async {
        let logs = project.logs("visitor").await?;
        ensure!(logs.matches(page).count() >= wanted, "{logs}");
        Ok(logs.matches("failed").count())
    })
    .await
}

/// Moves a service to the next host. Returns the reported pause and duration, in milliseconds.
async fn timed_move(project: &Project, service: &str) -> Result<[Option<u64>; 2]> {
    let to = HOSTS[(project.host_of(service).await? + 1) % HOSTS.len()];
    let said = project.flocker(&["move", service, "--to", to, "--json"]).await?;
    let report: serde_json::Value = serde_json::from_str(said.lines().last().unwrap_or_default())?;
    Ok(["pause_ms", "elapsed_ms"].map(|field| report[field].as_u64()))
}

async fn check(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["busybox"])?;
    let project = Project::copy_of(fleet, &fixture("slow-starter")).await?;
    project.deploy().await?;
    eventually("it has loaded", || ask(3000, "query")).await?;
    project.exec("forge", "rm /site/access.log").await?;
    let is_done = AtomicBool::new(false);
    let load = async |port, program| {
        let mut sent = Vec::new();
        while !is_done.load(Relaxed) {
            let target = format!("{program}?{}", sent.len());
            ask(port, &target).await?;
            sent.push(format!("GET /cgi-bin/{target}"));
            sleep(Duration::from_millis(100)).await;
        }
        anyhow::Ok(sent)
    };
    let moves = async {
        let before = visit(&project, "first").await?;
        let mut longest = None;
        for _ in 0..2 {
            let [pause, _] = timed_move(&project, "forge").await?;
            longest = longest.max(pause);
            let failed = visit(&project, "first").await? - before;
            ensure!(failed == 0, "{failed} requests over the container network have failed");
        }
        ensure!(longest >= Some(4000), "a pause of {longest:?} ms leaves out the loading");
        is_done.store(true, Relaxed);
        Ok(())
    };
    let (queries, relays, ()) = tokio::try_join!(load(3000, "query"), load(222, "relay"), moves)?;
    let mut sent = [queries, relays].concat();
    let log = project.exec("forge", "cat /site/access.log").await?;
    let mut received: Vec<_> = log.lines().collect();
    sent.sort_unstable();
    received.sort_unstable();
    ensure!(received == sent, "the clients sent {sent:?}, and the server received {received:?}");

    let ps = ["compose", "ps", "--no-trunc", "--format", "{{.Command}}", "forge"];
    let command = project.flocker(&ps).await?;
    ensure!(command == "\"sh /site/start\"\n", "compose ps shows {command}");
    check_edits(&project).await?;
    fleet.mesh.judge_logs()
}

/// An edit reaches a directory that the service writes to, unless both have changed the file.
async fn check_edits(project: &Project) -> Result<()> {
    project.write("site/page", "second\n")?;
    project.deploy().await?;
    project.expect("forge", "cat /site/page; echo own >/site/page", "second\n").await?;
    project.write("site/page", "third\n")?;
    let said = project.deploy_with(&[]).await?;
    ensure!(said.contains("both you and a service have changed page"), "it said: {said}");
    project.expect("forge", "cat /site/page", "own\n").await
}

/// Its second port opens too late for the first to wait for it.
const LATE: &str = "
services:
  late:
    image: busybox:debian
    command: [sh, -c, 'httpd -p 80 -h /data; sleep 8; [ ! -e /data/stuck ] || sleep 600; exec httpd -f -p 81 -h /data']
    expose: [80, 81]
    stop_grace_period: 200ms
    volumes: ['data:/data']
volumes: {data: }
";

#[test]
fn a_move_succeeds_only_once_a_late_port_is_open() {
    fleet::run(&HOSTS, &["busybox"], async |fleet| Box::pin(check_late_port(fleet)).await)
        .expect("it holds");
}

async fn check_late_port(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["busybox"])?;
    let project = Project::copy_of(fleet, &fixture("slow-starter")).await?;
    project.write("compose.yaml", LATE)?;
    project.deploy().await?;
    let from = project.host_of("late").await?;
    let to = HOSTS[(from + 1) % HOSTS.len()];
    eventually("the late start is learnt", || async {
        let preview = project.flocker(&["move", "late", "--to", to, "--dry-run", "--json"]).await?;
        let start = serde_json::from_str::<serde_json::Value>(&preview)?["start_ms"].as_u64();
        ensure!(start > Some(7000), "{preview}");
        Ok(())
    })
    .await?;
    let [pause, elapsed] = timed_move(&project, "late").await?;
    let open = project.exec("late", "busybox netstat -ltn").await?;
    ensure!(open.contains(":81 "), "the move has succeeded with these ports: {open}");
    ensure!(
        pause.map(|pause| pause + 4000) < elapsed,
        "the first port has waited {pause:?} of {elapsed:?} ms"
    );

    project.exec("late", "touch /data/stuck").await?;
    let said = format!("{:?}", project.move_to("late", from).await);
    ensure!(said.contains("port 81 of ") && said.contains("did not become ready"), "{said}");
    ensure!(project.host_of("late").await? == from, "the service has not stayed on the target");
    fleet.mesh.judge_logs()
}

/// A webhook, and a port that is picked at random and has no clients.
const FLOWS: &str = "
services:
  flows:
    image: busybox:debian
    command: [sh, -c, 'touch /site/loaded; httpd -p $$((10000 + 0x$$(cut -c 1-3 /proc/sys/kernel/random/uuid))) -h /site; exec httpd -f -p 80 -h /site']
    ports: ['3000:80']
    stop_grace_period: 200ms
    volumes: ['./site:/site']
";

/// It changes its data and answers 503 for longer than an update is monitored, and then fails.
const CONVERTING: &str = "
services:
  flows:
    command: [sh, -c, 'rm /site/loaded; echo half >/site/page; httpd -p 80 -h /site; sleep 8; exit 1']
";

#[test]
fn a_restart_and_a_move_call_no_webhook_and_wait_for_no_unused_port() {
    fleet::run(&HOSTS, &["busybox"], async |fleet| Box::pin(check_webhook(fleet)).await)
        .expect("it holds");
}

async fn check_webhook(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["busybox"])?;
    let project = Project::copy_of(fleet, &fixture("slow-starter")).await?;
    project.write("compose.yaml", FLOWS)?;
    project.deploy().await?;
    for _ in 0..2 {
        ask(3000, "query").await?;
    }
    project.restart("flows").await?;
    for _ in 0..2 {
        project.move_on("flows").await?;
    }
    project.expect("flows", "cat /site/access.log", &"GET /cgi-bin/query\n".repeat(2)).await?;
    check_conversion(&project).await?;
    fleet.mesh.judge_logs()
}

/// A version that has only ever answered 503 has not been ready, so the previous one does not start on its data.
async fn check_conversion(project: &Project) -> Result<()> {
    project.write("compose.override.yaml", CONVERTING)?;
    let client = async {
        loop {
            drop(ask(3000, "query").await);
            sleep(Duration::from_millis(100)).await;
        }
    };
    let said = tokio::select! {
        outcome = project.deploy() => format!("{outcome:?}"),
        never = client => never,
    };
    ensure!(said.contains("is paused") && said.contains("half converted"), "{said}");
    Ok(())
}
