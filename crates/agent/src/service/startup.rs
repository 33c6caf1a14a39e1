//! Learns what a service does once it has started, and holds the connections to a new instance until it does the same.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, ServiceId, VolumeId};
use flocker_engine::Instance;
use flocker_gossip::map::Annotation;
use flocker_gossip::model::ServiceSpec;
use flocker_proxy::{Answered, PortHold, ProxyConfig};
use flocker_records::annotations::{STARTUP, STARTUP_REQUESTS};
use flocker_records::instance::limits::LOADING_HOLD;
use flocker_records::startup::{self, Request, Startup};
use flocker_tasks::spawn_blocking;
use flocker_tasks::supervisor::Supervisor;
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::network::probes::listening_ports;

/// A server that is loading says so at once. Held requests wait for a slower answer no longer than this.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// The shortest and the longest pause between two looks at an instance that is starting.
const PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(200)];
/// An instance may open further ports for this long.
const YOUTH: Duration = Duration::from_secs(120);
/// How often the ports of a young instance are listed, and those of an older one.
const PORT_INTERVALS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];
/// How often the proxy begins a new sample of requests, and how long new ones are collected for one write.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);
const SAMPLE_BATCH: Duration = Duration::from_millis(100);
const UNAVAILABLE: &[u8] = b"503";
const NOT_FOUND: &[u8] = b"404";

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

/// The start of one instance.
pub(super) struct Start<'a> {
    cx: &'a Context,
    instance: &'a Instance,
    service: ServiceId,
    /// False if an earlier agent has seen it ready.
    is_new: bool,
    /// Cancelled once it gets connections.
    pub(super) routable: CancellationToken,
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
        Self { cx, instance, service, is_new, routable: CancellationToken::new() }
    }

    fn age(&self) -> Duration {
        self.cx.now().saturating_since(self.instance.started)
    }

    async fn pause(&self) {
        sleep((self.age() / 100).clamp(PAUSES[0], PAUSES[1])).await;
    }

    /// Holds the ports that earlier instances have opened. The gate holds the main one.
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
            self.until_others_listen(port).await;
            self.until_loaded(port).await;
        }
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

    /// Waits while an open port answers 503 to a request that earlier instances have answered with success.
    async fn until_loaded(&self, port: u16) {
        let (view, main) = (self.cx.map_view(), self.instance.address.port());
        if !view.service(&self.service).is_some_and(|it| startup::is_probed(it)) {
            return;
        }
        let mut requests = startup::requests(&view, self.service);
        requests.retain(|request| request.port.unwrap_or(main) == port);
        let address = SocketAddr::new(self.instance.address.ip(), port);
        let (deadline, mut useless): (BootTime, Vec<Request>) =
            (self.cx.now() + LOADING_HOLD, Vec::new());
        while !requests.is_empty() && self.cx.now() < deadline {
            let statuses = join_all(requests.iter().map(|request| status(address, request))).await;
            for (request, status) in std::mem::take(&mut requests).into_iter().zip(statuses) {
                match status.as_ref().map(|digits| &digits[..]) {
                    Some(UNAVAILABLE) => requests.push(request),
                    Some(NOT_FOUND) if request.is_get => useless.push(request),
                    _ => {}
                }
            }
            if !requests.is_empty() {
                self.pause().await;
            }
        }
        // Neither a path that is gone nor a 503 that lasts says anything about the next start.
        useless.append(&mut requests);
        if !useless.is_empty() {
            let view = self.cx.map_view();
            let mut known = startup::requests(&view, self.service);
            known.retain(|request| !useless.contains(request));
            store(self.cx, Vec::from_iter(STARTUP_REQUESTS.update(&view, &self.service, &known)))
                .await;
        }
    }

    async fn learn_ports(&self) {
        self.routable.cancelled().await;
        let mut last = None;
        loop {
            let view = self.cx.map_view();
            let is_young = self.age() < YOUTH.max(Startup::of(&view, self.service).port_wait());
            let container = view.service(&self.service).and_then(|it| it.engine.container());
            let declared = container.map(|it| it.ports.clone()).unwrap_or_default();
            drop(view);
            let seen: Option<(BTreeSet<u16>, bool)> =
                listening_ports(self.cx, self.instance.service).map(|open| (open, is_young));
            // Instances that differ would otherwise overwrite each other for ever.
            if seen != last
                && let Some((mut open, _)) = seen.clone()
            {
                open.remove(&self.instance.address.port());
                let is_starting = self.is_new && is_young && last.is_some();
                self.learn(|known| {
                    let before = known.ports.len();
                    known.learn_ports(&open, &declared, is_young);
                    if is_starting && known.ports.len() > before {
                        known.learn_time(self.age());
                    }
                })
                .await;
            }
            sleep(PORT_INTERVALS[usize::from(!is_young || seen.is_none())]).await;
            last = seen;
        }
    }

    async fn learn(&self, change: impl FnOnce(&mut Startup)) {
        let known = Startup::of(&self.cx.map_view(), self.service);
        let mut new = known.clone();
        change(&mut new);
        if new != known {
            store(self.cx, vec![STARTUP.set(&self.service, &new)]).await;
        }
    }
}

/// The three digits of the status with which a server answers a probe.
async fn status(address: SocketAddr, request: &Request) -> Option<[u8; 3]> {
    let text = request.probe(&address.to_string())?;
    let ask = async {
        let (mut stream, mut line) = (TcpStream::connect(address).await.ok()?, [0; 12]);
        stream.write_all(text.as_bytes()).await.ok()?;
        stream.read_exact(&mut line).await.ok()?;
        line.last_chunk().copied().filter(|_| line.starts_with(b"HTTP/1."))
    };
    timeout(PROBE_TIMEOUT, ask).await.ok()?
}

/// What is not stored now is learnt again.
async fn store(cx: &Context, changes: Vec<Annotation>) {
    if changes.is_empty() {
        return;
    }
    let map = cx.map.clone();
    let written = spawn_blocking(move || map.edit_annotated(&[], &changes)).await;
    if !matches!(written, Ok(Ok(()))) {
        tracing::debug!(?written, "cannot record how a service starts");
    }
}

pub(crate) fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let cx = Arc::clone(cx);
    supervisor.spawn("answered requests", move |stop| {
        let cx = Arc::clone(&cx);
        async move {
            stop.run_until_cancelled(learn_requests(&cx)).await;
            Ok(())
        }
    });
}

/// Records the requests that this node's proxy has seen answered.
async fn learn_requests(cx: &Context) {
    let mut reset_at = cx.now() + SAMPLE_INTERVAL;
    loop {
        timeout(reset_at.saturating_since(cx.now()), cx.proxy.answered_changed()).await.ok();
        let (view, mut changes, is_due) = (cx.map_view(), Vec::new(), cx.now() >= reset_at);
        for service in view.services().filter(|service| startup::is_probed(service)) {
            let known = startup::requests(&view, service.id);
            let mut all = known.clone();
            for Answered { port, is_get, path, .. } in cx.proxy.answered(service.id) {
                startup::add_request(&mut all, Request { port, is_get, path });
            }
            changes.extend((all != known).then(|| STARTUP_REQUESTS.set(&service.id, &all)));
            if is_due {
                cx.proxy.reset_answered(service.id);
            }
        }
        drop(view);
        if is_due {
            reset_at = cx.now() + SAMPLE_INTERVAL;
        }
        store(cx, changes).await;
        sleep(SAMPLE_BATCH).await;
    }
}
