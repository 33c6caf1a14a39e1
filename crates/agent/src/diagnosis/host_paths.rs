//! What status says of services that a host path pins to their node. It never advises a node without their files.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_api::Status;
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::model::Failover;
use flocker_records::ensembles::member_with;
use flocker_records::host_paths::of_volume;
use flocker_records::nodes::is_removed;

use crate::context::Context;
use crate::context::host_paths::{candidates, promotion, survey};
use crate::context::placement::master_of;

pub(super) async fn examine(
    cx: &Context,
    status: &mut Status,
    found: &mut [Finding],
    per_peer: Duration,
) {
    let view = cx.map_view();
    let mut lost = Vec::new();
    for shown in &mut status.volumes {
        let Some(service) = cx.pinned_by(shown.id) else { continue };
        let Some(volume) =
            view.volume(&shown.id).filter(|_| member_with(&view, shown.id).is_none())
        else {
            continue;
        };
        let master = master_of(&view, volume.id).unwrap_or(volume.birth.master);
        let paths = of_volume(&view, volume.id);
        let node = cx.name_of(master);
        let tie = format!("service {service} stores data in {} on {node}", paths.join(", "));
        if volume.policy.failover == Failover::Manual {
            shown.why_not = Some(tie.clone());
        }
        let id = Kind::NoMaster.of_volume(&volume.name);
        let finding = found.iter().position(|finding| finding.id == id);
        if let Some(index) = finding.filter(|_| !cx.is_live(master)) {
            lost.push((index, &volume.spec, master, paths, tie));
        }
    }
    let all: BTreeSet<String> = lost.iter().flat_map(|(.., paths, _)| paths).cloned().collect();
    if all.is_empty() {
        return;
    }
    let nodes = candidates(cx);
    let survey = survey(cx, &Vec::from_iter(all), &nodes, per_peer).await;
    for (index, volume, master, paths, tie) in lost {
        let state = if is_removed(&view, master) { "was removed" } else { "is down" };
        let text = format!("volume {} has no master: {tie}, which {state}", volume.name);
        let finding = Finding::critical(found[index].id.clone(), text);
        let finding = finding.caused_by(found[index].causes.clone());
        let best = survey.best(&paths, nodes.iter().copied());
        // A reinstalled node has its predecessor's name.
        let best = best.into_iter().min_by_key(|node| cx.name_of(*node) != cx.name_of(master));
        found[index] = match best.filter(|node| survey.has_files(&paths, *node)) {
            Some(node) => {
                let (mut command, is_forced) = promotion(cx, volume, node);
                let lacking = survey.without_files(&paths, node).join(", ");
                let mut except = String::new();
                if !lacking.is_empty() {
                    command += " --allow-empty";
                    except = format!(", except in {lacking}");
                }
                let advice = format!(
                    ". {} has files there{except}; if they are the service's, it can continue on them",
                    cx.name_of(node)
                );
                Finding { is_forced, ..finding.detail(&advice).command(command) }
            }
            None => finding.detail(
                ". No other node reports files there. Once you have restored them on one, status \
                 gives the command that starts the service",
            ),
        };
    }
}
