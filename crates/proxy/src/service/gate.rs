//! The driver of a service's gate. It feeds events to the core under a short lock, wakes the
//! requests that are admitted or refused and the tasks that wait for a drain, and times held
//! requests. It makes no decisions.

pub(crate) mod core;
mod pass;

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Clock, StoreId};
use tokio::sync::oneshot;

use self::core::{Command, Event, GateCore, Limits, Refusal, Ticket, Version, Waiter};
pub(crate) use self::pass::Pass;
use crate::routing::table::{Place, is_lost};
use crate::service::balancer::Balancer;
use crate::upstream::pool::{Route, UnderWay};

/// Places to try again once in a while, until one answers.
#[derive(Debug)]
pub(crate) struct Probe {
    pub(crate) places: Arc<Balancer>,
    version: Version,
    attempt: u32,
}

/// What an event led to besides waking people.
type Probes = Option<Probe>;

/// The gate's answer to a request that came back: a verdict, or the wait for one.
#[derive(Debug)]
pub(crate) enum Entry {
    Now(Result<Pass, Refusal>),
    Held(Held),
}

/// A place in the queue; dropped, it is given up.
#[derive(Debug)]
pub(crate) struct Held {
    gate: Arc<Gate>,
    ticket: Ticket,
    waiting: oneshot::Receiver<Verdict>,
    deadline: BootTime,
}

/// One service's gate.
#[derive(Debug)]
pub(crate) struct Gate {
    clock: Arc<dyn Clock>,
    /// Requests in flight of whose answer a part was handed over.
    answered: AtomicUsize,
    state: Mutex<State>,
}

/// A snapshot of the counters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Counts {
    pub(crate) held: usize,
    pub(crate) in_flight: usize,
    pub(crate) longest_hold: Duration,
}

#[derive(Debug)]
struct State {
    core: GateCore<Arc<Balancer>>,
    waiting: HashMap<Ticket, oneshot::Sender<Verdict>>,
    drains: HashMap<Waiter, oneshot::Sender<()>>,
    /// Where the service was before. They are there as long as something is under way to them.
    former: Vec<Weak<Route>>,
    /// Commands of the step at hand; kept to reuse its memory.
    commands: Vec<Command<Arc<Balancer>>>,
    next: u64,
}

/// What is left to do after a step, without the lock.
#[derive(Default)]
struct Ran {
    /// To be sent.
    verdicts: Vec<(oneshot::Sender<Verdict>, Verdict)>,
    probe: Probes,
    /// How many were let in who wait no longer.
    gone: usize,
}

#[derive(Debug)]
pub(crate) enum Verdict {
    Admitted { places: Arc<Balancer>, version: Version, since: Option<BootTime> },
    Refused(Refusal),
}

impl Gate {
    pub(crate) fn new(limits: Limits, clock: Arc<dyn Clock>) -> Arc<Self> {
        let state = State {
            core: GateCore::new(limits),
            waiting: HashMap::new(),
            drains: HashMap::new(),
            former: Vec::new(),
            commands: Vec::new(),
            next: 0,
        };
        Arc::new(Self { clock, answered: AtomicUsize::new(0), state: Mutex::new(state) })
    }

    /// Lets a request of that many bytes in, now or when the gate opens. Cancel safe: a request
    /// that no longer waits is forgotten. `since`: when it first waited, if it did.
    pub(crate) async fn enter(
        self: &Arc<Self>,
        bytes: u64,
        since: Option<BootTime>,
    ) -> Result<Pass, Refusal> {
        self.arrive(self.clock.boot(), bytes, since).verdict().await
    }

    /// The same for those who do something else while they wait.
    pub(crate) fn arrive(
        self: &Arc<Self>,
        now: BootTime,
        bytes: u64,
        since: Option<BootTime>,
    ) -> Entry {
        let mut state = self.lock();
        let ticket = state.ticket();
        state.core_step(now, Event::Arrive { ticket, bytes, since });
        match state.own_verdict(ticket) {
            Some(verdict) => Entry::Now(self.pass(ticket, verdict)),
            None => Entry::Held(self.wait(&mut state, ticket, now)),
        }
    }

    /// Takes back a pass whose request could not be sent, nor any of it, and waits for another.
    /// The second part is a place that must be probed, if any. Cancel safe as `enter`.
    pub(crate) fn enter_again(self: &Arc<Self>, mut pass: Pass, bytes: u64) -> (Entry, Probes) {
        pass.ended = true;
        let now = self.clock.boot();
        let (ticket, version, since) = (pass.ticket, pass.version, pass.since);
        let mut state = self.lock();
        state.core_step(now, Event::Unsent { ticket, bytes, version, since });
        let entry = match state.own_verdict(ticket) {
            Some(verdict) => Entry::Now(self.pass(ticket, verdict)),
            None => Entry::Held(self.wait(&mut state, ticket, now)),
        };
        (entry, self.run(state))
    }

    /// Holds what comes from now on.
    pub(crate) fn hold(&self) {
        self.event(Event::Hold);
    }

    /// Lets in what is held, if the place is known.
    pub(crate) fn release(&self) {
        self.event(Event::Release);
    }

    /// Says where the service is, and which nodes answer nobody: what is under way to one of them, and
    /// can be waited for no longer, is given up.
    pub(crate) fn place(&self, places: Option<Arc<Balancer>>, silent: &HashSet<StoreId>) {
        let routes = places.as_ref().map_or(&[][..], |places| places.routes());
        let now: Vec<Place> = routes.iter().map(|route| route.place()).collect();
        let mut state = self.lock();
        let before = state.core.place().cloned();
        let before = before.iter().flat_map(|before| before.routes());
        let left = before.filter(|former| !now.contains(&former.place()));
        state.former.extend(left.map(Arc::downgrade));
        state.core_step(self.clock.boot(), Event::Place(places));
        state.former.retain(|former| {
            let Some(former) = former.upgrade() else { return false };
            let lost = is_lost(former.place(), &now, silent);
            if lost {
                former.give_up();
            }
            !lost
        });
        self.run(state);
    }

    /// Where the service is, if that is known.
    pub(crate) fn places(&self) -> Option<Arc<Balancer>> {
        self.lock().core.place().cloned()
    }

    /// Whether an instance is on this node.
    pub(crate) fn serves_here(&self) -> bool {
        self.lock().core.place().is_some_and(|places| places.is_any_here())
    }

    /// Waits until no request is on its way to a place that the service has left, at most that long. How
    /// many still are. Cancel safe.
    pub(crate) async fn left(&self, place: Place, deadline: Duration) -> usize {
        let former: Vec<_> = self.lock().former.iter().filter_map(Weak::upgrade).collect();
        let left: Vec<_> = former.into_iter().filter(|route| route.place() == place).collect();
        let quiet = async {
            for route in &left {
                route.until_quiet().await;
            }
        };
        match tokio::time::timeout(deadline, quiet).await {
            Ok(()) => 0,
            Err(_late) => left.iter().map(|route| route.under_way()).sum(),
        }
    }

    /// Refuses everything: the service is no more.
    pub(crate) fn remove(&self) {
        self.event(Event::Remove);
    }

    /// Refuses everything until a place is known again: the service is to be nowhere.
    pub(crate) fn stop(&self) {
        self.event(Event::Stop);
    }

    /// Says that the probed place answers again.
    pub(crate) fn revived(&self, probe: &Probe) {
        self.event(Event::Revived { version: probe.version });
    }

    /// Whether someone still waits for this probe.
    pub(crate) fn wants(&self, probe: &Probe) -> bool {
        self.lock().core.wants_probe(probe.version, probe.attempt)
    }

    /// Waits until nothing is in flight, at most that long. How many still are. Cancel safe.
    pub(crate) async fn drain(&self, deadline: Duration) -> usize {
        let (sender, drained) = oneshot::channel();
        let waiter = {
            let mut state = self.lock();
            let waiter = Waiter(state.ticket().0);
            state.drains.insert(waiter, sender);
            state.core_step(BootTime::ZERO, Event::Drain { waiter });
            self.run(state);
            waiter
        };
        let guard = DrainGuard { gate: self, waiter };
        let in_time = tokio::time::timeout(deadline, drained).await.is_ok();
        drop(guard);
        if in_time { 0 } else { self.lock().core.in_flight() }
    }

    /// Of how many requests in flight the answer is under way.
    pub(crate) fn answered(&self) -> usize {
        self.answered.load(Relaxed)
    }

    pub(crate) fn counts(&self) -> Counts {
        let now = self.clock.boot();
        let state = self.lock();
        Counts {
            held: state.core.held(),
            in_flight: state.core.in_flight(),
            longest_hold: state.core.longest_hold(now),
        }
    }

    pub(crate) fn is_forgettable(&self) -> bool {
        self.lock().core.is_forgettable()
    }

    fn event(&self, event: Event<Arc<Balancer>>) {
        let mut state = self.lock();
        state.core_step(self.clock.boot(), event);
        self.run(state);
    }

    /// Runs the commands of the step at hand. Who is let in goes on at once, on another thread, and may want the lock.
    fn run<'a>(&'a self, mut state: MutexGuard<'a, State>) -> Probes {
        let mut probe = None;
        loop {
            let Ran { verdicts, probe: place, mut gone } = state.run();
            probe = probe.or(place);
            drop(state);
            for (to, verdict) in verdicts {
                // A client that went away at this very moment needs no answer, and never was in flight.
                gone += usize::from(matches!(to.send(verdict), Err(Verdict::Admitted { .. })));
            }
            if gone == 0 {
                return probe;
            }
            state = self.lock();
            (0..gone).for_each(|_| state.core_step(BootTime::ZERO, Event::Finish));
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    fn pass(self: &Arc<Self>, ticket: Ticket, verdict: Verdict) -> Result<Pass, Refusal> {
        match verdict {
            Verdict::Refused(why) => Err(why),
            Verdict::Admitted { places, version, since } => {
                let (gate, to) = (Arc::clone(self), UnderWay::to(&places.routes()[0]));
                let (ended, is_answered, work) = (false, false, None);
                Ok(Pass { gate, places, to, version, ticket, since, ended, is_answered, work })
            }
        }
    }

    fn wait(self: &Arc<Self>, state: &mut State, ticket: Ticket, now: BootTime) -> Held {
        let (sender, waiting) = oneshot::channel();
        state.waiting.insert(ticket, sender);
        let deadline = state.core.deadline(ticket).unwrap_or(now);
        Held { gate: Arc::clone(self), ticket, waiting, deadline }
    }
}

impl Entry {
    /// The pass, when the gate opens.
    pub(crate) async fn verdict(self) -> Result<Pass, Refusal> {
        match self {
            Self::Now(verdict) => verdict,
            Self::Held(held) => held.verdict().await,
        }
    }
}

impl Held {
    pub(crate) async fn verdict(mut self) -> Result<Pass, Refusal> {
        let clock = Arc::clone(&self.gate.clock);
        loop {
            let left = self.deadline - clock.boot();
            tokio::select! {
                biased;
                verdict = &mut self.waiting => {
                    // The sender is dropped unused only if the gate is: nobody admits anyone.
                    let Ok(verdict) = verdict else { return Err(Refusal::Removed) };
                    return self.gate.pass(self.ticket, verdict);
                }
                () = tokio::time::sleep(left) => {
                    let now = clock.boot().max(self.deadline);
                    let mut state = self.gate.lock();
                    state.core_step(now, Event::Elapsed);
                    self.gate.run(state);
                }
            }
        }
    }
}

impl State {
    fn ticket(&mut self) -> Ticket {
        self.next += 1;
        Ticket(self.next)
    }

    fn core_step(&mut self, now: BootTime, event: Event<Arc<Balancer>>) {
        self.core.step(now, event, &mut self.commands);
    }

    /// The verdict on a ticket that the step at hand came to, taken out of the commands.
    fn own_verdict(&mut self, own: Ticket) -> Option<Verdict> {
        let at = self.commands.iter().position(|command| match command {
            Command::Admit { ticket, .. } | Command::Refuse { ticket, .. } => *ticket == own,
            _ => false,
        })?;
        match self.commands.swap_remove(at) {
            Command::Admit { place, version, since, .. } => {
                Some(Verdict::Admitted { places: place, version, since })
            }
            Command::Refuse { why, .. } => Some(Verdict::Refused(why)),
            _ => None,
        }
    }

    /// Runs the commands of the step at hand, but for what is to be done without the lock.
    fn run(&mut self) -> Ran {
        let mut ran = Ran::default();
        for command in self.commands.drain(..) {
            let (ticket, verdict) = match command {
                Command::Admit { ticket, place: places, version, since } => {
                    (ticket, Verdict::Admitted { places, version, since })
                }
                Command::Refuse { ticket, why } => (ticket, Verdict::Refused(why)),
                Command::Drained { waiter } => {
                    // Whoever gave up waiting needs no answer.
                    let _ = self.drains.remove(&waiter).map(|to| to.send(()));
                    continue;
                }
                Command::Probe { place, version, attempt } => {
                    ran.probe = Some(Probe { places: place, version, attempt });
                    continue;
                }
            };
            match self.waiting.remove(&ticket) {
                Some(to) => ran.verdicts.push((to, verdict)),
                None => ran.gone += usize::from(matches!(verdict, Verdict::Admitted { .. })),
            }
        }
        ran
    }
}

impl Probe {
    /// How often this place was probed before.
    pub(crate) const fn attempt(&self) -> u32 {
        self.attempt
    }
}

impl Drop for Held {
    /// Takes a held request out when its client goes away.
    fn drop(&mut self) {
        let now = self.gate.clock.boot();
        let mut state = self.gate.lock();
        if state.waiting.remove(&self.ticket).is_some() {
            state.core_step(now, Event::Abandon { ticket: self.ticket });
        }
        // What is sent from now on comes back to its sender.
        self.waiting.close();
        if let Ok(Verdict::Admitted { .. }) = self.waiting.try_recv() {
            // Admitted, but nobody came for the pass.
            state.core_step(now, Event::Finish);
        }
        self.gate.run(state);
    }
}

struct DrainGuard<'a> {
    gate: &'a Gate,
    waiter: Waiter,
}

impl Drop for DrainGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.gate.lock();
        state.drains.remove(&self.waiter);
        state.core_step(BootTime::ZERO, Event::DrainGivenUp { waiter: self.waiter });
    }
}

#[cfg(test)]
mod tests;
