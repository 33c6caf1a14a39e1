//! Finds out from its clients' own requests whether a server that has just opened its port is still loading.
//!
//! One request goes first. If it gets 503 and may be [sent again](crate::codec::http_start), it is held, and the held
//! requests take turns until one gets another answer. Then all go. Nothing here sends a request of its own.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use flocker_base::sync::locked;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{MutexGuard, Notify};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::codec::http_start::{Kind, MAX_REPLY_BYTES, Reply, expect_continue};
use crate::io::peek;
use crate::upstream::source::Connector;

mod stream;

pub(crate) use stream::WatchedStream;

/// A server that has answered 503 is waited for so many times longer, because loading keeps it busy.
const BUSY_FACTOR: u32 = 4;
/// The shortest and the longest pause between two attempts.
const PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(200)];
/// A server has loaded after so many answers without a 503. One is too few: some paths may work from the start.
const ENOUGH_ANSWERS: u8 = 8;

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
    /// How long other requests, and a body, wait for an answer.
    patience: Duration,
    state: Mutex<State>,
    turn: tokio::sync::Mutex<()>,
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
    ignores_expect: bool,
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
            released: Notify::new(),
            repeatable: Arc::default(),
        });
        let mut all = locked(&self.0);
        all.retain(|_, other| other.upgrade().is_some_and(|other| other.has_time()));
        all.insert(address, Arc::downgrade(&port));
        LoadingWatch(port)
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

    fn note_refusal(&self) {
        let mut state = locked(&self.state);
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

    /// Waits until it is a request's turn. `None` if all may go. One that cannot be sent again lets the others try.
    async fn await_turn(&self, is_repeatable: bool) -> Option<Turn<'_>> {
        let own = async {
            loop {
                let turn = self.turn.lock().await;
                if !self.is_loading() {
                    return turn;
                }
                sleep((self.opened.elapsed() / 100).clamp(PAUSES[0], PAUSES[1])).await;
                if is_repeatable || Arc::strong_count(&self.repeatable) == 1 {
                    return turn;
                }
            }
        };
        tokio::select! {
            biased;
            () = self.released.notified() => None,
            () = sleep_until(self.deadline) => None,
            turn = own => Some(turn),
        }
    }

    /// Looks at the response, and leaves it unread. `None` if there is none, or the server waits for the body.
    async fn reply(
        &self,
        server: &TcpStream,
        kind: Kind,
        turn: &mut Option<Turn<'_>>,
    ) -> Option<Reply> {
        let mut bytes = vec![0; MAX_REPLY_BYTES];
        let mut reply = pin!(peek::until(server, &mut bytes, |it| Ok(Reply::of(it))));
        let patience = self.patience * if self.state().has_refused { BUSY_FACTOR } else { 1 };
        if let Ok(reply) = timeout(patience, &mut reply).await {
            return reply.ok();
        }
        locked(&self.state).ignores_expect |= kind.has_body();
        self.note_answer(turn.take());
        if kind.has_body() {
            return None;
        }
        timeout_at(self.deadline, reply).await.ok()?.ok()
    }
}

impl Target {
    /// Sends a request's head until the server takes it, or its 503 is for the client. Returns the connection on
    /// which the body is to be written, and the response to be read.
    async fn deliver(
        self,
        head: Vec<u8>,
        mut kind: Kind,
        unused: TcpStream,
    ) -> io::Result<TcpStream> {
        let port = &*self.port;
        let repeatable = kind.may_repeat(true).then(|| Arc::clone(&port.repeatable));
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
            if kind == Kind::Body && port.state().ignores_expect {
                kind = Kind::Opaque;
            }
            let expecting = (kind == Kind::Body).then(|| expect_continue(&head));
            server.write_all(expecting.as_ref().unwrap_or(&head)).await?;
            if kind == Kind::Opaque {
                port.note_unread(turn);
                return Ok(server);
            }
            let reply = port.reply(&server, kind, &mut turn).await;
            match reply {
                Some(Reply::Unavailable { declines_body }) => {
                    port.note_refusal();
                    must_wait = true;
                    if kind.may_repeat(declines_body) && port.has_time() {
                        continue;
                    }
                }
                Some(Reply::ExpectationFailed) if kind == Kind::Body => {
                    locked(&port.state).ignores_expect = true;
                    continue;
                }
                Some(Reply::Continue(length)) if kind == Kind::Body => {
                    port.note_answer(turn);
                    server.read_exact(&mut vec![0; length]).await?;
                }
                Some(_) => port.note_answer(turn),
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
