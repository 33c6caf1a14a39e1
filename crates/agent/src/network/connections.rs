//! Gives each queued SYN its verdict, and hands the connections that are to be proxied to the proxy.

use std::collections::{HashMap, HashSet};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, ServiceId};
use flocker_network::admission::{Probe, SHORT_WAIT, Target, Verdict};
use flocker_network::router::Router;
use flocker_network::{Directory, Endpoint};
use flocker_tasks::SpawnBoxed as _;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{peers, probes};
use crate::context::Context;

/// For each container. Further SYNs are dropped, and its kernel repeats them.
const MAX_WAITING: usize = 256;
/// For each container. Further connections are refused.
const MAX_PROXIED: usize = 8192;
/// For this long, an open port on another node is not probed again.
const OPEN_FOR: Duration = Duration::from_millis(500);
/// For this long after a service with a volume has stopped, its main port is accepted and held.
const MOVE_WINDOW: Duration = Duration::from_secs(10);
const PAUSES: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(250)];

struct Admission {
    cx: Arc<Context>,
    /// The remote ports that were open, and when.
    open: Mutex<HashMap<SocketAddrV4, (BootTime, Probe)>>,
    /// The main ports of services with a volume, and when each stopped serving, if it has.
    serving: Mutex<HashMap<(ServiceId, u16), Option<BootTime>>>,
    /// Each container's proxied connections.
    proxied: Mutex<HashMap<Ipv4Addr, usize>>,
}

pub(super) async fn run(cx: Arc<Context>) -> anyhow::Result<()> {
    let router = super::router(&cx).await?;
    let (open, serving, proxied) = Default::default();
    let admission = Arc::new(Admission { cx, open, serving, proxied });
    tokio::try_join!(admission.judge(&router), admission.accept(&router)).map(drop)
}

impl Admission {
    async fn judge(self: &Arc<Self>, router: &Arc<Router>) -> anyhow::Result<()> {
        let (mut waiting, mut tasks) =
            (HashMap::<Ipv4Addr, HashSet<_>>::new(), JoinSet::<[SocketAddrV4; 2]>::new());
        let mut directory = self.cx.network.directory.subscribe();
        directory.mark_changed();
        loop {
            tokio::select! {
                biased;
                _changed = directory.changed() => {
                    self.observe(&directory.borrow());
                    waiting.retain(|_, flows| !flows.is_empty());
                }
                Some(ended) = tasks.join_next() => {
                    let flow = ended?;
                    waiting.entry(*flow[0].ip()).or_default().remove(&flow);
                }
                syn = router.queue.next() => {
                    let (id, flow @ [from, to]) = syn?;
                    let own = waiting.entry(*from.ip()).or_default();
                    if own.len() >= MAX_WAITING || !own.insert(flow) {
                        router.queue.release(id, None);
                        continue;
                    }
                    let (this, router) = (Arc::clone(self), Arc::clone(router));
                    tasks.spawn_boxed(async move {
                        router.queue.release(id, Some(this.verdict(*from.ip(), to).await));
                        flow
                    });
                }
            }
        }
    }

    fn observe(&self, directory: &Directory) {
        locked(&self.open).clear();
        locked(&self.proxied).retain(|_, count| *count > 0);
        let (mut serving, now) = (locked(&self.serving), self.cx.now());
        serving.retain(|_, stopped| now < *stopped.get_or_insert(now) + MOVE_WINDOW);
        let endpoints =
            directory.services.values().filter(|it| it.has_volume).flat_map(|it| &it.endpoints);
        let ready = endpoints.filter(|it| it.state.is_routable && !it.state.is_stopping);
        serving.extend(ready.filter_map(|it| Some(((it.service, *it.ports.first()?), None))));
    }

    async fn verdict(&self, from: Ipv4Addr, to: SocketAddrV4) -> Verdict {
        let (began, mut changes) = (self.cx.now(), self.cx.network.directory.subscribe());
        loop {
            let (directory, now) = (changes.borrow_and_update().clone(), self.cx.now());
            let waited = now.saturating_since(began);
            let verdict = match Target::of(&directory, from, to) {
                None => (waited >= SHORT_WAIT).then_some(Verdict::Refuse),
                Some(target) => {
                    let has_moved = |next: &Arc<Directory>| {
                        Target::of(next, from, to).is_none_or(|it| it.endpoint != target.endpoint)
                    };
                    let probe = tokio::select! {
                        biased;
                        probe = self.probe(target.endpoint, to.port()) => probe,
                        () = async { drop(changes.wait_for(has_moved).await) } => continue,
                    };
                    let was_serving = probe.is_none_or(|it| !it.state.is_routable)
                        && locked(&self.serving)
                            .get(&(target.id, to.port()))
                            .is_some_and(|stopped| stopped.is_none_or(|it| now < it + MOVE_WINDOW));
                    target.verdict(probe, waited, was_serving)
                }
            };
            match verdict {
                Some(Verdict::Proxy) if locked(&self.proxied).get(&from) >= Some(&MAX_PROXIED) => {
                    return Verdict::Refuse;
                }
                Some(verdict) => return verdict,
                None => drop(
                    tokio::time::timeout(
                        (waited / 8).clamp(PAUSES[0], PAUSES[1]),
                        changes.changed(),
                    )
                    .await,
                ),
            }
        }
    }

    async fn probe(&self, endpoint: Option<&Endpoint>, port: u16) -> Option<Probe> {
        let (cx, node, at) = (&self.cx, endpoint?.node, SocketAddrV4::new(endpoint?.address, port));
        if node == cx.me {
            return probes::local(cx, at);
        }
        if let Some((_, probe)) =
            locked(&self.open).get(&at).filter(|(time, _)| cx.now() < *time + OPEN_FOR)
        {
            return Some(*probe);
        }
        let probe = Box::pin(peers::probe(cx, node, at)).await?;
        if probe.is_open && probe.state.is_routable {
            locked(&self.open).insert(at, (cx.now(), probe));
        }
        Some(probe)
    }

    async fn accept(&self, router: &Router) -> anyhow::Result<()> {
        let mut connections = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                Some(ended) = connections.join_next() => {
                    locked(&self.proxied).entry(ended?).and_modify(|count| *count -= 1);
                    continue;
                }
                accepted = router.listener.accept() => accepted,
            };
            let Ok((client, SocketAddr::V4(from))) = accepted else {
                tokio::time::sleep(PAUSES[1]).await;
                continue;
            };
            let Ok(SocketAddr::V4(to)) = client.local_addr() else { continue };
            let Some(service) =
                self.cx.network.directory.borrow().destination(*from.ip(), *to.ip()).map(|it| it.0)
            else {
                continue;
            };
            *locked(&self.proxied).entry(*from.ip()).or_default() += 1;
            let proxy = self.cx.proxy.clone();
            connections.spawn_boxed(async move {
                proxy
                    .serve_link_to_port(
                        service,
                        to.port(),
                        client,
                        from.into(),
                        &CancellationToken::new(),
                    )
                    .await;
                *from.ip()
            });
        }
    }
}
