//! What status says of ensembles, and of services that seem to be one.

use std::collections::{BTreeMap, BTreeSet};

use flocker_api::{Availability, ServiceState, Status, VolumeState, VolumeStatus};
use flocker_base::{StoreId, VolumeId};
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::map::MapView;
use flocker_gossip::model::{Failover, ServiceSpec};
use flocker_manifest::recognition::needs_majority;
use flocker_placement::moves::Cluster;
use flocker_plan::model::Decode as _;
use flocker_records::{ensembles, updates};

use crate::context::Context;
use crate::context::placement::{self, master_of};
use crate::state::pairs::{Pair, is_unelected};

pub(super) fn examine(cx: &Context, status: &mut Status, found: &mut Vec<Finding>) {
    let view = cx.map_view();
    for member in view.services().map(|it| &it.spec).filter(|it| !ensembles::was_setup(&view, it)) {
        let Some(name) = member.options().ensemble() else { continue };
        about_volume(cx, &view, member, status, found);
        let all = ensembles::siblings(&view, member);
        if all.first().is_some_and(|first| first.id == member.id)
            && all.iter().any(|it| !it.stopped)
        {
            let causes = all.iter().flat_map(|one| {
                let node = one.volume_id().and_then(|volume| master_of(&view, volume));
                node.map(|node| Kind::NodeDown.of_node(&cx.name_of(node)))
                    .into_iter()
                    .chain([Kind::ServiceDown.of_service(&one.name)])
            });
            let risk = match Pair::of(&view, member) {
                Some(pair) => super::pairs::risk(cx, &view, &pair),
                None => risk(cx, &view, &name, &all, status),
            };
            found.extend(risk.map(|risk| risk.caused_by(causes)));
            found.extend(stalled_update(cx, &view, &name, &all));
        }
    }
    super::pairs::examine(cx, status, found);
    found.extend(view.projects().flat_map(|it| super::undeclared::examine(&view, &it.spec)));
    found.extend(cx.network.without_primary().into_iter().map(|name| {
        let text = format!(
            "connections to {name} wait: no member passes its 'primary' test, or several do"
        );
        Finding::warning(Kind::NoPrimary.of_item(name), text)
    }));
}

/// The volumes that do not fail over, because other members take over.
pub fn member_volumes(view: &MapView) -> Vec<VolumeId> {
    view.services()
        .filter(|service| {
            service.options().ensemble().is_some() && !ensembles::was_setup(view, service)
        })
        .filter(|member| !is_unelected(view, member))
        .filter_map(|member| member.volume_id())
        .filter(|id| Pair::with_primary_on(view, *id).is_none())
        .filter(|id| {
            view.volume(id).is_some_and(|volume| volume.policy.failover == Failover::Manual)
        })
        .collect()
}

/// A member's volume must not fail over, and status must not advise it.
fn about_volume(
    cx: &Context,
    view: &MapView,
    member: &ServiceSpec,
    status: &mut Status,
    found: &mut Vec<Finding>,
) {
    let Some(volume) = member.volume_id().and_then(|it| view.volume(&it)) else { return };
    let (name, master) = (&member.name, master_of(view, volume.id).unwrap_or(cx.me));
    if volume.policy.failover != Failover::Manual {
        let command = Some(format!("flocker volume set {} --failover manual", volume.name));
        let text = format!("member {name} can fail over to an older snapshot");
        let id = Kind::MemberFailover.of_service(name);
        return found.push(Finding::warning(id, text).command(command));
    }
    let lacks_elector = is_unelected(view, member);
    let role = if lacks_elector {
        "is a member, and nothing seems to elect a primary: without the primary's node, writes stop"
    } else {
        VolumeStatus::OF_MEMBER
    };
    for shown in status.volumes.iter_mut().filter(|it| it.id == volume.id) {
        shown.why_not = Some(format!("{name} {role}"));
        // No election is held for a member's volume.
        if shown.state == VolumeState::Electing && !cx.is_live(master) {
            shown.state = VolumeState::NeedsDecision;
        }
    }
    let caution = if lacks_elector {
        ". If it is the primary, nothing takes over, and its replacement can erase newer data: first name a snapshot of a replica"
    } else {
        ""
    };
    let id = Kind::NoMaster.of_volume(&volume.name);
    for one in found.iter_mut().filter(|one| one.id == id && !one.is_forced) {
        one.command = None;
    }
    for entry in found.iter_mut().filter(|one| one.id == id && !cx.is_live(master)) {
        let node = cx.name_of(master);
        let state = if view.node(&master).is_some_and(|listed| listed.removed) {
            format!("because {node} was removed;")
        } else {
            format!("until {node} returns; if that is gone for good,")
        };
        let text =
            format!("member {name} is down {state} see 'flocker service replace --help'{caution}");
        *entry = Finding::warning(id.clone(), text).caused_by([Kind::NodeDown.of_node(&node)]);
    }
}

/// An update never stops a majority, so it can wait for a member that is stopped, or whose node is down.
fn stalled_update(
    cx: &Context,
    view: &MapView,
    name: &str,
    all: &[&ServiceSpec],
) -> Option<Finding> {
    let dead_node = |member: &ServiceSpec| {
        master_of(view, member.volume_id()?).filter(|node| !cx.is_live(*node))
    };
    let is_absent = |member: &ServiceSpec| member.stopped || dead_node(member).is_some();
    let absent =
        all.iter().filter(|member| is_absent(member)).min_by_key(|member| !member.stopped)?;
    let waiting =
        all.iter().find(|member| !is_absent(member) && updates::pending(view, member).is_some())?;
    let stalled = |state: &str| {
        let text = format!(
            "the update of {name} is unfinished, and its member {} is {state}",
            absent.name
        );
        Finding::warning(Kind::UpdateStalled.of_service(&waiting.name), text)
    };
    Some(match dead_node(absent).filter(|_| !absent.stopped) {
        Some(node) => stalled("down").caused_by([Kind::NodeDown.of_node(&cx.name_of(node))]),
        None => stalled("stopped").command(format!("flocker service start /{}", absent.name)),
    })
}

/// Whether one failure can take the majority, or both members of a pair that needs none.
fn risk(
    cx: &Context,
    view: &MapView,
    name: &str,
    all: &[&ServiceSpec],
    status: &Status,
) -> Option<Finding> {
    let node_if_up = |member: &&ServiceSpec| {
        let node = master_of(view, member.volume_id()?)?;
        match status.services.iter().find(|shown| shown.id == member.id)?.state {
            ServiceState::Running => Some(node),
            // A late report is no evidence of a failure.
            ServiceState::Unknown if cx.is_live(node) && !member.stopped => Some(node),
            _ => None,
        }
    };
    let up: Vec<_> = all.iter().filter_map(node_if_up).collect();
    let (size, count) = (all.len(), up.len());
    let votes = |it: &&ServiceSpec| {
        it.engine.container().is_some_and(|own| needs_majority(own, &it.command))
    };
    let needed = if size <= 2 && !all.iter().all(votes) { 1 } else { size / 2 + 1 };
    let id = Kind::MemberMajority.of_service(&all.first()?.name);
    if count < needed {
        let text = format!("only {count} of the {size} members of {name} are healthy");
        return Some(Finding::critical(id, text));
    }
    // With fewer than three zones, no placement survives the loss of each.
    let zone_of = |node| Some(format!("zone {}/{}", cx.region_of(node)?, cx.zone_of(node)?));
    let zones: BTreeSet<_> = view
        .nodes()
        .filter(|it| !it.removed && !it.witness)
        .filter_map(|it| zone_of(it.store))
        .collect();
    let mut domains = BTreeMap::<_, Vec<StoreId>>::new();
    for &node in &up {
        let own = zone_of(node)
            .filter(|_| zones.len() >= 3)
            .into_iter()
            .chain([format!("node {}", cx.name_of(node))]);
        own.for_each(|it| domains.entry(it).or_default().push(node));
    }
    let (domain, there) = domains.into_iter().find(|(_, there)| count - there.len() < needed)?;
    let text = format!(
        "the loss of {domain} would leave {name} with {} of its {size} members",
        count - there.len()
    );
    // While one member is down, another moves only if the rest are a majority.
    let can_move = count == size || count > needed;
    let command = if there.len() > 1 && can_move { how_to_spread(cx, all, &there) } else { None };
    Some(Finding::warning(id, text).transient().command(command))
}

/// The command that helps to move one of these members away from the crowded nodes, if there is one.
pub(super) fn how_to_spread(
    cx: &Context,
    members: &[&ServiceSpec],
    crowded: &[StoreId],
) -> Option<String> {
    // A member does not move before its update has ended.
    let view = cx.map_view();
    if members.iter().any(|member| updates::pending(&view, member).is_some()) {
        return None;
    }
    let is_own = |volume| members.iter().any(|member| member.volume_id() == Some(volume));
    let mut cluster = placement::cluster(cx, is_own);
    cluster.units.retain(|unit| is_own(unit.volume));
    spreading_command(&cluster, crowded)
}

/// Plans a rebalancing, and then one for each node that could be undrained first. A node that is drained for
/// removal is meant to leave.
fn spreading_command(cluster: &Cluster, crowded: &[StoreId]) -> Option<String> {
    let spreads = |mut cluster: Cluster| {
        let moves = cluster.level();
        moves.iter().any(|step| crowded.contains(&step.from) && !crowded.contains(&step.to))
    };
    if spreads(cluster.clone()) {
        return Some("flocker rebalance".to_owned());
    }
    let mut marked = cluster.hosts.iter().enumerate().filter(|(_, host)| {
        matches!(host.availability, Availability::Cordoned | Availability::Drained)
    });
    marked.find_map(|(index, host)| {
        let mut undrained = cluster.clone();
        undrained.hosts[index].availability = Availability::Active;
        spreads(undrained).then(|| format!("flocker node undrain {}", host.name))
    })
}
