//! Follows the routes in this node's containers, and keeps the router's source routes up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::ServiceId;
use flocker_gossip::model::ContainerOptions;
use flocker_network::Directory;
use flocker_network::kernel::{Namespace, RouteMonitor};
use flocker_network::source_routes::{ContainerRoute, SourceRoutes};
use flocker_tasks::SpawnBoxed as _;
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::context::Context;
use crate::state::network::Stage;

/// A container's routes are read at most this often in each period.
const READS_PER_PERIOD: usize = 300;
const PERIOD: Duration = Duration::from_secs(1);
/// A packet is dropped if the router does not get its container's routes in this time.
const MAX_HOLD: Duration = Duration::from_millis(250);

/// The directory whose source routes the router has.
pub(super) type Applied = watch::Sender<Arc<Directory>>;

#[derive(Default)]
pub(super) struct Gateways {
    /// A task for each container, by its first process.
    monitors: BTreeMap<u32, JoinSet<()>>,
    installed: Option<SourceRoutes>,
}

impl Gateways {
    pub(super) fn sync(&mut self, cx: &Arc<Context>, applied: &Applied) {
        let Some(router) = cx.network.router.borrow().clone() else { return };
        let directory = cx.network.directory.borrow().clone();
        let local = cx.network.local();
        self.monitors.retain(|pid, task| {
            let mut attached = local.containers.iter().flat_map(|own| &own.joined);
            attached.any(|joined| joined.pid == *pid) && task.try_join_next().is_none()
        });
        let mut active = Vec::new();
        for container in &local.containers {
            let Some(joined) = &container.joined else { continue };
            active.extend((container.stage == Stage::Active).then_some(&joined.interface));
            let task = self.monitors.entry(joined.pid).or_default();
            if task.is_empty() && !joined.is_sandboxed {
                let (cx, shim, pid) = (Arc::clone(cx), container.shim, joined.pid);
                task.spawn_boxed(async move { drop(monitor(&cx, shim, pid).await) });
            }
        }
        let wanted = SourceRoutes::of(&directory, cx.me, &active, &local.ambassadors);
        drop(local);
        if self.installed.as_ref() != Some(&wanted) {
            let failure = router.set_source_routes(&wanted).err();
            self.installed = failure.is_none().then_some(wanted);
            cx.network.set_problem("routes", failure.map(|error| error.to_string()));
        }
        if self.installed.is_some() {
            applied.send_replace(directory);
        }
    }
}

/// The services in whose network namespaces some container may change routes.
pub(super) fn self_routing(cx: &Context) -> Vec<ServiceId> {
    let view = cx.map_view();
    let able = view.services().filter(|service| has_net_admin(service.options()));
    able.map(|service| {
        let owner = service.options().network_of.as_ref().and_then(|name| view.service_named(name));
        owner.map_or(service.id, |owner| owner.id)
    })
    .collect()
}

fn has_net_admin(options: &ContainerOptions) -> bool {
    let added = options.host_config.get("CapAdd").and_then(Value::as_array);
    let mut names = added.into_iter().flatten().filter_map(Value::as_str);
    options.host_config.get("Privileged") == Some(&Value::Bool(true))
        || names.any(|name| {
            matches!(name.to_uppercase().trim_start_matches("CAP_"), "NET_ADMIN" | "ALL")
        })
}

/// Lets each new outgoing flow of those services pass once the router has its container's routes. It
/// could otherwise overtake the notification of a new route, and bypass a VPN.
pub(super) async fn release_flows(cx: &Context, applied: &Applied) -> anyhow::Result<()> {
    let (router, mut applied) = (super::router(cx).await?, applied.subscribe());
    // A sender whose routes cannot be applied must not keep the others waiting.
    let mut stalled = BTreeSet::new();
    loop {
        let (id, [from, _]) = router.outgoing.next_packet().await?;
        let Ok(routes) = routes_at(cx, from) else {
            router.outgoing.release(id, None);
            continue;
        };
        let current = applied.wait_for(|directory| {
            directory.endpoint(from).map_or(routes.is_empty(), |own| own.routes == routes)
        });
        let hold = if stalled.remove(&from) { Duration::ZERO } else { MAX_HOLD };
        if tokio::time::timeout(hold, current).await.is_ok() {
            router.outgoing.accept(id);
        } else {
            stalled.insert(from);
            router.outgoing.release(id, None);
        }
    }
}

/// [`record`] for the container with this address. A packet that a gateway forwards may have none.
fn routes_at(cx: &Context, address: Ipv4Addr) -> io::Result<Vec<ContainerRoute>> {
    let found = cx.network.local().containers.iter().find_map(|own| {
        let is_sender = own.stage == Stage::Active && own.endpoint.address == address;
        is_sender.then_some((own.shim, own.joined.as_ref()?.pid))
    });
    found.map_or(Ok(Vec::new()), |(shim, pid)| record(cx, shim, pid))
}

async fn monitor(cx: &Context, shim: u32, pid: u32) -> io::Result<()> {
    let mut monitor = RouteMonitor::open(&Namespace::of(pid)?)?;
    loop {
        let period = tokio::time::sleep(PERIOD);
        for _ in 0..READS_PER_PERIOD {
            record(cx, shim, pid)?;
            monitor.changed().await?;
        }
        period.await;
    }
}

/// Reads a container's routes into its endpoint, and returns them.
fn record(cx: &Context, shim: u32, pid: u32) -> io::Result<Vec<ContainerRoute>> {
    let (range, mut routes) = (cx.network.range(), Vec::new());
    for own in cx.network.local().containers.iter_mut().filter(|own| own.shim == shim) {
        // Under the lock, so that an older table never replaces a newer one.
        let table = std::fs::read_to_string(format!("/proc/{pid}/net/route"))?;
        routes = ContainerRoute::parse(&table, range, own.endpoint.address);
        if routes != own.endpoint.routes {
            own.endpoint.routes.clone_from(&routes);
            cx.network.wake();
        }
    }
    Ok(routes)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn net_admin_is_recognized_in_any_spelling() {
        for (key, value, expected) in [
            ("CapAdd", json!(["SYS_TIME", "cap_net_admin"]), true),
            ("CapAdd", json!(["ALL"]), true),
            ("CapAdd", json!(["NET_RAW"]), false),
            ("Privileged", json!(true), true),
            ("Privileged", json!(false), false),
        ] {
            let mut options = ContainerOptions::default();
            options.host_config.insert(key.to_owned(), value);
            assert_eq!(has_net_admin(&options), expected, "{options:?}");
        }
    }
}
