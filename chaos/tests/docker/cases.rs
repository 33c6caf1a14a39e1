//! The Compose projects in `fixtures/cases` behave as their `expected.txt` says, side by side on one
//! fleet, and keep their data in a move. `FLOCKER_COMPOSE_CASES=07,12` selects cases by the start of
//! their names.

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, bail, ensure};
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::mesh::since;
use flocker_chaos::harness::netns::address;
use flocker_chaos::say;
use tokio::process::Command;
use tokio::task::JoinSet;

use crate::project::{HOSTS, Project, eventually, fixture, output};

const IMAGES: [&str; 4] = ["busybox", "nginx", "postgres", "redis"];
const SELECTION: &str = "FLOCKER_COMPOSE_CASES";
/// Most of a case's time is the grace period of a `sleep` that ignores SIGTERM.
const MAX_CONCURRENT_CASES: usize = 4;

/// The words before a command that is to run on a host.
type Launcher = Vec<OsString>;

#[test]
fn compose_cases_behave_as_expected() {
    let cases = selected().expect("cases to run");
    fleet::run(&HOSTS, &IMAGES, async |fleet| all(fleet, cases).await).expect("it holds");
}

fn selected() -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(fixture("cases"))? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    let selection = std::env::var(SELECTION).unwrap_or_default();
    for start in selection.split(',') {
        ensure!(names.iter().any(|it| it.starts_with(start)), "{SELECTION}: no case '{start}'");
    }
    names.retain(|name| selection.split(',').any(|start| name.starts_with(start)));
    Ok(names)
}

async fn all(fleet: &Fleet, cases: Vec<String>) -> Result<()> {
    fleet.load(&IMAGES)?;
    let launchers = (0..HOSTS.len()).map(|host| Ok(fleet.machine(host)?.launcher()));
    let launchers = launchers.collect::<Result<Vec<_>>>()?;
    let (mut running, mut failed) = (JoinSet::new(), Vec::new());
    for name in cases {
        if running.len() == MAX_CONCURRENT_CASES {
            failed.extend(running.join_next().await.context("no case runs")??);
        }
        let project = Project::copy_of(fleet, &fixture("cases").join(name)).await?;
        running.spawn(report(project, launchers.clone()));
    }
    failed.extend(running.join_all().await.into_iter().flatten());
    failed.sort();
    ensure!(failed.is_empty(), "these cases failed:\n{}", failed.join("\n"));
    fleet.mesh.judge_logs()
}

/// Runs a case and prints its outcome. A failure is also returned, so that its cause ends the log.
async fn report(project: Project, launchers: Vec<Launcher>) -> Option<String> {
    let began = SystemClock.boot();
    let outcome = Box::pin(check(&project, &launchers)).await;
    let (name, seconds) = (project.name, since(began) / 1000);
    let line = match &outcome {
        Ok(()) => format!("{name}: passed in {seconds} s"),
        Err(error) => format!("{name}: FAILED after {seconds} s: {error:#}"),
    };
    say(&line);
    outcome.is_err().then_some(line)
}

async fn check(project: &Project, launchers: &[Launcher]) -> Result<()> {
    match project.name.as_str() {
        "01-dotenv-ignored" => dotenv(project).await,
        "02-two-projects" => two_projects(project).await,
        "03-name-without-links" => prints(project, "cook", "PONG\nPONG\n").await,
        "04-link-second-port" => prints(project, "visitor", "front\nback\nfront\nback\n").await,
        "05-published-ports" => published_ports(project, launchers).await,
        "06-everyday-keys" => everyday_keys(project).await,
        "07-depends-on-one-shot" => one_shot(project).await,
        "08-env-file" => env_file(project).await,
        "09-environment-forms" => environment_forms(project).await,
        "10-config-beside" => config_beside(project).await,
        "11-relative-data-folder" => relative_directory(project).await,
        "12-several-volumes" => several_volumes(project).await,
        "13-shared-volume" => shared_volume(project).await,
        "14-image-volume" => image_volume(project).await,
        "15-build" => build(project).await,
        _ => bail!("this case has no check"),
    }
}

/// Checks the environment of the container's first process. `None` means that a variable is absent.
async fn has_variables(
    project: &Project,
    service: &str,
    expected: &[(&str, Option<&str>)],
) -> Result<()> {
    let environment = project.exec(service, "cat /proc/1/environ").await?;
    for (name, expected) in expected {
        let mut variables = environment.split('\0').filter_map(|it| it.split_once('='));
        let value = variables.find(|(key, _)| key == name).map(|(_, value)| value);
        ensure!(value == *expected, "{name} is {value:?}, not {expected:?}");
    }
    Ok(())
}

/// For output that a container produces some time after its start.
async fn settles(project: &Project, service: &str, script: &str, expected: &str) -> Result<()> {
    eventually("the output is right", || project.expect(service, script, expected)).await
}

async fn dotenv(project: &Project) -> Result<()> {
    project.deploy().await?;
    has_variables(project, "pantry", &[("PANTRY_PASSWORD", Some("quince-and-fig"))]).await?;
    project.deploy_with(&[("PANTRY_PASSWORD", "from-the-shell")]).await?;
    has_variables(project, "pantry", &[("PANTRY_PASSWORD", Some("from-the-shell"))]).await
}

async fn two_projects(project: &Project) -> Result<()> {
    let (mut orchard, mut harbour) = (project.clone(), project.clone());
    orchard.name = "orchard".to_owned();
    harbour.name = "harbour".to_owned();
    harbour.directory.push("other");
    orchard.deploy().await?;
    orchard.expect("db", "redis-cli set fruit pear", "OK\n").await?;
    harbour.deploy().await?;
    let contents = "echo $OWNER; redis-cli dbsize; redis-cli get fruit";
    harbour.expect("db", contents, "harbour\n0\n\n").await?;
    orchard.expect("db", contents, "orchard\n1\npear\n").await?;
    orchard.move_on("db").await?;
    orchard.expect("db", contents, "orchard\n1\npear\n").await?;
    harbour.expect("db", contents, "harbour\n0\n\n").await
}

async fn prints(project: &Project, service: &str, expected: &str) -> Result<()> {
    project.deploy().await?;
    eventually(&format!("{service} prints {expected:?}"), || async {
        let logs = project.logs(service).await?;
        ensure!(logs.contains(expected), "it printed {logs:?}");
        Ok(())
    })
    .await
}

async fn published_ports(project: &Project, launchers: &[Launcher]) -> Result<()> {
    project.deploy().await?;
    for (host, launcher) in launchers.iter().enumerate() {
        for ip in [address(host), Ipv4Addr::LOCALHOST] {
            for port in [8480, 8481, 8482] {
                let url = format!("http://{}/", SocketAddr::from((ip, port)));
                let mut curl = Command::new(&launcher[0]);
                curl.args(&launcher[1..]).args(["curl", "--disable", "--noproxy", "*"]);
                let answer = output(curl.args(["--silent", "--show-error", "--head", &url])).await;
                let is_nginx = answer.as_ref().is_ok_and(|(head, _)| head.contains("nginx"));
                let is_right =
                    if port == 8481 && !ip.is_loopback() { answer.is_err() } else { is_nginx };
                ensure!(is_right, "on {}, {url} gives {answer:?}", HOSTS[host]);
            }
        }
    }
    Ok(())
}

async fn everyday_keys(project: &Project) -> Result<()> {
    project.deploy().await?;
    let settings = "busybox hostname; busybox df -m /dev/shm | busybox awk 'NR == 2 {print $2}'";
    project.expect("tide_db", settings, "tides\n128\n").await?;
    project.wait_for_postgres("tide_db").await?;
    project.exec("tide_db", "psql -c 'create table tides as select 7 as height'").await?;

    let visitor = "{image: 'postgres:debian', entrypoint: [sleep, '3600'], networks: [inner]}";
    project.write("compose.override.yaml", &format!("services: {{visitor: {visitor}}}\n"))?;
    project.deploy().await?;
    let query =
        "for name in tide_db tide-postgres tides; do psql -h $name -Atc 'table tides'; done";
    project.expect("visitor", query, "7\n7\n7\n").await?;
    project.move_on("tide_db").await?;
    project.expect("tide_db", settings, "tides\n128\n").await?;
    project.expect("visitor", query, "7\n7\n7\n").await
}

async fn one_shot(project: &Project) -> Result<()> {
    project.deploy().await?;
    let runs = "psql -Atc 'select count(*) from runs'";
    project.expect("db", runs, "1\n").await?;
    // The database's initialisation takes more than the one second that these times resolve.
    let inserted =
        "busybox stat -c %Y $PGDATA/$(psql -Atc \"select pg_relation_filepath('runs')\")";
    let inserted: u64 = project.exec("db", inserted).await?.trim().parse()?;
    let started = project.exec("front", "busybox stat -c %Y /run/nginx.pid").await?;
    let started: u64 = started.trim().parse()?;
    ensure!(started >= inserted, "front started {} s before the job", inserted - started);

    project.deploy().await?;
    project.move_on("db").await?;
    let services = project.flocker(&["ps"]).await?;
    let is_completed = |line: &str| line.contains("prepare") && line.contains("completed");
    ensure!(services.lines().any(is_completed), "prepare is not completed:\n{services}");
    project.expect("db", runs, "1\n").await
}

async fn env_file(project: &Project) -> Result<()> {
    project.deploy().await?;
    let expected = [
        ("COLOUR", Some("amber")),
        ("WICK", Some("short")),
        ("MOTTO", Some("burn short")),
        ("PRICE", Some("5$ each")),
    ];
    has_variables(project, "lantern", &expected).await
}

async fn environment_forms(project: &Project) -> Result<()> {
    let diagnostics = project.deploy_with(&[]).await?;
    ensure!(diagnostics.contains("RELAY_NOT_SET"), "no warning in {diagnostics:?}");
    let expected = [
        ("PORT", Some("3100")),
        ("HOST", Some("0.0.0.0")),
        ("cluster.mode", Some("single")),
        ("PATTERN", Some("^[a-z]+$")),
        ("RELAY", Some("")),
        ("FROM_SHELL", None),
    ];
    has_variables(project, "beacon", &expected).await?;
    project.write(".env", "FROM_SHELL=file\n")?;
    project.deploy().await?;
    has_variables(project, "beacon", &[("FROM_SHELL", Some("file"))]).await?;
    project.deploy_with(&[("FROM_SHELL", "shell")]).await?;
    has_variables(project, "beacon", &[("FROM_SHELL", Some("shell"))]).await
}

/// Fails unless creating or appending to the file fails because it is mounted read-only.
async fn is_read_only(project: &Project, service: &str, path: &str) -> Result<()> {
    let error = project.exec(service, &format!("(echo >>{path}) 2>&1; true")).await?;
    ensure!(error.contains("Read-only file system"), "writing to {path} gives {error:?}");
    Ok(())
}

async fn config_beside(project: &Project) -> Result<()> {
    project.deploy().await?;
    // All hosts see this directory, so a mount of it would work here but not on real machines.
    let mut elsewhere = project.clone();
    elsewhere.directory.set_extension("renamed");
    std::fs::rename(&project.directory, &elsewhere.directory)?;
    let project = &elsewhere;
    project.restart("porch").await?;

    project.expect("porch", "wget -qO- http://127.0.0.1/", "welcome to the porch\n").await?;
    is_read_only(project, "porch", "/etc/nginx/nginx.conf").await?;
    is_read_only(project, "porch", "/srv/pages/new").await?;
    let zone = std::fs::read("/etc/localtime")?;
    project.expect("porch", "cat /etc/localtime", &String::from_utf8_lossy(&zone)).await
}

async fn relative_directory(project: &Project) -> Result<()> {
    let starts = |count| "started\n".repeat(count);
    project.deploy().await?;
    settles(project, "diary", "cat /diary/log", &starts(1)).await?;
    project.restart("diary").await?;
    settles(project, "diary", "cat /diary/log", &starts(2)).await?;
    project.move_on("diary").await?;
    settles(project, "diary", "cat /diary/log", &starts(3)).await
}

async fn several_volumes(project: &Project) -> Result<()> {
    let contents = "cat /photos/log /index/log /scratch/note";
    let after = |starts| format!("{}{}kept\n", "a\n".repeat(starts), "b\n".repeat(starts));
    project.deploy().await?;
    project.exec("album", "echo kept >/scratch/note").await?;
    settles(project, "album", contents, &after(1)).await?;
    project.restart("album").await?;
    settles(project, "album", contents, &after(2)).await?;
    project.move_on("album").await?;
    settles(project, "album", contents, &after(3)).await
}

async fn shared_volume(project: &Project) -> Result<()> {
    project.deploy().await?;
    settles(project, "scribe", "wget -qO- http://reader:8000/", "fresh ink\n").await?;
    is_read_only(project, "reader", "/shelf/new").await?;
    project.exec("scribe", "echo before >/desk/notes").await?;
    let to = project.move_on("scribe").await?;
    let reader = eventually("reader runs", || project.host_of("reader")).await?;
    ensure!(reader == to, "reader is on {}, scribe on {}", HOSTS[reader], HOSTS[to]);
    let script = "echo after >>/desk/notes; wget -qO- http://reader:8000/notes";
    project.expect("scribe", script, "before\nafter\n").await?;
    is_read_only(project, "reader", "/shelf/new").await
}

async fn image_volume(project: &Project) -> Result<()> {
    project.deploy().await?;
    project.expect("jar", "redis-cli set k kept", "OK\n").await?;
    project.restart("jar").await?;
    project.expect("jar", "redis-cli get k", "kept\n").await?;
    project.write("compose.override.yaml", "services: {jar: {environment: {LID: new}}}\n")?;
    project.deploy().await?;
    project.expect("jar", "echo $LID; redis-cli get k", "new\nkept\n").await?;
    project.move_on("jar").await?;
    project.expect("jar", "redis-cli get k", "kept\n").await
}

async fn build(project: &Project) -> Result<()> {
    let page = "wget -qO- http://127.0.0.1:8000/";
    project.deploy().await?;
    project.expect("stall", page, "open\nplums\n").await?;
    // Either before or after the move, it runs on a host that did not build it.
    project.move_on("stall").await?;
    project.expect("stall", page, "open\nplums\n").await?;
    project.write("site/sign.txt", "closed\n")?;
    project.deploy().await?;
    project.expect("stall", page, "closed\nplums\n").await?;
    project.move_on("stall").await?;
    project.expect("stall", page, "closed\nplums\n").await
}
