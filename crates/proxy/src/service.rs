//! What the proxy keeps for one service: its gate, its tunnels and its counters.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use flocker_base::sync::locked;
use flocker_base::{ProxyProtocol, ServiceId};
use hyper::header::HeaderValue;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::gate::Gate;
use crate::routing::table::Place;

pub(crate) mod activity;
pub(crate) mod balancer;
pub(crate) mod barrier;
pub(crate) mod blocking_commands;
pub(crate) mod continuity;
pub(crate) mod drain;
pub(crate) mod encrypted;
pub(crate) mod gate;
pub(crate) mod held_ports;
pub(crate) mod mysql_greeting;
pub(crate) mod orders;
pub(crate) mod pattern;
pub(crate) mod requests;
pub(crate) mod scripts;
pub(crate) mod sessions;
pub(crate) mod settle;
pub(crate) mod stats;
mod status;
mod transfer;
pub(crate) mod valve;

/// Between two looks whether all tunnels have ended.
const LOOK_EVERY: Duration = Duration::from_millis(1);
/// For so long after it began a login is waited for: a program's is over by then, and a person's may take any time.
pub(crate) const LOGIN: Duration = Duration::from_millis(500);

/// What happened to a service's requests at this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServiceStats {
    /// Held now.
    pub held: usize,
    /// In flight now: admitted, and the response not yet handed over whole.
    pub in_flight: usize,
    /// Tunnels (WebSockets) open now.
    pub tunnels: usize,
    /// Requests taken so far.
    pub requests: u64,
    /// Of these, sent on to another node.
    pub forwarded: u64,
    /// Of these, answered with an error of the proxy's own (502, 503, 504), or broken off.
    pub failed: u64,
    /// The longest that a request has been held.
    pub longest_hold: Duration,
}

/// What draining a service came to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Drained {
    /// Requests still without an answer at the deadline; 0 if all have one.
    pub in_flight_left: usize,
    /// Answers that were still under way then, and were broken off: not while other requests have none.
    pub answers_ended: usize,
    /// Tunnels (WebSockets, sessions with databases) that were open and were ended.
    pub tunnels_ended: usize,
    /// Of these, those that had come to no end by the deadline and were cut: within a transaction, say.
    pub tunnels_cut: usize,
}

/// What a drain that cuts nothing has left in progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unfinished {
    /// Requests without a response.
    pub requests: usize,
    /// Responses that are being sent.
    pub responses: usize,
    /// Connections in a transaction, a statement or a transfer.
    pub connections: usize,
}

/// What a service's mail server has offered last.
#[derive(Debug, Default)]
pub(crate) struct SmtpOffer {
    /// When it last answered, or failed to.
    pub(crate) asked: Option<flocker_base::BootTime>,
    /// The extensions that it lacks.
    pub(crate) lacking: Vec<&'static str>,
}

/// One service.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) id: ServiceId,
    id_text: HeaderValue,
    label: ArcSwap<String>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) mysql: mysql_greeting::GreetingCache,
    pub(crate) smtp: Mutex<SmtpOffer>,
    pub(crate) sessions: Arc<sessions::Sessions>,
    pub(crate) activities: activity::Activities,
    barrier: ArcSwapOption<barrier::Barrier>,
    /// Whether it runs in several places at a time.
    shared: AtomicBool,
    /// The ports of its instances, if there are several.
    exposed: ArcSwap<Vec<u16>>,
    /// Whether its instances on this node have addresses to themselves.
    apart: AtomicBool,
    /// How it is told whose connection each is.
    told: Mutex<Option<ProxyProtocol>>,
    requests: AtomicU64,
    forwarded: AtomicU64,
    failed: AtomicU64,
    streams_ended: AtomicUsize,
    /// Event streams and streaming calls, which a drain ends.
    pub(crate) open_streams: AtomicUsize,
    /// The connections and responses that drains have ended, and how many of them they cut.
    pub(crate) ended: [AtomicUsize; 2],
    /// How many tunnels have been opened so far.
    tunnels_opened: AtomicUsize,
    tunnels: Arc<AtomicUsize>,
    /// Those of them whose end is waited for.
    awaited: Arc<AtomicUsize>,
    /// How the tunnels open now are ended.
    ends: Mutex<Ends>,
    /// When the newest login began.
    last_login: Mutex<Option<Instant>>,
    /// The same for those to one of several places.
    places: Mutex<HashMap<Place, OfPlace>>,
}

/// The tunnels to one of several places.
#[derive(Clone, Debug)]
struct OfPlace {
    asked: CancellationToken,
    cut: CancellationToken,
    awaited: Arc<AtomicUsize>,
}

/// Both are cancelled to end tunnels.
#[derive(Clone, Debug, Default)]
struct Ends {
    asked: CancellationToken,
    cut: CancellationToken,
    /// The same for answers that are under way.
    answers: CancellationToken,
    /// Event streams end at their next event boundary.
    streams: CancellationToken,
}

/// Counts a tunnel while it is open.
#[derive(Debug, Default)]
pub(crate) struct TunnelSlot {
    count: Arc<AtomicUsize>,
    /// Those of the service that are waited for, and those of its place.
    awaited: [Arc<AtomicUsize>; 2],
    is_awaited: bool,
    /// It is to end as soon as it can.
    pub(crate) asked: CancellationToken,
    /// It ends now.
    pub(crate) cut: CancellationToken,
    pub(crate) activity: Arc<activity::Activity>,
}

impl Service {
    pub(crate) fn new(id: ServiceId, gate: Arc<Gate>) -> Arc<Self> {
        let text = id.to_string();
        let id_text =
            HeaderValue::from_str(&text).unwrap_or_else(|_| HeaderValue::from_static("-"));
        Arc::new(Self {
            id,
            id_text,
            label: ArcSwap::from_pointee(text),
            gate,
            mysql: mysql_greeting::GreetingCache::default(),
            smtp: Mutex::default(),
            sessions: Arc::default(),
            activities: activity::Activities::default(),
            barrier: ArcSwapOption::empty(),
            shared: AtomicBool::new(false),
            exposed: ArcSwap::default(),
            apart: AtomicBool::new(false),
            told: Mutex::default(),
            requests: AtomicU64::new(0),
            forwarded: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            streams_ended: AtomicUsize::new(0),
            open_streams: AtomicUsize::new(0),
            ended: Default::default(),
            tunnels_opened: AtomicUsize::new(0),
            tunnels: Arc::new(AtomicUsize::new(0)),
            awaited: Arc::new(AtomicUsize::new(0)),
            ends: Mutex::default(),
            last_login: Mutex::default(),
            places: Mutex::default(),
        })
    }

    /// The id as peers are told it.
    pub(crate) const fn id_text(&self) -> &HeaderValue {
        &self.id_text
    }

    /// The name, for messages.
    pub(crate) fn label(&self) -> Arc<String> {
        self.label.load_full()
    }

    pub(crate) fn set_label(&self, label: &str) {
        if **self.label.load() != label {
            self.label.store(Arc::new(label.to_owned()));
        }
    }

    /// Whether any of its places takes any request.
    pub(crate) fn is_shared(&self) -> bool {
        self.shared.load(Relaxed)
    }

    pub(crate) fn set_shared(&self, shared: bool) {
        self.shared.store(shared, Relaxed);
    }

    /// The first of these ports that it has beside others. Without one, it has one port for all.
    pub(crate) fn port_for(&self, wanted: &[u16]) -> Option<u16> {
        let exposed = self.exposed.load();
        wanted.iter().copied().find(|port| exposed.contains(port))
    }

    pub(crate) fn main_port(&self) -> Option<u16> {
        self.exposed.load().first().copied()
    }

    pub(crate) fn is_side_port(&self, port: Option<u16>) -> bool {
        self.exposed.load().iter().skip(1).any(|it| Some(*it) == port)
    }

    pub(crate) fn set_exposed(&self, ports: &[u16]) {
        if **self.exposed.load() != ports {
            self.exposed.store(Arc::new(ports.to_vec()));
        }
    }

    /// Whether nothing but an instance of it answers at the address of one on this node, whatever the port.
    pub(crate) fn is_apart(&self) -> bool {
        self.apart.load(Relaxed)
    }

    pub(crate) fn set_apart(&self, apart: bool) {
        self.apart.store(apart, Relaxed);
    }

    /// The version of the PROXY protocol that connections to it begin with, if they do.
    pub(crate) fn told(&self) -> Option<ProxyProtocol> {
        *locked(&self.told)
    }

    pub(crate) fn set_told(&self, told: Option<ProxyProtocol>) {
        *locked(&self.told) = told;
    }

    pub(crate) fn count_request(&self) {
        self.requests.fetch_add(1, Relaxed);
    }

    pub(crate) fn count_forwarded(&self) {
        self.forwarded.fetch_add(1, Relaxed);
    }

    pub(crate) fn count_failure(&self) {
        self.failed.fetch_add(1, Relaxed);
    }

    /// Counts a tunnel to this place.
    pub(crate) fn tunnel(&self, to: Place, client: Option<IpAddr>) -> TunnelSlot {
        self.tunnels.fetch_add(1, Relaxed);
        self.tunnels_opened.fetch_add(1, Relaxed);
        let Ends { asked, cut, .. } = self.ends().clone();
        let mut of_place = OfPlace { asked, cut, awaited: Arc::default() };
        if self.is_shared() {
            let mut places = self.places();
            places.retain(|_, of| Arc::strong_count(&of.awaited) > 1 && !of.asked.is_cancelled());
            let fresh = || OfPlace {
                asked: of_place.asked.child_token(),
                cut: of_place.cut.child_token(),
                awaited: Arc::default(),
            };
            of_place = places.entry(to).or_insert_with(fresh).clone();
        }
        let OfPlace { asked, cut, awaited } = of_place;
        let awaited = [Arc::clone(&self.awaited), awaited];
        let (count, cut) = (Arc::clone(&self.tunnels), cut.child_token());
        let activity = self.activities.connection(client, cut.clone());
        let mut slot = TunnelSlot { count, awaited, is_awaited: false, asked, cut, activity };
        slot.wait_for();
        slot
    }

    /// Notes that a tunnel's client begins to log in. Until it has, it is waited for only for a moment.
    pub(crate) fn begin_login(&self, slot: &mut TunnelSlot) {
        *locked(&self.last_login) = Some(Instant::now());
        slot.let_be();
    }

    /// Whether somebody may be about to be let in.
    fn expects_login(&self) -> bool {
        self.tunnels.load(Relaxed) > self.awaited.load(Relaxed) && {
            let last = *locked(&self.last_login);
            last.is_some_and(|began| began.elapsed() < LOGIN)
        }
    }

    fn places(&self) -> MutexGuard<'_, HashMap<Place, OfPlace>> {
        locked(&self.places)
    }

    /// Has the tunnels to one of several places end, and cuts those that have not within this time.
    pub(crate) async fn end_tunnels_to(&self, place: Place, within: Duration) {
        let Some(OfPlace { asked, cut, awaited }) = self.places().remove(&place) else { return };
        asked.cancel();
        // Dropped before its time, it cuts them as well.
        let _cut = cut.drop_guard();
        let over = async {
            while awaited.load(Relaxed) > 0 {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        drop(tokio::time::timeout(within, over).await);
    }

    fn ends(&self) -> MutexGuard<'_, Ends> {
        locked(&self.ends)
    }

    /// Cancelled when the answers that are under way now are to break off.
    pub(crate) fn answers_end(&self) -> CancellationToken {
        self.ends().answers.clone()
    }

    /// Cancelled when the event streams that are open now are to end.
    pub(crate) fn streams_end(&self) -> CancellationToken {
        self.ends().streams.clone()
    }

    /// Ends event streams, each at its next event boundary, until the result is dropped.
    fn end_streams(&self) -> impl Drop {
        self.ends().streams.cancel();
        Renewal(self, |ends| ends.streams = CancellationToken::new())
    }

    pub(crate) fn count_stream_ended(&self) {
        self.streams_ended.fetch_add(1, Relaxed);
    }

    pub(crate) fn streams_ended(&self) -> usize {
        self.streams_ended.load(Relaxed)
    }

    /// Breaks off the answers that are under way.
    pub(crate) fn end_answers(&self) {
        std::mem::take(&mut self.ends().answers).cancel();
    }

    pub(crate) fn stats(&self) -> ServiceStats {
        let counts = self.gate.counts();
        ServiceStats {
            held: counts.held,
            in_flight: counts.in_flight,
            tunnels: self.tunnels.load(Relaxed),
            requests: self.requests.load(Relaxed),
            forwarded: self.forwarded.load(Relaxed),
            failed: self.failed.load(Relaxed),
            longest_hold: counts.longest_hold,
        }
    }

    pub(crate) fn is_forgettable(&self) -> bool {
        self.tunnels.load(Relaxed) == 0 && self.gate.is_forgettable()
    }
}

/// Gives what opens after a drain fresh tokens, even if the drain is cancelled.
struct Renewal<'a>(&'a Service, fn(&mut Ends));

impl Drop for Renewal<'_> {
    fn drop(&mut self) {
        (self.1)(&mut self.0.ends());
    }
}

impl TunnelSlot {
    /// Its end is waited for no longer: its client has not logged in, and may take its time.
    fn let_be(&mut self) {
        if std::mem::take(&mut self.is_awaited) {
            for awaited in &self.awaited {
                awaited.fetch_sub(1, Relaxed);
            }
        }
    }

    /// Something is under way on it that is to come to its end.
    pub(crate) fn wait_for(&mut self) {
        if !std::mem::replace(&mut self.is_awaited, true) {
            for awaited in &self.awaited {
                awaited.fetch_add(1, Relaxed);
            }
        }
    }
}

impl Drop for TunnelSlot {
    fn drop(&mut self) {
        self.activity.close();
        self.let_be();
        self.count.fetch_sub(1, Relaxed);
    }
}
