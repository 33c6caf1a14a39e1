//! Learns which ports of a service are in use, and holds the connections to a new instance until it serves on them.
//! It sends the instance nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{ServiceId, VolumeId};
use flocker_engine::Instance;
use flocker_gossip::model::ServiceSpec;
use flocker_proxy::{LoadingWatch, PortHold, ProxyConfig};
use flocker_records::annotations::STARTUP;
use flocker_records::instance::limits::{LOADING_ANSWER, LOADING_HOLD};
use flocker_records::startup::{self, Startup};
use flocker_tasks::spawn_blocking;
use futures_util::future::join_all;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::network::probes::{is_stopping, listening_ports};
use crate::state::changes::Changes;

/// The shortest and the longest pause between two looks at an instance that is starting.
const PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(200)];
/// An instance may open further ports for this long.
const YOUTH: Duration = Duration::from_secs(120);
/// How often the ports of a young instance are listed, and those of an older one.
const PORT_INTERVALS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];

/// How long a service has last taken to start, on any node. Nothing waits for the start of a job.
pub fn start_time(cx: &Context, service: &ServiceSpec) -> Option<Duration> {
    let learnt = Startup::of(&cx.map_view(), service.id).time();
    learnt.or_else(|| cx.services.readiness.took(service.id)).filter(|_| !service.options().job)
}

/// A warning if a restart or a move of the service is likely to outlast the time for which requests are held.
pub fn slow_start(cx: &Context, service: &ServiceSpec) -> Option<String> {
    let hold = ProxyConfig::default().max_hold;
    let pauses = service.volume_id().is_some() && !service.stopped;
    let time = start_time(cx, service).filter(|time| pauses && *time >= hold)?;
    Some(format!(
        "service {}: its last start took {} s, and requests are held for {} s: some are likely to fail",
        service.name,
        time.as_secs(),
        hold.as_secs()
    ))
}

/// What the services of a volume have yet to serve on this node. Empty once they are ready again.
pub fn awaited(cx: &Context, volume: VolumeId) -> Vec<String> {
    let mut found = Vec::new();
    for service in cx.services_of(volume).iter().filter(|service| !service.options().job) {
        let all = locked(&cx.network.awaited_ports);
        let ports = all.iter().filter(|(id, _)| *id == service.id);
        found.extend(ports.map(|(_, port)| format!("port {port} of {}", service.name)));
    }
    // An instance that has exited holds no port.
    if found.is_empty() && cx.serves(volume).is_none() {
        found.push("the service".to_owned());
    }
    found
}

/// Whether this node holds requests because a service of the volume answers 503. `None` while that is not known yet.
pub fn holds_while_loading(cx: &Context, volume: VolumeId) -> Option<bool> {
    let hosts: Vec<_> = locked(&cx.services.instances)
        .iter()
        .filter(|instance| instance.volume == volume)
        .map(|instance| instance.address.ip())
        .collect();
    cx.proxy.holds_while_loading(&hosts)
}

/// The start of one instance.
pub(super) struct Start<'a> {
    cx: &'a Context,
    instance: &'a Instance,
    service: ServiceId,
    /// False if an earlier agent has seen it ready.
    is_new: bool,
    /// Cancelled once it gets connections.
    pub(super) routable: CancellationToken,
    /// Its age at the opening of each port, as far as that was seen.
    opened: Mutex<BTreeMap<u16, Duration>>,
    /// One for each port that it has opened.
    loading: Mutex<Vec<LoadingWatch>>,
}

impl Drop for Start<'_> {
    fn drop(&mut self) {
        let ip = self.instance.address.ip();
        self.cx.network.used_ports.send_if_modified(|used| {
            used.retain(|at| at.ip() != ip);
            // No other instance has to look again.
            false
        });
    }
}

/// Connections to one port of an instance wait until this is dropped, in the proxy and in the container network.
pub(super) struct AwaitedPort<'a> {
    start: &'a Start<'a>,
    port: u16,
    _hold: PortHold,
}

impl Drop for AwaitedPort<'_> {
    fn drop(&mut self) {
        let mut all = locked(&self.start.cx.network.awaited_ports);
        let own = (self.start.instance.service, self.port);
        if let Some(index) = all.iter().position(|other| *other == own) {
            all.swap_remove(index);
        }
    }
}

impl<'a> Start<'a> {
    pub(super) fn new(cx: &'a Context, instance: &'a Instance) -> Self {
        let service = instance.one_of.map_or(instance.service, |one_of| one_of.service);
        let is_new = !cx.engine.has_been_ready(instance.service);
        Self {
            cx,
            instance,
            service,
            is_new,
            routable: CancellationToken::new(),
            opened: Mutex::default(),
            loading: Mutex::default(),
        }
    }

    fn age(&self) -> Duration {
        self.cx.now().saturating_since(self.instance.started)
    }

    async fn pause(&self) {
        sleep((self.age() / 100).clamp(PAUSES[0], PAUSES[1])).await;
    }

    /// Holds the ports on which earlier instances have served. The gate holds the main one.
    pub(super) fn hold_ports(&self) -> Vec<AwaitedPort<'_>> {
        let mut ports = Startup::of(&self.cx.map_view(), self.service).ports;
        ports.retain(|port| self.is_new && *port != self.instance.address.port());
        let hold = |port| {
            locked(&self.cx.network.awaited_ports).push((self.instance.service, port));
            let address = SocketAddr::new(self.instance.address.ip(), port);
            AwaitedPort { start: self, port, _hold: self.cx.proxy.hold_port(address) }
        };
        ports.into_iter().map(hold).collect()
    }

    /// Releases each port when it serves, and keeps what is known of the service up to date. It never returns.
    pub(super) async fn watch(&self, ports: Vec<AwaitedPort<'_>>) {
        let measure = async {
            let served = join_all(ports.into_iter().map(|port| self.until_served(port))).await;
            self.routable.cancelled().await;
            if self.is_new && self.instance.one_of.is_none() && !served.contains(&false) {
                let took = self.cx.services.readiness.took(self.service).unwrap_or_default();
                self.learn(|known| known.learn_time(took.max(self.age()))).await;
            }
        };
        tokio::join!(measure, self.learn_ports());
    }

    /// Returns whether the port has opened in time.
    async fn until_served(&self, awaited: AwaitedPort<'_>) -> bool {
        let limit = Startup::of(&self.cx.map_view(), self.service).port_wait();
        loop {
            match listening_ports(self.cx, self.instance.service) {
                Some(open) if open.contains(&awaited.port) => break,
                // Its sockets cannot be seen.
                None if self.routable.is_cancelled() => return false,
                _ if self.age() >= limit => return false,
                _ => self.pause().await,
            }
        }
        self.until_usable(awaited.port).await;
        true
    }

    /// Waits until a port that has just opened can be given connections.
    pub(super) async fn until_usable(&self, port: u16) {
        if self.is_new {
            self.note_open(port);
            self.until_others_listen(port).await;
            self.watch_loading(port);
        }
    }

    fn note_open(&self, port: u16) {
        locked(&self.opened).entry(port).or_insert_with(|| self.age());
    }

    /// The server on one port may need that on another, as Gitea's SSH server needs its web server.
    async fn until_others_listen(&self, port: u16) {
        let view = self.cx.map_view();
        let Some(service) = view.service(&self.service) else { return };
        let known = Startup::of(&view, self.service);
        let deadline = self.cx.now() + known.wait_for_other_ports(service, self.age());
        let main = self.instance.address.port();
        let lacks_one = |open: BTreeSet<u16>| {
            let awaits_main = port != main && main != 0 && !self.routable.is_cancelled();
            !open.is_superset(&known.ports) || (awaits_main && !open.contains(&main))
        };
        while self.cx.now() < deadline
            && listening_ports(self.cx, self.instance.service).is_some_and(lacks_one)
        {
            self.pause().await;
        }
    }

    /// Has the proxy hold the requests to a port that has just opened while its server answers 503.
    fn watch_loading(&self, port: u16) {
        if self.cx.map_view().service(&self.service).is_some_and(|it| startup::may_be_loading(it)) {
            let address = SocketAddr::new(self.instance.address.ip(), port);
            let watch = self.cx.proxy.watch_loading(address, LOADING_ANSWER, LOADING_HOLD);
            locked(&self.loading).push(watch);
        }
    }

    /// Whether the last answer on one of its new ports was 503.
    pub(super) fn is_loading(&self) -> bool {
        locked(&self.loading).iter().any(LoadingWatch::is_loading)
    }

    fn used_ports(&self) -> BTreeSet<u16> {
        let ip = self.instance.address.ip();
        let own = SocketAddr::new(ip, 0)..=SocketAddr::new(ip, u16::MAX);
        self.cx.network.used_ports.borrow().range(own).map(SocketAddr::port).collect()
    }

    fn named_ports(&self) -> BTreeSet<u16> {
        let view = self.cx.map_view();
        view.service(&self.service).map(|it| startup::named_ports(&view, it)).unwrap_or_default()
    }

    async fn learn_ports(&self) {
        self.routable.cancelled().await;
        let mut clients = Changes::of(self.cx.network.used_ports.subscribe());
        let mut last: Option<(BTreeSet<u16>, BTreeSet<u16>, bool)> = None;
        let main = self.instance.address.port();
        loop {
            let port_wait = Startup::of(&self.cx.map_view(), self.service).port_wait();
            let is_young = self.age() < YOUTH.max(port_wait);
            let used = self.used_ports();
            let seen = listening_ports(self.cx, self.instance.service).map(|mut open| {
                open.remove(&main);
                (open, used.clone(), is_young)
            });
            let seen = seen.filter(|_| !is_stopping(self.cx, self.instance.service));
            // Instances that differ would otherwise overwrite each other for ever.
            if seen != last
                && let Some((open, ..)) = &seen
            {
                if let Some((before, ..)) = last.as_ref().filter(|_| self.is_new && is_young) {
                    for port in open.difference(before) {
                        self.note_open(*port);
                    }
                }
                let opened = locked(&self.opened).clone();
                self.learn(|known| {
                    let before = known.ports.clone();
                    known.learn_ports(open, &used, &self.named_ports(), is_young);
                    let added = known.ports.difference(&before);
                    let latest = added.filter_map(|port| opened.get(port).copied()).max();
                    if let Some(age) = latest.max(known.time()) {
                        known.learn_time(age);
                    }
                    if self.is_new && open.is_superset(&known.ports) {
                        known.learn_spread(&opened, main);
                    }
                })
                .await;
            }
            sleep(PORT_INTERVALS[0]).await;
            if !is_young || seen.is_none() {
                let has_news = || (self.used_ports() != used).then_some(());
                clients.until(PORT_INTERVALS[1], has_news).await;
            }
            last = seen;
        }
    }

    /// What is not stored now is learnt again.
    async fn learn(&self, change: impl FnOnce(&mut Startup)) {
        let known = Startup::of(&self.cx.map_view(), self.service);
        let mut new = known.clone();
        change(&mut new);
        if new == known {
            return;
        }
        let map = self.cx.map.clone();
        let record = STARTUP.set(&self.service, &new);
        let written = spawn_blocking(move || map.edit_annotated(&[], &[record])).await;
        if !matches!(written, Ok(Ok(()))) {
            tracing::debug!(?written, "cannot record how a service starts");
        }
    }
}
