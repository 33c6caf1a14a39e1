//! Decides when a replica campaigns to become master, and in which order the replicas try. Pure. It
//! only decides when to ask: the voters grant the lease.

use flocker_base::{Epoch, StoreId};
pub use flocker_placement::succession::Distance;
use flocker_placement::takeover::policy_allows;

use super::reconcile::{CampaignReason, Lease, ObservedState, Released, Step, next_step};

/// The epoch under which this node is to take the volume over once its voters give up a master that seems dead.
/// What takes long can be done before.
#[must_use]
pub fn foreseen(observed: &ObservedState<'_>) -> Option<Epoch> {
    if !observed.master_suspected || observed.lease != Lease::None {
        return None;
    }
    let given_up = ObservedState { master_silent: true, ..observed.clone() };
    let takes_over = Step::Campaign { rank: 0, reason: CampaignReason::MasterSilent };
    let known = observed.others_epoch.filter(|_| next_step(&given_up) == takes_over);
    known.map(Epoch::next)
}

pub(crate) fn reason_to_campaign(observed: &ObservedState<'_>) -> Option<CampaignReason> {
    let holds_copy = match observed.placement {
        Some(p) => p.replicas.contains(&observed.me),
        None => observed.spec.birth.replicas.contains(&observed.me),
    };
    // A replica that has not received anything yet knows nothing: to lead it would be to lose all
    // that the master has. Before the first announcement there is nothing to lose.
    let knows_nothing = !observed.copy.has_snapshot && observed.copy.promoted.is_none();
    let unable =
        observed.late || observed.tries.unable || (!observed.can_run && observed.others_can);
    if !holds_copy || unable || (observed.placement.is_some() && knows_nothing) {
        return None;
    }
    let by_itself = policy_allows(observed.spec.policy.failover, observed.in_masters_region);
    match observed.released {
        Released::ToMe => return Some(CampaignReason::Released),
        Released::ToAnyone if by_itself => return Some(CampaignReason::Released),
        Released::ToAnother => return None,
        Released::ToAnyone | Released::No => {}
    }
    let last_master = observed.placement.map_or(observed.spec.birth.master, |p| p.holder);
    if last_master == observed.me {
        let born = observed.placement.is_some();
        return Some(if born { CampaignReason::Mine } else { CampaignReason::Birth });
    }
    (observed.master_silent && by_itself).then_some(CampaignReason::MasterSilent)
}

/// The order in which a volume's other replicas start to campaign when its master is silent: the nearest to
/// it first, those as near by store id. A wrong rank costs time, never safety. How fresh a copy is does not
/// count here, for nobody knows it of the others: a voter with a fresher one refuses, and says where it is.
#[must_use]
pub fn takeover_rank(
    me: StoreId,
    last_master: StoreId,
    replicas: &[StoreId],
    distance: impl Fn(StoreId) -> Distance,
    lives: impl Fn(StoreId) -> bool,
) -> u32 {
    rank_by(me, last_master, replicas, distance, lives)
}

/// The same in any order. The store id breaks ties.
pub(super) fn rank_by<K: Ord>(
    me: StoreId,
    last_master: StoreId,
    replicas: &[StoreId],
    order: impl Fn(StoreId) -> K,
    lives: impl Fn(StoreId) -> bool,
) -> u32 {
    if me == last_master {
        return 0;
    }
    let own = (order(me), me);
    let ahead = replicas
        .iter()
        .filter(|&&r| r != last_master && r != me && lives(r) && (order(r), r) < own)
        .count();
    u32::try_from(ahead).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use flocker_gossip::model::Availability;
    use flocker_placement::eligibility::{Needs, failover_order};
    use flocker_placement::testing::{host, rules, store};

    use super::*;

    #[test]
    fn every_live_replica_has_its_own_rank_by_rules_then_by_distance() {
        let mut hosts = [0, 1, 2, 3, 4, 5].map(|it| host(it, "eu"));
        hosts[1].availability = Availability::Drained;
        let wanted = rules(serde_json::json!({"prefer": ["node.hostname == n5"]}));
        let (needs, all) = (Needs::new(wanted, true), [0, 1, 2, 3, 4, 5].map(store));
        let order = |it: StoreId| {
            let number = usize::from(it.as_bytes()[0]);
            let distance = if [1, 4].contains(&number) { Distance::Zone } else { Distance::Region };
            (failover_order(&hosts[number], &needs), distance)
        };
        let rank = |me, dead| rank_by(store(me), store(0), &all, order, |it| it != store(dead));
        assert_eq!([5, 4, 2, 3, 1].map(|me| rank(me, 0)), [0, 1, 2, 3, 4]);
        assert_eq!([4, 2, 3, 1].map(|me| rank(me, 5)), [0, 1, 2, 3]);
    }
}
