//! A database moves while its own client program has sessions with it: those at rest end at once, whatever was said last,
//! and one that is at work ends between two transactions. The same for a mail server and its readers.

use anyhow::{Context, Result, ensure};
use flocker::api::{Destination, MoveReport, MoveRequest};
use flocker_base::{Clock as _, Name, SystemClock};

use super::{Ground, HOSTS, WELL_WITHIN};

/// A database that has a table `marks` with a column `who`, and a table `numbers`.
pub(crate) struct Database<'a> {
    pub(crate) service: &'a str,
    pub(crate) image: &'a str,
    /// A command that reads statements line by line and prints bare results. It ends with its connection, and says in
    /// which line it lost that.
    pub(crate) client: &'a str,
    /// What makes it go on after an error.
    pub(crate) lenient: &'a str,
    /// What stands before that line's number.
    pub(crate) at_line: &'a str,
    /// Fills `numbers` from the client's file `/tmp/numbers`.
    pub(crate) load: &'a str,
}

impl Database<'_> {
    /// Three sessions. Each transaction of the last has a pause at which one that nobody follows would be ended.
    fn sessions(&self) -> String {
        let Self { client, lenient, load, .. } = self;
        format!(
            r#"mark() {{ echo "insert into marks (who) values ($1);"; }}
            rest() {{ busybox sleep 600; }}
            {{ mark 1; rest; }} | {client} >/dev/null 2>&1 &
            {{ mark 2; echo 'select nonsense;'; rest; }} | {client} {lenient} >/dev/null 2>&1 &
            busybox seq 1 200000 >/tmp/numbers
            {{
                printf '%s\n' "{load}" 'select * from numbers;' 'select 1;'
                for _ in $(busybox seq 300); do echo 'begin;'; mark 3; busybox sleep 0.5; echo 'commit;'; done
            }} | {client} 2>&1 >/dev/null | busybox cat"#
        )
    }

    pub(crate) async fn check(&self, ground: &Ground<'_>) -> Result<()> {
        let run = |script: &str| ground.client(self.image, 0, &["busybox", "sh", "-c", script]);
        let count = |what: &str| run(&format!("echo 'select {what};' | {}", self.client));
        let have_begun = || Ok(count("count(distinct who) from marks")?.trim() == "3");
        let (moved, lost) =
            moved_under(ground, self.service, have_begun, || run(&self.sessions())).await?;
        ensure!(moved.ended >= 3 && moved.cut == 0, "{moved:?}");
        let line = lost.rsplit_once(self.at_line).and_then(|(_, rest)| rest.split(':').next());
        let line: usize = line.with_context(|| format!("no line is named: {lost}"))?.parse()?;
        ensure!(line % 3 == 1, "it is no transaction's beginning that fails: {lost}");
        let kept = count("(select count(*) from numbers) + count(*) from marks where who = 3")?;
        ensure!(kept.trim().parse() == Ok(200_000 + line / 3 - 1), "{kept} rows after: {lost}");
        Ok(())
    }
}

/// The machine that a service runs on.
pub(crate) async fn host_of(ground: &Ground<'_>, service: &str) -> Result<usize> {
    let status = ground.fleet.mesh.status(0).await?;
    let found = status.services.iter().find(|it| it.name.as_str() == service);
    let at = found.and_then(|it| it.node.as_ref()).context("it runs nowhere")?;
    ground.fleet.mesh.number_of(at.as_str())
}

/// The move of a service to the machine that it does not run on.
pub(crate) async fn across(ground: &Ground<'_>, service: &str) -> Result<MoveRequest> {
    let other = HOSTS[(host_of(ground, service).await? + 1) % HOSTS.len()];
    Ok(MoveRequest { service: Name::new(service)?, to: Destination::Node(Name::new(other)?) })
}

/// Moves a service to the other machine once its clients have begun. How that went, and what they printed until they ended.
pub(crate) async fn moved_under(
    ground: &Ground<'_>,
    service: &str,
    have_begun: impl Fn() -> Result<bool> + Sync,
    clients: impl FnOnce() -> Result<String>,
) -> Result<(MoveReport, String)> {
    let request = across(ground, service).await?;
    let (runtime, node) = (tokio::runtime::Handle::current(), &ground.fleet.mesh.nodes()[0]);
    let moving = || {
        let began = SystemClock.boot();
        while !have_begun()? {
            let waited = SystemClock.boot().saturating_since(began);
            ensure!(waited < WELL_WITHIN, "the sessions do not begin");
        }
        Ok(runtime.block_on(node.client().move_service(&request, |_| {}))?)
    };
    let (moved, said) = std::thread::scope(|scope| {
        let moving = scope.spawn(moving);
        let said = clients();
        (moving.join().expect("it ends"), said)
    });
    let said = said.with_context(|| format!("the move: {moved:?}"))?;
    Ok((moved.with_context(|| format!("the clients say: {said}"))?, said))
}
