//! Replaces this master's replicas on nodes whose disks stay nearly full, one at a time.
//! [`crate::agent::placement::shedding`] chooses, and repair makes the new replica before it drops the old one.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, StoreId};
use flocker_gossip::model::RebalanceMode;

use super::relief::ask;
use crate::agent::context::Context;
use crate::agent::context::nodes::is_old_release;
use crate::agent::context::placement::{cluster, mode};
use crate::agent::placement::moves::Unit;
use crate::agent::placement::pressure::{LASTING, MOVE_TIMEOUT, Utilization};
use crate::agent::placement::shedding::{Disk, choose};
use crate::agent::rpc::BalanceRequest;
use crate::agent::state::balance::Replacement;

/// An event repeats the advice this often.
const REMIND_EVERY: Duration = Duration::from_secs(3600);

/// The disks as the live nodes report them. A node with ZFS does not report its pool.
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

pub(crate) async fn step(cx: &Context, disks: &BTreeMap<StoreId, Disk>, now: BootTime) {
    let (current, due) = {
        let mut state = locked(&cx.balance);
        let full = disks.iter().filter(|(_, it)| it.is_under_pressure());
        let due_at = |node: &StoreId| state.full_disks.get(node).copied().unwrap_or(now + LASTING);
        state.full_disks = full.map(|(node, _)| (*node, due_at(node))).collect();
        let due = state.full_disks.iter().filter(|(_, at)| now >= **at).map(|(node, _)| *node);
        (state.replacement, due.collect::<Vec<_>>())
    };
    if let Some(Replacement { volume, from, to, began }) = current {
        let is_there = cx.placement(volume).is_some_and(|it| it.replicas.contains(&from));
        if !is_there || cx.holds(volume).is_none() || now >= began + MOVE_TIMEOUT {
            locked(&cx.balance).replacement = None;
            // The node's report has to show the space that was freed.
            locked(&cx.balance).full_disks.remove(&from);
            drop(ask(cx, to, BalanceRequest::Finished).await);
        }
    } else if mode(&cx.map_view()).1 != RebalanceMode::Off {
        for from in due {
            if relieve(cx, disks, from, now).await {
                break;
            }
        }
    }
}

/// Says whether a replacement has begun.
async fn relieve(
    cx: &Context,
    disks: &BTreeMap<StoreId, Disk>,
    from: StoreId,
    now: BootTime,
) -> bool {
    let (cluster, mode) = (cluster(cx, |it| cx.holds(it).is_some()), mode(&cx.map_view()).1);
    let mode_of = |unit: &Unit| unit.rules.rebalance.unwrap_or(mode);
    let bytes = |unit: &Unit| {
        let is_free = cx.holds(unit.volume).is_some() && !cx.locks.is_locked(unit.volume);
        let progress = cx.replicator.progress();
        let bytes = progress.borrow().get(&unit.volume)?.newest.as_ref()?.bytes;
        (is_free && mode_of(unit) != RebalanceMode::Off).then_some(bytes)
    };
    if cluster.hosts.iter().any(|it| cx.is_suspected(it.store())) {
        return false;
    }
    let Some(choice) = choose(&cluster, disks, from, bytes) else { return false };
    let (unit, to) = (&cluster.units[choice.unit], choice.to);
    let (source, target) = (cx.name_of(from), cx.name_of(to));
    let figures = format!(
        "the disk of {source} is about {}% full, and that of {target} would be {}% full",
        disks[&from].percent, choice.percent
    );
    let record = |kind, text| cx.events.add(cx.clock.wall(), kind, unit.name.as_str(), text);
    if mode_of(unit) != RebalanceMode::Auto {
        locked(&cx.balance).full_disks.insert(from, now + REMIND_EVERY);
        let text = format!("in mode auto, the replica of {} would move: {figures}", unit.name);
        record("placement.pressure", text);
        return false;
    }
    // The target takes one move at a time, so that several masters do not fill it together.
    if ask(cx, to, BalanceRequest::Accept(Utilization::default())).await.is_err() {
        return false;
    }
    locked(&cx.balance).replacement =
        Some(Replacement { volume: unit.volume, from, to, began: now });
    record("placement.moved", format!("the replica of {} is moving: {figures}", unit.name));
    true
}
