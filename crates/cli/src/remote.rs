//! Reaches an agent on another machine, through the system's `ssh` or over HTTPS.
//!
//! ```text
//!   api::client ─▶ ssh ─▶ sshd ─▶ flocker dial-stdio ─▶ the agent's socket
//!               └▶ the agent's HTTPS listener, with a token
//! ```
//!
//! SSH adds no trust: the account needs the same access to the socket as a local user. A node is
//! chosen before the first request, and no request that changes something is ever sent twice.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flocker_api::client::{Client, Dialer};
use flocker_api::{ApiError, ErrorCode, NodeInfo, NodeState};
use flocker_base::ClusterId;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::net::UnixStream;

pub(crate) mod binaries;
pub(crate) mod contexts;
pub(crate) mod docker;
pub(crate) mod files;
mod host;
pub(crate) mod https;
pub(crate) mod ssh;
pub(crate) mod target;

pub(crate) use host::Host;
use ssh::{Prompts, Session};

/// How long a node has to answer before the next one is tried as well.
const HEAD_START: Duration = Duration::from_secs(1);
/// Time for the agent to name its cluster once SSH is connected.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The nodes of one cluster, any of which may be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Nodes {
    /// The context that lists them; `None` for `--host`.
    pub(super) context: Option<String>,
    /// In the order in which they are tried.
    pub(super) hosts: Vec<Host>,
    /// The cluster that they must belong to.
    pub(super) cluster: Option<ClusterId>,
}

/// An agent that has answered.
#[derive(Debug)]
pub(crate) struct Remote {
    connection: Connection,
    /// The nodes that it was chosen from.
    pub(super) nodes: Nodes,
    pub(super) cluster: ClusterId,
}

#[derive(Debug)]
enum Connection {
    Ssh(Arc<Session>),
    Https(Box<https::Session>),
}

impl Connection {
    fn client(&self, deadline: Duration) -> Client {
        match self {
            Self::Ssh(session) => client(session, deadline),
            Self::Https(session) => session.client(deadline),
        }
    }
}

#[async_trait::async_trait]
impl Dialer for Session {
    async fn dial(&self) -> Result<UnixStream, ApiError> {
        match self.host().socket() {
            Some(socket) => self.dial_stdio(&[&format!("--socket={socket}")]).await,
            None => self.dial_stdio(&[]).await,
        }
    }
}

/// A client of the agent at the other end of a session.
pub(crate) fn client(session: &Arc<Session>, deadline: Duration) -> Client {
    let name = PathBuf::from(session.host().to_string());
    Client::new(name, deadline)
        .on_behalf_of(&crate::defaults::caller())
        .through(Arc::clone(session) as Arc<dyn Dialer>)
}

/// The cluster of the agent at the other end of a session.
pub(crate) async fn cluster_of(session: &Arc<Session>) -> Result<ClusterId, ApiError> {
    Ok(client(session, PROBE_TIMEOUT).cluster().await?.id)
}

/// The node at the other end of a session, as it describes itself.
pub(crate) async fn own_node(session: &Arc<Session>) -> Result<NodeInfo, ApiError> {
    let nodes = client(session, PROBE_TIMEOUT).nodes().await?.nodes;
    let own = nodes.into_iter().find(|node| node.is_self);
    own.ok_or_else(|| {
        ApiError::new(ErrorCode::NoAgent, format!("{} has not joined yet", session.host()))
    })
}

/// Refuses a node that knows of its removal. Its agent still responds, with a view that is out of date.
pub(crate) async fn require_member(session: &Arc<Session>) -> Result<(), ApiError> {
    match own_node(session).await {
        Ok(node) if node.state == NodeState::Removed => Err(removed(session.host())),
        _ => Ok(()),
    }
}

pub(crate) fn removed(host: &Host) -> ApiError {
    ApiError::new(ErrorCode::NoAgent, format!("{host} was removed from its cluster"))
        .hint("take it out of the context with 'flocker context rm CONTEXT HOST'")
}

pub(crate) fn needs_ssh(host: &Host) -> ApiError {
    ApiError::new(
        ErrorCode::Usage,
        format!("this command needs SSH, and {host} is reached over HTTPS"),
    )
    .hint("use --host ssh://[USER@]HOST")
}

impl Remote {
    pub(super) fn host(&self) -> &Host {
        match &self.connection {
            Connection::Ssh(session) => session.host(),
            Connection::Https(session) => session.host(),
        }
    }

    pub(super) fn client(&self, deadline: Duration) -> Client {
        self.connection.client(deadline)
    }

    /// For what works on the machine itself.
    pub(super) fn ssh(&self) -> Result<&Arc<Session>, ApiError> {
        match &self.connection {
            Connection::Ssh(session) => Ok(session),
            Connection::Https(session) => Err(needs_ssh(session.host())),
        }
    }

    /// The cluster, as a question to the user names it.
    pub(super) fn describe(&self) -> String {
        let (id, host) = (self.cluster.short(), self.host());
        match &self.nodes.context {
            Some(name) => format!("{name} ({id}, through {host})"),
            None => format!("{id} (through {host})"),
        }
    }
}

impl Nodes {
    /// Connects to the first node that answers.
    pub(super) async fn connect(&self) -> Result<Remote, ApiError> {
        if let [host] = &self.hosts[..] {
            return self.attempt(host, Prompts::Allowed).await;
        }
        // Prompts of concurrent attempts would mix on the terminal.
        let (mut waiting, mut running) = (self.hosts.iter().peekable(), FuturesUnordered::new());
        let mut errors = Vec::new();
        loop {
            if let Some(host) = waiting.next() {
                running.push(async move { (host, self.attempt(host, Prompts::Never).await) });
            }
            tokio::select! {
                ended = running.next() => match ended {
                    Some((_, Ok(remote))) => return Ok(remote),
                    Some((host, Err(error))) => errors.push((host, error)),
                    None => break,
                },
                () = tokio::time::sleep(HEAD_START), if waiting.peek().is_some() => {}
            }
        }
        let refused = errors.iter().find(|(_, error)| error.code == ErrorCode::NotPermitted);
        // All nodes would say the same of a token.
        let is_of_token = |(host, error): &&(&Host, ApiError)| {
            host.https_port().is_some() && error.code != ErrorCode::NoAgent
        };
        if let Some((_, error)) = errors.iter().find(is_of_token) {
            return Err(error.clone());
        }
        if let Some((host, _)) = refused.filter(|_| io::stdin().is_terminal()) {
            return self.attempt(host, Prompts::Allowed).await;
        }
        let reasons: Vec<&str> = errors.iter().map(|(_, error)| error.message.as_str()).collect();
        let Some(name) = &self.context else {
            let text = format!("no host is responding: {}", reasons.join("; "));
            return Err(ApiError::new(ErrorCode::NoAgent, text));
        };
        let text = format!("no node of context {name} is responding: {}", reasons.join("; "));
        Err(ApiError::new(ErrorCode::NoAgent, text).hint("'flocker context ls' lists its nodes"))
    }

    async fn attempt(&self, host: &Host, prompts: Prompts) -> Result<Remote, ApiError> {
        let connection = match host.https_port() {
            Some(port) => Connection::Https(Box::new(https::Session::new(host, port)?)),
            None => Connection::Ssh(Arc::new(Session::open(host, prompts).await?)),
        };
        let cluster = match &connection {
            // `--host` may name a removed node, whose data can still be exported. Such a node accepts no token.
            Connection::Ssh(session) if self.context.is_some() || self.hosts.len() > 1 => {
                tokio::try_join!(cluster_of(session), require_member(session))?.0
            }
            other => other.client(PROBE_TIMEOUT).cluster().await?.id,
        };
        if let Some(expected) = self.cluster.filter(|expected| *expected != cluster) {
            return Err(other_cluster(host, cluster, expected)
                .hint("correct the context with 'flocker context rm' and 'flocker context add'"));
        }
        Ok(Remote { connection, nodes: self.clone(), cluster })
    }
}

/// The error for a node that belongs to another cluster than the user means.
pub(crate) fn other_cluster(host: &Host, found: ClusterId, expected: ClusterId) -> ApiError {
    let text = format!("{host} belongs to cluster {}, not to {}", found.short(), expected.short());
    ApiError::new(ErrorCode::Usage, text)
}
