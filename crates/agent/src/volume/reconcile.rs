//! Decides the next [`Step`] for one volume from its observed state. Pure: it never acts, waits or
//! reads a clock.
//!
//! The loop that calls it is level-triggered, so it must make progress from every state that a
//! crash can leave.

use flocker_base::{BootTime, Epoch, StoreId};
use flocker_gossip::model::{Placement, PlacementState, ServiceSpec, VolumeSpec, VoterConfig};

use super::failover::reason_to_campaign;
pub use super::failover::{Distance, foreseen, takeover_rank};
pub use ObservedState as VolumeWorld;

// The name under which this type was first released.

/// Everything that the decision for one volume rests on.
#[derive(Clone, Debug)]
pub struct ObservedState<'a> {
    /// This node.
    pub me: StoreId,
    /// Now.
    pub now: BootTime,
    /// The volume as the map has it.
    pub spec: &'a VolumeSpec,
    /// What its master last announced.
    pub placement: Option<&'a Placement>,
    /// The service that runs with it, if any.
    pub service: Option<&'a ServiceSpec>,
    /// This node's lease.
    pub lease: Lease,
    /// The newest epoch known to be granted or announced to another node.
    pub others_epoch: Option<Epoch>,
    /// Whether the last known master is in this node's region.
    pub in_masters_region: bool,
    /// Whether the last known master is silent: its promise at this voter has run out, or
    /// membership suspects it. Says when to *ask*; the voters decide.
    pub master_silent: bool,
    /// Whether the last known master's node is suspected to be dead, and enough voters live to give it up. Membership
    /// says so before they do.
    pub master_suspected: bool,
    /// To whom the last master released the volume, if it did.
    pub released: Released,
    /// The voters as the lease has them, if it does.
    pub voters: Option<&'a VoterConfig>,
    /// Whether the volume has one voter, and that is another node.
    pub lone_voter_elsewhere: bool,
    /// This node's copy.
    pub copy: LocalCopy,
    /// The service as it runs here.
    pub instance: Option<RunningInstance>,
    /// Whether a move or another exclusive operation has the volume in hand.
    pub in_hand: bool,
    /// Whether a lease of this node is late: its voters are being asked all the while.
    pub late: bool,
    /// How the steps of this volume went.
    pub tries: Tries,
    /// Whether another live node holds a copy and would lead if this one gave up.
    pub others_can: bool,
    /// Whether the service could be started here: a container needs Docker.
    pub can_run: bool,
    /// This node's place in the order of those that may take over; 0 starts first.
    pub rank: u32,
}

/// How the steps of one volume went on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tries {
    /// Not before this instant may a failed step be tried again.
    pub retry_at: BootTime,
    /// Not before this instant is a copy to be discarded that could not be before.
    pub discard_at: BootTime,
    /// How often it failed, under the epoch held, to make the copy writable.
    pub failures: u32,
    /// Whether this node is in no state to take it over: its disk is full, or it gave the volume up
    /// a moment ago.
    pub unable: bool,
    /// Whether the disk below its volumes takes no writes: what runs here serves nobody well.
    pub disk_dead: bool,
    /// When its services stop waiting for the lease, if they run here without one.
    pub frozen_until: Option<BootTime>,
}

/// After so many failures to make its copy writable a master gives up: another may do better.
const MAX_FAILURES: u32 = 3;

/// This node's lease on a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lease {
    /// None, and none asked for.
    None,
    /// Asked for.
    Campaigning,
    /// Held and valid at this instant.
    Held {
        /// Its epoch.
        epoch: Epoch,
    },
}

/// What is known of a release by the last master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    /// It did not release.
    No,
    /// To this node.
    ToMe,
    /// To another, which is expected to claim.
    ToAnother,
    /// To whoever comes.
    ToAnyone,
}

/// This node's copy of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalCopy {
    /// Whether it holds a whole snapshot.
    pub has_snapshot: bool,
    /// The epoch under which its live folder was made writable, durably noted; `None` for a
    /// replica.
    pub promoted: Option<Epoch>,
}

/// A service's process on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunningInstance {
    /// The epoch that it was started under.
    pub epoch: Epoch,
    /// Whether it has answered its health check.
    pub ready: bool,
    /// Whether it was started as its owner now wants it, as far as is known, or could not be yet.
    pub current: bool,
}

/// The one thing to do next with a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing.
    Rest,
    /// Nothing before this instant.
    Wait(BootTime),
    /// Ask the voters for the volume.
    Campaign {
        /// Delay rank, 0 first.
        rank: u32,
        /// Why, for the log and the events.
        reason: CampaignReason,
    },
    /// Stop asking.
    StandDown,
    /// End the services, which have no right to run. They reach nothing but the volume until they have exited.
    Kill(KillReason),
    /// Stop the service in good order: its owner removed it, or wants it otherwise.
    Stop,
    /// Make this node the volume's only voter.
    TakeVote,
    /// Keep what is here and not on the new master's line as a branch, and become a replica.
    KeepTail {
        /// The epoch whose tail it is.
        epoch: Epoch,
    },
    /// Release the volume to whoever can make more of it.
    GiveUp {
        /// The epoch held.
        epoch: Epoch,
    },
    /// Give back the room of a copy that is no longer wanted here.
    Discard {
        /// The master, who says what it holds.
        master: StoreId,
    },
    /// Make the copy writable under this epoch.
    Promote {
        /// The epoch held.
        epoch: Epoch,
    },
    /// Tell the mesh where the volume is.
    Announce {
        /// The epoch held.
        epoch: Epoch,
    },
    /// Start the service under this epoch.
    Start {
        /// The epoch held.
        epoch: Epoch,
    },
    /// See whether the service answers yet.
    AwaitReady,
}

/// Why a node asks for a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CampaignReason {
    /// It is the volume's first master.
    Birth,
    /// It was the last master and nobody else is.
    Mine,
    /// The master is silent.
    MasterSilent,
    /// The master released it.
    Released,
}

/// Why a service has to be killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KillReason {
    /// Another node holds a newer epoch.
    Superseded,
    /// It runs under an epoch that this node no longer uses.
    OldEpoch,
    /// Its lease was not renewed for so long that the guard is about to kill it.
    Expired,
}

/// Decides the next step. The order of the rules is the order of their urgency: what may not run
/// is killed before anything is started.
#[must_use]
pub fn next_step(observed: &ObservedState<'_>) -> Step {
    if observed.in_hand {
        return Step::Rest;
    }
    let step = match observed.lease {
        Lease::Held { epoch } => as_master(observed, epoch),
        Lease::None | Lease::Campaigning => as_other(observed),
    };
    let repeated = matches!(
        step,
        Step::Promote { .. }
            | Step::Announce { .. }
            | Step::Start { .. }
            | Step::KeepTail { .. }
            | Step::Discard { .. }
            | Step::GiveUp { .. }
            | Step::TakeVote
    );
    let retry_at = observed.tries.retry_at;
    if repeated && observed.now < retry_at { Step::Wait(retry_at) } else { step }
}

fn as_master(observed: &ObservedState<'_>, epoch: Epoch) -> Step {
    if observed.tries.disk_dead && observed.others_can {
        return Step::GiveUp { epoch };
    }
    if let Some(instance) = observed.instance {
        if instance.epoch != epoch {
            return Step::Kill(KillReason::OldEpoch);
        }
        if observed.service.is_none() || !instance.current {
            return Step::Stop;
        }
    }
    let works = observed.copy.promoted == Some(epoch);
    if !works && observed.others_can && observed.tries.failures >= MAX_FAILURES {
        return Step::GiveUp { epoch };
    }
    if let Some(older) = observed.copy.promoted.filter(|p| *p < epoch) {
        // Another was master in between: what is here and was not replicated is a branch.
        if observed.others_epoch.is_some_and(|others| others > older && others < epoch) {
            return Step::KeepTail { epoch: older };
        }
    }
    if !works {
        return Step::Promote { epoch };
    }
    if observed.service.is_some() && observed.instance.is_none() {
        // An image that is missing here may be there elsewhere; a program that fails does so anywhere.
        let contained = observed.service.is_some_and(|s| s.engine.container().is_some());
        let stuck = !observed.can_run || (contained && observed.tries.failures >= MAX_FAILURES);
        let give_up = stuck && observed.others_can;
        return if give_up { Step::GiveUp { epoch } } else { Step::Start { epoch } };
    }
    if observed.instance.is_some_and(|i| !i.ready) {
        return Step::AwaitReady;
    }
    // Announced last, so that no node routes to a service that is not there yet.
    if !announced(observed, epoch) {
        return Step::Announce { epoch };
    }
    if observed.lone_voter_elsewhere { Step::TakeVote } else { Step::Rest }
}

fn announced(observed: &ObservedState<'_>, epoch: Epoch) -> bool {
    observed.placement.is_some_and(|p| {
        p.epoch == epoch
            && p.holder == observed.me
            && p.state == state_of(observed.spec)
            && observed.voters.is_none_or(|voters| *voters == p.voters)
    })
}

fn as_other(observed: &ObservedState<'_>) -> Step {
    let mine = observed.copy.promoted.or(observed.instance.map(|i| i.epoch));
    let superseded = match (mine, observed.others_epoch) {
        (Some(mine), Some(others)) => others > mine,
        _ => false,
    };
    if superseded {
        if observed.instance.is_some() {
            return Step::Kill(KillReason::Superseded);
        }
        if let Some(epoch) = observed.copy.promoted {
            return if observed.lease == Lease::Campaigning {
                Step::StandDown
            } else {
                Step::KeepTail { epoch }
            };
        }
    }
    let has_expired = observed.tries.frozen_until.is_some_and(|limit| observed.now >= limit);
    if has_expired && observed.instance.is_some() {
        return Step::Kill(KillReason::Expired);
    }
    match (reason_to_campaign(observed), observed.lease) {
        (Some(reason), Lease::None) => {
            // Nobody else asks for what was released to this node.
            let rank = if observed.released == Released::ToMe { 0 } else { observed.rank };
            Step::Campaign { rank, reason }
        }
        (None, Lease::Campaigning) => Step::StandDown,
        (None, Lease::None) => {
            unwanted(observed).map_or(Step::Rest, |master| Step::Discard { master })
        }
        _ => Step::Rest,
    }
}

/// The master of a volume of which a copy is here that its newest placement does not name.
fn unwanted(observed: &ObservedState<'_>) -> Option<StoreId> {
    let placed = observed.placement.filter(|p| p.state == PlacementState::Active)?;
    // An announcement that is not the newest known says nothing of what is wanted now.
    let newest = observed.others_epoch.is_some_and(|epoch| epoch == placed.epoch);
    let here = observed.copy.has_snapshot
        && observed.copy.promoted.is_none()
        && observed.instance.is_none();
    (here
        && newest
        && observed.now >= observed.tries.discard_at
        && placed.holder != observed.me
        && !placed.replicas.contains(&observed.me))
    .then_some(placed.holder)
}

/// What a master that works on the volume says of it.
pub(crate) const fn state_of(volume: &VolumeSpec) -> PlacementState {
    match volume.policy.trash {
        Some(_) => PlacementState::Deleted,
        None => PlacementState::Active,
    }
}

#[cfg(test)]
pub(crate) mod tests;
