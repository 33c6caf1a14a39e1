//! Decides the next step for the volume of a member, whose master is its only voter. Such a lease has no
//! end, so the member runs whatever happens to other nodes. Pure.

use super::reconcile::{self, Lease, ObservedState, Step};

/// The usual step, except that a new master takes the vote and announces itself before it starts anything.
/// A member may not become ready until its peers do, and no other voter could say where it is meanwhile.
pub(super) fn next_step(observed: &ObservedState<'_>) -> Step {
    let usual = reconcile::next_step(observed);
    let (Lease::Held { epoch }, Some(config)) = (observed.lease, observed.voters) else {
        return usual;
    };
    if observed.others_epoch.is_some_and(|other| other.generation > epoch.generation) {
        // It was replaced, and its lease is about to end.
        return Step::Rest;
    }
    let can_wait =
        matches!(usual, Step::Start { .. } | Step::AwaitReady | Step::Announce { .. } | Step::Rest);
    if !can_wait || observed.in_hand || observed.now < observed.tries.retry_at {
        return usual;
    }
    // Until a change of voters is complete, the lease can still end.
    let must_wait = config.joint.is_some() && matches!(usual, Step::Start { .. });
    if must_wait || (config.joint.is_none() && config.voters[..] != [observed.me]) {
        return Step::TakeVote;
    }
    let is_known = observed
        .placement
        .is_some_and(|placed| placed.holder == observed.me && placed.voters == *config);
    // With a full disk the announcement fails, which must not keep the member down.
    if is_known || observed.tries.unable { usual } else { Step::Announce { epoch } }
}

#[cfg(test)]
mod model;
