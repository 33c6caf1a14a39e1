//! Finds out from its clients' own requests whether a server that has just opened its port is still loading.
//!
//! One request goes first, if possible one that may be [sent again](crate::codec::http_start). If it gets 503, such
//! requests take turns until one gets another answer. Then all go. Nothing here sends a request of its own.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use flocker_base::sync::locked;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::{MutexGuard, Notify};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::codec::http_start::Kind;
use crate::io::peek;
use crate::upstream::source::Connector;

mod stream;

pub(crate) use stream::WatchedStream;

/// A server that has answered 503 is waited for so many times longer, because loading keeps it busy.
const BUSY_FACTOR: u32 = 4;
/// A request that cannot be sent again waits for this fraction of the patience, in case one arrives that can.
const HEAD_START_DIVISOR: u32 = 10;
/// The shortest and the longest pause between two attempts.
const PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(200)];
/// A server has loaded after so many answers without a 503. One is too few: some paths may work from the start.
const ENOUGH_ANSWERS: u8 = 8;
/// The length of `HTTP/1.1 503`.
const STATUS_BYTES: usize = 12;

/// The ports that are watched.
#[derive(Debug, Default)]
pub(crate) struct LoadingPorts(Mutex<HashMap<SocketAddr, Weak<Port>>>);

/// A port is watched for signs of loading until this is dropped, or its time is over.
#[derive(Debug)]
pub struct LoadingWatch(Arc<Port>);

#[derive(Debug)]
pub(super) struct Port {
    opened: Instant,
    deadline: Instant,
    /// How long other requests wait for an answer.
    patience: Duration,
    state: Mutex<State>,
    turn: tokio::sync::Mutex<()>,
    /// Of the requests that cannot be sent again, only the one with this lock competes for the turn.
    queue: tokio::sync::Mutex<()>,
    /// The request whose turn it was has had another answer than 503.
    released: Notify,
    /// Each request that could be sent again has a clone.
    repeatable: Arc<()>,
}

type Turn<'a> = MutexGuard<'a, ()>;

#[derive(Clone, Copy, Debug, Default)]
struct State {
    /// The answers since the last 503.
    answers: u8,
    has_answered: bool,
    has_refused: bool,
    /// A 503 has reached a client. Until this time, no other request that cannot be sent again is tried.
    spared_until: Option<Instant>,
    /// The instance is gone, and another may have its address.
    is_gone: bool,
}

/// What it takes to connect to a watched port again.
pub(super) struct Target {
    pub(super) port: Arc<Port>,
    pub(super) address: SocketAddr,
    pub(super) client: Option<IpAddr>,
    pub(super) connector: Connector,
    pub(super) connect_timeout: Duration,
}

impl LoadingPorts {
    pub(crate) fn watch(
        &self,
        address: SocketAddr,
        patience: Duration,
        limit: Duration,
    ) -> LoadingWatch {
        let opened = Instant::now();
        let port = Arc::new(Port {
            opened,
            deadline: opened + limit,
            patience,
            state: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            queue: tokio::sync::Mutex::default(),
            released: Notify::new(),
            repeatable: Arc::default(),
        });
        let mut all = locked(&self.0);
        all.retain(|_, other| other.upgrade().is_some_and(|other| other.has_time()));
        all.insert(address, Arc::downgrade(&port));
        LoadingWatch(port)
    }

    /// Whether requests to these hosts are held because of a 503. `None` while a first answer is awaited.
    pub(crate) fn holds(&self, hosts: &[IpAddr]) -> Option<bool> {
        let busy: Vec<State> = locked(&self.0)
            .iter()
            .filter(|(address, _)| hosts.contains(&address.ip()))
            .filter_map(|(_, port)| port.upgrade())
            .filter(|port| port.turn.try_lock().is_err() || port.queue.try_lock().is_err())
            .map(|port| port.state())
            .collect();
        let has_refused = busy.iter().any(|state| state.has_refused);
        (has_refused || busy.is_empty()).then_some(has_refused)
    }

    /// The port at this address, if its server may still be loading.
    pub(super) fn find(&self, address: SocketAddr) -> Option<Arc<Port>> {
        let port = locked(&self.0).get(&address)?.upgrade()?;
        let state = port.state();
        (port.has_time() && state.answers < ENOUGH_ANSWERS && !state.is_gone).then_some(port)
    }
}

impl LoadingWatch {
    /// Whether the server's last answer was 503, and requests are still held for that.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.0.is_loading()
    }
}

impl Drop for LoadingWatch {
    fn drop(&mut self) {
        locked(&self.0.state).is_gone = true;
    }
}

impl Port {
    fn state(&self) -> State {
        *locked(&self.state)
    }

    fn has_time(&self) -> bool {
        Instant::now() < self.deadline
    }

    fn is_loading(&self) -> bool {
        let state = self.state();
        state.has_refused && state.answers == 0 && self.has_time()
    }

    /// The pause after a lost request grows with the load time, so that few are lost however many wait.
    fn note_refusal(&self, is_lost: bool) {
        let mut state = locked(&self.state);
        if is_lost {
            state.spared_until = Some(Instant::now() + (self.opened.elapsed() / 2).max(PAUSES[1]));
        }
        state.has_refused = true;
        state.answers = 0;
    }

    fn note_answer(&self, turn: Option<Turn<'_>>) {
        let mut state = locked(&self.state);
        state.has_answered = true;
        state.answers = state.answers.saturating_add(1);
        drop(state);
        if let Some(_held) = turn {
            self.released.notify_waiters();
        }
    }

    /// An answer that nobody reads counts too, so that the watch ends, but not against a 503.
    fn note_unread(&self, turn: Option<Turn<'_>>) {
        if !self.is_loading() {
            self.note_answer(turn);
        }
    }

    async fn turn_to_repeat(&self) -> Turn<'_> {
        let turn = self.turn.lock().await;
        if self.is_loading() {
            sleep((self.opened.elapsed() / 100).clamp(PAUSES[0], PAUSES[1])).await;
        }
        turn
    }

    /// A request that cannot be sent again is tried only if no other can be.
    async fn only_turn(&self) -> Turn<'_> {
        if !self.state().has_refused {
            sleep(self.patience / HEAD_START_DIVISOR).await;
        }
        let _first = self.queue.lock().await;
        loop {
            let turn = self.turn.lock().await;
            let state = self.state();
            let is_spared = state.spared_until.is_some_and(|until| Instant::now() < until);
            if state.has_answered || (Arc::strong_count(&self.repeatable) == 1 && !is_spared) {
                return turn;
            }
            drop(turn);
            sleep(PAUSES[0]).await;
        }
    }

    /// Waits until it is a request's turn. `None` if all may go.
    async fn await_turn(&self, is_repeatable: bool) -> Option<Turn<'_>> {
        tokio::select! {
            biased;
            () = self.released.notified() => None,
            () = sleep_until(self.deadline) => None,
            turn = self.turn_to_repeat(), if is_repeatable => Some(turn),
            turn = self.only_turn(), if !is_repeatable => Some(turn),
        }
    }

    /// Whether the response is a 503. It is left unread. `None` if none comes.
    async fn is_refused(&self, server: &TcpStream, turn: &mut Option<Turn<'_>>) -> Option<bool> {
        let mut line = [0; STATUS_BYTES];
        let mut status = pin!(peek::until(server, &mut line, |it| {
            Ok((it.len() == STATUS_BYTES)
                .then(|| it.starts_with(b"HTTP/1.") && it.ends_with(b" 503")))
        }));
        let patience = self.patience * if self.state().has_refused { BUSY_FACTOR } else { 1 };
        if let Ok(is_refused) = timeout(patience, &mut status).await {
            return is_refused.ok();
        }
        self.note_answer(turn.take());
        timeout_at(self.deadline, status).await.ok()?.ok()
    }
}

impl Target {
    /// Sends a request until the server takes it, or its 503 is for the client. Returns the connection on which a
    /// body that was not kept is to be written, and the response to be read.
    async fn deliver(
        self,
        request: Vec<u8>,
        kind: Kind,
        unused: TcpStream,
    ) -> io::Result<TcpStream> {
        let port = &*self.port;
        let repeatable = (kind == Kind::Idempotent).then(|| Arc::clone(&port.repeatable));
        let mut unused = Some(unused);
        let mut must_wait = !port.state().has_answered;
        loop {
            let mut turn = None;
            if must_wait {
                // During a long wait, an unused connection would occupy one of the server's workers, or expire.
                unused.take_if(|_| port.state().has_refused);
                turn = port.await_turn(repeatable.is_some()).await;
                unused.take_if(|_| port.state().has_refused);
            }
            let mut server = match unused.take() {
                Some(server) => server,
                None => self.connect().await?,
            };
            server.write_all(&request).await?;
            if kind == Kind::Opaque {
                port.note_unread(turn);
                return Ok(server);
            }
            let is_refused = port.is_refused(&server, &mut turn).await;
            match is_refused {
                Some(true) => {
                    port.note_refusal(repeatable.is_none());
                    must_wait = true;
                    if repeatable.is_some() && port.has_time() {
                        continue;
                    }
                }
                Some(false) => port.note_answer(turn),
                None => {}
            }
            return Ok(server);
        }
    }

    async fn connect(&self) -> io::Result<TcpStream> {
        if self.port.state().is_gone {
            return Err(io::Error::other("the instance has ended while it was loading"));
        }
        let connecting = self.connector.tcp(self.client, self.address);
        let server = timeout(self.connect_timeout, connecting).await??;
        server.set_nodelay(true)?;
        Ok(server)
    }
}
