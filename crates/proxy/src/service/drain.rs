//! The master's side of a drain, in three steps. Sessions pause and work in progress finishes, which ends nothing
//! and can be undone. Then streams and the connections that take no orders end. Only then do the sessions leave.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flocker_base::sync::locked;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::activity::{Activity, Work};
use super::barrier::{Barrier, Returning, STEP};
use super::orders::{Action, Order, Stage};
use super::{Drained, Ends, LOOK_EVERY, Renewal, Service, Unfinished};

/// The least time for the second step, unless the whole deadline is shorter.
const CLOSING: Duration = Duration::from_secs(5);
/// The same in a forced drain.
const FORCED_CLOSING: Duration = Duration::from_millis(500);
/// Time for paused sessions to take their last replies and log out.
const LEAVING: Duration = Duration::from_secs(10);

/// How a drain treats what is open.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms {
    pub(crate) deadline: Duration,
    /// Work that outlasts the deadline makes the drain fail instead of being cut.
    pub(crate) is_sparing: bool,
    /// The data will not continue, so no session is carried.
    pub(crate) ends_sessions: bool,
}

/// Lets the sessions run again, even if the drain is cancelled.
struct Release<'a>(&'a Service, Order);

impl Drop for Release<'_> {
    fn drop(&mut self) {
        self.0.activities.direct(self.1.then(Action::Run));
        self.0.activities.live().iter().for_each(|it| it.encrypted.release());
    }
}

/// Waits until `left` returns 0, at most until `deadline`. Returns its last result.
async fn until_none(deadline: Instant, mut left: impl FnMut() -> usize) -> usize {
    loop {
        let count = left();
        if count == 0 || Instant::now() >= deadline {
            return count;
        }
        sleep(LOOK_EVERY).await;
    }
}

impl Service {
    /// The barrier that connections to the local instance wait at, unless it is open or older than `max_age`.
    pub(crate) fn barrier(&self, max_age: Duration) -> Option<Arc<Barrier>> {
        let barrier = self.barrier.load_full()?;
        (!barrier.opened.is_cancelled() && barrier.created.elapsed() < max_age).then_some(barrier)
    }

    pub(crate) fn returning(&self) -> Option<Returning> {
        self.barrier(Duration::MAX).map(|barrier| barrier.returning)
    }

    /// Replaces the barrier.
    pub(crate) fn expect(&self, returning: Option<Returning>) {
        if let Some(former) = self.barrier.swap(returning.map(Barrier::new)) {
            former.open();
        }
    }

    /// Has every session find out whether it can be carried. Returns those that have not within `limit`. A session
    /// in a long transaction only has its login tried.
    pub(crate) async fn inspect(&self, limit: Duration) -> Vec<Work> {
        let (began, order) = (Instant::now(), Order::begin(Action::Inspect));
        let mut waiting = self.activities.ask(order);
        until_none(began + limit, || {
            waiting.retain(|session| session.upgrade().is_some_and(|it| it.is_being_inspected()));
            waiting.len()
        })
        .await;
        let waiting = waiting.iter().filter_map(Weak::upgrade);
        waiting.map(|session| session.as_work(began.elapsed())).collect()
    }

    pub(crate) async fn drain(&self, terms: Terms) -> (Drained, Unfinished) {
        let (mut until, pause) = (Instant::now() + terms.deadline, Order::begin(Action::Pause));
        self.expect(None);
        self.sessions.last_suspended.store(0, Relaxed);
        let _release = Release(self, pause);
        let mut closed = self.count_closed();
        self.activities.direct(pause);
        let mut encrypted_cut = 0;
        if terms.is_sparing {
            let left = self.quiesce(pause, until).await;
            if left != Unfinished::default() {
                return (Drained::default(), left);
            }
            self.await_short_work(until).await;
            until = until.max(Instant::now() + terms.deadline.min(CLOSING));
            closed = self.count_closed();
            self.activities.live().iter().for_each(|it| it.encrypted.shut());
        } else {
            encrypted_cut = self.stop_encrypted(until).await;
            self.await_short_work(until).await;
            until = until.max(Instant::now() + terms.deadline.min(FORCED_CLOSING));
        }
        let streams_before = self.streams_ended();
        let (_ending, Ends { asked, cut, .. }) = (self.end_streams(), self.ends().clone());
        // Renewed only afterwards: a tunnel that opens meanwhile is asked to end too.
        let _renewal = Renewal(self, |ends| {
            ends.asked = CancellationToken::new();
            // A later drain must be able to cut what this one has spared.
            if ends.cut.is_cancelled() {
                ends.cut = CancellationToken::new();
            }
        });
        // Dropped before its time, a forced drain cuts them as well.
        let _cut = (!terms.is_sparing).then(|| cut.clone().drop_guard());
        asked.cancel();
        let in_flight = self.gate.drain(until.saturating_duration_since(Instant::now())).await;
        let mut tunnels_cut = self.await_tunnels(pause, until).await;
        let answers = self.gate.answered().min(in_flight);
        let requests = in_flight - answers;
        let left = Unfinished { requests, responses: answers, connections: tunnels_cut };
        let is_refused = terms.is_sparing && left != Unfinished::default();
        let still_open = if is_refused { self.tunnels.load(Relaxed) } else { 0 };
        if is_refused {
            tunnels_cut = 0;
        } else {
            tunnels_cut += encrypted_cut + self.dismiss(pause, terms.ends_sessions).await;
            cut.cancel();
        }
        let answers_ended = if requests == 0 && !terms.is_sparing { answers } else { 0 };
        if answers_ended > 0 {
            self.end_answers();
        }
        let places = self.gate.places();
        places.iter().flat_map(|it| it.routes()).for_each(|route| route.pool().close_unused());
        let tunnels_ended = closed().saturating_sub(still_open).max(tunnels_cut)
            + (self.streams_ended() - streams_before);
        self.ended[0].fetch_add(tunnels_ended + answers_ended, Relaxed);
        self.ended[1].fetch_add(tunnels_cut + answers_ended, Relaxed);
        (Drained { in_flight_left: requests, answers_ended, tunnels_ended, tunnels_cut }, left)
    }

    /// Returns a function that counts the connections that are open now or open later, except for those that are
    /// carried, and those whose clients leave or have left.
    fn count_closed(&self) -> impl Fn() -> usize {
        let tally = &self.activities.tally;
        let (carried, closed) = (self.sessions.carried(), tally.closed.load(Relaxed));
        move || {
            let opened = self.tunnels_opened.load(Relaxed);
            let spared = self.sessions.carried() - carried + tally.quit.load(Relaxed);
            opened.saturating_sub(closed + spared)
        }
    }

    /// Waits for requests, for sessions to pause, and for the work in progress on other connections.
    async fn quiesce(&self, pause: Order, until: Instant) -> Unfinished {
        let mut working: Vec<_> = self.activities.live().iter().map(Arc::downgrade).collect();
        let mut left = Unfinished::default();
        until_none(until, || {
            working.retain(|connection| connection.upgrade().is_some_and(|it| it.is_working()));
            let is_running = |session: &&Arc<Activity>| {
                session.encrypted.hold()
                    || session.takes_orders() && session.answer() != pause.answer(Stage::Paused)
            };
            let running = self.activities.live().iter().filter(is_running).count();
            let streams = self.open_streams.load(Relaxed);
            let in_flight = self.gate.counts().in_flight.saturating_sub(streams);
            let responses = self.gate.answered().saturating_sub(streams).min(in_flight);
            let connections = running + working.len();
            left = Unfinished { requests: in_flight - responses, responses, connections };
            in_flight + connections
        })
        .await;
        left
    }

    /// Lets the connections that have just begun end by themselves. One that does not is no reason to refuse a drain.
    async fn await_short_work(&self, until: Instant) {
        let mut new: Vec<_> = self.activities.live().iter().map(Arc::downgrade).collect();
        until_none(until, || {
            new.retain(|connection| connection.upgrade().is_some_and(|it| it.may_be_short_work()));
            new.len()
        })
        .await;
    }

    /// Gives encrypted transactions until the deadline of a forced drain, and returns how many it then cuts. A
    /// connection that its server does not report is left to end as any other does.
    async fn stop_encrypted(&self, until: Instant) -> usize {
        let reported = || {
            let all = self.activities.live().into_iter();
            all.filter(|it| it.encrypted.protocol().is_some() && !it.encrypted.is_unknown())
        };
        let left = until_none(until, || reported().filter(|it| it.encrypted.hold()).count()).await;
        for connection in reported() {
            if connection.encrypted.hold() {
                connection.cut.cancel();
            }
            connection.encrypted.shut();
        }
        left
    }

    /// Waits until only paused sessions are left. Returns how many other connections still are.
    async fn await_tunnels(&self, pause: Order, until: Instant) -> usize {
        let others = || {
            let is_paused = |it: &&Arc<Activity>| it.answer() == pause.answer(Stage::Paused);
            let awaited = self.awaited.load(Relaxed);
            awaited.saturating_sub(self.activities.live().iter().filter(is_paused).count())
        };
        // A login may end between two looks, and its connection be awaited from then on.
        until_none(until, || others() + usize::from(self.expects_login()) + others()).await;
        others()
    }

    /// Cuts what is not paused, and has the rest leave. Returns how many of those did not in time.
    async fn dismiss(&self, pause: Order, ends_sessions: bool) -> usize {
        let mut leaving = Vec::new();
        for connection in self.activities.live() {
            if connection.answer() == pause.answer(Stage::Paused) {
                leaving.push(Arc::downgrade(&connection));
            } else {
                connection.cut.cancel();
            }
        }
        let [suspended_before, returning_before] = self.activities.tally.read();
        let action = if ends_sessions { Action::End } else { Action::Suspend };
        self.activities.direct(pause.then(action));
        let mut waited = Duration::ZERO;
        while !leaving.is_empty() && waited < LEAVING {
            until_none(Instant::now() + STEP, || {
                leaving.retain(|session| session.strong_count() > 0);
                leaving.len()
            })
            .await;
            waited += STEP;
        }
        let [suspended, returning] = self.activities.tally.read();
        self.sessions.last_suspended.store(suspended - suspended_before, Relaxed);
        let count = returning - returning_before;
        self.expect((count > 0).then_some(Returning { round: pause.round, count }));
        *locked(&self.last_login) = None;
        leaving.len()
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::{ServiceId, StoreId, SystemClock};

    use super::*;
    use crate::routing::table::Place;
    use crate::service::gate::Gate;
    use crate::service::gate::core::Limits;
    use crate::service::orders::Answer;

    #[tokio::test(start_paused = true)]
    async fn a_connection_whose_client_has_left_is_not_reported_as_ended() {
        let limits = Limits { max_held: 1, max_held_bytes: 1, max_hold: CLOSING };
        let service =
            Service::new(ServiceId::from_bytes([1; 16]), Gate::new(limits, Arc::new(SystemClock)));
        let place = Place::Remote { node: StoreId::from_bytes([2; 16]) };
        let quit = |slot: &crate::service::TunnelSlot| {
            slot.activity.coordinate();
            slot.activity.set_answer(Answer::QUIT);
        };
        for is_sparing in [false, true] {
            let [gone, closing, leaving, ended] = [(); 4].map(|()| service.tunnel(place, None));
            drop(gone);
            quit(&closing);
            let close = async move {
                ended.asked.cancelled().await;
                quit(&leaving);
                drop((closing, leaving, ended));
            };
            let terms = Terms { deadline: CLOSING, is_sparing, ends_sessions: false };
            let ((drained, _), ()) = tokio::join!(service.drain(terms), close);
            assert_eq!(drained, Drained { tunnels_ended: 1, ..Drained::default() });
        }
    }
}
