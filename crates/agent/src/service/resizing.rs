//! Applies the rules of `resizing` to the restarts and removals of members.

use std::collections::HashSet;

use flocker_base::Name;
use flocker_base::sync::locked;
use flocker_gossip::model::ServiceSpec;
use flocker_plan::model::Decode as _;
use flocker_records::ensembles;
use flocker_records::nodes::is_removed;

use super::turns;
use crate::context::Context;
use crate::context::capabilities::{self, Capability};
use crate::context::placement::master_of;
use crate::rpc::MemberState;
use crate::state::pairs::Pair;
use crate::state::resizing::{self, Shrink, state_of};
use crate::state::turns::{Member, Wait};

/// Older agents would neither keep the order nor report what it depends on.
fn is_supported(cx: &Context) -> bool {
    capabilities::require(cx, Capability::Operations).is_ok()
}

pub fn shrink(cx: &Context, member: &ServiceSpec) -> Option<Shrink> {
    Shrink::of(&cx.map_view(), member).filter(|_| is_supported(cx))
}

/// Makes a member's restart wait for the siblings that join or leave first.
pub fn order_restart(cx: &Context, service: &ServiceSpec, member: &mut Member) {
    if !is_supported(cx) {
        return;
    }
    let view = cx.map_view();
    let mut wait = resizing::unwritten(&view, service).map(Wait::Joining);
    // A read replica may exit until its primary admits it, and no majority depends on it.
    let may_need_restart = |state: MemberState| {
        state.is_stalled || (state.is_failing && Pair::of(&view, service).is_some())
    };
    for new in resizing::newcomers(&view, service) {
        match state_of(&member.others, &new) {
            Some(state) if state.is_up || state.is_claimed => {}
            Some(state) if may_need_restart(state) => {
                member.others.retain(|(name, _)| *name != new);
            }
            _ => wait = Some(Wait::Joining(new)),
        }
    }
    if let Some(shrink) = shrink(cx, service) {
        let mut all = member.others.clone();
        all.push((service.name.clone(), Some(MemberState::default())));
        wait = wait.or_else(|| shrink.restart_wait(&all));
        if shrink.leaving.contains(&service.name) {
            // It goes first, and not last.
            member.is_primary = false;
        } else if service.options().policy().primary.is_some() {
            let mut siblings = ensembles::siblings(&view, service).into_iter();
            let primary = siblings.find(|other| cx.network.is_primary(other.id));
            let primary = primary.map(|other| &other.name);
            // An election may have ended since `member` was read. If its winner restarted first, a
            // leaving member could be elected, which the restarted one cannot follow.
            member.is_primary = primary == Some(&service.name);
            wait = wait.or_else(|| shrink.election_wait(primary, &member.others));
        }
    }
    member.resizing = member.resizing.take().or(wait);
}

/// Restarts each local primary that is leaving, so that another member is elected. It does so once, because a
/// database may prefer that member.
pub fn step_down(cx: &Context) {
    let view = cx.map_view();
    let before = locked(&cx.services.turns.stepping_down).clone();
    let mut members: HashSet<_> =
        locked(&cx.services.instances).iter().map(|own| own.service).collect();
    members.retain(|id| cx.network.is_primary(*id));
    members.extend(&before);
    members.retain(|id| {
        view.service(id).is_some_and(|member| {
            shrink(cx, member).is_some_and(|shrink| shrink.leaving.contains(&member.name))
        })
    });
    members.difference(&before).for_each(|id| cx.services.readiness.restart(*id));
    *locked(&cx.services.turns.stepping_down) = members;
}

/// Whether a service that its release removes must run on, for the majority of its ensemble.
pub async fn is_needed(cx: &Context, name: &Name) -> bool {
    let view = cx.map_view();
    let Some(service) = view.service_named(name).map(|listed| &listed.spec) else { return false };
    let node = service.volume_id().and_then(|volume| master_of(&view, volume));
    if service.stopped || !cx.is_active(service) || node.is_some_and(|node| is_removed(&view, node))
    {
        return false;
    }
    let Some(shrink) = shrink(cx, service).filter(|shrink| shrink.leaving.contains(name)) else {
        return false;
    };
    let mut all = Box::pin(turns::ask_others(cx, service)).await;
    all.push((name.clone(), Box::pin(turns::ask(cx, service)).await));
    shrink.next_to_leave(&all) != Some(name)
}
