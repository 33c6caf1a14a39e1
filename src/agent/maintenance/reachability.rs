//! Probes the peers that this node depends on, and finds detours around broken data links.
//! Membership cannot do this: it counts a peer as live while any node hears from it, and it never
//! uses the data port.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_agent::context::Context;
use flocker_agent::context::nodes::is_old_release;
use flocker_agent::context::rpc_client::condition_of;
use flocker_agent::state::peers::Probe;
use flocker_base::StoreId;
use flocker_base::sync::locked;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use rand::seq::SliceRandom as _;
use tokio_util::sync::CancellationToken;

const PROBE_INTERVAL: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most peers that a node probes. Each probe keeps a connection open.
const MAX_PEERS: usize = 64;
/// How many peers a survey adds: the next ones by id, so that every node is probed by some.
const SURVEYED: usize = 8;
/// The most nodes that are tried as a detour to one peer in one round.
const MAX_DETOURS_TRIED: usize = 3;

/// Why a peer is probed, the most important reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Dependency {
    /// It has a replica of a volume of which this node has one.
    Replica,
    /// It runs a service, to which this node forwards requests.
    Host,
    /// It only votes on such a volume, so its data port does not matter.
    Voter,
    /// Nothing depends on it yet, but an operator is looking.
    Surveyed,
}

/// Probes until told to stop.
pub(crate) async fn watch(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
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
    let before = &cx.dialer.detours();
    let probe = |(store, dependency)| async move {
        let incarnation = cx.incarnation_of(store)?;
        let data = async {
            if dependency == Dependency::Voter || cx.dialer.reaches(store).await {
                return (false, None);
            }
            let third = find_detour(cx, store, before.get(&store).copied()).await;
            (third.is_none(), third)
        };
        let (condition, (data_port_failed, third)) =
            tokio::join!(condition_of(cx, store, PROBE_TIMEOUT), data);
        Some((store, Probe { incarnation, condition, data_port_failed }, third))
    };
    let round = join_all(dependencies(cx).into_iter().map(probe)).await;
    let detours = round.iter().flatten().filter_map(|(store, _, third)| Some((*store, (*third)?)));
    cx.dialer.set_detours(detours.collect());
    let probes = round.into_iter().flatten().map(|(store, probe, _)| (store, probe));
    if cx.health.peers.record(cx.now(), probes.collect()) {
        cx.wake.for_all();
    }
}

/// A node that passes streams on to `target`: the current one if it still does, else the first to answer.
async fn find_detour(cx: &Context, target: StoreId, current: Option<StoreId>) -> Option<StoreId> {
    if is_old_release(cx, target) {
        return None;
    }
    if let Some(third) = current
        && cx.dialer.reaches_through(third, target).await
    {
        return current;
    }
    let mut others = cx.live_peers();
    others.retain(|it| *it != target && Some(*it) != current && !is_old_release(cx, *it));
    // A different few in each round, so that all get their turn.
    others.shuffle(&mut *locked(&cx.random));
    let attempt =
        |third| async move { cx.dialer.reaches_through(third, target).await.then_some(third) };
    let mut attempts: FuturesUnordered<_> =
        others.into_iter().take(MAX_DETOURS_TRIED).map(attempt).collect();
    while let Some(outcome) = attempts.next().await {
        if outcome.is_some() {
            return outcome;
        }
    }
    None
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
    for (store, report) in &locked(&cx.services.stateless.state).peer_reports {
        if !report.runs.is_empty() {
            add(*store, Dependency::Host);
        }
    }
    let has_data = |store: &StoreId| view.node(store).is_some_and(|node| !node.spec.witness);
    if cx.health.peers.is_surveying(cx.now()) && has_data(&cx.me) {
        let mut others = cx.live_peers();
        others.retain(has_data);
        others.sort_by_key(|it| (*it < cx.me, *it));
        others.into_iter().take(SURVEYED).for_each(|store| add(store, Dependency::Surveyed));
    }
    let is_wanted = |store: StoreId| store != cx.me && cx.is_live(store) && !cx.removed.is_set();
    let mut peers: Vec<_> = peers.into_iter().filter(|(store, _)| is_wanted(*store)).collect();
    peers.sort_by_key(|(_, dependency)| *dependency);
    peers.truncate(MAX_PEERS);
    peers
}

#[cfg(test)]
mod tests {
    use flocker_proxy::Dial;

    use super::*;
    use crate::agent::wiring::testing::{TestCluster, eventually};

    #[tokio::test]
    async fn requests_take_a_detour_around_a_broken_link_and_a_lack_of_one_is_reported() {
        let cluster = TestCluster::without_controllers(4).await;
        let [origin, target, third, isolated] = &cluster.nodes[..] else { panic!("four nodes") };
        let cx = &origin.cx;
        origin.book.forget(target.cx.me).expect("forgets");
        for node in [origin, target, third] {
            node.book.forget(isolated.cx.me).expect("forgets");
        }
        assert!(Dial::open(&cx.dialer, target.cx.me).await.is_err());

        eventually("the probes have found both", async || {
            cx.health.peers.begin_survey(cx.now());
            probe_all(cx).await;
            let has_detour = cx.dialer.detours() == [(target.cx.me, third.cx.me)].into();
            (has_detour && cx.health.peers.unreachable().1 == [isolated.cx.me].into()).then_some(())
        })
        .await;
        assert!(Dial::open(&cx.dialer, target.cx.me).await.is_ok());
    }
}
