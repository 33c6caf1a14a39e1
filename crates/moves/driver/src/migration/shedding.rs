//! Replaces this master's replicas on nodes whose disks stay nearly full, one at a time.
//! [`flocker_placement::shedding`] chooses, and repair makes the new replica before it drops the old one.

use std::collections::BTreeMap;

use flocker_agent::context::Context;
use flocker_agent::context::nodes::is_old_release;
use flocker_agent::context::placement::{check_no_suspect, cluster, mode};
use flocker_agent::rpc::BalanceRequest;
use flocker_agent::state::events::About;
use flocker_agent::state::replacement::Replacement;
use flocker_base::sync::locked;
use flocker_base::{BootTime, StoreId};
use flocker_gossip::model::RebalanceMode;
use flocker_placement::moves::Unit;
use flocker_placement::pressure::{LASTING, MOVE_TIMEOUT, Utilization};
use flocker_placement::shedding::{Disk, choose};

use super::relief::ask;
use crate::balance::FullDisk;
use crate::context::MoveContext;

/// Disks are reported in steps of this many per cent. One that has shed as much must show it.
const STEP: u64 = 10;
/// The most offers in one attempt.
const MAX_OFFERS: usize = 8;

/// The disks as the live nodes of this region report them. A node with ZFS does not report its pool.
pub(super) fn disks(cx: &Context) -> BTreeMap<StoreId, Disk> {
    let members = cx.members.borrow().clone();
    let nodes =
        members.nodes.iter().filter(|(it, _)| cx.is_live(**it) && !is_old_release(cx, **it));
    let disks = nodes.filter_map(|(store, member)| {
        member.facts.storage.as_ref().filter(|it| it.as_str() != "zfs")?;
        let (bytes, percent) = (member.facts.capacity?.disk, member.load?.disk.into());
        Some((*store, Disk { bytes, percent }))
    });
    disks.collect()
}

pub async fn step(cx: &MoveContext, disks: &BTreeMap<StoreId, Disk>, now: BootTime) {
    let current = *locked(&cx.volumes.replacement);
    let full = {
        let mut state = locked(&cx.balance);
        let observe = |(node, disk): (&StoreId, &Disk)| {
            let known = state.full_disks.get(node).filter(|it| disk.percent >= it.percent);
            let new = FullDisk { due: now + LASTING, percent: disk.percent, shed: 0 };
            (*node, known.map_or(new, |it| FullDisk { percent: disk.percent, ..*it }))
        };
        let full: BTreeMap<_, _> =
            disks.iter().filter(|(_, it)| it.is_under_pressure()).map(observe).collect();
        state.full_disks.clone_from(&full);
        full
    };
    let postpone = |node, shed| {
        if let Some(disk) = locked(&cx.balance).full_disks.get_mut(&node) {
            (disk.due, disk.shed) = (now + LASTING, disk.shed + shed);
        }
    };
    if let Some(Replacement { volume, from, to, began }) = current {
        let has = |node| cx.placement(volume).is_some_and(|it| it.replicas.contains(&node));
        // A large replica takes as long as it takes.
        let is_stuck = now >= began + MOVE_TIMEOUT && !(has(to) && cx.is_live(to));
        if !has(from) || cx.holds(volume).is_none() || is_stuck {
            *locked(&cx.volumes.replacement) = None;
            postpone(from, 0);
            drop(ask(cx, to, BalanceRequest::Finished).await);
        }
    } else if mode(&cx.map_view()).1 != RebalanceMode::Off
        && let Some((from, disk)) = full.into_iter().find(|(_, it)| now >= it.due)
    {
        let name = cx.name_of(from);
        let outcome = relieve(cx, disks, (from, disk), now).await;
        postpone(from, outcome.as_ref().map_or(0, |it| *it));
        if let Err(why) = outcome {
            let text = format!("the disk of {name} is about {}% full: {why}", disk.percent);
            cx.events.add_news(
                cx.clock.wall(),
                "placement.pressure",
                About::Cluster(name.as_str()),
                text,
            );
        }
    }
}

/// Begins a replacement, and returns the share of the disk that it frees; 0 if there is nothing to do.
async fn relieve(
    cx: &MoveContext,
    disks: &BTreeMap<StoreId, Disk>,
    (from, disk): (StoreId, FullDisk),
    now: BootTime,
) -> Result<u64, String> {
    let (cluster, mode) = (cluster(cx, |it| cx.holds(it).is_some()), mode(&cx.map_view()).1);
    let mode_of = |unit: &Unit| unit.rules.rebalance.unwrap_or(mode);
    let bytes = |unit: &Unit| {
        let is_free = cx.holds(unit.volume).is_some() && !cx.volumes.locks.is_locked(unit.volume);
        let progress = cx.replicator.progress();
        let bytes = progress.borrow().get(&unit.volume)?.newest.as_ref()?.bytes;
        (is_free && mode_of(unit) != RebalanceMode::Off).then_some(bytes)
    };
    let has_replica = |it: &Unit| it.master == cx.me && it.replicas.contains(&from);
    if from == cx.me
        || !cluster.units.iter().any(has_replica)
        || check_no_suspect(cx, &cluster, &[cx.me, from]).is_err()
    {
        return Ok(0);
    }
    if disk.shed >= STEP {
        return Err("moving replicas has not freed it, perhaps because it has the only copy of old snapshots".to_owned());
    }
    let (allowed, advised): (Vec<_>, Vec<_>) = choose(&cluster, disks, from, bytes)
        .into_iter()
        .partition(|it| mode_of(&cluster.units[it.unit]) == RebalanceMode::Auto);
    let mut why = advised.first().map_or_else(
        || format!("no replica of {}'s volumes is worth moving and fits elsewhere", cx.name),
        |it| {
            format!(
                "in mode auto, the replica of {} would move to {}",
                cluster.units[it.unit].name,
                cx.name_of(it.to)
            )
        },
    );
    for choice in allowed.into_iter().take(MAX_OFFERS) {
        let (unit, to) = (&cluster.units[choice.unit], choice.to);
        // The target takes one move at a time, so that several masters do not fill it together.
        if ask(cx, to, BalanceRequest::Accept(Utilization::default())).await.is_err() {
            "no node with free space can accept a replica at the moment".clone_into(&mut why);
            continue;
        }
        *locked(&cx.volumes.replacement) =
            Some(Replacement { volume: unit.volume, from, to, began: now });
        let text = format!(
            "the replica of {} is moving: the disk of {} is about {}% full, and that of {} will be {}% full",
            unit.name,
            cx.name_of(from),
            disk.percent,
            cx.name_of(to),
            choice.percent
        );
        cx.events.add(cx.clock.wall(), "placement.moved", About::Cluster(unit.name.as_str()), text);
        return Ok(disks[&from].share(choice.bytes));
    }
    Err(why)
}
