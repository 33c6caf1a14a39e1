//! Which local members claim or have the turn to go down, and the rule that grants it.
//!
//! A node first records its claim and then asks the other members' nodes. Of two that claim at once, at
//! least one therefore sees the other, and withdraws.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use flocker_base::sync::locked;
use flocker_base::{BootTime, Name, ServiceId};

use crate::agent::rpc::MemberState;

/// A claim, which ends when its last copy is dropped.
pub(crate) type Claim = Arc<()>;

/// The turn of an instance. It lasts until the successor is healthy or has failed.
#[derive(Clone, Debug)]
pub(crate) struct Grant {
    pub(crate) _claim: Claim,
    /// The service's failures before it.
    pub(crate) failures: u64,
    pub(crate) since: BootTime,
}

#[derive(Debug, Default)]
pub(crate) struct Turns {
    claims: Mutex<HashMap<ServiceId, Weak<()>>>,
    /// The instances that may restart, by service and process.
    pub(crate) granted: Mutex<HashMap<(ServiceId, u32), Grant>>,
}

impl Turns {
    pub(crate) fn claim(&self, service: ServiceId) -> Claim {
        let mut claims = locked(&self.claims);
        claims.retain(|_, it| it.strong_count() > 0);
        let claim = claims.get(&service).and_then(Weak::upgrade).unwrap_or_default();
        claims.insert(service, Arc::downgrade(&claim));
        claim
    }

    pub(crate) fn is_claimed(&self, service: ServiceId) -> bool {
        locked(&self.claims).get(&service).is_some_and(|it| it.strong_count() > 0)
    }
}

/// The other members. One has no state if it is stopped, or its node does not respond.
pub(crate) type Others = [(Name, Option<MemberState>)];

/// Why a member of a plain set must wait. Pure.
pub(crate) fn set_obstacle(others: &Others, parallelism: u16) -> Option<String> {
    let mut busy = others.iter().filter(|(_, state)| state.is_some_and(|it| it.is_busy));
    busy.nth(parallelism.checked_sub(1)?.into()).map(|(name, _)| format!("{name} goes first"))
}

/// Why a healthy member of an ensemble must wait. Pure.
pub(crate) fn ensemble_obstacle(others: &Others) -> Option<String> {
    if let Some((name, _)) = others.iter().find(|(_, state)| state.is_some_and(|it| !it.is_up)) {
        return Some(format!("{name} is not healthy yet"));
    }
    majority_obstacle(others).or_else(|| set_obstacle(others, 1))
}

/// Whether too many members are stopped or unreachable for another to go down. Pure.
pub(crate) fn majority_obstacle(others: &Others) -> Option<String> {
    let (up, size) = (others.iter().filter(|(_, state)| state.is_some()).count(), others.len() + 1);
    let down = others.iter().find(|(_, state)| state.is_none()).filter(|_| up * 2 <= size);
    down.map(|(name, _)| format!("{name} is down, so no majority would remain"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Up, busy, recovering or down.
    fn others(states: &str) -> Vec<(Name, Option<MemberState>)> {
        let state =
            |c| MemberState { is_up: c != 'r', is_busy: c == 'b', ..MemberState::default() };
        states
            .chars()
            .map(|c| (Name::new("db").expect("a name"), (c != 'd').then(|| state(c))))
            .collect()
    }

    #[test]
    fn one_member_goes_at_a_time_and_never_the_majority() {
        for states in ["", "u", "uu", "uuud"] {
            assert_eq!(ensemble_obstacle(&others(states)), None, "{states}");
        }
        for states in ["d", "ub", "ur", "ud", "uud", "uuur", "uuub", "uudd"] {
            assert!(ensemble_obstacle(&others(states)).is_some(), "{states}");
        }
    }

    #[test]
    fn a_set_waits_only_for_its_parallelism() {
        for (states, parallelism, waits) in
            [("rd", 1, false), ("ub", 1, true), ("ub", 2, false), ("bb", 2, true), ("bb", 0, false)]
        {
            assert_eq!(set_obstacle(&others(states), parallelism).is_some(), waits, "{states}");
        }
    }
}
