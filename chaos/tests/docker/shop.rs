//! A shop on machines with a Docker each: a web service that asks a database and two Redis, which listen on the same
//! port, all by the names of its links; the database is moved while it answers. Beside it four nginx on three machines
//! that take turns, until one machine dies. Needs root, docker.io, btrfs-progs and iproute2.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use flocker::api::client::Client;
use flocker::api::{Destination, MoveRequest, SecretRequest, ServiceState, Status};
use flocker::manifest::SecretValue;
use flocker_base::{Clock as _, Name, SystemClock};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::mesh::{PATIENCE, since};
use flocker_chaos::harness::netns::address;
use flocker_chaos::workload::http::HttpClient;
use flocker_chaos::{millis, say};
use flocker_gossip::model::SecretName;

const HOSTS: [&str; 3] = ["host-1", "host-2", "host-3"];
const IMAGES: [&str; 3] = ["postgres", "redis", "nginx"];
const WELL_WITHIN: Duration = Duration::from_secs(120);
/// Requests through each machine.
const TURNS: usize = 120;
const NGINX: usize = 4;

const MANIFEST: &str = "
x-flocker: {placement: spread}
services:
  web:
    image: postgres:debian
    entrypoint: [busybox]
    command: [httpd, -f, -p, '8080', -h, /srv/www]
    expose: [8080]
    links: [db, cache, sessions]
    secrets: [{source: page, target: /srv/www/cgi-bin/page, mode: 0555}]
    x-flocker: {routes: ['http://shop.test']}
  db:
    image: postgres:debian
    expose: [5432]
    volumes: ['db:/var/lib/postgresql']
    healthcheck: {test: pg_isready -U postgres}
  cache:
    image: redis:debian
    expose: [6379]
    links: [web]
  sessions:
    image: redis:debian
    expose: [6379]
    volumes: ['sessions:/data']
  front:
    image: nginx:debian
    deploy: {replicas: 4}
    healthcheck: {test: '! test -e /tmp/ill', interval: 500ms, retries: 1}
    x-flocker: {health: /, routes: ['http://front.test']}
secrets:
  page: {external: true}
volumes:
  db: {x-flocker: {replicas: 2, remote-replicas: 0, snapshot-every: 1s}}
  sessions: {x-flocker: {replicas: 1, remote-replicas: 0}}
";

/// As Flocker's first version had it. The second application reaches the first by its link.
const APPLICATIONS: &str = r#"
"version": 1
"applications":
  "old":
    "image": "redis:debian"
    "ports": [{"internal": 6379, "external": 26379}]
    "volume": {"mountpoint": "/data"}
  "ask":
    "image": "redis:debian"
    "links": [{"local_port": 6379, "remote_port": 26379, "alias": "store"}]
"#;

/// What the web service answers with: one line of the database, and one of each Redis. It asks once: while the
/// database still starts, its health check fails, and who asks waits.
const PAGE: &str = "#!/bin/sh
echo 'Content-Type: text/plain'
echo
psql -h db -U postgres -qtAX -c \"select 'db ' || max(number) from orders\"
for host in cache sessions; do
  printf 'GET who\\r\\nQUIT\\r\\n' | busybox nc $host 6379 | busybox grep \"^$host\"
done
";

#[test]
fn a_shop_answers_while_its_parts_move_and_machines_die() {
    fleet::run(&HOSTS, &IMAGES, async |fleet| all(fleet).await).expect("it holds");
}

async fn all(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&IMAGES)?;
    let page = SecretRequest::Set {
        name: SecretName::new("page")?,
        value: SecretValue::new(PAGE.as_bytes().to_vec()),
    };
    fleet.mesh.nodes()[0].client().secret(&page).await.context("cannot give the page")?;
    fleet.mesh.deploy_text(0, MANIFEST).await?;
    let runs = |s: &Status| {
        let all = s.services.iter().all(|it| it.state == ServiceState::Running);
        let front = s.services.iter().find(|it| it.name.as_str() == "front");
        let many = front.map_or(0, |it| {
            it.instances.iter().filter(|it| it.state == ServiceState::Running).count()
        });
        all && many == NGINX && s.services.len() == 5
    };
    for host in 0..HOSTS.len() {
        fleet.mesh.until(host, WELL_WITHIN, "all of the shop runs", runs).await?;
    }
    fleet.inside("cache", &["redis-cli", "set", "who", "cache"])?;
    fleet.inside("sessions", &["redis-cli", "set", "who", "sessions"])?;
    let psql = ["psql", "-U", "postgres", "-qtAX", "-c"];
    let sql = |statement| [&psql[..], &[statement]].concat();
    fleet.inside("db", &sql("create table orders (number int primary key)"))?;
    fleet.inside("db", &sql("insert into orders values (1)"))?;
    let (whole, _) = ask(fleet, 0).await?;
    ensure!(whole.contains("db 1\ncache") && whole.contains("\nsessions"), "{whole:?}");
    let variables = fleet.inside("web", &["env"])?;
    ensure!(variables.contains("\nDB_PORT_5432_TCP_PORT=5432\n"), "{variables}");
    say("a service reaches a database and two Redis on one port by their names");
    // The web service links to the cache, and the cache to the web service.
    let round =
        fleet.inside("cache", &["busybox", "wget", "-qO-", "http://web:8080/cgi-bin/page"])?;
    ensure!(round.starts_with("db 1\n"), "a circle of links leads nowhere: {round:?}");
    moved(fleet).await?;
    of_the_first_version(fleet).await?;
    turns(fleet).await?;
    ill(fleet).await?;
    died(fleet).await?;
    fleet.mesh.judge_logs()
}

/// The shop's page through one of the machines, and how long it took.
async fn ask(fleet: &Fleet, host: usize) -> Result<(String, u64)> {
    let mut client = HttpClient::new(fleet.mesh.nodes()[host].http(), "shop.test");
    let began = SystemClock.boot();
    let page = client.get("/cgi-bin/page", WELL_WITHIN).await;
    let page = page.map_err(|failure| anyhow!("the shop does not answer: {failure}"))?;
    Ok((String::from_utf8(page.to_vec())?, since(began)))
}

/// Every page has the database's line in it, also while that is on its way.
async fn moved(fleet: &Fleet) -> Result<()> {
    let status = fleet.mesh.status(0).await?;
    let db = status.services.iter().find(|it| it.name.as_str() == "db").context("no database")?;
    let from = db.node.clone().context("it is nowhere")?;
    let to = HOSTS.iter().find(|host| **host != from.as_str()).context("nowhere to go")?;
    let request = MoveRequest { service: db.name.clone(), to: Destination::Node(Name::new(*to)?) };
    let client = Client::new(fleet.mesh.folder().join(HOSTS[0]).join("api.sock"), WELL_WITHIN);
    let mut moving = std::pin::pin!(client.move_service(&request, |_| {}));
    let (mut pages, mut longest, mut report) = (0, 0, None);
    while report.is_none() || pages < 20 {
        let (page, took) = {
            let mut asking = std::pin::pin!(ask(fleet, pages % HOSTS.len()));
            loop {
                tokio::select! {
                    page = &mut asking => break page?,
                    done = &mut moving, if report.is_none() => report = Some(done.context("the move")?),
                }
            }
        };
        ensure!(page.starts_with("db 1\n"), "page {pages}: {page:?}");
        (pages, longest) = (pages + 1, longest.max(took));
    }
    say(&format!(
        "the database went from {from} to {to}: {pages} pages meanwhile, all whole, the slowest after {longest} ms"
    ));
    Ok(())
}

/// The two files of Flocker's first version: the second says on which node each application is, and is changed.
#[expect(clippy::disallowed_methods, reason = "a user's files, not state files")]
async fn of_the_first_version(fleet: &Fleet) -> Result<()> {
    let files = ["application.yml", "deployment.yml"].map(|it| fleet.mesh.folder().join(it));
    std::fs::write(&files[0], APPLICATIONS)?;
    let mut said = String::new();
    for (host, name) in [(2, HOSTS[2]), (1, HOSTS[1])] {
        let at = address(host);
        std::fs::write(&files[1], format!("version: 1\nnodes: {{{at}: [old], host-1: [ask]}}\n"))?;
        let done = Command::new(fleet.mesh.binary())
            .args(["deploy", "--wait"])
            .args(&files)
            .env("FLOCKER_SOCKET", fleet.mesh.folder().join(HOSTS[0]).join("api.sock"))
            .output()?;
        let why = String::from_utf8_lossy(&done.stderr);
        ensure!(done.status.success(), "old files are not deployed to {name}: {why}");
        let is_there = |s: &Status| {
            s.services.iter().any(|it| {
                it.name.as_str() == "old" && it.node.as_ref().is_some_and(|at| at.as_str() == name)
            })
        };
        fleet.mesh.until(0, WELL_WITHIN, "it is where the file says", is_there).await?;
        said += &fleet.inside("ask", &["redis-cli", "-h", "store", "incr", "visits"])?;
    }
    ensure!(said == "1\n2\n", "what it held did not come with it: {said:?}");
    say(
        "files of the first version bring applications to the nodes that they name, with their data",
    );
    Ok(())
}

/// Who answered how often, of requests one after the other through one machine.
async fn answers(fleet: &Fleet, host: usize, count: usize) -> Result<BTreeMap<String, usize>> {
    let mut client = HttpClient::new(fleet.mesh.nodes()[host].http(), "front.test");
    let mut answers = BTreeMap::new();
    for _ in 0..count {
        let answer = client.get("/", PATIENCE).await.map_err(|failure| anyhow!("{failure}"))?;
        *answers.entry(String::from_utf8(answer.to_vec())?).or_default() += 1;
    }
    Ok(answers)
}

async fn turns(fleet: &Fleet) -> Result<()> {
    for (host, name) in HOSTS.iter().enumerate() {
        let answers = answers(fleet, host, TURNS).await?;
        let counts: Vec<usize> = answers.into_values().collect();
        let share = TURNS / NGINX;
        let fair =
            counts.len() == NGINX && counts.iter().all(|it| it.abs_diff(share) <= share / 10);
        ensure!(fair, "not in turns through {name}: {counts:?}");
    }
    say(&format!(
        "{NGINX} nginx take turns through every machine, {} requests",
        TURNS * HOSTS.len()
    ));
    Ok(())
}

/// One of them fails its health check, and is asked no more until it is well.
async fn ill(fleet: &Fleet) -> Result<()> {
    let (at, healthy) = (SystemClock.boot(), NGINX - 1);
    fleet.inside("front", &["touch", "/tmp/ill"])?;
    let serving = |s: &Status| {
        let front = s.services.iter().find(|it| it.name.as_str() == "front");
        let states = front.map(|it| it.instances.iter().map(|it| it.state)).into_iter().flatten();
        let states: Vec<_> = states.collect();
        let ill = states.iter().filter(|state| **state == ServiceState::Unhealthy).count();
        (ill, states.iter().filter(|state| **state == ServiceState::Running).count())
    };
    let what = "one is unhealthy";
    fleet.mesh.until(1, WELL_WITHIN, what, |s| serving(s) == (1, healthy)).await?;
    let noticed = since(at);
    let answers = answers(fleet, 1, TURNS).await?;
    ensure!(answers.len() == healthy, "the unhealthy one is still asked: {answers:?}");
    fleet.inside("front", &["rm", "/tmp/ill"])?;
    fleet.mesh.until(1, WELL_WITHIN, "it is well again", |s| serving(s) == (0, NGINX)).await?;
    say(&format!(
        "an unhealthy nginx was left out {noticed} ms after it fell ill, until it was well"
    ));
    Ok(())
}

/// One client asks on while a machine dies: no more than its one request on the way there may fail.
async fn died(fleet: &mut Fleet) -> Result<()> {
    let (through, victim) = (0, 2);
    let mut client = HttpClient::new(fleet.mesh.nodes()[through].http(), "front.test");
    let at = fleet.kill(victim).await?;
    let (mut good, mut failed, mut longest) = (0, Vec::new(), 0);
    while since(at) < millis(Duration::from_secs(15)) {
        let began = SystemClock.boot();
        match client.get("/", PATIENCE).await {
            Ok(_) => good += 1,
            Err(failure) => failed.push(failure.to_string()),
        }
        longest = longest.max(since(began));
    }
    ensure!(
        good > failed.len() && failed.len() <= 1,
        "{good} requests answered, these failed: {failed:?}"
    );
    let all = |s: &Status| {
        s.services.iter().find(|it| it.name.as_str() == "front").is_some_and(|it| {
            it.instances.iter().filter(|it| it.state == ServiceState::Running).count() == NGINX
        })
    };
    fleet.mesh.until(through, WELL_WITHIN, "there are four again", all).await?;
    say(&format!(
        "a machine died: {good} requests answered, {} failed, the slowest after {longest} ms",
        failed.len()
    ));
    Ok(())
}
