//! Probes the peers that this node depends on. Membership cannot do this: it counts a peer as live
//! while any node hears from it, and it never uses the data port.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_base::StoreId;
use flocker_base::sync::locked;
use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::agent::context::Context;
use crate::agent::context::rpc_client::condition_of;
use crate::agent::state::peers::Probe;

const PROBE_INTERVAL: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most peers that a node probes. Each probe keeps a connection open.
const MAX_PEERS: usize = 64;

/// Why a peer is probed, the most important reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Dependency {
    /// It has a replica of a volume of which this node has one.
    Replica,
    /// It runs a service, to which this node forwards requests.
    Host,
    /// It only votes on such a volume, so its data port does not matter.
    Voter,
}

/// Probes until told to stop.
pub(super) async fn watch(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let mut rounds = tokio::time::interval(PROBE_INTERVAL);
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let probing = async {
        loop {
            rounds.tick().await;
            probe_all(&cx).await;
        }
    };
    stop.run_until_cancelled(probing).await;
    Ok(())
}

async fn probe_all(cx: &Context) {
    let probe = |(store, dependency)| async move {
        let incarnation = cx.incarnation_of(store)?;
        let data = async { dependency != Dependency::Voter && !cx.dialer.reaches(store).await };
        let (condition, data_port_failed) =
            tokio::join!(condition_of(cx, store, PROBE_TIMEOUT), data);
        Some((store, Probe { incarnation, condition, data_port_failed }))
    };
    let round = join_all(dependencies(cx).into_iter().map(probe)).await;
    if cx.health.peers.record(cx.now(), round.into_iter().flatten().collect()) {
        cx.wake.for_all();
    }
}

fn dependencies(cx: &Context) -> Vec<(StoreId, Dependency)> {
    let mut peers = BTreeMap::new();
    let mut add = |store: StoreId, dependency: Dependency| {
        let known = peers.entry(store).or_insert(dependency);
        *known = dependency.min(*known);
    };
    let view = cx.map_view();
    for placement in view.placements().filter(|it| view.volume(&it.volume).is_some()) {
        add(placement.holder, Dependency::Host);
        if placement.replicas.contains(&cx.me) {
            placement.replicas.iter().for_each(|store| add(*store, Dependency::Replica));
            placement.voters.voters.iter().for_each(|store| add(*store, Dependency::Voter));
        }
    }
    for (store, report) in &locked(&cx.stateless.state).peer_reports {
        if !report.runs.is_empty() {
            add(*store, Dependency::Host);
        }
    }
    let is_wanted = |store: StoreId| store != cx.me && cx.is_live(store) && !cx.removed.is_set();
    let mut peers: Vec<_> = peers.into_iter().filter(|(store, _)| is_wanted(*store)).collect();
    peers.sort_by_key(|(_, dependency)| *dependency);
    peers.truncate(MAX_PEERS);
    peers
}
