//! Cordons and drains nodes. A drain is a mark in the map, on which each master acts by itself; this
//! module checks beforehand that everything has a place, and then watches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::require_upgraded;
use flocker_agent::context::lookup::nodes::{edit, find};
use flocker_agent::context::placement::{
    availability, cluster, leaves_with_drain, needs_of, trash_units,
};
use flocker_agent::prediction::{Assumption, Prediction};
use flocker_agent::rpc::BalanceRequest;
use flocker_agent::service::stateless;
use flocker_agent::state::events::About;
use flocker_api::{
    ApiError, ErrorCode, MarkRequest, PlacementReport, PlannedMove, Progress, StepState,
};
use flocker_base::clock::millis;
use flocker_base::{BootTime, Name, StoreId};
use flocker_floating::records::{Fitness, Floating};
use flocker_gossip::map::{Edit, NodeChange};
use flocker_gossip::model::Availability;
use flocker_placement::drain::stranded;
use flocker_placement::voters::MIN_VOTERS;
use flocker_records::{host_paths, local_data};
use futures_util::future::join_all;
use tokio::sync::mpsc;

mod files;
mod history;
mod removal;

use self::history::{HISTORY, Handover};
use super::placement::shown;
use super::plans;
use crate::context::MoveContext;
use crate::migration::estimate;
use crate::migration::relief;

const MAX_NODES: usize = 1000;
const MAX_WAIT: Duration = Duration::from_secs(86_400);
/// A node that is down for less than this may still run its instances.
const DOWN_AFTER: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// The most entries that an error lists.
const MAX_LISTED: usize = 20;

pub(super) async fn mark(
    cx: &Arc<MoveContext>,
    request: &MarkRequest,
    progress: &mpsc::Sender<Progress>,
) -> Result<PlacementReport, ApiError> {
    check_count(&request.nodes)?;
    let (view, mark) = (cx.map_view(), request.availability);
    let mut nodes = BTreeSet::new();
    for node in &request.nodes {
        let node = find(&view, node)?;
        if node.removed {
            return Err(ApiError::new(
                ErrorCode::Usage,
                format!("{} was removed from the cluster", node.name),
            ));
        }
        nodes.insert(node.store);
    }
    if !mark.is_active() {
        require_upgraded(cx, "cordons and drains")?;
    }
    let names = listed(nodes.iter().map(|it| cx.name_of(*it).to_string()), ", ");
    let (verb, is_drain) =
        (if nodes.len() == 1 { "is" } else { "are" }, mark >= Availability::Drained);
    let mut prediction = Prediction::new(cx).await;
    nodes.iter().for_each(|node| prediction.assume(Assumption::Availability(*node, mark)));
    let mut found = if is_drain { preview(cx, &nodes, mark) } else { Preview::default() };
    let lost = if is_drain { files::examine(cx, &nodes, &mut found).await } else { Vec::new() };
    let Preview { mut report, stuck, remedy } = found;
    if is_drain {
        preview_addresses(cx, &nodes, &mut report);
    } else {
        report.moves = arrivals(cx, &nodes, mark);
    }
    let slow = Vec::from_iter(report.moves.iter().flat_map(|it| estimate::slow_starts_in(cx, it)));
    report.notes.extend(lost.iter().chain(&slow).cloned());
    if request.dry_run {
        plans::complete(&mut report, prediction);
        report.summary = format!("{names} would be {mark}; nothing was changed");
        return Ok(report);
    }
    if !report.obstacles.is_empty() && !request.partial {
        let text =
            format!("{names} cannot be {mark}: {}", listed(report.obstacles.into_iter(), ". "));
        let remedy = remedy.as_deref().unwrap_or("add capacity, or move the rest with --partial");
        return Err(ApiError::new(ErrorCode::CannotPlace, text)
            .hint(format!("nothing was changed; {remedy}")));
    }
    warn(progress, "files", lost);
    warn(progress, "warning", slow);
    set_availability(cx, &nodes, mark)?;
    report.summary = format!("{names} {verb} {mark}");
    if is_drain {
        let within = Duration::from_millis(request.within_ms).min(MAX_WAIT);
        let watch = Watch { cx, nodes: &nodes, mark, began: cx.now(), progress };
        watch.until_empty(&stuck, within).await?;
        correct(cx, &mut report);
    }
    plans::complete(&mut report, prediction);
    Ok(report)
}

pub(super) fn check_count(nodes: &[String]) -> Result<(), ApiError> {
    if (1..=MAX_NODES).contains(&nodes.len()) {
        return Ok(());
    }
    Err(ApiError::new(ErrorCode::Usage, format!("specify 1 to {MAX_NODES} nodes")))
}

pub(super) fn warn(progress: &mpsc::Sender<Progress>, step: &str, warnings: Vec<String>) {
    for text in warnings {
        let step = step.to_owned();
        drop(progress.try_send(Progress { step, text, state: StepState::Done, elapsed_ms: 0 }));
    }
}

fn set_availability(
    cx: &Context,
    nodes: &BTreeSet<StoreId>,
    mark: Availability,
) -> Result<(), ApiError> {
    let view = cx.map_view();
    let changed: Vec<StoreId> =
        nodes.iter().copied().filter(|it| availability(&view, *it) != mark).collect();
    if !changed.is_empty() {
        edit(
            cx,
            changed
                .iter()
                .map(|it| Edit::ChangeNode(*it, NodeChange::Availability(mark)))
                .collect(),
        )?;
    }
    for name in changed.into_iter().map(|it| cx.name_of(it)) {
        cx.events.add(
            cx.clock.wall(),
            "node.availability",
            About::Cluster(name.as_str()),
            format!("{name} is {mark}"),
        );
    }
    Ok(())
}

fn listed(items: impl ExactSizeIterator<Item = String>, separator: &str) -> String {
    let more = items.len().checked_sub(MAX_LISTED + 1).map(|it| format!("and {} more", it + 1));
    items.take(MAX_LISTED).chain(more).collect::<Vec<_>>().join(separator)
}

/// The kinds of what a node has. A service or a volume's master has none.
const REPLICA: &str = "the replica of ";
const VOTE: &str = "the vote for ";
const IMAGE: &str = "the only copy of the image of ";

/// What stays on the nodes, by name and kind.
type Stuck = BTreeSet<(Name, &'static str)>;

#[derive(Default)]
struct Preview {
    report: PlacementReport,
    stuck: Stuck,
    /// What to do about the obstacles, if more capacity is not the answer.
    remedy: Option<String>,
}

/// The moves and obstacles of a drain.
fn preview(cx: &Context, nodes: &BTreeSet<StoreId>, mark: Availability) -> Preview {
    let (view, mut cluster) = (cx.map_view(), cluster(cx, |_| true));
    let (mut report, mut stuck) = (PlacementReport::default(), Stuck::new());
    cluster.units.extend(trash_units(&view, |volume| leaves_with_drain(cx, volume, mark)));
    cluster
        .hosts
        .iter_mut()
        .filter(|it| nodes.contains(&it.store()))
        .for_each(|it| it.availability = mark);
    for index in 0..cluster.units.len() {
        let (name, master) = (cluster.units[index].name.clone(), cluster.units[index].master);
        if !nodes.contains(&master) {
            continue;
        }
        let down = || format!("{} is down, so it has to fail over", cx.name_of(master));
        match if cx.is_live(master) { cluster.required(index) } else { Err(down()) } {
            Ok(found) => report.moves.extend(found.map(|it| shown(cx, &cluster, it))),
            Err(why) => {
                let unit = &cluster.units[index];
                let Some(volume) = view.volume(&unit.volume) else { continue };
                if volume.policy.trash.is_some() {
                    report.notes.push(format!("volume {name} in the trash cannot move: {why}"));
                } else if unit.pinned && cx.is_live(master) {
                    report.obstacles.push(format!(
                        "{name} cannot move: {why} (stop it, copy {} to another node, and use \
                         'flocker move')",
                        host_paths::of_volume(&view, unit.volume).join(", ")
                    ));
                } else {
                    report.obstacles.push(format!("{name} cannot move: {why}"));
                }
                stuck.extend(
                    [REPLICA, VOTE, IMAGE, HISTORY].map(|kind| (volume.name.clone(), kind)),
                );
                stuck.insert((name, ""));
            }
        }
    }
    for service in view.services().map(|it| &it.spec).filter(|it| it.volume.is_none()) {
        let name = &service.name;
        if !stateless::nodes_of(cx, service.id).iter().any(|it| nodes.contains(it)) {
            continue;
        }
        match stranded(&cluster.hosts, &needs_of(&view, service), service.instances) {
            _ if service.options().global => {
                report.notes.push(format!("{name} is a global service and does not move"));
            }
            _ if service.options().job => {
                report.notes.push(format!("{name} is a job and runs to completion first"));
            }
            Some(why) => {
                report.obstacles.push(format!("{name} cannot move: {why}"));
                stuck.insert((name.clone(), ""));
            }
            None if stateless::singleton::is_singleton(&view, service)
                || local_data::listed(&view)
                    .any(|(own, node, _)| own.id == service.id && nodes.contains(&node)) =>
            {
                report.notes.push(format!("{name} stops here before it starts on another node"));
            }
            None => report.notes.push(format!("{name} starts on other nodes before it stops here")),
        }
    }
    let mut preview = Preview { report, stuck, remedy: None };
    if mark == Availability::Retired {
        removal::examine(cx, &cluster, nodes, &mut preview);
    }
    preview
}

/// The moves to nodes whose drain ends: of the volumes that return, and of those that had no other place.
fn arrivals(cx: &Context, nodes: &BTreeSet<StoreId>, mark: Availability) -> Vec<PlannedMove> {
    let mut cluster = cluster(cx, |_| true);
    for host in cluster.hosts.iter_mut().filter(|host| nodes.contains(&host.store())) {
        host.availability = mark;
    }
    let mut moves = Vec::new();
    for index in 0..cluster.units.len() {
        if cx.is_live(cluster.units[index].master)
            && let Ok(Some(found)) = cluster.required(index)
            && nodes.contains(&found.to)
        {
            moves.push(shown(cx, &cluster, found));
        }
    }
    moves
}

/// Whether a node other than these would take the address.
fn can_leave(floating: &Floating, nodes: &BTreeSet<StoreId>) -> bool {
    floating.fitter_than(Fitness::LastResort).iter().any(|node| !nodes.contains(node))
}

fn preview_addresses(cx: &Context, nodes: &BTreeSet<StoreId>, report: &mut PlacementReport) {
    let is_here = |one: &&Floating| one.holder().is_some_and(|node| nodes.contains(&node));
    for floating in flocker_floating::all(cx).iter().filter(is_here) {
        let subject = format!("floating address {}", floating.address);
        if can_leave(floating, nodes) {
            report.notes.push(format!("{subject} moves first, which resets lasting connections"));
        } else {
            report.obstacles.push(format!("{subject} cannot move: no other node can hold it"));
        }
    }
}

/// Puts the targets that the masters chose in place of the planned ones.
fn correct(cx: &Context, report: &mut PlacementReport) {
    let view = cx.map_view();
    for planned in &mut report.moves {
        let volume = plans::volume_named(&view, &planned.name);
        let holder = volume.and_then(|it| view.placement(&it)).map(|it| cx.name_of(it.holder));
        if let Some(holder) = holder.filter(|it| *it != planned.from) {
            planned.to = holder;
        }
    }
}

/// What is still on the nodes, by name, node and kind, each with why it has not left.
type Remaining = BTreeMap<(Name, StoreId, &'static str), Option<String>>;

struct Watch<'a> {
    cx: &'a MoveContext,
    nodes: &'a BTreeSet<StoreId>,
    mark: Availability,
    began: BootTime,
    progress: &'a mpsc::Sender<Progress>,
}

impl Watch<'_> {
    /// Waits until only what is `stuck` remains.
    async fn until_empty(&self, stuck: &Stuck, within: Duration) -> Result<(), ApiError> {
        let (cx, mut before, mut done) = (self.cx, Remaining::new(), 0);
        let mut history = Handover::default();
        loop {
            if let Some(node) =
                self.nodes.iter().find(|it| availability(&cx.map_view(), **it) != self.mark)
            {
                let text = format!(
                    "the drain was cancelled: {} is no longer {}",
                    cx.name_of(*node),
                    self.mark
                );
                return Err(ApiError::new(ErrorCode::Busy, text));
            }
            let (mut now, silent) = self.remaining().await;
            let can_leave = |(name, _, kind): &(Name, StoreId, &'static str)| {
                !stuck.contains(&(name.clone(), *kind))
            };
            now.retain(|key, _| can_leave(key));
            if self.mark == Availability::Retired && now.is_empty() && silent.is_empty() {
                now = Box::pin(history.remaining(cx, self.nodes)).await;
                now.retain(|key, _| can_leave(key));
            }
            let total =
                done + before.len() + now.keys().filter(|it| !before.contains_key(it)).count();
            // A node that did not answer may still have what it had.
            before.retain(|key, _| {
                let stays = now.contains_key(key) || silent.contains(&key.1);
                if !stays {
                    done += 1;
                    self.tell(StepState::Done, &self.line(key, "has left", None), (done, total));
                }
                stays
            });
            for (key, why) in &now {
                if before.insert(key.clone(), why.clone()).flatten() != *why && why.is_some() {
                    let text = self.line(key, "is still on", why.as_deref());
                    self.tell(StepState::Failed, &text, (done, total));
                }
            }
            if before.is_empty() && silent.is_empty() {
                return Ok(());
            }
            if cx.now() - self.began >= within {
                let left =
                    before.iter().map(|(key, why)| self.line(key, "is still on", why.as_deref()));
                let silent =
                    silent.iter().map(|it| format!("{} has not confirmed it", cx.name_of(*it)));
                let text = listed(left.chain(silent).collect::<Vec<_>>().into_iter(), ". ");
                return Err(ApiError::new(
                    ErrorCode::TimedOut,
                    format!("the drain is not finished: {text}"),
                )
                .hint(
                    "the drain continues: run the command again to wait, or cancel it with \
                         'flocker node undrain'",
                ));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Also returns the live nodes that did not answer, or have not heard of their mark.
    async fn remaining(&self) -> (Remaining, BTreeSet<StoreId>) {
        let (cx, mut all, mut silent) = (self.cx, Remaining::new(), BTreeSet::new());
        let live: Vec<StoreId> = self.nodes.iter().copied().filter(|it| cx.is_live(*it)).collect();
        let since = |node| cx.members.borrow().nodes.get(node).map(|it| it.since);
        let is_recent =
            |node| since(node).is_some_and(|it| cx.now().saturating_since(it) < DOWN_AFTER);
        silent.extend(self.nodes.iter().filter(|it| !live.contains(it) && is_recent(*it)));
        let reports =
            join_all(live.iter().map(|it| relief::ask(cx, *it, BalanceRequest::Report))).await;
        for (node, report) in live.iter().zip(reports) {
            match report.ok().filter(|it| it.availability == self.mark) {
                Some(it) => {
                    all.extend(
                        it.remaining.into_iter().map(|(name, why)| ((name, *node, ""), why)),
                    );
                }
                None => drop(silent.insert(*node)),
            }
        }
        for (service, node) in flocker_agent::diagnosis::image_copies::last_copies(cx, &live) {
            all.insert((service, node, IMAGE), None);
        }
        for floating in flocker_floating::all(cx).iter().filter(|one| can_leave(one, self.nodes)) {
            let name = Name::new("address").expect("a valid name");
            let voters = floating.config().members();
            for node in self.nodes {
                if floating.depends_on(*node) {
                    all.insert((name.clone(), *node, "a floating "), None);
                } else if self.mark == Availability::Retired && voters.contains(node) {
                    all.insert((name.clone(), *node, "the vote for a floating "), None);
                }
            }
        }
        let view = cx.map_view();
        let volumes = view.volumes().map(|it| &it.spec);
        for volume in volumes.filter(|volume| leaves_with_drain(cx, volume, self.mark)) {
            let Some(placed) = view.placement(&volume.id) else { continue };
            let name = view.service_with(&volume.id).map_or(&volume.name, |it| &it.spec.name);
            if self.nodes.contains(&placed.holder) {
                let why = (!live.contains(&placed.holder)).then(|| "the node is down".to_owned());
                all.entry((name.clone(), placed.holder, "")).or_insert(why);
            }
            // A volume's only vote follows its master, and the node must not be stopped before it has.
            let (voters, is_retired) =
                (placed.voters.members(), self.mark == Availability::Retired);
            for node in self.nodes.iter().filter(|_| is_retired || voters.len() < MIN_VOTERS) {
                let roles = [
                    (is_retired && placed.replicas.contains(node), REPLICA),
                    (voters.contains(node), VOTE),
                ];
                let held = roles.into_iter().filter(|(has, _)| *has);
                all.extend(held.map(|(_, kind)| ((volume.name.clone(), *node, kind), None)));
            }
        }
        (all, silent)
    }

    fn line(
        &self,
        (name, node, kind): &(Name, StoreId, &str),
        verb: &str,
        why: Option<&str>,
    ) -> String {
        let why = why.map(|it| format!(": {it}")).unwrap_or_default();
        format!("{kind}{name} {verb} {}{why}", self.cx.name_of(*node))
    }

    fn tell(&self, state: StepState, text: &str, (done, total): (usize, usize)) {
        let (text, elapsed_ms) =
            (format!("{text} ({done}/{total})"), millis(self.cx.now() - self.began));
        drop(self.progress.try_send(Progress {
            step: "drain".to_owned(),
            text,
            state,
            elapsed_ms,
        }));
    }
}
