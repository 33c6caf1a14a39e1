//! What status says of a volume whose master has lost its copy: the ways to continue, and what each loses.

use std::cmp::Reverse;
use std::time::Duration;

use flocker_api::{Status, VolumeState};
use flocker_base::{Name, StoreId, VolumeId, WallTime};
use flocker_documents::finding::{Finding, Kind};
use flocker_records::ensembles::member_with;
use flocker_records::lost_copies::LostCopy;

use super::status::Sources;
use crate::context::Context;
use crate::context::replicas::replica_nodes;

/// The most copies that are offered.
const MAX_CHOICES: usize = 3;

pub(super) fn examine(
    cx: &Context,
    sources: &Sources,
    status: &mut Status,
    found: &mut Vec<Finding>,
) {
    let view = cx.map_view();
    for ((spec, placement), shown) in sources.volumes.iter().zip(&mut status.volumes) {
        let Some((node, lost)) = cx.lost_copy(spec.id) else { continue };
        let name = &spec.name;
        let summary = format!("volume {name} has lost data on {}, its master", cx.name_of(node));
        let (advice, command) = match member_with(&view, spec.id) {
            Some(member) if !is_only_primary(cx, spec.id) => {
                let advice = "the member is down until it is replaced, which fills it from the other members";
                (
                    advice.to_owned(),
                    Some(format!("flocker service replace {} --empty", member.name)),
                )
            }
            _ => {
                let away =
                    replica_nodes(spec, placement.as_ref()).iter().filter(|it| !cx.is_live(**it));
                let away = Vec::from_iter(away.map(|store| cx.name_of(*store)));
                advise(name, &choices(cx, sources, spec.id, (node, &lost)), &away, sources.at)
            }
        };
        if shown.state == VolumeState::Electing {
            shown.state = VolumeState::NeedsDecision;
        }
        shown.can_fail_over = false;
        shown.why_not = Some(format!("{} has lost its copy", cx.name_of(node)));
        let id = Kind::NoMaster.of_volume(name);
        found.retain(|other| other.id != id && other.id != Kind::NoFailover.of_volume(name));
        let detail = format!(" ({}); {advice}", lost.reason);
        found.push(Finding::critical(id, summary).detail(&detail).command(command));
    }
}

/// No other member could fill a fixed primary that starts empty.
fn is_only_primary(cx: &Context, volume: VolumeId) -> bool {
    crate::state::pairs::Pair::with_primary_on(&cx.map_view(), volume).is_some()
}

/// The live nodes with a snapshot and the time of that, the newest first.
fn choices(
    cx: &Context,
    sources: &Sources,
    volume: VolumeId,
    (node, lost): (StoreId, &LostCopy),
) -> Vec<(Name, WallTime)> {
    let others =
        sources.reports.iter().filter(|(store, report)| **store != node && !report.condemned);
    let others = others.filter_map(|(store, report)| {
        let copy =
            report.copies.iter().find(|copy| copy.volume == volume && copy.head.is_some())?;
        Some((cx.name_of(*store), copy.takeover.as_ref()?.taken_at))
    });
    let own =
        lost.snapshot.filter(|_| cx.is_live(node)).map(|taken_at| (cx.name_of(node), taken_at));
    let mut all = Vec::from_iter(others.chain(own));
    all.sort_by_key(|(_, taken_at)| Reverse(*taken_at));
    all.truncate(MAX_CHOICES);
    if cx.pinned_by(volume).is_some() {
        // Only that node has the service's host paths. Its promotion fetches the newest snapshot.
        all.truncate(1);
        all.iter_mut().for_each(|(name, _)| *name = cx.name_of(node));
    }
    all
}

/// The sentence with the choices, and the command for the best one. Pure.
fn advise(
    volume: &Name,
    choices: &[(Name, WallTime)],
    away: &[Name],
    now: WallTime,
) -> (String, Option<String>) {
    let mut ways = vec!["move the original back, which loses nothing".to_owned()];
    ways.extend(away.iter().map(|node| format!("bring back {node}, which has a replica")));
    ways.extend(choices.iter().map(|(node, taken_at)| {
        let age = humantime::format_duration(Duration::from_secs(
            now.saturating_since(*taken_at).as_secs(),
        ));
        format!("promote {node}, which loses the writes after its snapshot of {age} ago")
    }));
    ways.push("restore a backup under another name, which loses the writes after that".to_owned());
    let command =
        choices.first().map(|(node, _)| format!("flocker volume promote {volume} --node {node}"));
    (
        format!(
            "unless a current replica takes over, its services are down until you {}",
            ways.join(", or ")
        ),
        command,
    )
}
