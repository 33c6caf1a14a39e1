//! Makes the moves that this node's volumes need: away from a drained node or one that no longer meets a
//! constraint, and back after a drain. [`Cluster::required`] decides.
//!
//! Each master acts on the map alone, so a drain continues through restarts and failovers, and without
//! the command that began it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::placement::{
    attributes, availability, cluster, last_move, leaves_with_drain, record_move, trash_units,
    volume_rules,
};
use flocker_agent::service::gate::running_task;
use flocker_agent::service::stateless::handover;
use flocker_agent::service::turns::{consult, is_outdated};
use flocker_agent::state::events::About;
use flocker_agent::state::gate::Intent;
use flocker_agent::state::turns::{Claim, Wait};
use flocker_api::{ApiError, Destination, ErrorCode, MoveRequest};
use flocker_base::sync::locked;
use flocker_base::{Name, StoreId, VolumeId};
use flocker_floating::records::Fitness;
use flocker_gossip::model::{Availability, LastMove};
use flocker_placement::moves::{Cluster, Unit, must_leave};
use flocker_placement::pressure::remaining_rest;
use flocker_records::ensembles::member_with;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::start::start_move;
use crate::balance::in_turn;
use crate::context::MoveContext;
use crate::migration;

/// The time between two checks while a move is due: it may wait for a retry, a lock or a node.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Moves from one node at a time.
const MAX_MOVES: usize = 2;
/// A move runs alone for this long. Small services then move one by one, which keeps their pauses short, and a long
/// copy or wait holds up no others.
const HEAD_START: Duration = Duration::from_secs(2);
/// Services return to a node that has been live for this long.
const RETURN_AFTER: Duration = Duration::from_secs(5);
/// A service stays where it is after it was stopped this often in vain to return.
const MAX_RETURNS: u32 = 3;
/// A volume that is away for longer after a failed move has stayed on its target.
const GIVEN_BACK_WITHIN: Duration = Duration::from_secs(30);
/// The most entries of [`remaining`].
const MAX_REMAINING: usize = 200;

pub async fn run(cx: Arc<MoveContext>, stop: CancellationToken) -> anyhow::Result<()> {
    let mut moves = JoinSet::new();
    locked(&cx.balance).moving.clear();
    // The root of the map in which nothing was due.
    let mut seen = None;
    let mut last_start = cx.now();
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            Some(ended) = moves.join_next() => ended?,
            () = cx.next_round(LOOK_EVERY, move |view| seen != Some(view.root())) => {}
            () = cx.health.pool_lost.notified() => seen = None,
        }
        let root = cx.map.root();
        if seen == Some(root) || cx.shutting_down.load(Relaxed) || cx.removed.is_set() {
            continue;
        }
        // A request that is held for a move would be cut when its address leaves.
        if cx.map_view().node_marks(&cx.me).availability >= Availability::Drained {
            flocker_floating::until_left(&cx.floating, Fitness::LastResort).await;
        }
        let due = due(&cx).await;
        let stuck = review_failures(&cx, &due);
        locked(&cx.services.stateless.state).stuck_volumes = stuck;
        // Nothing is due until the map changes.
        seen = due.is_empty().then_some(root);
        if has_room(moves.len(), cx.now().saturating_since(last_start)) {
            let blocked = Box::pin(blocked_members(&cx, &due)).await;
            if start_one(&cx, &due, &blocked, &mut moves) {
                last_start = cx.now();
            }
        }
    }
}

/// Forgets the failures of the volumes that need not leave, and returns the volumes that cannot. After a failed
/// start on its target, a volume is placed there until it has been given back.
fn review_failures(cx: &MoveContext, due: &BTreeSet<VolumeId>) -> Vec<VolumeId> {
    let view = cx.map_view();
    let now = cx.now();
    let is_away = |volume: &VolumeId| view.placement(volume).is_some_and(|it| it.holder != cx.me);
    let mut state = locked(&cx.balance);
    state.failures.retain(|volume, failure| {
        due.contains(volume)
            || (failure.stops > 0 && is_away(volume) && now < failure.retry_at + GIVEN_BACK_WITHIN)
    });
    state.failures.keys().copied().filter(|volume| due.contains(volume)).collect()
}

/// Whether another move may start beside so many, the newest of which started this long ago.
fn has_room(running: usize, newest: Duration) -> bool {
    running == 0 || running < MAX_MOVES && newest >= HEAD_START
}

/// The volumes that the map places here and that must leave, or have a node to return to.
async fn due(cx: &Context) -> BTreeSet<VolumeId> {
    let (view, mut due) = (cx.map_view(), BTreeSet::new());
    let Some(me) = attributes(cx, &view, cx.me) else { return due };
    let own: Vec<VolumeId> =
        view.placements().filter(|it| it.holder == cx.me).map(|it| it.volume).collect();
    for volume in own {
        if view.volume(&volume).is_none_or(|it| !leaves_with_drain(cx, it, me.availability)) {
            continue;
        }
        let last = last_move(&view, volume);
        let home = last.and_then(|it| view.node(&it.home?)).map(|it| &it.spec);
        let home = home.filter(|it| !it.removed).map(|it| it.store);
        let home = home.filter(|it| view.node_marks(it).availability.is_active());
        if must_leave(&me, &volume_rules(&view, volume)).is_some()
            || home.is_some_and(|it| it != cx.me)
        {
            due.insert(volume);
        } else if let Some(last) =
            last.filter(|_| home.is_some() && !cx.volumes.locks.is_locked(volume))
        {
            // It is home, and a later failover is not to be undone.
            record_move(cx, volume, LastMove { home: None, ..last.clone() }).await;
        }
    }
    due
}

/// The volumes of members whose move would be refused after its copy, with the reasons. Until then, such a move
/// would hold the volume's lock, and keep updates and commands from the member.
async fn blocked_members(cx: &Context, due: &BTreeSet<VolumeId>) -> BTreeMap<VolumeId, String> {
    let view = cx.map_view();
    let mut blocked = BTreeMap::new();
    for volume in due {
        let Some(member) = member_with(&view, *volume) else { continue };
        let wait = if is_outdated(cx, member) {
            Some(Wait::Outdated)
        } else if cx.instance_of(*volume).is_some() {
            consult(cx, member, Claim::default()).await.lasting_wait()
        } else {
            None
        };
        blocked.extend(wait.map(|wait| (*volume, wait.to_string())));
    }
    blocked
}

/// Returns whether it has started a move.
fn start_one(
    cx: &Arc<MoveContext>,
    due: &BTreeSet<VolumeId>,
    blocked: &BTreeMap<VolumeId, String>,
    moves: &mut JoinSet<()>,
) -> bool {
    let (moving, failures) = {
        let state = locked(&cx.balance);
        (state.moving.clone(), state.failures.clone())
    };
    let is_ready = |volume: &VolumeId| {
        cx.holds(*volume).is_some()
            && !cx.volumes.locks.is_locked(*volume)
            && !moving.contains_key(volume)
            && failures.get(volume).is_none_or(|it| cx.now() >= it.retry_at)
    };
    if !due.iter().any(is_ready) {
        return false;
    }
    let mut cluster: Cluster = cluster(cx, |it| due.contains(&it) || moving.contains_key(&it));
    cluster.units.extend(trash_units(&cx.map_view(), |volume| due.contains(&volume.id)));
    let mut busy_sets = BTreeSet::new();
    for index in 0..cluster.units.len() {
        if let Some(to) = moving.get(&cluster.units[index].volume) {
            busy_sets.extend(cluster.units[index].set.clone());
            cluster.relocate(index, *to, String::new());
        }
    }
    for index in in_turn(cluster.units.iter().map(|it| it.volume), &failures) {
        let unit = &mut cluster.units[index];
        let waits = unit.set.as_ref().is_some_and(|it| busy_sets.contains(it));
        if waits || !due.contains(&unit.volume) || !is_ready(&unit.volume) {
            continue;
        }
        unit.avoid = failures.get(&unit.volume).map(|it| it.targets.clone()).unwrap_or_default();
        let before = unit.clone();
        unit.home = unit.home.filter(|it| is_steady(cx, *it));
        if let Some(why) = blocked.get(&before.volume) {
            note_failure(cx, &before, why.clone());
            continue;
        }
        // The plan has named one restart of a task, and the attempt that failed has used it up.
        let was_stopped = failures.get(&before.volume).is_some_and(|failure| failure.stops > 0);
        if was_stopped && let Some(task) = running_task(cx, before.volume) {
            let why = format!(
                "a failed move has restarted {task}, which has no restart policy, so the next waits for its end; \
                 to restart it once more: flocker move {task} --to NODE"
            );
            note_failure(cx, &before, why);
            continue;
        }
        if let Some(first) = cluster.goes_first(index) {
            note_failure(cx, &before, format!("{} moves first", first.name));
            continue;
        }
        match cluster.required(index) {
            Ok(None) => {}
            Ok(Some(found)) => {
                locked(&cx.balance).moving.insert(before.volume, found.to);
                moves.spawn(relocate(Arc::clone(cx), before, found.to, found.reason));
                return true;
            }
            // Nothing was tried, so it is looked at again soon.
            Err(why) => note_failure(cx, &before, why),
        }
    }
    false
}

fn is_steady(cx: &Context, node: StoreId) -> bool {
    let since = cx.members.borrow().nodes.get(&node).map(|it| it.since);
    since.is_some_and(|it| cx.now().saturating_since(it) >= RETURN_AFTER)
}

fn note_failure(cx: &MoveContext, unit: &Unit, why: String) {
    let text = format!("{} cannot move from {}: {why}", unit.name, cx.name);
    cx.events.add_news(
        cx.clock.wall(),
        "placement.blocked",
        About::Cluster(unit.name.as_str()),
        text,
    );
    locked(&cx.balance).failures.entry(unit.volume).or_default().why = why;
}

async fn relocate(cx: Arc<MoveContext>, unit: Unit, to: StoreId, reason: String) {
    let is_drained = availability(&cx.map_view(), cx.me) == Availability::Drained;
    let home = unit.home.or(is_drained.then_some(cx.me));
    let rest_minutes = remaining_rest(last_move(&cx.map_view(), unit.volume), cx.clock.wall());
    if home != unit.home {
        // Before the move, so that the service returns even if this node dies during it.
        let text = format!("leaving {}: {reason}", cx.name);
        record_move(&cx, unit.volume, LastMove { at: cx.clock.wall(), text, home, rest_minutes })
            .await;
    }
    if let Err(failed) =
        perform(&cx, Intent::Move, &unit, (to, &reason), home.filter(|it| *it != to), rest_minutes)
            .await
    {
        let text = format!("stays on {}, and does not return: {}", cx.name, failed.error.message);
        note_failure(&cx, &unit, failed.error.message);
        let stops = locked(&cx.balance).failures.get_mut(&unit.volume).map_or(0, |failure| {
            failure.add(cx.now(), to, failed.has_stopped);
            failure.stops
        });
        if home == Some(to) && stops >= MAX_RETURNS {
            let last = LastMove { at: cx.clock.wall(), text, home: None, rest_minutes };
            record_move(&cx, unit.volume, last).await;
        }
    } else {
        locked(&cx.balance).failures.remove(&unit.volume);
    }
    locked(&cx.balance).moving.remove(&unit.volume);
}

/// Why a move failed, and whether its service was stopped for it.
pub(super) struct Failed {
    pub(super) error: ApiError,
    has_stopped: bool,
}

impl From<ApiError> for Failed {
    fn from(error: ApiError) -> Self {
        Self { error, has_stopped: false }
    }
}

/// Makes a planned move that cuts no work in progress, and records why.
pub(super) async fn perform(
    cx: &Arc<MoveContext>,
    intent: Intent,
    unit: &Unit,
    (to, reason): (StoreId, &str),
    home: Option<StoreId>,
    rest_minutes: u32,
) -> Result<(), Failed> {
    if unit.has_services {
        let request =
            MoveRequest { service: unit.name.clone(), to: Destination::Node(cx.name_of(to)) };
        let operation = start_move(cx, &request, intent)?;
        let ended = cx.moves.ended(operation).await;
        let (lines, outcome) = ended.ok_or_else(|| ApiError::internal("no such move"))?;
        let has_stopped = lines.iter().any(|line| line.step == "stop");
        outcome.map_err(|error| Failed { error, has_stopped })?;
    } else {
        Box::pin(move_idle(cx, unit.volume, to)).await?;
    }
    let (at, text) =
        (cx.clock.wall(), format!("moved from {} to {}: {reason}", cx.name, cx.name_of(to)));
    cx.events.add(
        at,
        "placement.moved",
        About::Cluster(unit.name.as_str()),
        format!("{} {text}", unit.name),
    );
    record_move(cx, unit.volume, LastMove { at, text, home, rest_minutes }).await;
    // Otherwise it would seem to be due again.
    cx.until_map(|map| map.placement(&unit.volume).is_none_or(|it| it.holder != cx.me)).await;
    Ok(())
}

/// Moves a volume without services, of which this node is the master.
pub async fn move_idle(cx: &Arc<Context>, id: VolumeId, to: StoreId) -> Result<(), ApiError> {
    let volume = cx.map_view().volume(&id).map(|it| it.spec.clone());
    let volume = volume.ok_or_else(|| ApiError::not_found("the volume no longer exists"))?;
    let busy = |text: String| ApiError::new(ErrorCode::Busy, text);
    let unused = || match cx.service_of(id).is_some() || cx.instance_of(id).is_some() {
        true => Err(busy(format!("a service is using volume {}", volume.name))),
        false => cx.docker_volumes.unused(&cx.name, &volume),
    };
    unused()?;
    let text = format!("move {} to {}", volume.name, cx.name_of(to));
    let lock = cx.volumes.locks.acquire(id, text, cx.now())?;
    migration::add_replica(cx, &volume, to).await?;
    migration::move_idle_volume(cx, &lock, (&volume, to), unused).await
}

/// What a drain of this node still waits for, each with why its last move failed. Global services stay.
pub(crate) fn remaining(cx: &MoveContext) -> Vec<(Name, Option<String>)> {
    let view = cx.map_view();
    let mut own = handover::stranded(cx);
    let failures = {
        let state = locked(&cx.services.stateless.state);
        own.extend(state.own.values().map(|it| it.service));
        state.handover_failures.clone()
    };
    let stateless = own.iter().filter_map(|it| view.service(it)).filter(|it| !it.options().global);
    let mut all: Vec<_> =
        stateless.map(|it| (it.spec.name.clone(), failures.get(&it.spec.id).cloned())).collect();
    let state = locked(&cx.balance);
    let mark = availability(&view, cx.me);
    for volume in view.volumes().map(|it| &it.spec).filter(|it| leaves_with_drain(cx, it, mark)) {
        let (id, placed) = (volume.id, view.placement(&volume.id));
        let is_placed = placed.map_or(volume.birth.master, |it| it.holder) == cx.me;
        if is_placed || cx.holds(id).is_some() || state.moving.contains_key(&id) {
            let name = view.service_with(&id).map_or(&volume.name, |it| &it.spec.name);
            all.push((name.clone(), state.failures.get(&id).map(|it| it.why.clone())));
        }
    }
    all.sort();
    all.dedup();
    all.truncate(MAX_REMAINING);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_move_starts_only_beside_a_slow_one() {
        assert!(has_room(0, Duration::ZERO) && has_room(1, HEAD_START));
        assert!(!has_room(1, HEAD_START / 2) && !has_room(2, HEAD_START * 100));
    }
}
