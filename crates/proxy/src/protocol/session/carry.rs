//! Takes a paused session from a server that is being drained to the next one.

use std::io;
use std::time::Duration;

use hyper::StatusCode;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep, timeout};

use super::progress::Progress;
use super::relay::{Event, Mode, Relay};
use super::{Connection, Resume, history_of, obstacle, retry_pause};
use crate::protocol::{Backend, socket_of};
use crate::service::activity::Obstacle;
use crate::service::orders::{Action, Answer, Stage};
use crate::tunnel::Kind;
use crate::tunnel::resumable::Resumable;

/// A session whose client is silent resumes after this, so that idle pools do not delay busy clients.
const RESUME_AFTER: Duration = Duration::from_secs(1);
/// Time for the service's node to take a last answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// What a session takes from the server that it has left.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Departure {
    /// None if the server was not drained.
    history: Option<u64>,
    /// The round of the barrier that still waits for it.
    pub(super) returning: Option<u32>,
    /// It was announced as suspended, but its last replies did not arrive.
    is_broken: bool,
}

/// Why a paused session cannot be carried, as far as that is known without asking its server again.
fn known_obstacle(server: &Backend, session: &dyn Resume, progress: &Progress) -> Option<String> {
    let reason = match session.login_obstacle().or(progress.finding) {
        _ if history_of(server).is_none() => "session resumption is disabled for the service",
        _ if progress.order.action == Action::End => "the volume's data is being replaced",
        _ if session.listens() && !server.slot.activity.is_coordinated() => {
            "it waits for messages, and the service's node runs an older release"
        }
        Some(Obstacle::Password) => "no password is known for its user",
        Some(Obstacle::Refused) => "the server refuses the known password of its user",
        Some(Obstacle::Login) => "the authentication method is not supported",
        Some(Obstacle::Volatile) => "the server may not keep all of its data when it restarts",
        Some(_) => "it has state that cannot be restored",
        None => return progress.obstacle.clone(),
    };
    Some(reason.to_owned())
}

/// Gives the service's node a last answer, and waits until it has closed the connection.
async fn part(mut server: Backend, answer: Answer) {
    server.slot.activity.set_answer(answer);
    let closed = async {
        server.side.io.flush().await?;
        server.side.io.shutdown().await?;
        while server.side.more().await.is_ok() {}
        io::Result::Ok(())
    };
    drop(timeout(ANSWER_TIMEOUT, closed).await);
}

impl Connection<'_> {
    /// Leaves the server. The client gets all that it has sent, even if the session ends.
    pub(super) async fn suspend(
        &mut self,
        server: &mut Backend,
        session: &mut dyn Resume,
        relay: &mut Relay,
        progress: &Progress,
    ) -> io::Result<Departure> {
        if !session.follower().is_stream() {
            self.settle(server, session, relay).await?;
        }
        let order = progress.order;
        let returns_first = match known_obstacle(server, session, progress) {
            // Any instance of a stateless service can take the next request.
            _ if session.is_stateless() && self.service.is_shared() => Ok(false),
            Some(reason) => Err(obstacle(reason)),
            None => session.leave(server, order.round).await,
        };
        self.service.sessions.forget_findings();
        if let Ok(returns_first) = returns_first {
            let stage = match returns_first {
                true => Stage::Returning,
                false if session.is_stateless() => Stage::Running,
                false => Stage::Suspended,
            };
            server.slot.activity.set_answer(order.answer(stage));
            self.announce_suspension(server).await;
        }
        let logged_out = async {
            session.log_out(server, &mut self.client).await?;
            if session.follower().awaits_reply() {
                self.settle(server, session, relay).await?;
            }
            io::Result::Ok(())
        };
        let is_broken = logged_out.await.is_err();
        let returning = returns_first?.then_some(order.round);
        Ok(Departure { history: history_of(server), returning, is_broken })
    }

    /// Has the drain count the connection as carried.
    pub(super) async fn announce_suspension(&mut self, server: &mut Backend) {
        match &server.kind {
            Kind::Resumable(Resumable { suspended: Some(suspended), .. }) => {
                suspended.cancel();
                drop(timeout(ANSWER_TIMEOUT, server.side.io.flush()).await);
            }
            _ => self.service.sessions.count_carried(),
        }
    }

    /// Relays replies until none is on its way, or the server has closed the connection of a blocked command.
    async fn settle(
        &mut self,
        server: &mut Backend,
        session: &mut dyn Resume,
        relay: &mut Relay,
    ) -> io::Result<()> {
        loop {
            match relay.run(&mut self.client, server, session.follower(), Mode::Settling).await? {
                Event::Idle => return Ok(()),
                Event::Report => {}
                Event::Unfollowed
                    if relay.take_server_close(server) && session.follower().expects_close() =>
                {
                    return Ok(());
                }
                Event::End(reason) => return Err(obstacle(reason)),
                _ => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }
    }

    /// Connects a session to the service again. One with state needs a server with the same history.
    pub(super) async fn resume(
        &mut self,
        session: &mut dyn Resume,
        relay: &mut Relay,
        departure: &mut Departure,
    ) -> io::Result<Backend> {
        if departure.is_broken {
            return Err(obstacle("its connection to the old server failed"));
        }
        if self.client.read.is_empty() && departure.returning.is_none() {
            tokio::select! {
                more = self.client.more() => more?,
                () = sleep(RESUME_AFTER), if !session.is_stateless() => {}
                () = sleep(self.shared.config.idle_timeout) => return Err(io::ErrorKind::TimedOut.into()),
                () = self.shutdown.cancelled() => return Err(obstacle("this node is shutting down")),
            }
        }
        let (shutdown, limit, mut first_attempt) =
            (self.shutdown, self.shared.config.max_hold, None);
        loop {
            // The new server waits for a returning session even if its client has gone.
            let client = departure.returning.is_none().then(|| socket_of(&self.client.io));
            match self.dialer().dial(client, session.poll(), departure.returning).await? {
                Ok(server) => {
                    let entered = timeout(limit, self.enter(server, session, relay, departure));
                    let entered = shutdown.run_until_cancelled(entered).await;
                    let entered = entered.ok_or_else(|| obstacle("this node is shutting down"))?;
                    if let Some(server) = entered?? {
                        return Ok(server);
                    }
                }
                // The new server may not listen on this port yet.
                Err(refusal) if refusal.status == StatusCode::BAD_GATEWAY => {}
                Err(refusal) => {
                    departure.returning = None;
                    return Err(obstacle(refusal.text));
                }
            }
            let began = *first_attempt.get_or_insert_with(Instant::now);
            if began.elapsed() >= limit {
                return Err(obstacle("the new server did not accept a login in time"));
            }
            sleep(retry_pause(began)).await;
        }
    }

    /// Restores the session on a new server. `None` if that is still starting.
    async fn enter(
        &mut self,
        server: Backend,
        session: &mut dyn Resume,
        relay: &mut Relay,
        departure: &mut Departure,
    ) -> io::Result<Option<Backend>> {
        let (order, cut) = (server.slot.activity.order(), server.slot.cut.clone());
        let is_awaited = order.action == Action::Gather;
        if history_of(&server) != departure.history && !session.is_stateless() {
            return Err(obstacle("the volume has failed over, or its data went back"));
        }
        if session.listens() && !is_awaited {
            return Err(obstacle("it may have missed a message on the new server"));
        }
        let Some(mut server) = session.restore(server, &mut self.client).await? else {
            return Ok(None);
        };
        if is_awaited && session.has_lost_data() {
            departure.returning = None;
            part(server, order.answer(Stage::DataLost)).await;
            return Err(obstacle("the new server lacks data that the old one had"));
        }
        if session.is_stateless() {
            return Ok(Some(server));
        }
        self.check_client()?;
        session.reissue(&mut server).await?;
        if session.follower().expects_own_reply() {
            self.settle(&mut server, session, relay).await?;
        }
        if is_awaited {
            server.slot.activity.set_answer(order.answer(Stage::Restored));
            server.side.io.flush().await?;
            departure.returning = None;
            while server.slot.activity.order() == order && !cut.is_cancelled() {
                let held =
                    relay.run(&mut self.client, &mut server, session.follower(), Mode::Paused);
                if !matches!(cut.run_until_cancelled(held).await, None | Some(Ok(Event::Report))) {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
        }
        if cut.is_cancelled() {
            return Err(obstacle("it may have missed a message or data on the new server"));
        }
        self.check_client().map(|()| Some(server))
    }

    /// A client that has given up may have sent its request again on another connection.
    fn check_client(&self) -> io::Result<()> {
        if self.has_client_left() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }

    /// Tells the new server's node not to wait for a session that has ended.
    pub(super) async fn excuse(&self, round: u32) {
        if let Ok(Ok(server)) = self.dialer().dial(None, None, Some(round)).await {
            part(server, Answer { round, stage: Stage::Restored }).await;
        }
    }
}
