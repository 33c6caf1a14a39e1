//! What the requests and open connections of a service are doing, so that a move can wait for long work, list it, and
//! say beforehand what will become of each connection. The node that has the client reports it to the service's node.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use flocker_base::Protocol;
use flocker_base::sync::locked;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::barrier::Barrier;
use super::encrypted::Encrypted;
use super::orders::{Action, Answer, Order, Stage, Tally};
use super::pattern::{Pattern, PatternFilter};
use super::requests::{self, MAX_DETAIL_BYTES, Requests};
use super::settle::HeldPolls;
pub use super::status::{ConnectionKind, ConnectionStatus, Obstacle};
use super::transfer::Meter;
use crate::io::framed;

/// A connection of up to this age counts as work in progress, such as a small `git push` over SSH.
const SHORT_WORK: Duration = Duration::from_secs(5);
/// How an SSH server begins.
pub(crate) const SSH_GREETING: &[u8] = b"SSH-2.0-";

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
    /// The order of the drain in progress, which new connections get too. It changes under the lock.
    order: AtomicU64,
    pub(super) tally: Arc<Tally>,
}

/// One connection.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    client: Option<IpAddr>,
    opened: Option<Instant>,
    status: AtomicU8,
    state: Mutex<State>,
    /// The [`PatternFilter`] of the requests that must not be sent on this connection, because a move may hold them.
    held_filter: AtomicU64,
    /// Whether the service's node gives orders on this connection. Release 0.2 neither gives nor takes any.
    is_coordinated: AtomicBool,
    order: AtomicU64,
    answer: AtomicU64,
    tally: Arc<Tally>,
    /// Whether the tally has it as quit or as closed.
    is_over: AtomicBool,
    barrier: OnceLock<Weak<Barrier>>,
    /// A transaction is open or a command unanswered, on a connection that takes no orders.
    pub(crate) is_mid_work: AtomicBool,
    pub(crate) encrypted: Encrypted,
    /// Ends the connection now.
    pub(super) cut: CancellationToken,
    /// The filter or the order has changed.
    pub(crate) changed: Notify,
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
    pub(crate) fn connection(
        &self,
        client: Option<IpAddr>,
        cut: CancellationToken,
    ) -> Arc<Activity> {
        let tally = Arc::clone(&self.tally);
        let opened = Some(Instant::now());
        let activity = Arc::new(Activity { client, opened, cut, tally, ..Activity::default() });
        let mut all = locked(&self.connections);
        // Under the lock, so that a hold that begins now either is seen here or finds the connection.
        activity.held_filter.store(self.held_filter().0, Relaxed);
        activity.order.store(self.order.load(Relaxed), SeqCst);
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

    /// Gives an order of a drain to all connections, and to those that open until the next one.
    pub(super) fn direct(&self, order: Order) {
        let all = locked(&self.connections);
        self.order.store(if order.action == Action::Run { 0 } else { order.to_word() }, Relaxed);
        all.iter().filter_map(Weak::upgrade).for_each(|connection| connection.set_order(order));
    }

    /// Gives an order to the running sessions and returns them. During a drain it does nothing.
    pub(super) fn ask(&self, order: Order) -> Vec<Weak<Activity>> {
        let all = locked(&self.connections);
        let is_asked = |connection: &&Weak<Activity>| {
            connection.upgrade().is_some_and(|session| {
                let is_running = session.takes_orders()
                    && matches!(session.order().action, Action::Run | Action::Inspect);
                if is_running {
                    session.set_order(order);
                }
                is_running
            })
        };
        all.iter().filter(is_asked).cloned().collect()
    }

    pub(crate) fn live(&self) -> Vec<Arc<Activity>> {
        locked(&self.connections).iter().filter_map(Weak::upgrade).collect()
    }

    /// How many connections have each status.
    pub(crate) fn census(&self) -> Vec<(ConnectionStatus, usize)> {
        let mut counts = BTreeMap::new();
        for activity in self.live().iter().filter(|it| it.answer().stage != Stage::Quit) {
            let mut status = activity.shown_status();
            status.is_busy |=
                activity.busy_since(Instant::now()).is_some() || activity.is_being_inspected();
            *counts.entry(status).or_default() += 1;
        }
        counts.into_iter().collect()
    }

    /// The oldest first.
    pub(super) fn in_progress(&self) -> Vec<InProgress> {
        let now = Instant::now();
        let of = |it: &Arc<Activity>| {
            let (since, kind) = (it.busy_since(now)?, it.shown_status().kind);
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

    /// The status with what this node knows of an encrypted connection.
    fn shown_status(&self) -> ConnectionStatus {
        let kind = match self.encrypted.protocol() {
            None => return self.status(),
            Some(Protocol::Postgres) => ConnectionKind::Postgres,
            Some(_) => ConnectionKind::Mysql,
        };
        let obstacle =
            if self.encrypted.is_unknown() { Obstacle::Unobservable } else { Obstacle::Encrypted };
        ConnectionStatus { kind, obstacle: Some(obstacle), is_busy: false }
    }

    pub(crate) fn set(&self, status: ConnectionStatus) {
        if status.kind != ConnectionKind::Other {
            self.encrypted.forget();
        }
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
        self.changed.notify_one();
    }

    pub(crate) fn coordinate(&self) {
        self.is_coordinated.store(true, SeqCst);
        self.changed.notify_one();
    }

    pub(crate) fn is_coordinated(&self) -> bool {
        self.is_coordinated.load(SeqCst)
    }

    pub(crate) fn order(&self) -> Order {
        Order::from_word(if self.is_coordinated() { self.order.load(SeqCst) } else { 0 })
    }

    pub(crate) fn set_order(&self, order: Order) {
        self.order.store(order.to_word(), SeqCst);
        self.changed.notify_one();
    }

    pub(crate) fn answer(&self) -> Answer {
        Answer::from_word(self.answer.load(SeqCst))
    }

    /// Returns whether it is a new answer, which has to be sent.
    pub(crate) fn set_answer(&self, answer: Answer) -> bool {
        let word = answer.to_word();
        let is_new = self.is_coordinated() && self.answer.swap(word, SeqCst) != word;
        if is_new {
            self.tally.count(answer.stage);
            if answer.stage == Stage::Quit && !self.is_over.swap(true, Relaxed) {
                self.tally.quit.fetch_add(1, Relaxed);
            }
            self.barrier.get().and_then(Weak::upgrade).inspect(|barrier| barrier.hear(answer));
        }
        is_new
    }

    pub(super) fn close(&self) {
        self.encrypted.forget();
        if !self.is_over.swap(true, Relaxed) {
            self.tally.closed.fetch_add(1, Relaxed);
        }
        self.set_answer(Answer::default());
    }

    pub(super) fn join(&self, barrier: &Arc<Barrier>) {
        self.barrier.get_or_init(|| Arc::downgrade(barrier));
    }

    pub(super) fn takes_orders(&self) -> bool {
        !matches!(self.answer().stage, Stage::Unfollowed | Stage::Quit)
    }

    /// Whether an inspection still waits for it.
    pub(super) fn is_being_inspected(&self) -> bool {
        let (order, answer) = (self.order(), self.answer());
        let is_done = answer == order.answer(Stage::Inspected)
            || answer == order.answer(Stage::Probed) && self.status().is_busy;
        order.action == Action::Inspect && self.takes_orders() && !is_done
    }

    /// Whether it takes no orders, and is in the middle of a transfer, a transaction or a command.
    pub(super) fn is_working(&self) -> bool {
        !self.takes_orders()
            && self.encrypted.protocol().is_none()
            && (self.is_mid_work.load(Relaxed) || self.busy_since(Instant::now()).is_some())
    }

    /// Whether it has just begun, in a protocol that does not say when its work is done. It may end by itself.
    pub(super) fn may_be_short_work(&self) -> bool {
        self.opened.is_some_and(|opened| opened.elapsed() < SHORT_WORK)
            && self.answer().stage == Stage::Unfollowed
            && self.is_opaque()
            && self.encrypted.protocol().is_none()
    }

    pub(super) fn as_work(&self, age: Duration) -> Work {
        let detail = locked(&self.state).detail.escape_ascii().to_string();
        Work { kind: self.status().kind, client: self.client, detail, age }
    }

    /// Only a connection whose protocol is not followed is judged by its traffic.
    fn is_opaque(&self) -> bool {
        self.status.load(Relaxed) == 0
    }

    fn busy_since(&self, now: Instant) -> Option<Instant> {
        if self.encrypted.protocol().is_some() {
            return self.encrypted.busy_since();
        }
        let state = locked(&self.state);
        if self.is_opaque() { state.meter.transfer(now) } else { state.busy_since }
    }

    pub(crate) fn is_transfer(&self) -> bool {
        self.is_opaque() && locked(&self.state).meter.transfer(Instant::now()).is_some()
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

    fn load_order(&self) -> u64 {
        self.order().to_word()
    }

    fn store_order(&self, order: u64) {
        self.set_order(Order::from_word(order));
    }

    fn load_answer(&self) -> u64 {
        self.answer().to_word()
    }

    fn store_answer(&self, answer: u64) {
        self.set_answer(Answer::from_word(answer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::requests::RequestLine;

    #[test]
    fn every_status_survives_the_wire_and_is_counted_while_it_lasts() {
        let all = Activities::default();
        let activity = all.connection(None, CancellationToken::new());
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
            drop((
                all.requests.enter(None, RequestLine::default()),
                all.connection(None, CancellationToken::new()),
            ));
        }
        let details: Vec<_> = all.work().into_iter().map(|it| it.detail).collect();
        assert_eq!(details, [r#"GET /a\x1b[2J\"\xff"#, &format!("GET {}", "/".repeat(116))]);
        assert!(locked(&all.connections).len() < 20);
    }
}
