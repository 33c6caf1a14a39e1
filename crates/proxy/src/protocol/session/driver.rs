//! Runs one session: relays it, reports what it does, and carries out its master's orders.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::OptionFuture;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::either::Either;

use super::carry::Departure;
use super::probe::Probing;
use super::progress::Progress;
use super::relay::{Event, Mode, Phase, Relay};
use super::splicing::Splicing;
use super::{Connection, Resume, Saved, history_of, is_obstacle, obstacle, retry_pause};
use crate::http::connection::serve_one;
use crate::io::rewind::Rewind;
use crate::protocol::{Backend, socket_of};
use crate::service::activity::{ConnectionKind, ConnectionStatus, Obstacle};
use crate::service::orders::{Action, Answer, Order};
use crate::tunnel::{Kind, until_cut};

/// A client that closes its side during a hold this long has given up. Earlier, it may still wait for a reply.
pub(super) const LONG_HOLD: Duration = Duration::from_millis(500);
/// Time for a client to take the message that ends its session.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(100);
/// For so long an obstacle that the server reported is believed, although the client has gone on.
const OBSTACLE_LIFETIME: Duration = Duration::from_secs(60);

/// What the driver knows of a session on its current server.
#[derive(Default)]
struct Attachment {
    progress: Progress,
    probing: Option<Probing>,
    login_obstacle: Option<Option<Obstacle>>,
    read_at: Option<Instant>,
    /// Since when the client's requests have been held.
    held_since: Option<Instant>,
}

/// Why a session leaves its server.
enum Exit {
    /// The connection is cut, or its client has given up.
    Closed,
    Unfollowed,
    /// Its next request is a long poll that a move may hold.
    Poll,
    /// Its next request is for a host with a route.
    Rerouted,
    Suspended(Departure),
    Ended(io::Error),
}

/// A connection that takes no orders leaves as soon as its service is drained.
fn order_of(server: &Backend, session: &mut dyn Resume) -> Order {
    if server.slot.activity.is_coordinated() && !session.follower().is_stream() {
        let order = server.slot.activity.order();
        // It has nothing to lose, and its server may close an idle connection while a request is held.
        let leaves_now = order.action == Action::Pause && session.is_stateless();
        return if leaves_now { order.then(Action::Suspend) } else { order };
    }
    let action = if server.slot.asked.is_cancelled() { Action::Suspend } else { Action::Run };
    Order { round: 0, action }
}

impl Attachment {
    fn status(
        &self,
        server: &Backend,
        session: &mut dyn Resume,
        relay: &Relay,
    ) -> ConnectionStatus {
        let is_pinned = session.is_pinned()
            || self.progress.obstacle.is_some()
            || session.listens() && !server.slot.activity.is_coordinated()
            || matches!(session.follower().phase(), Phase::Unless(..));
        let obstacle = (history_of(server).is_none().then_some(Obstacle::Disabled))
            .or(self.login_obstacle.flatten())
            .or(self.progress.finding)
            .or(is_pinned.then_some(Obstacle::State));
        let kind = session.kind();
        // Redis commands are short. A client that pipelines them may be never idle until a drain holds it.
        let is_busy = relay.is_busy() && kind != ConnectionKind::Redis || session.has_work();
        ConnectionStatus { kind, obstacle, is_busy }
    }

    /// Tells the service's node what has changed.
    fn report(&self, server: &Backend, session: &mut dyn Resume, relay: &mut Relay) {
        let (activity, status) = (&server.slot.activity, self.status(server, session, relay));
        if status != activity.status() {
            activity.describe(session.detail());
            activity.set(status);
            relay.flush_to_server();
        }
        let answer = self.progress.answer(self.probing.is_some());
        if activity.set_answer(if session.follower().is_stream() {
            Answer::default()
        } else {
            answer
        }) {
            relay.flush_to_server();
        }
    }
}

impl Connection<'_> {
    /// Whether the client has closed its side, even behind bytes that were not read yet.
    pub(super) fn has_client_left(&self) -> bool {
        let mut socket = [PollFd::new(socket_of(&self.client.io), PollFlags::RDHUP)];
        poll(&mut socket, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    }

    /// Relays a session whose client logged in at `began`, through any number of moves.
    pub(super) async fn run(
        mut self,
        mut server: Backend,
        session: &mut dyn Resume,
        began: Instant,
    ) {
        let mut relay =
            Relay::new((!session.is_stateless()).then_some(began), self.shared.config.tunnel_idle);
        let (reason, absent_from) = loop {
            server.slot.wait_for();
            let (cut, route) = (server.slot.cut.clone(), Arc::clone(&server.route));
            let (shutdown, mut exit) = (self.shutdown, Exit::Closed);
            let attached = async {
                exit = self.attached(&mut server, session, &mut relay).await?;
                Ok(())
            };
            until_cut(attached, &cut, &route, shutdown).await;
            let mut departure = match exit {
                Exit::Closed => return,
                Exit::Unfollowed => return self.unfollow(server, session, &relay).await,
                Exit::Ended(reason) => {
                    self.end(session, &reason).await;
                    return;
                }
                Exit::Rerouted => {
                    drop(server);
                    return Box::pin(self.reroute()).await;
                }
                Exit::Poll => Departure::default(),
                Exit::Suspended(departure) => departure,
            };
            drop(server);
            match Box::pin(self.resume(session, &mut relay, &mut departure)).await {
                Ok(next) => server = next,
                Err(reason) => break (reason, departure.returning),
            }
        };
        if !session.is_stateless() && !self.has_client_left() {
            self.service.sessions.lost.fetch_add(1, Relaxed);
        }
        self.end(session, &reason).await;
        if let Some(round) = absent_from {
            Box::pin(self.excuse(round)).await;
        }
    }

    /// Relays a session until it leaves this server.
    async fn attached(
        &mut self,
        server: &mut Backend,
        session: &mut dyn Resume,
        relay: &mut Relay,
    ) -> io::Result<Exit> {
        let mut state = Attachment::default();
        let mut splicing = Splicing::new(relay);
        loop {
            self.take_order(server, session, relay, &mut state);
            if state.progress.is_dismissed() {
                let left = Box::pin(self.suspend(server, session, relay, &state.progress)).await;
                return Ok(left.map_or_else(Exit::Ended, Exit::Suspended));
            }
            let mode = state.progress.mode();
            if mode != Mode::Open {
                state.held_since.get_or_insert_with(Instant::now);
            } else if state.held_since.take().is_some_and(|since| since.elapsed() >= LONG_HOLD)
                && !session.is_stateless()
                && self.has_client_left()
            {
                return Ok(Exit::Closed);
            }
            state.report(server, session, relay);
            let may_splice = mode == Mode::Open && state.probing.is_none();
            if splicing.is_spliced() {
                if !may_splice || !splicing.follow(server, session.follower(), relay).await {
                    splicing.take_back(&mut self.client, server, session.follower(), relay)?;
                }
                if relay.is_lost() {
                    return Ok(Exit::Unfollowed);
                }
                continue;
            }
            if !may_splice {
                splicing.give_up();
            }
            relay.offer_requests(splicing.is_diverted());
            let event = tokio::select! {
                biased;
                event = relay.run(&mut self.client, server, session.follower(), mode) => event?,
                Some(finding) = OptionFuture::from(state.probing.as_mut()) => {
                    (state.progress.finding, state.probing) = (finding, None);
                    continue;
                }
                () = splicing.advance() => continue,
            };
            match event {
                Event::Unfollowed => return Ok(Exit::Unfollowed),
                Event::End(reason) => {
                    self.service.sessions.lost.fetch_add((!session.is_stateless()).into(), Relaxed);
                    return Ok(Exit::Ended(obstacle(reason)));
                }
                Event::Stuck(reason) => state.progress.stuck(reason),
                // Not earlier: it may open a secret, and many sessions are over by now.
                Event::Report => {
                    _ = state.login_obstacle.get_or_insert_with(|| session.login_obstacle());
                    splicing.consider(self, server, session.follower(), relay);
                }
                Event::Request => splicing.offer(self, server, session.follower())?,
                Event::AwaitServer if session.is_rerouted() => return Ok(Exit::Rerouted),
                Event::AwaitServer if session.poll().is_some() => return Ok(Exit::Poll),
                Event::AwaitServer => {
                    state.held_since.get_or_insert_with(Instant::now);
                    Box::pin(self.await_server(server, session)).await?;
                }
                Event::Idle if state.progress.needs_read(relay.requests_sent()) => {
                    Box::pin(self.read_state(server, session, relay, &mut state)).await?;
                }
                Event::Idle => {}
            }
        }
    }

    /// Notes the master's current order, and starts what a new one needs.
    fn take_order(
        &self,
        server: &Backend,
        session: &mut dyn Resume,
        relay: &Relay,
        state: &mut Attachment,
    ) {
        let (order, progress) = (order_of(server, session), &mut state.progress);
        if progress.follow(order) {
            session.follower().begin_round();
            let login_obstacle = *state.login_obstacle.insert(session.login_obstacle());
            let may_resume = history_of(server).is_some() && login_obstacle.is_none();
            if order.action == Action::Inspect {
                let probe = session.probe().filter(|_| may_resume);
                state.probing = probe.map(|it| self.probing(it, order.round, session.account()));
                let is_quiet = relay.is_quiet() && !session.follower().is_busy();
                progress.is_read_due = session.is_inspectable(is_quiet);
            } else {
                // A probe would wait at the gate.
                state.probing = None;
                progress.finding =
                    self.service.sessions.finding(session.account()).or(progress.finding);
            }
        }
        if progress.is_draining() && session.follower().is_stream() {
            session.follower().end_stream();
        }
        progress.is_read_due |= session.wants_inspection();
        if state.read_at.is_none_or(|at| at.elapsed() >= OBSTACLE_LIFETIME) {
            progress.forget_outdated(relay.requests_sent());
        }
    }

    /// It takes as long as the server does: a slow one makes the move wait.
    async fn read_state(
        &mut self,
        server: &mut Backend,
        session: &mut dyn Resume,
        relay: &Relay,
        state: &mut Attachment,
    ) -> io::Result<()> {
        let requests = Some(relay.requests_sent());
        if history_of(server).is_none() {
            state.progress.read(requests, None);
            return Ok(());
        }
        match session.save(server, &mut self.client).await {
            Ok(Saved::Done) => state.progress.read(requests, None),
            Ok(Saved::NotYet) => state.progress.read(None, None),
            Err(error) if is_obstacle(&error) => {
                state.progress.read(requests, Some(error.to_string()));
            }
            Err(error) => return Err(error),
        }
        state.read_at = Some(Instant::now());
        Ok(())
    }

    /// Waits until a server that is loading its data accepts commands, at most as long as a request is held.
    pub(super) async fn await_server(
        &self,
        server: &mut Backend,
        session: &mut dyn Resume,
    ) -> io::Result<()> {
        let (began, config) = (Instant::now(), &self.shared.config);
        while !timeout(config.response_timeout, session.is_ready(server)).await??
            && began.elapsed() < config.max_hold
        {
            sleep(retry_pause(began)).await;
        }
        Ok(())
    }

    /// Routes each further request on its own.
    async fn reroute(self) {
        if let Either::Left(client) = self.client.io {
            let client = Rewind::new(self.client.read.freeze(), client);
            serve_one(self.shared, self.origin, client, self.shutdown).await;
        }
    }

    async fn unfollow(self, mut server: Backend, session: &mut dyn Resume, relay: &Relay) {
        let (activity, follower) = (&server.slot.activity, session.follower());
        let has_left = relay.has_client_quit(follower) || follower.is_logout(&self.client.read);
        activity.describe(&[]);
        activity.set(ConnectionStatus::default());
        activity.set_answer(if has_left { Answer::QUIT } else { Answer::default() });
        if follower.is_websocket() {
            server.kind = Kind::WebSocket;
        }
        // The answer has to arrive before the server closes the connection.
        if server.side.io.flush().await.is_ok() {
            self.tunnel(server).await;
        }
    }

    /// Closes the client's connection.
    async fn end(&mut self, session: &mut dyn Resume, reason: &io::Error) {
        tracing::debug!(%reason, "session ended");
        if !session.is_stateless()
            && !self.has_client_left()
            && let Some(held_back) = self.shared.log_limit.allow(self.shared.context.clock.boot())
        {
            let (service, from) = (self.service.label(), self.origin.shown());
            tracing::info!(%service, from, held_back, %reason, "cannot resume a database session");
        }
        let farewell = session.farewell();
        let said = async {
            self.client.say(&farewell).await?;
            self.client.io.shutdown().await
        };
        drop(timeout(FAREWELL_TIMEOUT, said).await);
    }
}
