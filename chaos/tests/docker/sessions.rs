//! What an operator sees when a database with open sessions moves: the dry run, the refusal, the result of
//! a forced move and the metrics all agree with what the clients experience.

use std::net::SocketAddr;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::netns::address;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::project::{HOSTS, Project, WITHIN, eventually, fixture, output};

const IMAGES: [&str; 1] = ["postgres-auth"];
/// The host that the fixture prefers.
const SOURCE: usize = 1;

#[test]
fn a_move_reports_what_happens_to_each_session() {
    fleet::run(&HOSTS, &IMAGES, async |fleet| all(fleet).await).expect("it holds");
}

async fn all(fleet: &mut Fleet) -> Result<()> {
    let metrics = SocketAddr::from((address(SOURCE), 9464));
    fleet.mesh.node_mut(SOURCE)?.add_option("--metrics", &metrics.to_string());
    fleet.kill(SOURCE).await?;
    fleet.revive(SOURCE).await?;
    let project = deploy(fleet).await?;
    let (mut admin, mut app) = (Psql::open("postgres")?, Psql::open("app")?);
    let (mut unknown, mut busy) = (Psql::open("unknown")?, Psql::open("app")?);
    ensure!(busy.answers("begin;").await?, "no transaction begins");
    for session in [&mut admin, &mut app, &mut unknown] {
        ensure!(session.answers("").await?, "a user cannot log in");
    }
    let moving = |options: &[&str]| {
        project.command(&[&["move", "sessions-db", "--to", HOSTS[2]], options].concat())
    };

    let preview = ["2 carried: postgres", "1 waited for: postgres", "1 closed", "password-files"];
    eventually("the dry run lists all sessions", || async {
        contains(&output(&mut moving(&["--dry-run"])).await?.0, &preview)
    })
    .await?;

    let refusal = output(&mut moving(&[])).await.err().context("the move was not refused")?;
    contains(&refusal.to_string(), &["exit status: 14", "PostgreSQL session of \"app\""])?;
    ensure!(busy.answers("").await? && unknown.answers("").await?, "a refusal ended a session");

    let (result, progress) = output(&mut moving(&["--force"])).await?;
    contains(&progress, &["keeping 2 client connections open"])?;
    contains(&result, &["2 connections were closed (1 aborted"])?;
    ensure!(admin.answers("").await? && app.answers("").await?, "a session was not carried");
    ensure!(!busy.answers("").await? && !unknown.answers("").await?, "a session did not end");
    eventually("the metrics agree", || check_metrics(metrics)).await?;
    fleet.mesh.judge_logs()
}

/// Each user's password is its name. The nodes know those of `postgres` and `app`, from secrets.
async fn deploy(fleet: &Fleet) -> Result<Project> {
    fleet.load(&IMAGES)?;
    let project = Project::copy_of(fleet, &fixture("sessions")).await?;
    project.write("admin.txt", "postgres\n")?;
    project.write("app.txt", "app\n")?;
    project.deploy().await?;
    if project.host_of("db").await? != SOURCE {
        project.move_to("db", SOURCE).await?;
    }
    project.wait_for_postgres("db").await?;
    let users = "create user app password 'app'; create user unknown password 'unknown'";
    project.exec("db", &format!("psql --username postgres --command \"{users}\"")).await?;
    project.replicate("db").await?;
    Ok(project)
}

fn contains(text: &str, parts: &[&str]) -> Result<()> {
    ensure!(parts.iter().all(|part| text.contains(part)), "expected {parts:?} in:\n{text}");
    Ok(())
}

async fn check_metrics(at: SocketAddr) -> Result<()> {
    let arguments = ["--disable", "--noproxy", "*", "--silent", &format!("http://{at}/metrics")];
    let (text, _) = output(Command::new("curl").args(arguments)).await?;
    let counts = ["sessions_carried", "connections_ended", "connections_cut"].map(|name| {
        let line = text.lines().find(|it| it.starts_with(&format!("flocker_{name}_total")))?;
        line.rsplit(' ').next()
    });
    ensure!(counts == ["2", "2", "1"].map(Some), "carried, ended and cut: {counts:?}");
    Ok(())
}

/// A session through a host that takes no part in the move.
struct Psql(Child);

impl Psql {
    fn open(user: &str) -> Result<Self> {
        let mut psql = Command::new("psql");
        psql.args(["-XqAt", &format!("postgres://{user}:{user}@{}:15432/postgres", address(0))]);
        Ok(Self(psql.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?))
    }

    /// Whether a query succeeds after these statements. psql exits when its connection is lost.
    async fn answers(&mut self, statements: &str) -> Result<bool> {
        let input = self.0.stdin.as_mut().context("no input")?;
        input.write_all(format!("{statements} select 1;\n").as_bytes()).await?;
        let mut lines = BufReader::new(self.0.stdout.as_mut().context("no output")?).lines();
        Ok(tokio::time::timeout(WITHIN, lines.next_line()).await??.is_some_and(|it| it == "1"))
    }
}
