//! CPU, memory and network usage of services. Each node samples its own instances twice and reports
//! the difference.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_api::{ApiError, InstanceStats, ServiceStats};
use flocker_base::{BootTime, Name, ServiceId, StoreId};
use flocker_engine::Stats;
use futures_util::{StreamExt as _, stream};
use tokio::task::JoinSet;

use crate::context::Context;
use crate::context::lookup::find_service;
use crate::context::rpc_client::call_peer;
use crate::rpc::{Reply, Request};

/// Between the two looks.
const SPAN: Duration = Duration::from_millis(500);
/// Instances that are read at the same time. Docker can take a second to answer for each.
const AT_ONCE: usize = 64;
/// Time for a node to look at all of its own.
const RPC_TIMEOUT: Duration = Duration::from_secs(15);

/// What these services take, or all if none is named, on every node that lives.
pub async fn everywhere(cx: &Arc<Context>, services: Vec<Name>) -> Result<ServiceStats, ApiError> {
    let wanted = services.iter().map(|name| find_service(cx, name).map(|it| it.name));
    let wanted = wanted.collect::<Result<BTreeSet<Name>, _>>()?;
    let nodes: Vec<StoreId> = cx.members.borrow().nodes.keys().copied().collect();
    let mut asked = JoinSet::new();
    for node in nodes.into_iter().filter(|node| *node == cx.me || cx.is_live(*node)) {
        let cx = Arc::clone(cx);
        asked.spawn(async move {
            if node == cx.me {
                return (node, Some(own(&cx).await));
            }
            match call_peer(&cx, node, &Request::Stats, RPC_TIMEOUT).await {
                Ok(Reply::Stats(instances)) => (node, Some(instances)),
                // One of an older version does not know the question.
                Ok(_) | Err(_) => (node, None),
            }
        });
    }
    let mut all = ServiceStats::default();
    for (node, instances) in asked.join_all().await {
        match instances {
            Some(instances) => all.instances.extend(instances),
            None => all.silent.push(cx.name_of(node)),
        }
    }
    all.instances.retain(|it| wanted.is_empty() || wanted.contains(&it.service));
    all.instances.sort();
    all.silent.sort();
    Ok(all)
}

/// What the services on this node take.
pub async fn own(cx: &Arc<Context>) -> Vec<InstanceStats> {
    let before = counters(cx).await;
    tokio::time::sleep(SPAN).await;
    let (after, view) = (counters(cx).await, cx.map_view());
    let told = after.into_iter().filter_map(|(instance, (of, at, now))| {
        let (_, then, before) = before.get(&instance)?;
        let service = view.service(&of)?.spec.name.clone();
        Some(between(service, cx.name.clone(), at.saturating_since(*then), before, &now))
    });
    told.collect()
}

/// For each instance: its service, when its counters were read, and their values.
pub type Counters = BTreeMap<ServiceId, (ServiceId, BootTime, Stats)>;

/// Reads the counters of this node's instances.
pub async fn counters(cx: &Arc<Context>) -> Counters {
    let instances = cx.engine.instances().await;
    let looked = stream::iter(instances).map(async |instance| {
        let stats = cx.engine.stats(instance.service).await;
        let of = instance.one_of.map_or(instance.service, |one_of| one_of.service);
        match stats {
            Ok(stats) => Some((instance.service, (of, cx.now(), stats))),
            Err(error) => {
                tracing::debug!(service = %of, %error, "cannot read the service's resource usage");
                None
            }
        }
    });
    looked.buffer_unordered(AT_ONCE).filter_map(std::future::ready).collect().await
}

fn between(
    service: Name,
    node: Name,
    span: Duration,
    before: &Stats,
    after: &Stats,
) -> InstanceStats {
    let nanos = span.as_nanos().max(1);
    // One that was started anew between the looks has less than before.
    let rate = |more: u128, per: u128| u64::try_from(more * per / nanos).unwrap_or(u64::MAX);
    let bytes = |of: fn((u64, u64)) -> u64| {
        let (before, after) = (before.network?, after.network?);
        Some(rate(of(after).saturating_sub(of(before)).into(), 1_000_000_000))
    };
    InstanceStats {
        service,
        node,
        cpu_milli: rate(after.cpu.saturating_sub(before.cpu).as_nanos(), 1000),
        memory_bytes: after.memory,
        received_bytes_per_s: bytes(|it| it.0),
        sent_bytes_per_s: bytes(|it| it.1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_looks_give_rates_and_a_new_start_gives_none() {
        let name = |text| Name::new(text).expect("a name");
        let stats = |cpu, received| Stats {
            cpu: Duration::from_millis(cpu),
            memory: 9,
            network: Some((received, 0)),
        };
        let span = Duration::from_millis(500);
        let told = between(name("db"), name("eu-1"), span, &stats(100, 10), &stats(350, 20));
        assert_eq!((told.cpu_milli, told.memory_bytes), (500, 9));
        assert_eq!((told.received_bytes_per_s, told.sent_bytes_per_s), (Some(20), Some(0)));
        let anew = between(name("db"), name("eu-1"), span, &stats(100, 10), &stats(1, 0));
        assert_eq!((anew.cpu_milli, anew.received_bytes_per_s), (0, Some(0)));
        let at_once = between(name("db"), name("eu-1"), Duration::ZERO, &stats(0, 0), &stats(1, 0));
        assert!(at_once.cpu_milli > 0);
    }
}
