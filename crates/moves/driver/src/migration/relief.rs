//! Samples this node's load, and under lasting pressure advises or makes the move that
//! [`flocker_placement::pressure`] chooses. Also answers other nodes' offers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use flocker_agent::context::nodes::is_old_release;
use flocker_agent::context::placement::{availability, check_no_suspect, cluster, last_move, mode};
use flocker_agent::context::rpc_client::{call_peer, unexpected_reply};
use flocker_agent::context::{Context, colocation};
use flocker_agent::node::usage::UsageReader;
use flocker_agent::rpc::{BalanceReport, BalanceRequest, Reply, Request};
use flocker_agent::service::gate;
use flocker_agent::service::stateless::layout;
use flocker_agent::state::events::About;
use flocker_agent::state::gate::Intent;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::sync::locked;
use flocker_base::{BootTime, ServiceId, StoreId, VolumeId};
use flocker_gossip::map::{Edit, NodeChange};
use flocker_gossip::model::{Availability, RebalanceMode};
use flocker_placement::eligibility::Host;
use flocker_placement::moves::{Cluster, Unit};
use flocker_placement::pressure::{Headroom, LASTING, Offer, Utilization, is_resting, next_rest};
use flocker_records::local_data;
use futures_util::future::{OptionFuture, join_all};
use tokio_util::sync::CancellationToken;

use super::{connections, relocate, shedding};
use crate::context::MoveContext;

const SAMPLE_EVERY: Duration = Duration::from_secs(15);
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// The most nodes that are asked for their headroom.
const MAX_ASKED: usize = 8;
/// While the pressure lasts, an event repeats the advice this often.
const REMIND_EVERY: Duration = Duration::from_secs(3600);

/// The CPU time and the disk bytes of each service at the previous sample.
type Counters = BTreeMap<ServiceId, (BootTime, Duration, u64)>;

pub async fn run(cx: Arc<MoveContext>, stop: CancellationToken) -> anyhow::Result<()> {
    let watching = async {
        let (mut reader, mut times, mut reminded) = (UsageReader::default(), Counters::new(), None);
        loop {
            if let Some(mut sample) = reader.sample(cx.now()) {
                let is_detailed = locked(&cx.balance).monitor.wants_details(sample.at);
                if is_detailed && mode(&cx.map_view()).1 != RebalanceMode::Off {
                    let disk = (sample.used.io_milli, reader.disk_bytes);
                    sample.volumes = volume_use(&cx, &mut times, disk).await;
                }
                locked(&cx.balance).monitor.observe(sample);
                if is_detailed || !locked(&cx.balance).monitor.is_hot() {
                    let advice = Box::pin(relieve(&cx)).await;
                    publish(&cx, advice, &mut reminded);
                }
            }
            Box::pin(shedding::step(&cx, &shedding::disks(&cx), cx.now())).await;
            tokio::time::sleep(SAMPLE_EVERY).await;
        }
    };
    stop.run_until_cancelled(watching).await;
    Ok(())
}

/// Stores the latest advice. An event tells it when the pressure begins, and then only now and then.
pub fn publish(cx: &MoveContext, advice: Option<String>, reminded: &mut Option<BootTime>) {
    *reminded = reminded.filter(|it| advice.is_some() && cx.now() < *it + REMIND_EVERY);
    if let Some(text) = advice.clone().filter(|_| reminded.is_none()) {
        *reminded = Some(cx.now());
        cx.events.add(
            cx.clock.wall(),
            "placement.pressure",
            About::Cluster(cx.name.as_str()),
            text,
        );
    }
    locked(&cx.balance).advice = advice;
}

/// Sets the mode of a new cluster. Without this, as in an upgraded one, it is `advise`.
pub fn enable(cx: &Context) {
    if cx.map_view().node_marks(&cx.me).rebalance.is_some() {
        return;
    }
    let change = NodeChange::Rebalance(0, RebalanceMode::Auto);
    if let Err(error) = cx.map.edit([Edit::ChangeNode(cx.me, change)]) {
        tracing::warn!(%error, "cannot set the rebalancing mode");
    }
}

/// What the services of each volume have used since the previous call. The disk's busy time is shared out by
/// bytes, so that replication and other programs keep their part.
async fn volume_use(
    cx: &Context,
    times: &mut Counters,
    (disk_busy, disk_bytes): (u64, u64),
) -> BTreeMap<VolumeId, Utilization> {
    // Older counters are from an earlier pressure.
    times.retain(|_, (then, ..)| cx.now() < *then + LASTING);
    let before = std::mem::take(times);
    let projects = colocation::all(cx);
    let view = cx.map_view();
    let node = layout::own_node(cx);
    let follows =
        |id| view.service(&id).is_some_and(|it| layout::stay(&view, &it.spec, &node).is_none());
    let mut all: BTreeMap<VolumeId, Utilization> = BTreeMap::new();
    for instance in cx.engine.instances().await {
        // A stateless instance counts towards the volume that it would follow.
        let volume = match instance.one_of {
            None => instance.volume,
            Some(one) => {
                match projects.of_service(one.service).and_then(|project| project.anchor()) {
                    Some((volume, master)) if master == cx.me && follows(one.service) => volume,
                    _ => continue,
                }
            }
        };
        let Ok(stats) = cx.engine.stats(instance.service).await else { continue };
        let bytes = cx.engine.disk_bytes(instance.service).await;
        times.insert(instance.service, (cx.now(), stats.cpu, bytes));
        let Some((then, cpu, bytes_before)) = before.get(&instance.service) else { continue };
        let span = cx.now().saturating_since(*then).as_millis().max(1);
        let cpu_milli =
            u64::try_from(stats.cpu.saturating_sub(*cpu).as_micros() / span).unwrap_or(0);
        // The disk's figures are those of the last sample alone.
        let own_bytes = u128::from(bytes.saturating_sub(*bytes_before)) * SAMPLE_EVERY.as_millis();
        let own_bytes = u64::try_from(own_bytes / span).unwrap_or(u64::MAX).min(disk_bytes);
        let io_milli = disk_busy.saturating_mul(own_bytes) / disk_bytes.max(1);
        let sum = all.entry(volume).or_default();
        *sum = sum.plus(Utilization { cpu_milli, memory: stats.memory, io_milli });
    }
    all
}

/// Acts on this node's pressure, if it is under any, and says what it decided.
pub async fn relieve(cx: &Arc<MoveContext>) -> Option<String> {
    let (view, monitor) = (cx.map_view(), locked(&cx.balance).monitor.clone());
    let (pressure, mode) = (monitor.describe()?, mode(&view).1);
    if mode == RebalanceMode::Off || cx.shutting_down.load(Relaxed) || cx.removed.is_set() {
        return None;
    }
    let cluster = cluster(cx, |it| cx.holds(it).is_some());
    let me = cluster.host(cx.me)?;
    let stays =
        |why: String| format!("{} is under {pressure}, but no service can move: {why}", cx.name);
    if let Err(why) = check_no_suspect(cx, &cluster, &[cx.me]) {
        return Some(stays(why));
    }
    let (peers, now) = (headrooms(cx, &cluster).await, cx.clock.wall());
    let ended = |unit: &Unit| connections::count_ended(cx, unit.volume);
    let mode_of = |unit: &Unit| effective_mode(mode, unit.rules.rebalance, || ended(unit));
    let offer = |least: RebalanceMode| {
        monitor.offer((&cluster, me), &peers, |unit| {
            let has_local_data = view
                .services_with(unit.volume)
                .any(|service| local_data::path(&view, service.id, cx.me).is_some());
            let is_free =
                !has_local_data && gate::check(cx, Intent::MoveForLoad, unit.volume).is_ok();
            is_free && mode_of(unit) >= least && !is_resting(last_move(&view, unit.volume), now)
        })
    };
    let offer = match offer(RebalanceMode::Auto).or_else(|_| offer(RebalanceMode::Advise)) {
        Ok(offer) => offer,
        Err(why) => return Some(stays(why)),
    };
    let to = cx.name_of(offer.to);
    let units: Vec<&Unit> = [&offer.unit]
        .into_iter()
        .chain(&offer.companions)
        .map(|index| &cluster.units[*index])
        .collect();
    let is_automatic = || units.iter().all(|unit| mode_of(unit) == RebalanceMode::Auto);
    if is_automatic() {
        // Only the servers know some of what would end a session.
        for unit in &units {
            connections::inspected(cx, unit.volume).await;
        }
    }
    let names: Vec<&str> = units.iter().map(|unit| unit.name.as_str()).collect();
    if !is_automatic() {
        let cost = match units.iter().copied().map(ended).sum::<usize>() {
            0 => String::new(),
            count => format!(" but end {count} connection(s)"),
        };
        let commands: Vec<_> =
            names.iter().map(|name| format!("'flocker move {name} --to {to}'")).collect();
        return Some(format!("{} would help{cost}: {}", commands.join(" and "), offer.reason));
    }
    let names = names.join(" and ");
    Some(match carry_out(cx, &units, &offer).await {
        Ok(()) => format!("{names} moved to {to}: {}", offer.reason),
        Err(error) => stays(format!("the move of {names} to {to} failed: {}", error.message)),
    })
}

/// Only a service's own mode allows a move that ends connections.
fn effective_mode(
    cluster: RebalanceMode,
    own: Option<RebalanceMode>,
    ended: impl FnOnce() -> usize,
) -> RebalanceMode {
    match own {
        Some(own) => own,
        None if cluster == RebalanceMode::Auto && ended() > 0 => RebalanceMode::Advise,
        None => cluster,
    }
}

/// Asks the least loaded nodes of the region what they can take.
async fn headrooms(cx: &MoveContext, cluster: &Cluster) -> BTreeMap<StoreId, Headroom> {
    let is_open = |it: &&Host| {
        let is_near =
            it.store() != cx.me && it.candidate.region == cx.node.region && !it.candidate.witness;
        is_near
            && it.obstacle.is_none()
            && it.availability.is_active()
            && !is_old_release(cx, it.store())
    };
    let mut nodes: Vec<StoreId> = cluster.hosts.iter().filter(is_open).map(Host::store).collect();
    nodes.sort_by_cached_key(|node| {
        let load = cx.members.borrow().nodes.get(node).and_then(|it| it.load);
        // Chance breaks ties, so that sources do not all ask the same nodes.
        (load.map_or(100, |it| it.cpu.max(it.memory)), cx.random10())
    });
    nodes.truncate(MAX_ASKED);
    let reports = join_all(nodes.iter().map(|it| ask(cx, *it, BalanceRequest::Report))).await;
    nodes
        .into_iter()
        .zip(reports)
        .filter_map(|(node, it)| Some((node, it.ok()?.headroom?)))
        .collect()
}

async fn carry_out(cx: &Arc<MoveContext>, units: &[&Unit], offer: &Offer) -> Result<(), ApiError> {
    ask(cx, offer.to, BalanceRequest::Accept(offer.demand)).await?;
    locked(&cx.balance).monitor.begin();
    let mut moved = Ok(());
    for unit in units {
        let rest = next_rest(last_move(&cx.map_view(), unit.volume), cx.clock.wall());
        moved =
            relocate::perform(cx, Intent::MoveForLoad, unit, (offer.to, &offer.reason), None, rest)
                .await;
        if moved.is_err() {
            locked(&cx.balance).monitor.note_failure(unit.volume);
            break;
        }
    }
    locked(&cx.balance).monitor.finish();
    // A target that does not hear of it forgets the move in time.
    drop(ask(cx, offer.to, BalanceRequest::Finished).await);
    moved.map_err(|it| it.error)
}

/// Asks a node, which may be this one.
pub(crate) async fn ask(
    cx: &MoveContext,
    node: StoreId,
    request: BalanceRequest,
) -> Result<BalanceReport, ApiError> {
    let message = Request::Balance(request);
    let call = (node != cx.me).then(|| call_peer(cx, node, &message, ASK_TIMEOUT));
    match OptionFuture::from(call).await.transpose()? {
        None => answer(cx, cx.me, request),
        Some(Reply::Balance(report)) => Ok(report),
        Some(other) => Err(unexpected_reply(&other)),
    }
}

pub fn answer(
    cx: &MoveContext,
    from: StoreId,
    request: BalanceRequest,
) -> Result<BalanceReport, ApiError> {
    let availability = availability(&cx.map_view(), cx.me);
    let remaining =
        if availability >= Availability::Drained { relocate::remaining(cx) } else { Vec::new() };
    let mut state = locked(&cx.balance);
    match request {
        BalanceRequest::Report => {}
        BalanceRequest::Accept(demand) => {
            let refused =
                |why| ApiError::new(ErrorCode::CannotPlace, format!("{} declined: {why}", cx.name));
            state.monitor.accept(demand).map_err(refused)?;
            state.accepted_from = Some(from);
        }
        BalanceRequest::Finished => {
            if state.accepted_from.take_if(|it| *it == from).is_some() {
                state.monitor.finish();
            }
        }
    }
    let (headroom, advice) = (state.monitor.headroom().ok(), state.advice.clone());
    Ok(BalanceReport { availability, remaining, headroom, advice })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_services_own_mode_allows_a_move_that_ends_connections() {
        use RebalanceMode::{Advise, Auto, Off};
        for (cluster, own, ended, expected) in [
            (Auto, None, 0, Auto),
            (Auto, None, 1, Advise),
            (Auto, Some(Auto), 1, Auto),
            (Auto, Some(Off), 0, Off),
            (Advise, None, 0, Advise),
        ] {
            assert_eq!(effective_mode(cluster, own, || ended), expected, "{cluster} {own:?}");
        }
    }
}
