//! Clients that ask at a fixed rate and note how long each answer took since it was due.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use flocker_base::{BootTime, Clock as _, SystemClock};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::subjects::{Speaks, Subject};
use crate::workload::http::HttpClient;

/// Connections, each with its share of the rate.
const CLIENTS: usize = 8;
/// Between two requests of one connection: 200 a second in all.
const EVERY: Duration = Duration::from_millis(40);
/// Nothing is asked for longer.
const DEADLINE: Duration = Duration::from_secs(60);
/// After a failure.
const PAUSE: Duration = Duration::from_millis(1);
/// The most that an answer of a database has here.
const MAX_MESSAGE: usize = 64 * 1024;

/// One request with its answer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seen {
    /// When it was answered.
    pub(super) at: BootTime,
    /// Since it was due.
    pub(super) wait: Duration,
    /// How often it failed before.
    pub(super) failed: usize,
}

/// Running clients. They end with this.
#[derive(Debug)]
pub(super) struct Clients {
    seen: Arc<Mutex<Vec<Seen>>>,
    tasks: JoinSet<()>,
}

impl Clients {
    /// Starts them, at this port of this host.
    pub(super) fn start(subject: &Subject, host: IpAddr, port: u16) -> Self {
        let (seen, mut tasks) = (Arc::default(), JoinSet::new());
        let at = SocketAddr::new(host, port);
        for number in 0..CLIENTS {
            let name = format!("{}.test", subject.name);
            let client = match subject.speaks {
                Speaks::Http => Client::Http(HttpClient::new(at, &name)),
                Speaks::Redis => Client::Redis(at, None),
                Speaks::Postgres => Client::Postgres(at, None),
            };
            let offset = EVERY / 8 * u32::try_from(number).unwrap_or(0);
            tasks.spawn(keep_asking(client, SystemClock.boot() + offset, Arc::clone(&seen)));
        }
        Self { seen, tasks }
    }

    /// What was answered since then.
    pub(super) fn since(&self, from: BootTime) -> Result<Vec<Seen>> {
        let seen = self.seen.lock().map_err(|_poisoned| anyhow!("a client panicked"))?;
        Ok(seen.iter().filter(|it| it.at >= from).copied().collect())
    }

    pub(super) async fn stop(mut self) {
        self.tasks.shutdown().await;
    }
}

async fn keep_asking(mut client: Client, mut due: BootTime, seen: Arc<Mutex<Vec<Seen>>>) {
    for number in 0_u32.. {
        tokio::time::sleep(due.saturating_since(SystemClock.boot())).await;
        let mut failed = 0;
        while client.ask(number).await.is_err() {
            failed += 1;
            tokio::time::sleep(PAUSE).await;
        }
        let at = SystemClock.boot();
        let Ok(mut seen) = seen.lock() else { return };
        seen.push(Seen { at, wait: at.saturating_since(due), failed });
        due = due + EVERY;
    }
}

enum Client {
    Http(HttpClient),
    Redis(SocketAddr, Option<TcpStream>),
    Postgres(SocketAddr, Option<TcpStream>),
}

impl Client {
    /// Asks once; after a failure in a new connection.
    async fn ask(&mut self, number: u32) -> Result<()> {
        match self {
            Self::Http(client) => {
                client.get("/", DEADLINE).await.map(drop).map_err(|failure| anyhow!("{failure}"))
            }
            Self::Redis(at, kept) => {
                let mut stream = match kept.take() {
                    Some(stream) => stream,
                    None => connect(*at).await?,
                };
                // As client libraries send it. A session with inline commands is not carried.
                let set = format!("*3\r\n$3\r\nSET\r\n$5\r\nasked\r\n$10\r\n{number:010}\r\n");
                stream.write_all(set.as_bytes()).await?;
                let mut answer = [0; 5];
                within(stream.read_exact(&mut answer)).await?;
                ensure!(&answer == b"+OK\r\n", "Redis refuses");
                *kept = Some(stream);
                Ok(())
            }
            Self::Postgres(at, kept) => {
                let mut stream = match kept.take() {
                    Some(stream) => stream,
                    None => log_in(*at).await?,
                };
                let text = transaction(number);
                let length = i32::try_from(text.len() + 5)?.to_be_bytes();
                stream.write_all(&[b"Q", &length[..], text.as_bytes(), b"\0"].concat()).await?;
                within(until_ready(&mut stream)).await?;
                *kept = Some(stream);
                Ok(())
            }
        }
    }
}

async fn within<T, E: Into<anyhow::Error>>(doing: impl Future<Output = Result<T, E>>) -> Result<T> {
    tokio::time::timeout(DEADLINE, doing).await.context("no answer")?.map_err(Into::into)
}

async fn connect(at: SocketAddr) -> Result<TcpStream> {
    let stream = within(TcpStream::connect(at)).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// What `pgbench` does, one after the other over its 100,000 accounts.
fn transaction(number: u32) -> String {
    let (account, teller) = (number.wrapping_mul(7_919) % 100_000 + 1, number % 10 + 1);
    format!(
        "begin; update pgbench_accounts set abalance = abalance + 1 where aid = {account}; \
         select abalance from pgbench_accounts where aid = {account}; \
         update pgbench_tellers set tbalance = tbalance + 1 where tid = {teller}; \
         update pgbench_branches set bbalance = bbalance + 1 where bid = 1; \
         insert into pgbench_history (tid, bid, aid, delta, mtime) \
         values ({teller}, 1, {account}, 1, current_timestamp); end"
    )
}

/// Logs in where everybody is trusted: version 3 of PostgreSQL's protocol.
async fn log_in(at: SocketAddr) -> Result<TcpStream> {
    let mut stream = connect(at).await?;
    let said = b"\0\x03\0\0user\0postgres\0database\0postgres\0\0";
    let length = i32::try_from(said.len() + 4)?.to_be_bytes();
    stream.write_all(&[&length[..], said].concat()).await?;
    within(until_ready(&mut stream)).await?;
    Ok(stream)
}

/// Reads messages until the server waits for the next question.
async fn until_ready(stream: &mut TcpStream) -> Result<()> {
    loop {
        let kind = stream.read_u8().await?;
        let length = usize::try_from(stream.read_i32().await?)?;
        ensure!((4..=MAX_MESSAGE).contains(&length), "a message of {length} bytes");
        let mut message = vec![0; length - 4];
        stream.read_exact(&mut message).await?;
        match kind {
            b'E' => bail!("PostgreSQL refuses: {}", String::from_utf8_lossy(&message)),
            b'Z' => return Ok(()),
            _ => {}
        }
    }
}
