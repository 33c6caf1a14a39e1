//! Decides this node's next step for the lease of one singleton. Pure. An instance resumes only under the epoch
//! under which it was frozen, and a lease is kept until its instance has exited.

use flocker_gossip::lease::LeaseView;
use flocker_records::singletons::Claim;

#[derive(Clone, Debug, Default)]
pub(crate) struct Observed {
    /// This node's last claim.
    pub(crate) own: Option<Claim>,
    /// The newest claim of any node, unless nobody can win its lease.
    pub(crate) newest: Option<Claim>,
    /// The lease of that claim.
    pub(crate) lease: Option<LeaseView>,
    /// Whether an instance that needs the lease is here, even one that is starting or stopping.
    pub(crate) has_instance: bool,
    /// Whether the next instance is to start here.
    pub(crate) has_share: bool,
    /// Whether another node may still run it: see [`super::rival`].
    pub(crate) has_rival: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Wait,
    /// Agree on a lease with the other nodes.
    Propose,
    Campaign,
    /// Make this the node's claim.
    Record(Claim),
    /// Keep the lease, and replace the voters that are gone.
    Hold,
    /// Another instance may have run since this one was frozen.
    Kill,
    /// Hold nothing, and ask for nothing.
    Release,
}

pub(crate) fn next(observed: &Observed) -> Step {
    let Observed { own, newest, lease, has_instance, has_share, has_rival } = observed;
    let is_wanted = *has_instance || *has_share;
    let is_campaigning = lease.as_ref().is_some_and(|lease| lease.campaigning);
    if let Some(own) = own.as_ref().filter(|own| own.holds) {
        // An agent that has restarted campaigns to have its epoch confirmed again.
        let has_ended =
            |lease: &LeaseView| lease.held.map_or(!is_campaigning, |held| held.epoch != own.epoch);
        let is_own = |claim: &Claim| (claim.lease, claim.epoch) == (own.lease, own.epoch);
        let is_lost = !newest.as_ref().is_some_and(is_own) || lease.as_ref().is_some_and(has_ended);
        if is_lost && *has_instance {
            return Step::Kill;
        }
        if is_lost || !is_wanted {
            return Step::Record(Claim { holds: false, ..own.clone() });
        }
    }
    if !is_wanted {
        return Step::Release;
    }
    if let (Some(newest), Some(lease)) = (newest, lease)
        && let Some(held) = lease.held.filter(|held| held.epoch >= newest.epoch)
    {
        let config = lease.config.clone();
        let claim = Claim { epoch: held.epoch, config, holds: true, ..newest.clone() };
        return if own.as_ref() == Some(&claim) { Step::Hold } else { Step::Record(claim) };
    }
    let is_unknown = newest.is_some() && lease.is_none();
    if is_campaigning || is_unknown || (*has_rival && !has_instance) {
        Step::Wait
    } else if newest.is_some() {
        Step::Campaign
    } else {
        Step::Propose
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::{BootTime, Epoch, ServiceId, StoreId};
    use flocker_gossip::lease::Held;

    use super::*;

    fn claim(counter: u64, holds: bool) -> Claim {
        let voters = [StoreId::from_bytes([1; 16])].into();
        let proposal = Claim::proposal(ServiceId::from_bytes([9; 16]), 0, voters);
        Claim { epoch: Epoch::new(0, counter), holds, ..proposal }
    }

    fn lease(held: Option<u64>, campaigning: bool) -> Option<LeaseView> {
        let Claim { lease, config, .. } = claim(0, false);
        let held = held.map(|counter| Held {
            epoch: Epoch::new(0, counter),
            until: BootTime::NEVER,
            frozen: false,
        });
        Some(LeaseView {
            volume: lease,
            config,
            max_epoch_seen: Epoch::ZERO,
            held,
            grantee: None,
            released: false,
            successor: None,
            silent: false,
            hint: None,
            campaigning,
        })
    }

    fn holder() -> Observed {
        Observed {
            own: Some(claim(3, true)),
            newest: Some(claim(3, true)),
            lease: lease(Some(3), false),
            has_instance: true,
            ..Observed::default()
        }
    }

    #[test]
    fn a_node_campaigns_only_for_a_lease_that_is_agreed() {
        let new = Observed { has_share: true, ..Observed::default() };
        assert_eq!(next(&new), Step::Propose);
        let agreed = Observed { newest: Some(claim(0, false)), lease: lease(None, false), ..new };
        assert_eq!(next(&agreed), Step::Campaign);
        let won = Observed { lease: lease(Some(1), false), ..agreed };
        assert_eq!(next(&won), Step::Record(claim(1, true)));
    }

    #[test]
    fn a_rival_delays_a_start_but_not_the_adoption_of_an_instance() {
        let waiting = Observed { has_share: true, has_rival: true, ..Observed::default() };
        assert_eq!(next(&waiting), Step::Wait);
        assert_eq!(next(&Observed { has_instance: true, ..waiting }), Step::Propose);
    }

    #[test]
    fn a_lease_is_released_only_after_its_instance_has_exited() {
        assert_eq!(next(&holder()), Step::Hold);
        let idle = Observed { has_instance: false, ..holder() };
        assert_eq!(next(&idle), Step::Record(claim(3, false)));
        assert_eq!(next(&Observed { own: Some(claim(3, false)), ..idle }), Step::Release);
    }

    #[test]
    fn an_instance_survives_its_agents_restart_but_not_its_epoch() {
        for (lease, expected) in [
            (None, Step::Wait),
            (lease(None, true), Step::Wait),
            (lease(None, false), Step::Kill),
            (lease(Some(5), false), Step::Kill),
        ] {
            assert_eq!(next(&Observed { lease, ..holder() }), expected);
        }
        for newest in [Some(claim(4, true)), None] {
            let deposed = Observed { newest, ..holder() };
            assert_eq!(next(&deposed), Step::Kill);
            let killed = Observed { has_instance: false, has_share: true, ..deposed };
            assert_eq!(next(&killed), Step::Record(claim(3, false)));
        }
    }
}
