//! What status says of a fixed primary and its read replicas.

use flocker_api::Status;
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::map::MapView;
use flocker_gossip::model::{Failover, ServiceSpec};
use flocker_records::ensembles;

use super::ensembles::how_to_spread;
use crate::context::Context;
use crate::context::placement::master_of;
use crate::state::pairs::{Pair, UNFINISHED, is_promoted, kept_snapshots};

/// Corrects what was said of them as members, since none takes over from another.
pub(super) fn examine(cx: &Context, status: &mut Status, found: &mut Vec<Finding>) {
    let view = cx.map_view();
    for shown in &mut status.volumes {
        let Some(member) = ensembles::member_with(&view, shown.id) else {
            continue;
        };
        let Some(pair) = Pair::of(&view, member) else { continue };
        let primary = &pair.primary.name;
        let why_not = if member.id == pair.primary.id {
            let id = Kind::NoMaster.of_volume(&shown.name);
            if let Some((text, command)) = outage(cx, &view, &pair) {
                for entry in found.iter_mut().filter(|entry| entry.id == id) {
                    let lost = Finding::critical(id.clone(), text.clone());
                    *entry = lost.command(command.clone()).caused_by(entry.causes.clone());
                }
            }
            format!(
                "{primary} is a fixed primary: without its node, writes stop until it is replaced"
            )
        } else {
            found.extend(about_replica(&view, pair.primary, member));
            format!("{} is a read replica: {primary} continues without it", member.name)
        };
        if view.volume(&shown.id).is_some_and(|own| own.policy.failover == Failover::Manual) {
            shown.why_not = Some(why_not);
        }
    }
}

/// The text and the command for a primary whose node is down.
fn outage(cx: &Context, view: &MapView, pair: &Pair<'_>) -> Option<(String, String)> {
    let node_of = |member: &ServiceSpec| master_of(view, member.volume_id()?);
    let node = cx.name_of(node_of(pair.primary).filter(|node| !cx.is_live(*node))?);
    let name = &pair.primary.name;
    let has_replica = pair.replicas.iter().any(|own| node_of(own).is_some_and(|at| cx.is_live(at)));
    let (source, flag) = if has_replica {
        ("a read replica's data", "--from-replica")
    } else {
        ("its snapshot, since no read replica is up", "--from-snapshot")
    };
    let text = format!(
        "fixed primary {name} is down, and nothing takes over; unless {node} returns soon, restart it on {source}"
    );
    Some((text, format!("flocker service replace /{name} {flag}")))
}

fn about_replica(view: &MapView, primary: &ServiceSpec, replica: &ServiceSpec) -> Vec<Finding> {
    let mut found = Vec::new();
    let name = &replica.name;
    let is_stopped = primary.stopped;
    let advice = if is_stopped {
        "if 'service replace --from-replica' was interrupted, repeat it"
    } else {
        "once you do not need them, remove it with 'flocker snapshot rm'"
    };
    let primary = &primary.name;
    let recover = format!("flocker service replace /{primary} --from-replica --replica /{name}");
    if is_promoted(view, replica) {
        let text = format!(
            "read replica {name} accepts writes that {primary} lacks; if you have promoted it, give its data to {primary}"
        );
        let promoted = Finding::critical(Kind::NoPrimary.of_service(name), text);
        found.push(promoted.command(recover.clone()));
    }
    let Some(volume) = replica.volume_id().and_then(|id| view.volume(&id)) else { return found };
    for snapshot in kept_snapshots(view, volume.id) {
        if is_stopped && snapshot == UNFINISHED {
            let text = format!(
                "{primary} stays stopped until it has the data of {name}; unless that recovery is still running, repeat it"
            );
            let id = Kind::OperationInterrupted.of_service(name);
            found.push(Finding::critical(id, text).command(recover.clone()));
            continue;
        }
        let volume = &volume.name;
        let text = format!(
            "snapshot {snapshot} of read replica {name} may have writes that {primary} lacks; {advice}"
        );
        let command = format!("flocker snapshot diff /{volume} {snapshot}");
        let id = Kind::UnreplicatedWrites.of_volume(volume).item(snapshot);
        found.push(Finding::warning(id, text).command(command));
    }
    found
}

/// Warns unless a replica runs on another node than the primary.
pub(super) fn risk(cx: &Context, view: &MapView, pair: &Pair<'_>) -> Option<Finding> {
    let node_of = |member: &ServiceSpec| master_of(view, member.volume_id()?);
    let node = node_of(pair.primary)?;
    let name = &pair.primary.name;
    let mut running = pair.replicas.iter().filter(|replica| !replica.stopped);
    let is_crowded = running.clone().any(|replica| node_of(replica) == Some(node));
    running.all(|replica| node_of(replica) == Some(node)).then(|| {
        let members = ensembles::siblings(view, pair.primary);
        let command = if is_crowded { how_to_spread(cx, &members, &[node]) } else { None };
        let node = cx.name_of(node);
        let text = format!(
            "the loss of node {node} would take fixed primary {name}, and leave no read replica"
        );
        Finding::warning(Kind::MemberMajority.of_service(name), text).transient().command(command)
    })
}
