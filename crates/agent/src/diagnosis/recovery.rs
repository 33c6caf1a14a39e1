//! Plans how to continue without the nodes that are down. `flocker recover` carries the plan out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_api::{
    ApiError, ErrorCode, Liveness, PromoteRequest, RecoveryPlan, Status, VolumeRecovery,
};
use flocker_base::{Name, StoreId};
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::model::{VolumeSpec, VoterConfig};
use flocker_records::ensembles::member_with;
use flocker_records::host_paths;
use futures_util::{StreamExt as _, stream};

use super::reports::{own_report, report_of};
use crate::context::Context;
use crate::context::lookup::require_member;
use crate::context::nodes::has_docker;
use crate::context::placement::takeover_order;
use crate::rpc::{CopyReport, Report};

const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_ASKED_AT_ONCE: usize = 64;

/// What a volume needs to have a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    Nothing,
    /// Its voters can elect one, but its policy or its lag limit may keep them from it.
    Promotion,
    /// A forced promotion, which names this node as gone.
    Force(StoreId),
}

fn need(master: StoreId, voters: &VoterConfig, live: &BTreeSet<StoreId>) -> Need {
    match (live.contains(&master), voters.is_quorum(live)) {
        (true, true) => Need::Nothing,
        (false, true) => Need::Promotion,
        (false, false) => Need::Force(master),
        (true, false) => {
            voters.members().difference(live).next().copied().map_or(Need::Nothing, Need::Force)
        }
    }
}

pub async fn plan(cx: &Arc<Context>) -> Result<RecoveryPlan, ApiError> {
    require_member(cx)?;
    let reports = live_reports(cx).await?;
    let view = cx.map_view();
    let gone = view.nodes().filter(|node| !node.removed && !reports.contains_key(&node.store));
    let mut plan = RecoveryPlan::default();
    plan.gone.extend(gone.map(|node| (node.name.clone(), node.store)));
    plan.volumes
        .extend(view.volumes().filter_map(|volume| plan_volume(cx, &volume.spec, &reports)));
    plan.volumes.sort_by(|a, b| a.name.cmp(&b.name));
    let active =
        view.services().filter(|service| service.instances > 0 && cx.is_active(&service.spec));
    plan.services.extend(active.map(|service| service.name.clone()));
    Ok(plan)
}

/// Fails if a report is missing: that node may have the newest replica.
async fn live_reports(cx: &Arc<Context>) -> Result<BTreeMap<StoreId, Report>, ApiError> {
    let ask = |peer| async move { (peer, report_of(cx, peer, REPORT_TIMEOUT).await) };
    let answers: Vec<_> =
        stream::iter(cx.live_peers()).map(ask).buffer_unordered(MAX_ASKED_AT_ONCE).collect().await;
    let mut reports = BTreeMap::from([(cx.me, own_report(cx).await)]);
    for (peer, report) in answers {
        let report = report
            .map(|(report, _)| report)
            .filter(|report| report.more_after.is_none())
            .ok_or_else(|| {
                let text =
                    format!("{} counts as live, but did not report its replicas", cx.name_of(peer));
                ApiError::new(ErrorCode::Busy, text).hint("try again in a moment")
            })?;
        reports.insert(peer, report);
    }
    Ok(reports)
}

/// `None` if the volume needs no recovery.
fn plan_volume(
    cx: &Context,
    volume: &VolumeSpec,
    reports: &BTreeMap<StoreId, Report>,
) -> Option<VolumeRecovery> {
    let replicas: Vec<(StoreId, &CopyReport)> = reports
        .iter()
        .filter_map(|(store, report)| {
            let at = report.copies.binary_search_by_key(&volume.id, |copy| copy.volume).ok()?;
            Some((*store, &report.copies[at]))
        })
        .collect();
    let (master, voters, epoch) = match cx.placement(volume.id) {
        Some(placement) => (placement.holder, placement.voters, Some(placement.epoch)),
        None => (volume.birth.master, VoterConfig::birth(volume.birth.voters.clone()), None),
    };
    // A new master may not have announced itself yet.
    if replicas.iter().any(|(_, copy)| copy.lease.map(|(held, _)| held) > epoch) {
        return None;
    }
    let gone = match need(master, &voters, &reports.keys().copied().collect()) {
        Need::Nothing => return None,
        Need::Promotion => None,
        Need::Force(gone) => Some(cx.name_of(gone)),
    };
    let mut recovery = VolumeRecovery::new(volume.id, volume.name.clone());
    recovery.in_trash = volume.policy.trash.is_some();
    let order = takeover_order(cx, volume.id);
    let usable =
        replicas.iter().filter(|(store, copy)| copy.head.is_some() && !reports[store].condemned);
    // The master also has the writes since its last snapshot.
    let best = usable.min_by_key(|(store, copy)| {
        let needs_docker =
            copy.takeover.as_ref().is_some_and(|report| report.condition.needs_docker);
        let is_unfit = copy.damage.is_some() || (needs_docker && !has_docker(cx, *store));
        (*store != master, is_unfit, Reverse(copy.head), order(*store))
    });
    // Even without a replica, a member can start empty.
    if best.map_or(!reports.contains_key(&master), |(target, _)| *target != master) {
        let view = cx.map_view();
        recovery.member = member_with(&view, volume.id).map(|service| service.name.clone());
    }
    if !reports.contains_key(&master) {
        recovery.host_paths = host_paths::of_volume(&cx.map_view(), volume.id);
    }
    // Only the operator can tell which node has the right files.
    let best = best.filter(|_| recovery.host_paths.is_empty());
    let Some((target, copy)) = best else { return Some(recovery) };
    if *target != master {
        recovery.snapshot_at =
            Some(copy.takeover.as_ref().map(|report| report.taken_at).unwrap_or_default());
    }
    // A volume in the trash has given up its name.
    let name = if recovery.in_trash {
        Name::new(volume.id.to_string()).ok()?
    } else {
        volume.name.clone()
    };
    recovery.promotion =
        Some(PromoteRequest { volume: name, node: Some(cx.name_of(*target)), gone });
    Some(recovery)
}

/// Points to `flocker recover` while no majority is live and a volume has no master.
pub(super) fn advice(status: &Status, found: &[Finding]) -> Option<Finding> {
    let live = status.nodes.iter().filter(|node| node.liveness == Liveness::Live).count();
    let stuck = found.iter().find(|finding| finding.id.kind == Kind::NoMaster)?;
    let is_member = status.nodes.iter().all(|node| node.liveness != Liveness::Removed);
    (is_member && live * 2 <= status.nodes.len()).then(|| {
        let text = "this node reaches no majority; if the others are permanently lost, recover all volumes at once";
        Finding::warning(Kind::NoMajority.of_cluster(), text.to_owned())
            .command("flocker recover --dry-run".to_owned())
            .caused_by(stuck.causes.clone())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn force_is_used_only_without_a_quorum() {
        let store = |id: u8| StoreId::from_bytes([id; 16]);
        let three = VoterConfig::birth([1, 2, 3].map(store));
        let lone = VoterConfig::birth([store(1)]);
        let changing = VoterConfig { joint: Some([1, 4, 5].map(store).into()), ..three.clone() };
        for (voters, live, expected) in [
            (&three, &[1, 2][..], Need::Nothing),
            (&three, &[2, 3], Need::Promotion),
            (&three, &[3, 4, 5], Need::Force(store(1))),
            (&three, &[1], Need::Force(store(2))),
            (&lone, &[1], Need::Nothing),
            (&lone, &[2], Need::Force(store(1))),
            (&changing, &[1, 2, 3], Need::Force(store(4))),
        ] {
            let stores = live.iter().copied().map(store).collect();
            assert_eq!(need(store(1), voters, &stores), expected, "{live:?}");
        }
    }
}
