//! What the service's node knows of a database connection that no node can read: what its server reports of it, and
//! the [`Valve`] with which a drain stops it.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::Protocol;
use flocker_base::sync::locked;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::LOGIN;
use super::valve::{Doing, Mark, Valve};
use crate::codec::encryption::Negotiation;
use crate::upstream::pool::Route;

/// A move waits for work of this age before it holds other clients.
const LONG: Duration = Duration::from_millis(250);
/// How long a drain waits for a new database client to choose whether it encrypts.
const NEGOTIATION: Duration = Duration::from_secs(2);

/// Where a connection leads.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    pub(crate) route: Arc<Route>,
    pub(crate) port: u16,
    /// The server lists the connection under this port.
    pub(crate) source_port: u16,
}

/// One row of a server's list of sessions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) source_port: u16,
    pub(crate) user: Vec<u8>,
    pub(crate) doing: Doing,
    /// Of its transaction or statement.
    pub(crate) age: Duration,
}

/// Part of every connection. It is inert unless that leads to a local server and is, or may become, encrypted.
#[derive(Debug, Default)]
pub(crate) struct Encrypted {
    /// Spares other connections the lock.
    is_watched: AtomicBool,
    state: Mutex<Option<Box<State>>>,
    changed: Notify,
}

#[derive(Debug)]
struct State {
    endpoint: Endpoint,
    opened: Instant,
    negotiation: Negotiation,
    valve: Valve,
    busy_since: Option<Instant>,
    last_age: Duration,
}

impl State {
    const fn protocol(&self) -> Option<Protocol> {
        match self.negotiation {
            Negotiation::Encrypted(protocol) => Some(protocol),
            _ => None,
        }
    }
}

impl Encrypted {
    pub(crate) fn watch(&self, endpoint: Endpoint) {
        *locked(&self.state) = Some(Box::new(State {
            endpoint,
            opened: Instant::now(),
            negotiation: Negotiation::New,
            valve: Valve::default(),
            busy_since: None,
            last_age: Duration::ZERO,
        }));
        self.is_watched.store(true, SeqCst);
    }

    /// The connection is readable after all, has no transaction to lose, or must not be asked about.
    pub(crate) fn forget(&self) {
        if self.is_watched.swap(false, SeqCst) {
            *locked(&self.state) = None;
            self.changed.notify_one();
        }
    }

    fn with<T>(&self, act: impl FnOnce(&mut State) -> T) -> Option<T> {
        self.is_watched.load(SeqCst).then(|| locked(&self.state).as_deref_mut().map(act))?
    }

    fn negotiate(&self, next: impl FnOnce(&mut State) -> Negotiation) {
        let negotiation = self.with(|state| {
            state.negotiation = next(state);
            state.negotiation
        });
        if negotiation == Some(Negotiation::Other) {
            self.forget();
        }
    }

    pub(crate) fn note_client(&self, bytes: &[u8]) {
        self.negotiate(|state| state.negotiation.after_client(bytes));
    }

    pub(crate) fn note_server(&self, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.negotiate(|state| {
                state.valve.note_reply();
                state.negotiation.after_server(bytes)
            });
        }
    }

    /// Waits until these bytes of the client may pass. On false, close the way to the server and relay its last replies.
    pub(crate) async fn admit(&self, bytes: &[u8]) -> bool {
        self.note_client(bytes);
        loop {
            match self.with(|it| it.protocol().map(|_| it.valve.admit(Instant::now()))).flatten() {
                None => return true,
                Some(Some(passes)) => return passes,
                Some(None) => self.changed.notified().await,
            }
        }
    }

    /// `None` unless the connection is encrypted.
    pub(crate) fn protocol(&self) -> Option<Protocol> {
        self.with(|state| state.protocol())?
    }

    pub(super) fn is_unknown(&self) -> bool {
        self.with(|state| state.valve.is_unknown) == Some(true)
    }

    pub(super) fn busy_since(&self) -> Option<Instant> {
        self.with(|state| state.busy_since)?
    }

    /// Call it before the server is asked.
    pub(crate) fn mark(&self) -> Option<(Protocol, Endpoint, Mark)> {
        self.with(|it| Some((it.protocol()?, it.endpoint.clone(), it.valve.mark(Instant::now()))))?
    }

    /// A connection without a report counts as one long transaction.
    pub(crate) fn observe(&self, mark: Mark, report: Option<&Report>) {
        let doing = report.map_or(Doing::Unknown, |it| it.doing);
        if doing == Doing::Replication {
            // A commit may wait for its acknowledgements, so they must not be held.
            return self.forget();
        }
        self.with(|state| {
            let now = Instant::now();
            let age = match (doing, report) {
                (Doing::Nothing | Doing::NothingVisible, _) => Duration::ZERO,
                (Doing::Dump, _) | (_, None) => now - state.opened,
                (_, Some(report)) => report.age.min(now - state.opened),
            };
            // MariaDB rounds ages to seconds, so only a large drop means another transaction.
            let same_work = state.busy_since.filter(|_| age >= state.last_age / 2);
            state.busy_since = (age >= LONG).then(|| same_work.unwrap_or(now - age));
            state.last_age = age;
            state.valve.observe(mark, doing, now);
        });
        self.changed.notify_one();
    }

    /// Has the connection stop at its next idle point. Returns whether a drain still has to wait for that.
    pub(super) fn hold(&self) -> bool {
        let is_awaited = self.with(|state| match state.negotiation {
            Negotiation::Encrypted(_) => {
                // A new session gets time for its first statements, which are often its only ones.
                if state.opened.elapsed() >= LOGIN {
                    state.valve.hold();
                }
                !state.valve.is_parked
            }
            Negotiation::New | Negotiation::Other => false,
            _ => state.opened.elapsed() < NEGOTIATION,
        });
        is_awaited == Some(true)
    }

    pub(super) fn release(&self) {
        self.with(|state| state.valve.open());
        self.changed.notify_one();
    }

    /// No further encrypted bytes reach the server.
    pub(super) fn shut(&self) {
        self.with(|state| state.valve.shut());
        self.changed.notify_one();
    }
}
