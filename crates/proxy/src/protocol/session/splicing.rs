//! Hands a busy session between two local containers to the kernel, follows it from a copy of its bytes, and takes it
//! back whenever there is something to decide ([why](../../../../../docs/adr/0085-spliced-sessions.md)).

use std::future::pending;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::either::Either;

use super::Connection;
use super::relay::{Follower, Relay};
use crate::protocol::{Backend, ClientIo, Side};
use crate::upstream::splice::{Diversion, Diverting, Splice};

/// How often the copy is read.
const TICK: Duration = Duration::from_millis(100);
/// A session that is silent for so long costs less in the proxy.
const SILENCE: Duration = Duration::from_secs(1);
/// With fewer requests a second, a splice saves little.
const MIN_RATE: u32 = 20;
/// The shortest and the longest time between two attempts.
const PAUSES: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(10)];
/// A splice that has lasted so long was worth its cost.
const WORTHWHILE: Duration = Duration::from_millis(500);
/// For so long an attempt waits for a request with which a splice can begin.
const ATTEMPT: Duration = Duration::from_millis(250);

/// When a session is worth an attempt. Pure.
#[derive(Debug)]
struct Pace {
    since: Instant,
    requests: u64,
    pause: Duration,
}

enum Stage {
    Proxied,
    Diverting(Diverting),
    /// Until then.
    Diverted(Box<dyn Diversion>, Instant),
    /// Since then.
    Spliced(Box<dyn Splice>, Instant),
}

/// The way of one session's bytes to one server.
pub(super) struct Splicing {
    stage: Stage,
    pace: Pace,
}

impl Pace {
    const fn new(now: Instant, requests: u64) -> Self {
        Self { since: now, requests, pause: PAUSES[0] }
    }

    /// Takes how many requests have been sent in all. Each attempt doubles the pause before the next.
    fn is_due(&mut self, now: Instant, requests: u64) -> bool {
        let elapsed = now - self.since;
        if elapsed < self.pause {
            return false;
        }
        let count = u32::try_from(requests - self.requests).unwrap_or(u32::MAX);
        let is_busy = Duration::from_secs(1) * count >= elapsed * MIN_RATE;
        let pause = if is_busy { PAUSES[1].min(2 * self.pause) } else { self.pause };
        *self = Self { since: now, requests, pause };
        is_busy
    }
}

/// The sockets of a session in which this node ends no TLS.
fn sockets<'a>(
    client: &'a mut Side<ClientIo>,
    server: &'a mut Backend,
) -> io::Result<[&'a mut TcpStream; 2]> {
    match (&mut client.io, server.side.io.local_socket()) {
        (Either::Left(client), Some(server)) => Ok([client, server]),
        _ => Err(io::ErrorKind::Unsupported.into()),
    }
}

impl Splicing {
    pub(super) fn new(relay: &Relay) -> Self {
        let pace = Pace::new(Instant::now(), relay.requests_sent());
        Self { stage: Stage::Proxied, pace }
    }

    /// If so, the sockets must not be used.
    pub(super) fn is_spliced(&self) -> bool {
        matches!(self.stage, Stage::Spliced(..))
    }

    /// Whether it waits for a request to [`Self::offer`].
    pub(super) fn is_diverted(&self) -> bool {
        matches!(self.stage, Stage::Diverted(..))
    }

    /// Ends an attempt.
    pub(super) fn give_up(&mut self) {
        self.stage = Stage::Proxied;
    }

    /// Begins an attempt if the session is busy.
    pub(super) fn consider(
        &mut self,
        connection: &mut Connection<'_>,
        server: &mut Backend,
        follower: &dyn Follower,
        relay: &Relay,
    ) {
        if matches!(self.stage, Stage::Proxied)
            && follower.is_transparent()
            && let Ok([near, far]) = sockets(&mut connection.client, server)
            && self.pace.is_due(Instant::now(), relay.requests_sent())
            && let Some(network) = connection.shared.context.connector.network.get()
            && let Some(diverting) = network.divert([near, far])
        {
            self.stage = Stage::Diverting(diverting);
        }
    }

    /// Ends when an attempt is ready for a request, or is over. Cancel safe.
    pub(super) async fn advance(&mut self) {
        self.stage = match &mut self.stage {
            Stage::Diverting(diverting) => match diverting.await {
                Ok(diversion) => Stage::Diverted(diversion, Instant::now() + ATTEMPT),
                Err(error) => {
                    tracing::debug!(%error, "cannot splice a session");
                    Stage::Proxied
                }
            },
            Stage::Diverted(_, deadline) => {
                Box::pin(sleep_until(*deadline)).await;
                Stage::Proxied
            }
            Stage::Proxied | Stage::Spliced(..) => pending().await,
        };
    }

    /// Tries to begin the splice with the request that the relay has held.
    pub(super) fn offer(
        &mut self,
        Connection { client, service, .. }: &mut Connection<'_>,
        server: &mut Backend,
        follower: &dyn Follower,
    ) -> io::Result<()> {
        let stage = std::mem::replace(&mut self.stage, Stage::Proxied);
        let Stage::Diverted(diversion, deadline) = stage else { return Ok(()) };
        if !follower.is_transparent() {
            return Ok(());
        }
        let request = std::mem::take(&mut client.read);
        self.stage = match diversion.splice(sockets(client, server)?, &request)? {
            Ok(splice) => {
                service.sessions.spliced.fetch_add(1, Relaxed);
                tracing::debug!(service = %service.label(), "spliced a session");
                Stage::Spliced(splice, Instant::now())
            }
            Err(diversion) => {
                client.read = request;
                Stage::Diverted(diversion, deadline)
            }
        };
        Ok(())
    }

    /// Waits a moment, and shows the follower what the kernel has carried. Returns whether the splice can go on.
    pub(super) async fn follow(
        &mut self,
        server: &mut Backend,
        follower: &mut dyn Follower,
        relay: &mut Relay,
    ) -> bool {
        let Stage::Spliced(splice, _) = &self.stage else { return false };
        tokio::select! {
            biased;
            () = splice.interrupted() => return false,
            () = server.slot.activity.changed.notified() => {}
            () = sleep(TICK) => {}
        }
        relay.catch_up(follower, splice.read());
        !relay.is_lost() && follower.is_transparent() && relay.silence() < SILENCE
    }

    /// Ends the splice. The follower then knows all that either end has got.
    pub(super) fn take_back(
        &mut self,
        client: &mut Side<ClientIo>,
        server: &mut Backend,
        follower: &mut dyn Follower,
        relay: &mut Relay,
    ) -> io::Result<()> {
        let stage = std::mem::replace(&mut self.stage, Stage::Proxied);
        let Stage::Spliced(splice, began) = stage else { return Ok(()) };
        relay.catch_up(follower, splice.take_back(sockets(client, server)?)?);
        if began.elapsed() >= WORTHWHILE {
            self.pace = Pace::new(Instant::now(), relay.requests_sent());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_session_is_tried_and_ever_less_often() {
        let attempts = |rate: u64| {
            let began = Instant::now();
            let mut pace = Pace::new(began, 0);
            let quarters = (1..=160).filter(|quarter| {
                pace.is_due(began + Duration::from_millis(250 * quarter), rate * quarter / 4)
            });
            Vec::from_iter(quarters)
        };
        assert_eq!(attempts(16), [0; 0]);
        assert_eq!(attempts(20), [1, 3, 7, 14, 27, 53, 93, 133]);
    }
}
