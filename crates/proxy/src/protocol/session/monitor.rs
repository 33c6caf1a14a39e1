//! Asks a local database server what its encrypted connections are doing, for as long as a move waits for them
//! ([why](../../../../../docs/adr/0052-encrypted-database-sessions.md)).

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::BytesMut;
use flocker_base::Protocol;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout};

use super::{mysql, postgres};
use crate::context::Shared;
use crate::protocol::{Backend, Side};
use crate::service::encrypted::{Endpoint, Report};
use crate::service::{Service, TunnelSlot};
use crate::tunnel::Kind;
use crate::upstream::pool::Source;

/// The pause between two questions while clients run freely.
pub(crate) const WAIT_INTERVAL: Duration = Duration::from_millis(100);
/// The same in a drain, where each message of a transaction waits for an answer.
pub(crate) const DRAIN_INTERVAL: Duration = Duration::from_millis(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a server could not be asked.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The node's own session on a server.
#[async_trait]
pub(super) trait SessionList: Send {
    async fn read(&mut self) -> io::Result<Vec<Report>>;

    async fn log_out(&mut self) -> io::Result<()>;
}

pub(crate) struct Monitor<'a> {
    shared: &'a Shared,
    service: &'a Service,
    /// By port.
    servers: HashMap<u16, Box<dyn SessionList>>,
    failed_at: HashMap<u16, Instant>,
    /// The users that the server on a port has refused. Further attempts could lock their accounts.
    denied: HashSet<(u16, String)>,
}

/// The number in a column of a text result.
pub(super) fn number<T: std::str::FromStr>(column: &[u8]) -> Option<T> {
    std::str::from_utf8(column).ok()?.parse().ok()
}

/// A connection that bypasses the gate, and that no drain waits for.
async fn connect(endpoint: &Endpoint) -> io::Result<Backend> {
    let route = Arc::clone(&endpoint.route);
    let (io, _slot) = route
        .pool()
        .open(Some(endpoint.port), Source::default())
        .await
        .map_err(io::Error::other)?;
    let side = Side { io, read: BytesMut::new() };
    Ok(Backend { side, slot: TunnelSlot::default(), route, instance: None, kind: Kind::Plain })
}

impl<'a> Monitor<'a> {
    pub(crate) fn new(shared: &'a Shared, service: &'a Service) -> Self {
        Self {
            shared,
            service,
            servers: HashMap::new(),
            failed_at: HashMap::new(),
            denied: HashSet::new(),
        }
    }

    /// Keeps the reports current until `work` is done.
    pub(crate) async fn during<T>(
        mut self,
        interval: Duration,
        work: impl Future<Output = T>,
    ) -> T {
        let asking = async {
            loop {
                sleep(if self.refresh().await { interval } else { WAIT_INTERVAL }).await;
            }
        };
        tokio::select! {
            biased;
            done = work => done,
            never = asking => never,
        }
    }

    /// Asks once. Returns whether there is any encrypted connection.
    pub(crate) fn refresh(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            // Weak, because a drain takes a reference for an open connection.
            let marked: Vec<_> = (self.service.activities.live().iter())
                .filter_map(|it| Some((Arc::downgrade(it), it.encrypted.mark()?)))
                .collect();
            let mut lists = HashMap::new();
            for (connection, (protocol, endpoint, mark)) in &marked {
                if !self.servers.contains_key(&endpoint.port)
                    && self.shared.continuity.users(self.service.id, *protocol).is_empty()
                {
                    connection.upgrade().inspect(|it| it.encrypted.forget());
                    continue;
                }
                let list = lists.entry(endpoint.port).or_insert(None);
                if list.is_none() {
                    *list = Some(self.ask(*protocol, endpoint).await);
                }
                let own = list.iter().flatten().filter(|it| it.source_port == endpoint.source_port);
                let report = own.max_by_key(|it| it.doing);
                if let Some(connection) = connection.upgrade() {
                    report.inspect(|report| connection.describe(&report.user));
                    connection.encrypted.observe(*mark, report);
                }
            }
            !marked.is_empty()
        })
    }

    /// Empty if the server cannot be asked.
    async fn ask(&mut self, protocol: Protocol, endpoint: &Endpoint) -> Vec<Report> {
        if self.failed_at.get(&endpoint.port).is_some_and(|at| at.elapsed() < RETRY_AFTER) {
            return Vec::new();
        }
        let answer = timeout(ANSWER_TIMEOUT, self.read(protocol, endpoint)).await;
        answer.map_err(io::Error::from).flatten().unwrap_or_else(|error| {
            self.servers.remove(&endpoint.port);
            if self.failed_at.insert(endpoint.port, Instant::now()).is_none() {
                let service = self.service.label();
                tracing::info!(%service, %error, "cannot ask a database for its transactions");
            }
            Vec::new()
        })
    }

    /// Uses the first account that may list the sessions.
    async fn read(&mut self, protocol: Protocol, endpoint: &Endpoint) -> io::Result<Vec<Report>> {
        if let Some(server) = self.servers.get_mut(&endpoint.port) {
            return server.read().await;
        }
        let owner = (self.shared, self.service);
        let mut first_error = None;
        for user in self.shared.continuity.users(self.service.id, protocol) {
            if self.denied.contains(&(endpoint.port, user.clone())) {
                continue;
            }
            let attempt = async {
                let backend = connect(endpoint).await?;
                let mut server = match protocol {
                    Protocol::Postgres => {
                        postgres::session_list::open(owner, backend, &user).await?
                    }
                    _ => mysql::session_list::open(owner, backend, &user).await?,
                };
                io::Result::Ok((server.read().await?, server))
            };
            match Box::pin(attempt).await {
                Ok((reports, server)) => {
                    self.servers.insert(endpoint.port, server);
                    return Ok(reports);
                }
                Err(error) => {
                    if error.kind() == io::ErrorKind::PermissionDenied {
                        self.denied.insert((endpoint.port, user.clone()));
                    }
                    first_error = first_error.or(Some(error));
                }
            }
        }
        Err(first_error.unwrap_or_else(|| io::Error::other("no account is known")))
    }
}

impl Drop for Monitor<'_> {
    fn drop(&mut self) {
        // It spares the server's log a warning.
        self.servers.values_mut().for_each(|server| drop(server.log_out().now_or_never()));
    }
}
