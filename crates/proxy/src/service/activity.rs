//! What the requests and open connections of a service are doing, so that a move can wait for long work, list it, and
//! say beforehand what will become of each connection. The node that has the client reports it to the service's node.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use flocker_base::sync::locked;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::pattern::{Pattern, PatternFilter};
use super::requests::{self, MAX_DETAIL_BYTES, Requests};
use super::settle::HeldPolls;
use super::transfer::Meter;
use crate::io::framed;

/// How an SSH server begins.
pub(crate) const SSH_GREETING: &[u8] = b"SSH-2.0-";

/// The protocol that was recognized on a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ConnectionKind {
    /// Any other protocol, or an encrypted one.
    #[default]
    Other,
    /// PostgreSQL.
    Postgres,
    /// MySQL or MariaDB.
    Mysql,
    /// Redis or Valkey.
    Redis,
    /// HTTP/1.1 outside a route. In [`Work`], any HTTP request.
    Http,
    /// A WebSocket, or server-sent events outside a route.
    Stream,
}

/// Why a session of a known protocol cannot be carried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Obstacle {
    /// The service carries no sessions.
    Disabled,
    /// No password is known for its user.
    Password,
    /// The proxy cannot log in as the client did.
    Login,
    /// It has state that cannot be restored.
    State,
}

/// What a connection is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct ConnectionStatus {
    /// Its protocol.
    pub kind: ConnectionKind,
    /// What is known to keep it from being carried. The server is asked for more only in a drain.
    pub obstacle: Option<Obstacle>,
    /// Whether a long request or transaction is in progress.
    pub is_busy: bool,
}

impl ConnectionStatus {
    const KINDS: [ConnectionKind; 6] = {
        use ConnectionKind::{Http, Mysql, Other, Postgres, Redis, Stream};
        [Other, Postgres, Mysql, Redis, Http, Stream]
    };
    const OBSTACLES: [Option<Obstacle>; 5] = {
        use Obstacle::{Disabled, Login, Password, State};
        [None, Some(Disabled), Some(Password), Some(Login), Some(State)]
    };

    /// Bits 0 to 2 are the kind, bits 3 to 5 the obstacle, and bit 6 says whether it is busy.
    fn to_byte(self) -> u8 {
        let obstacle = self.obstacle.map_or(0, |it| it as u8 + 1);
        self.kind as u8 | obstacle << 3 | u8::from(self.is_busy) << 6
    }

    fn from_byte(byte: u8) -> Self {
        let obstacle = Self::OBSTACLES.get(usize::from(byte >> 3 & 7)).copied();
        Self {
            kind: Self::KINDS.get(usize::from(byte & 7)).copied().unwrap_or_default(),
            obstacle: obstacle.unwrap_or(Some(Obstacle::State)),
            is_busy: byte & 1 << 6 != 0,
        }
    }
}

/// A request, transaction or transfer in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Work {
    /// Its protocol; [`ConnectionKind::Other`] for a transfer.
    pub kind: ConnectionKind,
    /// The client's address, if this node knows it.
    pub client: Option<IpAddr>,
    /// A request's method and path without the query, or the database user. It is shortened, and has quotes and all but
    /// printable ASCII escaped.
    pub detail: String,
    /// For how long it has been in progress.
    pub age: Duration,
}

/// The requests and open connections of one service.
#[derive(Debug, Default)]
pub(crate) struct Activities {
    pub(crate) requests: Requests,
    /// Those that have ended are removed when it is full.
    connections: Mutex<Vec<Weak<Activity>>>,
    pub(super) held_polls: ArcSwapOption<HeldPolls>,
}

/// One connection.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    client: Option<IpAddr>,
    status: AtomicU8,
    state: Mutex<State>,
    /// The [`PatternFilter`] of the requests that must not be sent on this connection, because a move may hold them.
    held_filter: AtomicU64,
    pub(crate) filter_changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    detail: Vec<u8>,
    busy_since: Option<Instant>,
    meter: Meter,
}

/// The work of a request or a connection at some moment.
#[derive(Debug)]
pub(super) struct InProgress {
    source: Source,
    kind: ConnectionKind,
    client: Option<IpAddr>,
    detail: Vec<u8>,
    pub(super) since: Instant,
}

#[derive(Debug)]
enum Source {
    Route(requests::Slot),
    Connection(Weak<Activity>),
}

/// Bytes on their way through a connection, until this is dropped.
#[derive(Debug)]
pub(crate) struct Piece<'a> {
    activity: &'a Activity,
    counted: usize,
    read_at: Instant,
}

impl Activities {
    pub(crate) fn connection(&self, client: Option<IpAddr>) -> Arc<Activity> {
        let activity = Arc::new(Activity { client, ..Activity::default() });
        let mut all = locked(&self.connections);
        // Under the lock, so that a hold that begins now either is seen here or finds the connection.
        activity.held_filter.store(self.held_filter().0, Relaxed);
        if all.len() == all.capacity() {
            all.retain(|it| it.strong_count() > 0);
            let room = all.len() * 2 + 8;
            all.shrink_to(room);
            let more = room - all.len();
            all.reserve_exact(more);
        }
        all.push(Arc::downgrade(&activity));
        activity
    }

    pub(super) fn live(&self) -> Vec<Arc<Activity>> {
        locked(&self.connections).iter().filter_map(Weak::upgrade).collect()
    }

    /// How many connections have each status.
    pub(crate) fn census(&self) -> Vec<(ConnectionStatus, usize)> {
        let mut counts = BTreeMap::new();
        for activity in self.live() {
            let mut status = activity.status();
            status.is_busy |= activity.is_transfer();
            *counts.entry(status).or_default() += 1;
        }
        counts.into_iter().collect()
    }

    /// The oldest first.
    pub(super) fn in_progress(&self) -> Vec<InProgress> {
        let now = Instant::now();
        let of = |it: &Arc<Activity>| {
            let (since, kind) = (it.busy_since(now)?, it.status().kind);
            let source = Source::Connection(Arc::downgrade(it));
            let detail = locked(&it.state).detail.clone();
            Some(InProgress { source, kind, client: it.client, detail, since })
        };
        let mut work: Vec<_> = self.live().iter().filter_map(of).collect();
        work.extend(self.requests.all().into_iter().map(|(slot, entry)| InProgress {
            source: Source::Route(slot),
            kind: ConnectionKind::Http,
            client: entry.client,
            detail: entry.line.as_bytes().to_vec(),
            since: entry.since,
        }));
        work.sort_by_key(|it| it.since);
        work
    }

    pub(crate) fn work(&self) -> Vec<Work> {
        self.in_progress().iter().map(|it| it.describe(Instant::now())).collect()
    }
}

impl InProgress {
    pub(super) fn is_over(&self, now: Instant) -> bool {
        let since = match &self.source {
            Source::Route(slot) => slot.since(),
            Source::Connection(activity) => activity.upgrade().and_then(|it| it.busy_since(now)),
        };
        since != Some(self.since)
    }

    pub(super) const fn is_on_route(&self) -> bool {
        matches!(self.source, Source::Route(_))
    }

    /// `None` unless it is an HTTP request.
    pub(super) fn pattern(&self) -> Option<Pattern> {
        (self.kind == ConnectionKind::Http).then(|| Pattern::of(&self.detail))
    }

    pub(super) fn describe(&self, now: Instant) -> Work {
        let detail = self.detail.escape_ascii().to_string();
        Work { kind: self.kind, client: self.client, detail, age: now - self.since }
    }
}

impl Activity {
    pub(crate) fn status(&self) -> ConnectionStatus {
        ConnectionStatus::from_byte(self.status.load(Relaxed))
    }

    pub(crate) fn set(&self, status: ConnectionStatus) {
        let before = ConnectionStatus::from_byte(self.status.swap(status.to_byte(), Relaxed));
        if before.is_busy != status.is_busy {
            locked(&self.state).busy_since = status.is_busy.then(Instant::now);
        }
    }

    /// Says what [`Work::detail`] is to show.
    pub(crate) fn describe(&self, detail: &[u8]) {
        detail[..detail.len().min(MAX_DETAIL_BYTES)].clone_into(&mut locked(&self.state).detail);
    }

    pub(crate) fn held_filter(&self) -> PatternFilter {
        PatternFilter(self.held_filter.load(Relaxed))
    }

    pub(crate) fn set_held_filter(&self, filter: PatternFilter) {
        self.held_filter.store(filter.0, Relaxed);
        self.filter_changed.notify_one();
    }

    /// Only a connection whose protocol is not followed is judged by its traffic.
    fn is_opaque(&self) -> bool {
        self.status.load(Relaxed) == 0
    }

    fn busy_since(&self, now: Instant) -> Option<Instant> {
        let state = locked(&self.state);
        if self.is_opaque() { state.meter.transfer(now) } else { state.busy_since }
    }

    pub(crate) fn is_transfer(&self) -> bool {
        self.is_opaque() && self.busy_since(Instant::now()).is_some()
    }

    /// Looks at the first bytes of the server.
    pub(crate) fn note_greeting(&self, said: &[u8]) {
        locked(&self.state).meter.is_ssh |= said.starts_with(SSH_GREETING);
    }

    /// Counts bytes that were read. Drop the result once their receiver has taken them.
    pub(crate) fn piece(&self, is_upload: bool, length: usize) -> Option<Piece<'_>> {
        let read_at = self.is_opaque().then(Instant::now)?;
        let counted = locked(&self.state).meter.read(read_at, is_upload, length);
        Some(Piece { activity: self, counted, read_at })
    }
}

impl Drop for Piece<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        locked(&self.activity.state).meter.written(now, self.counted, now - self.read_at);
    }
}

impl framed::Status for Activity {
    fn load(&self) -> u8 {
        self.status.load(Relaxed)
    }

    fn store(&self, status: u8) {
        self.set(ConnectionStatus::from_byte(status));
    }

    fn load_detail(&self) -> Vec<u8> {
        locked(&self.state).detail.clone()
    }

    fn store_detail(&self, detail: &[u8]) {
        self.describe(detail);
    }

    fn load_filter(&self) -> u64 {
        self.held_filter().0
    }

    fn store_filter(&self, filter: u64) {
        self.set_held_filter(PatternFilter(filter));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::requests::RequestLine;

    #[test]
    fn every_status_survives_the_wire_and_is_counted_while_it_lasts() {
        let all = Activities::default();
        let activity = all.connection(None);
        for kind in ConnectionStatus::KINDS {
            for obstacle in ConnectionStatus::OBSTACLES {
                let status = ConnectionStatus { kind, obstacle, is_busy: obstacle.is_some() };
                assert_eq!(ConnectionStatus::from_byte(status.to_byte()), status);
                activity.set(status);
                assert_eq!(all.census(), [(status, 1)]);
            }
        }
        drop(activity);
        assert_eq!(all.census(), []);
    }

    #[test]
    fn work_is_listed_as_short_plain_text_and_then_forgotten() {
        let all = Activities::default();
        let _requests = [&b"/a\x1b[2J\"\xff?token=secret"[..], &[b'/'; 999]]
            .map(|target| all.requests.enter(None, RequestLine::new(b"GET", target)));
        for _ in 0..1000 {
            drop((all.requests.enter(None, RequestLine::default()), all.connection(None)));
        }
        let details: Vec<_> = all.work().into_iter().map(|it| it.detail).collect();
        assert_eq!(details, [r#"GET /a\x1b[2J\"\xff"#, &format!("GET {}", "/".repeat(116))]);
        assert!(locked(&all.connections).len() < 20);
    }
}
