//! Decides this node's next step for a stateless service. Pure. A ready instance is never stopped
//! until enough others are ready.

use std::collections::BTreeMap;

use flocker_base::{ServiceId, StoreId};

/// An instance on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Own {
    pub(super) id: ServiceId,
    /// Whether it was started by the definition that there is now.
    pub(super) current: bool,
    /// Whether it answers.
    pub(super) ready: bool,
    /// Whether it has not answered for so long that another one may do better.
    pub(super) hopeless: bool,
}

/// What a node runs of the service, by its own word.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Runs {
    /// Instances that answer.
    pub(super) ready: u16,
    /// Those of them that were started by the present definition.
    pub(super) current: u16,
    /// Instances of former definitions, whether they answer or not.
    pub(super) old: u16,
    /// All instances.
    pub(super) all: u16,
}

/// The next thing to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Act {
    /// Start one more.
    Start,
    /// Stop this one, once it has finished what it has.
    Stop(ServiceId),
}

/// Decides. `own` are the instances that are not being stopped yet, those included that are being started.
pub(super) fn next(
    me: StoreId,
    target: &BTreeMap<StoreId, u16>,
    others: impl Fn(StoreId) -> Runs,
    own: &[Own],
) -> Option<Act> {
    if let Some(dead) = own.iter().find(|it| it.hopeless) {
        return Some(Act::Stop(dead.id));
    }
    let wanted = usize::from(target.get(&me).copied().unwrap_or(0));
    if own.len() < wanted {
        return Some(Act::Start);
    }
    let count = |of: fn(&Own) -> bool| own.iter().filter(|it| of(it)).count();
    let has_old = count(|it| !it.current) > 0;
    let comes = count(|it| it.current && !it.ready) > 0;
    if own.len() == wanted {
        // A new one beside the old ones. The nodes replace theirs one after the other, in the order of their ids.
        let mut before = target.range(..me);
        let is_turn = before.all(|(store, wanted)| {
            let runs = others(*store);
            runs.old == 0 && runs.current >= *wanted
        });
        // Instances whose check never passes would wait for their turn for ever.
        let is_turn = is_turn || count(|it| it.ready) == 0;
        let comes = comes && count(|it| it.ready) > 0;
        return (wanted > 0 && has_old && !comes && is_turn).then_some(Act::Start);
    }
    if target.is_empty() {
        // No node can run it: what serves is all there is.
        return None;
    }
    // One too many: a new one has come for an old one, fewer are wanted, or they are wanted elsewhere.
    let spare = own.iter().min_by_key(|it| (it.ready, it.current, it.id))?;
    let elsewhere = || target.iter().filter(|(store, _)| **store != me);
    let all_serve = count(|it| it.ready) > wanted
        && elsewhere().all(|(store, wanted)| others(*store).ready >= *wanted);
    let only_comes = spare.current && has_old && wanted > 0;
    // While none is healthy, the others get the connections: the last one waits for a successor.
    let has_successor = own.len() > 1
        || elsewhere().any(|(store, _)| others(*store).all > 0)
        || elsewhere().all(|(_, wanted)| *wanted == 0);
    (!only_comes && if spare.ready { all_serve } else { has_successor })
        .then_some(Act::Stop(spare.id))
}

/// How an update constrains this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Pace {
    /// No new instance has stayed healthy for long enough yet.
    pub(super) on_trial: bool,
    /// An old instance ends before its replacement starts.
    pub(super) stop_first: bool,
    /// An instance of the service on this node is still ending.
    pub(super) is_ending: bool,
}

/// Applies an update's pace to what [`next`] decided.
pub(super) fn paced(
    act: Act,
    pace: Pace,
    (me, target): (StoreId, &BTreeMap<StoreId, u16>),
    own: &[Own],
) -> Option<Act> {
    let wanted = usize::from(target.get(&me).copied().unwrap_or(0));
    let serving = || own.iter().filter(|it| !it.current && it.ready);
    match act {
        // Those beyond this node's share may go, or there would be no room for a new one.
        Act::Stop(id) if pace.on_trial && serving().any(|it| it.id == id) => {
            (wanted > 0 && serving().count() > wanted).then_some(act)
        }
        Act::Start if pace.stop_first && pace.is_ending => None,
        Act::Start if pace.stop_first && own.len() >= wanted => {
            let is_first = target.keys().next() == Some(&me) && own.iter().all(|it| !it.current);
            let old = own.iter().filter(|it| !it.current).min_by_key(|it| it.ready)?;
            (!pace.on_trial || is_first).then_some(Act::Stop(old.id))
        }
        _ => Some(act),
    }
}

#[cfg(test)]
mod tests;
