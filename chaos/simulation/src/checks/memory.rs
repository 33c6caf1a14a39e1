//! Judges what the servers held only in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use flocker_base::sync::locked;

use super::Check;
use super::data::{ancestors, disturbed_since, is_stored_in};
use crate::history::{History, Loss, history};
use crate::machine::memory::{dump_of, is_redis};

/// The most that a Redis may lose in a healthy cluster.
const MAX_LOSS: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Notes {
    /// For each container's first write, the saved write that it has loaded.
    loaded: BTreeMap<usize, Option<usize>>,
    /// The last writes of the containers that an agent has ended while their disks had room.
    ended_by_agent: BTreeSet<usize>,
}

static NOTES: LazyLock<Mutex<Notes>> = LazyLock::new(Mutex::default);

/// Whatever state a volume has returned to, its Redis had saved shortly before.
pub(crate) fn on_first_write(first: usize, loaded: Option<usize>) {
    locked(&NOTES).loaded.insert(first, loaded);
    let mut history = history();
    if let Some(found) = history.writes[first].previous {
        let nodes = [history.writes[found].node];
        judge(&mut history, found, loaded, &nodes);
    }
}

pub(crate) fn on_end_by_agent(last: usize) {
    locked(&NOTES).ended_by_agent.insert(last);
}

pub(crate) fn on_crash(last: usize) {
    locked(&NOTES).ended_by_agent.remove(&last);
}

/// Saving and replicating together lose no more than the limit.
pub(super) fn verify_failover(history: &mut History, loss: Loss) {
    let loaded = locked(&NOTES).loaded.get(&loss.next).copied().flatten();
    let nodes = [loss.last, loss.next].map(|write| history.writes[write].node);
    judge(history, loss.last, loaded, &nodes);
}

/// Judges the time for which the container that wrote `last` had held what `loaded` lacks.
fn judge(history: &mut History, last: usize, loaded: Option<usize>, nodes: &[usize]) {
    let write = history.writes[last].clone();
    if !is_redis(write.service) {
        return;
    }
    let is_lost =
        |own: &usize| Some(*own) != loaded && history.writes[*own].started == write.started;
    let oldest = ancestors(history, last).take_while(is_lost).last();
    let since = oldest.map_or(write.at, |oldest| history.writes[oldest].at);
    let outcome = if since + MAX_LOSS >= disturbed_since(history, nodes, write.at) {
        Ok(())
    } else {
        Err(format!("{} lost its memory from {since:.1?} to {:.1?}", write.service, write.at))
    };
    history.judge(Check::NoDataLost, write.service.project, outcome);
}

/// Where a replaced write is kept, so is what its server held when an agent ended it.
pub(super) fn verify_kept(history: &mut History, last: usize) {
    if !locked(&NOTES).ended_by_agent.contains(&last) {
        return;
    }
    let write = history.writes[last].clone();
    let is_kept = is_stored_in(history, write.volume, write.service, &dump_of(write.service), last);
    let text = format!("{} has no branch with its memory of {:.1?}", write.service, write.at);
    history.judge(Check::LostWritesKept, write.service.project, is_kept.then_some(()).ok_or(text));
}
