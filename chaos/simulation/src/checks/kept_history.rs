//! Earlier snapshots and branches outlast drains, removals and the replicas that repair drops.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use flocker_base::Head;
use flocker_base::sync::locked;
use flocker_replicate::{Backend as _, Guid, PREVIOUS_STORAGE};
use flocker_simulator::now;

use super::Check;
use super::data::disturbed_since;
use crate::cluster;
use crate::effects::Effect;
use crate::faults::FULL_DISK;
use crate::history::{Action, History, Outcome, history};
use crate::machine::Machine;

/// Retention keeps every snapshot for twice as long.
const KEPT_FOR: Duration = Duration::from_secs(300);
/// The time that a node has to copy something, or to report that only it has it.
const REPORT_LAG: Duration = Duration::from_secs(40);

/// A snapshot that a user could name: one of a main line, or the newest of a branch.
#[derive(Clone)]
struct Seen {
    head: Head,
    branch: Option<String>,
    since: Duration,
    /// The machines that had it when it was last seen.
    holders: BTreeSet<usize>,
}

static SEEN: Mutex<BTreeMap<Guid, Seen>> = Mutex::new(BTreeMap::new());

/// Notes what the machines have now.
pub(crate) fn take_census() {
    let mut found = BTreeMap::<Guid, Seen>::new();
    let mut superseded = BTreeSet::new();
    for machine in cluster::machines() {
        for (guid, head, branch) in snapshots(machine, &mut superseded) {
            let new = Seen { head, branch: None, since: now(), holders: BTreeSet::new() };
            let seen = found.entry(guid).or_insert(new);
            seen.branch = seen.branch.take().or(branch);
            seen.holders.insert(machine.index);
        }
    }
    let mut all = locked(&SEEN);
    for (guid, seen) in found {
        let since = all.get(&guid).map_or(seen.since, |earlier| earlier.since);
        all.insert(guid, Seen { since, ..seen });
    }
    all.retain(|guid, _| !superseded.contains(guid));
}

/// What a user could name on a machine. The earlier snapshots of its branches go to `superseded`.
fn snapshots(
    machine: &Machine,
    superseded: &mut BTreeSet<Guid>,
) -> Vec<(Guid, Head, Option<String>)> {
    let mut all = Vec::new();
    for backend in &machine.storage {
        for volume in backend.volumes().unwrap_or_default() {
            let line = backend.list(volume).unwrap_or_default();
            all.extend(line.into_iter().map(|info| (info.guid, info.head, None)));
            for mut branch in backend.branches(volume).unwrap_or_default() {
                let tip =
                    branch.snapshots.pop().filter(|_| !branch.name.starts_with(PREVIOUS_STORAGE));
                all.extend(tip.map(|tip| (tip.guid, tip.head, Some(branch.name))));
                superseded.extend(branch.snapshots.iter().map(|info| info.guid));
            }
        }
    }
    all
}

/// After a drain for removal has succeeded, other machines have all that its node had before it.
pub(crate) fn on_success(number: usize) {
    let drain = history().actions[number].clone();
    let words: Vec<&str> = drain.text.split_whitespace().collect();
    let [.., "drain", name, "--for-removal"] = words[..] else { return };
    let Some(node) = cluster::machines().into_iter().find(|it| it.name == name) else { return };
    take_census();
    let mut history = history();
    // A node that is down gives nothing, and `node rm` has to refuse.
    let is_disturbed = disturbed_since(&history, &[node.index], now()) < now();
    let all = locked(&SEEN);
    for seen in all.values().filter(|it| it.since < drain.began && it.holders.contains(&node.index))
    {
        let is_kept = seen.holders.len() > 1;
        let text = || format!("'{}' has left {} only on {name}", drain.text, describe(seen));
        judge(&mut history, seen, is_kept, is_disturbed, text);
    }
}

/// Whatever any machine once had is on one of those that are still members.
pub(crate) fn verify(members: &[usize]) {
    take_census();
    let mut held = BTreeSet::new();
    for machine in cluster::machines().into_iter().filter(|it| members.contains(&it.index)) {
        let named = snapshots(machine, &mut held);
        held.extend(named.into_iter().map(|(guid, ..)| guid));
    }
    let mut history = history();
    for (guid, seen) in locked(&SEEN).iter() {
        let is_excused = seen.holders.iter().any(|node| is_lost_with(&history, seen, *node));
        let holders = Vec::from_iter(seen.holders.iter().map(|node| format!("n{}", node + 1)));
        let text = || format!("{} is gone; it was on {}", describe(seen), holders.join(", "));
        judge(&mut history, seen, held.contains(guid), is_excused, text);
    }
}

fn judge(
    history: &mut History,
    seen: &Seen,
    is_kept: bool,
    is_excused: bool,
    text: impl FnOnce() -> String,
) {
    if is_kept {
        history.hold(Check::HistoryKept);
    } else if is_excused || may_be_deleted(history, seen) {
        history.excuse(Check::HistoryKept);
    } else {
        history.violate(Check::HistoryKept, "", text());
    }
}

fn describe(seen: &Seen) -> String {
    let what =
        seen.branch.as_ref().map_or(format!("snapshot {}", seen.head), |it| format!("branch {it}"));
    format!("{what} of {:.1?}", seen.since)
}

/// Whether a command, retention or a full disk may have removed it.
fn may_be_deleted(history: &History, seen: &Seen) -> bool {
    let has_cause = |effect| history.causes(effect, "", seen.since, now()).next().is_some();
    let is_since = |action: &&Action| {
        action.outcome != Outcome::Refused && history.effective_until(action) >= seen.since
    };
    let has_action =
        |is_it: fn(&Action) -> bool| history.actions.iter().filter(is_since).any(is_it);
    let is_undone = || {
        // An import that fails drops the branch that it has made.
        has_action(|it| it.effects.has(Effect::SetBack) && it.outcome == Outcome::Unknown)
    };
    let is_pruned = || {
        now() > seen.since + KEPT_FOR
            || has_action(|it| it.text.contains("snapshot rm") || it.name == FULL_DISK.name)
    };
    has_cause(Effect::Delete)
        || has_cause(Effect::DropBranch)
        || has_action(|it| it.text.contains("volume rm"))
        || match &seen.branch {
            Some(name) => name.starts_with("before-import-") && is_undone(),
            None => is_pruned(),
        }
}

/// Whether it may have gone with this node: with its disk, by force, or before the node could report it.
fn is_lost_with(history: &History, seen: &Seen, node: usize) -> bool {
    let on_node = |effect| {
        let causes = history.causes(effect, "", Duration::ZERO, now());
        causes.filter(move |action| action.effects.nodes.contains(&node))
    };
    let all_nodes = Vec::from_iter(0..cluster::machines().len());
    let is_unreported = |removal: &Action| {
        seen.since + REPORT_LAG >= disturbed_since(history, &all_nodes, removal.began)
    };
    on_node(Effect::LoseStorage).any(|fault| fault.ended >= seen.since)
        || history.is_gone(node, now())
        || on_node(Effect::RemoveNode).any(is_unreported)
}
