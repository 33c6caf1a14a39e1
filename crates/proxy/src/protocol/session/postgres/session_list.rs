//! Reads what a PostgreSQL server's sessions are doing.

use std::io;
use std::time::Duration;

use async_trait::async_trait;

use super::{log_in, wire};
use crate::codec::postgres::TLS;
use crate::context::Shared;
use crate::protocol::session::monitor::{SessionList, number};
use crate::protocol::{Backend, inner_tls};
use crate::service::Service;
use crate::service::encrypted::Report;
use crate::service::valve::Doing;

/// The port is null in the rows that the account may not see.
const SESSIONS: &str = "\
SELECT a.client_port, a.usename, CASE WHEN r.state IN ('catchup', 'streaming') THEN 'replication'
  WHEN a.application_name IN ('pg_dump', 'pg_dumpall', 'pg_restore', 'pg_basebackup') THEN 'dump' ELSE a.state END,
  (1000 * extract(epoch FROM pg_catalog.now() - coalesce(a.xact_start, a.state_change)))::bigint
FROM pg_catalog.pg_stat_activity a LEFT JOIN pg_catalog.pg_stat_replication r USING (pid) WHERE a.client_port > 0";
const MAX_SESSIONS: usize = 65_536;

struct Server(Backend);

pub(in crate::protocol::session) async fn open(
    owner: (&Shared, &Service),
    mut server: Backend,
    user: &str,
) -> io::Result<Box<dyn SessionList>> {
    server.side.say(&wire::message(0, &[&TLS.to_be_bytes()])[1..]).await?;
    server.side.more().await?;
    if server.side.read.split() == b"S"[..] {
        (server, _) = inner_tls::begin(server).await?;
    }
    let settings = b"\0database\0postgres\0application_name\0flocker\0search_path\0pg_catalog\0\0";
    let startup = wire::message(0, &[b"\0\x03\0\0user\0", user.as_bytes(), settings]);
    let key = log_in(owner, (user, &startup[1..]), &mut server).await?;
    key.ok_or_else(|| io::Error::other("the server does not accept logins"))?;
    Ok(Box::new(Server(server)))
}

fn report(row: &[u8]) -> Option<Report> {
    let [port, user, state, age] = <[Vec<u8>; 4]>::try_from(wire::columns(row)?).ok()?;
    let doing = match &state[..] {
        b"idle" => Doing::Nothing,
        b"replication" => Doing::Replication,
        b"dump" => Doing::Dump,
        b"" | b"disabled" => return None,
        _ => Doing::Transaction,
    };
    let age = Duration::from_millis(number(&age).unwrap_or(0));
    Some(Report { source_port: number(&port)?, user, doing, age })
}

#[async_trait]
impl SessionList for Server {
    async fn read(&mut self) -> io::Result<Vec<Report>> {
        self.0.side.say(&wire::query(SESSIONS.as_bytes())).await?;
        let mut reports = Vec::new();
        loop {
            match self.0.side.next(wire::whole).await? {
                (b'D', row) if reports.len() < MAX_SESSIONS => reports.extend(report(&row[5..])),
                (b'E', error) => {
                    let code = wire::error_code(&error[5..]);
                    return Err(io::Error::other(format!("the query failed (SQLSTATE {code})")));
                }
                (b'Z', _) => return Ok(reports),
                _ => {}
            }
        }
    }

    async fn log_out(&mut self) -> io::Result<()> {
        self.0.side.say(&wire::message(b'X', &[])).await
    }
}
