//! Which local members claim or have the turn to go down, and the rule that grants it.
//!
//! A node first records its claim and then asks the other members' nodes. Of two that claim at once, at
//! least one therefore sees the other, and withdraws.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, Weak};

use flocker_base::sync::locked;
use flocker_base::{BootTime, Name, ServiceId};

use super::gate::Permit;
use crate::rpc::MemberState;

/// A claim, which ends when its last copy is dropped.
pub type Claim = Arc<()>;

/// The turn of an instance. It lasts until the successor is healthy or has failed.
#[derive(Clone, Debug)]
pub struct Grant {
    pub permit: Permit,
    /// The service's failures before it.
    pub failures: u64,
    pub since: BootTime,
}

#[derive(Debug, Default)]
pub struct Turns {
    claims: Mutex<HashMap<ServiceId, Weak<()>>>,
    /// The claims that are kept until a deadline.
    reserved: Mutex<Vec<(Claim, BootTime)>>,
    /// The instances that may restart, by service and process.
    pub granted: Mutex<HashMap<(ServiceId, u32), Grant>>,
    /// The leaving members that were told to restart because they were the primary.
    pub(crate) stepping_down: Mutex<HashSet<ServiceId>>,
}

impl Turns {
    pub fn claim(&self, service: ServiceId) -> Claim {
        let mut claims = locked(&self.claims);
        claims.retain(|_, it| it.strong_count() > 0);
        let claim = claims.get(&service).and_then(Weak::upgrade).unwrap_or_default();
        claims.insert(service, Arc::downgrade(&claim));
        claim
    }

    pub fn reserve(&self, claim: Claim, until: BootTime) {
        locked(&self.reserved).push((claim, until));
    }

    pub fn expire(&self, now: BootTime) {
        locked(&self.reserved).retain(|(_, until)| now < *until);
    }

    pub fn is_claimed(&self, service: ServiceId) -> bool {
        locked(&self.claims).get(&service).is_some_and(|it| it.strong_count() > 0)
    }
}

/// Why it is not a member's turn.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Wait {
    #[error("it has not had its turn")]
    Unclaimed,
    #[error("{0} goes first")]
    After(Name),
    #[error("{0} is not healthy yet")]
    Unhealthy(Name),
    #[error("{0} is down, so no majority would remain")]
    NoMajority(Name),
    #[error("{0} does not start with its new definition")]
    Crashing(Name),
    #[error("its update is pending")]
    Outdated,
    #[error("the primary goes last")]
    Primary,
    #[error("the new member {0} starts first")]
    Joining(Name),
    #[error("{0} is removed first")]
    Removal(Name),
    #[error("no member is the primary")]
    Election,
}

/// A member that claims the turn. Its methods are pure.
#[derive(Clone, Debug)]
pub struct Member {
    pub name: Name,
    pub claim: Claim,
    /// How many of a plain set restart at once. `None` in an ensemble.
    pub(crate) parallelism: Option<u16>,
    /// The operator has stopped it.
    pub is_stopped: bool,
    /// It does not run or is unhealthy, so a new definition may be what it needs.
    pub(crate) is_broken: bool,
    /// It takes connections, whatever its health check says.
    pub serves: bool,
    pub is_primary: bool,
    /// It does not run the definition of its pending update yet.
    pub is_outdated: bool,
    /// It has a pending update that can be rolled back.
    pub(crate) is_reversible: bool,
    /// Its updates continue after a failure.
    pub(crate) ignores_failures: bool,
    /// What it waits for because its ensemble grows or shrinks.
    pub resizing: Option<Wait>,
    /// One has no state if it is stopped, or its node does not respond.
    pub others: Vec<(Name, Option<MemberState>)>,
}

impl Member {
    pub(super) fn restart_wait(&self) -> Option<Wait> {
        // The primary goes last, so that there is one election. If it is unhealthy, the others wait for it.
        let defers = self.is_primary && !self.is_broken && self.first(|it| it.is_waiting).is_some();
        defers.then_some(Wait::Primary).or_else(|| self.wait())
    }

    /// For an operation on its volume, after which an outdated member would start with the new definition.
    pub(super) fn operation_wait(&self) -> Option<Wait> {
        self.is_outdated
            .then_some(Wait::Outdated)
            .or_else(|| self.wait())
            .or_else(|| self.majority_wait().filter(|_| self.serves))
    }

    /// Why an operation would not get the turn, although no other member has it. Waiting for it is then in vain.
    pub fn lasting_wait(&self) -> Option<Wait> {
        self.operation_wait().filter(|_| self.first(|it| it.is_busy).is_none())
    }

    pub(super) fn first_down(&self) -> Option<&Name> {
        self.others.iter().find(|(_, state)| state.is_none()).map(|(name, _)| name)
    }

    /// The first other member whose state passes this test.
    pub fn first(&self, test: impl Fn(MemberState) -> bool) -> Option<Name> {
        self.others.iter().find(|(_, state)| state.is_some_and(&test)).map(|(name, _)| name.clone())
    }

    fn wait(&self) -> Option<Wait> {
        if self.is_broken {
            // Its check may be at fault, so it is not given up for a definition that does not even start.
            let is_useful = self.parallelism.is_none() && self.serves && !self.ignores_failures;
            let crashing = self.first(|it| is_useful && it.is_crashing).map(Wait::Crashing);
            // A failed update may have broken it, or the election after another member's restart.
            let is_guarded = self.is_reversible || self.first(|it| it.is_claimed).is_some();
            return crashing.or_else(|| self.busy_wait(1).filter(|_| is_guarded));
        }
        if let Some(parallelism) = self.parallelism {
            return self.busy_wait(parallelism);
        }
        let unhealthy = self.first(|it| !it.is_up).map(Wait::Unhealthy);
        unhealthy.or_else(|| self.majority_wait()).or_else(|| self.busy_wait(1))
    }

    fn busy_wait(&self, parallelism: u16) -> Option<Wait> {
        let mut busy = self.others.iter().filter(|(_, state)| state.is_some_and(|it| it.is_busy));
        busy.nth(parallelism.checked_sub(1)?.into()).map(|(name, _)| Wait::After(name.clone()))
    }

    fn majority_wait(&self) -> Option<Wait> {
        let up = self.others.iter().filter(|(_, state)| state.is_some()).count();
        let size = self.others.len() + 1;
        let needed = self.first_down().filter(|_| up * 2 <= size);
        self.resizing.clone().or_else(|| needed.cloned().map(Wait::NoMajority))
    }
}
