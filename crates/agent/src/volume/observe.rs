//! Collects a volume's observed state from the map, the leases and this node.

use flocker_base::{Epoch, StoreId, VolumeId};
use flocker_gossip::lease::LeaseView;
use flocker_gossip::model::{Placement, ServiceSpec, VolumeSpec};
use flocker_records::{ensembles, host_paths, shared_storage};

use super::failover::rank_by;
use super::reconcile::{Lease, LocalCopy, ObservedState, Released, RunningInstance, Tries};
use crate::context::Context;
use crate::context::placement::takeover_order;
use crate::context::replicas::{has_failover_candidate, replica_nodes};
use crate::context::succession::{distance, successor};
use crate::context::takeover::campaigns_last;

/// Gathers what the decision rests on.
pub fn observe<'a>(
    cx: &Context,
    spec: &'a VolumeSpec,
    placement: Option<&'a Placement>,
    (service, instance): (Option<&'a ServiceSpec>, Option<RunningInstance>),
    lease: Option<&'a LeaseView>,
    tries: Tries,
) -> ObservedState<'a> {
    let hints = cx.elections().of(spec.id);
    let last_master = placement.map_or(spec.birth.master, |p| p.holder);
    // A replica that is damaged, or whose node could not start the service, comes after all others.
    let is_unready = last_master != cx.me && campaigns_last(cx, spec.id);
    let last = if is_unready || cx.volumes.verification.damage(spec.id).is_some() {
        replica_nodes(spec, placement).len()
    } else {
        0
    };
    let replicas = replica_nodes(spec, placement);
    let home = cx.region_of(last_master);
    let vote = as_voter(cx.me, lease);
    let released = match vote {
        _ if hints.invited => Released::ToMe,
        _ if hints.reopened => Released::ToAnyone,
        Some(l) if l.released => match l.successor {
            Some(store) if store == cx.me => Released::ToMe,
            Some(_) => Released::ToAnother,
            None => Released::ToAnyone,
        },
        _ => Released::No,
    };
    let is_abandoned = lost_elsewhere(cx, spec.id) && released != Released::ToMe;
    let released = if is_abandoned { Released::ToAnyone } else { released };
    let (released, tries) = as_member(cx, spec, placement, vote, (released, tries));
    let master_silent = is_silent(cx.me, cx.is_live(last_master), vote);
    let is_vacant = master_silent || released == Released::ToAnyone;
    ObservedState {
        me: cx.me,
        now: cx.now(),
        spec,
        placement,
        service,
        lease: match cx.holds(spec.id) {
            Some(epoch) => Lease::Held { epoch },
            None if lease.is_some_and(|l| l.campaigning) => Lease::Campaigning,
            None => Lease::None,
        },
        others_epoch: cx.volumes.masters.another(spec.id, cx.me),
        in_masters_region: home.as_ref() == Some(&cx.node.region),
        master_silent,
        master_suspected: cx.is_suspected(last_master) && can_elect(cx, lease),
        released,
        voters: lease.map(|l| &l.config),
        lone_voter_elsewhere: lease.is_some_and(|l| {
            l.config.joint.is_none()
                && l.config.voters.len() == 1
                && !l.config.voters.contains(&cx.me)
        }),
        copy: LocalCopy {
            has_snapshot: cx.replicator.head(spec.id).is_some(),
            promoted: cx.volumes.promoted.epoch(spec.id),
        },
        instance,
        in_hand: cx.volumes.locks.is_paused(spec.id),
        late: lease.is_some_and(|l| l.held.is_some_and(|held| cx.now() >= held.until)),
        tries,
        others_can: has_failover_candidate(cx, spec, placement),
        can_run: service.is_none_or(|service| can_run(cx, service)),
        rank: rank(cx, spec, last_master, replicas, is_vacant)
            .saturating_add(u32::try_from(last).unwrap_or(u32::MAX)),
    }
}

/// Whether another node was the last master, and has lost its copy. A replica that does not vote hears of no release.
fn lost_elsewhere(cx: &Context, volume: VolumeId) -> bool {
    cx.lost_copy(volume).is_some_and(|(node, _)| node != cx.me) && cx.holds(volume).is_none()
}

fn can_run(cx: &Context, service: &ServiceSpec) -> bool {
    cx.docker.can_run(service)
        && shared_storage::missing_for(&cx.map_view(), service, cx.me).is_none()
        && !host_paths::lacking(&cx.map_view(), service).contains_key(&cx.me)
}

/// A move's target may have written before it announced itself. For a member of an ensemble, only that node
/// may then continue: the announced master would go back in time.
fn as_member(
    cx: &Context,
    spec: &VolumeSpec,
    placement: Option<&Placement>,
    vote: Option<&LeaseView>,
    (released, tries): (Released, Tries),
) -> (Released, Tries) {
    let announced = placement.map(|it| it.epoch);
    let grant = vote.and_then(|it| it.grantee).filter(|(_, _, confirmed)| *confirmed);
    let handover = ensembles::handover(&cx.map_view(), spec.id).map(|(led, to)| (to, led.next()));
    // A reboot releases a node's leases to that node, whatever it had recorded.
    let is_given_away =
        handover.is_some_and(|(to, _)| to != cx.me) && !cx.elections().of(spec.id).invited;
    // A replacement here overrides the record.
    let handover = handover.filter(|(_, epoch)| cx.volumes.promoted.epoch(spec.id) < Some(*epoch));
    let grants = [grant.map(|(to, epoch, _)| (to, epoch)), handover];
    let granted = |to_me| {
        grants.iter().flatten().filter(|(to, _)| (*to == cx.me) == to_me).map(|it| it.1).max()
    };
    let own = cx.volumes.promoted.epoch(spec.id).max(granted(true));
    let others = cx.volumes.masters.another(spec.id, cx.me).max(granted(false));
    let is_settled = announced.is_none()
        || own.max(others) <= announced
        || released == Released::ToAnother
        || (released == Released::ToMe && !is_given_away);
    if is_settled || ensembles::member_with(&cx.map_view(), spec.id).is_none() {
        (released, tries)
    } else if own > others {
        (Released::ToMe, tries)
    } else {
        (released, Tries { unable: true, ..tries })
    }
}

/// Marks and placement rules order the replicas first, then distance. The planned successor goes before its equals.
fn rank(
    cx: &Context,
    spec: &VolumeSpec,
    last_master: StoreId,
    replicas: &[StoreId],
    is_vacant: bool,
) -> u32 {
    if last_master == cx.me {
        return 0;
    }
    let order = takeover_order(cx, spec.id);
    let first = is_vacant.then(|| successor(cx, spec.id, last_master)).flatten();
    let order = |node| (order(node), distance(cx, node, last_master), Some(node) != first);
    rank_by(cx.me, last_master, replicas, order, |it| cx.is_live(it))
}

/// Whether enough of the volume's voters live.
fn can_elect(cx: &Context, lease: Option<&LeaseView>) -> bool {
    lease.is_some_and(|lease| {
        let members = lease.config.members().into_iter();
        lease.config.is_quorum(&members.filter(|store| cx.is_live(*store)).collect())
    })
}

/// What this node knows of the volume as one of its voters. What it promised when it was one says
/// nothing of the master now: nobody renews it, and nobody tells that it ended.
fn as_voter(me: StoreId, lease: Option<&LeaseView>) -> Option<&LeaseView> {
    lease.filter(|lease| lease.config.members().contains(&me))
}

/// Whether nothing is heard of the volume's master; `lives` is membership's word on it.
fn is_silent(me: StoreId, lives: bool, vote: Option<&LeaseView>) -> bool {
    // In the middle of an election: what this voter granted to this node, or to another that is not
    // confirmed, says nothing of the master before.
    let unsettled = |(to, _, confirmed): (StoreId, Epoch, bool)| to == me || !confirmed;
    match vote {
        Some(l) if l.campaigning && l.grantee.is_some_and(unsettled) => true,
        // A voter goes by its own promise, so that the rank, and not who suspected first, says who
        // asks first. A replica that does not vote has membership's word alone.
        Some(l) if l.grantee.is_some() => l.silent,
        _ => !lives,
    }
}

#[cfg(test)]
mod tests {
    use flocker_gossip::model::VoterConfig;

    use super::*;

    const fn store(number: u8) -> StoreId {
        StoreId::from_bytes([number; 16])
    }

    /// What node 2 knows, which granted the volume to node 1, of a volume with these voters.
    fn granted(voters: [u8; 3]) -> LeaseView {
        LeaseView {
            volume: VolumeId::from_bytes([9; 16]),
            config: VoterConfig::birth(voters.map(store)),
            max_epoch_seen: Epoch::new(0, 4),
            held: None,
            grantee: Some((store(1), Epoch::new(0, 4), true)),
            released: false,
            successor: None,
            silent: false,
            hint: None,
            campaigning: false,
        }
    }

    fn silent(lives: bool, lease: &LeaseView) -> bool {
        is_silent(store(2), lives, as_voter(store(2), Some(lease)))
    }

    #[test]
    fn a_voter_goes_by_its_own_promise() {
        let mut lease = granted([1, 2, 3]);
        assert!(!silent(false, &lease), "suspected, and promised to");
        lease.silent = true;
        assert!(silent(true, &lease));
    }

    /// It may have the only copy left, and its old promise never ends.
    #[test]
    fn one_that_votes_no_more_goes_by_membership() {
        let mut lease = granted([1, 3, 4]);
        lease.grantee = Some((store(1), Epoch::new(0, 4), false));
        assert!(silent(false, &lease));
        assert!(!silent(true, &lease));
        lease.campaigning = true;
        assert!(!silent(true, &lease), "the master lives: it stands down");
    }
}
