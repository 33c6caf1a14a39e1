//! What status says of the nodes that lack a service's shared storage, or the files of a host path that it reads.

use std::collections::BTreeSet;

use flocker_api::Status;
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_records::host_paths;
use flocker_records::shared_storage::{missing, reports};

use super::status::{Sources, volume_status};
use crate::context::Context;
use crate::context::host_paths::candidates;
use crate::context::placement::{attributes, master_of, rules_of};

/// Names those nodes, and takes back the promise of a failover that only they could keep.
pub(super) fn examine(
    cx: &Context,
    sources: &Sources,
    status: &mut Status,
    found: &mut Vec<Finding>,
) {
    let (view, mut affected) = (cx.map_view(), BTreeSet::new());
    for service in &sources.services {
        if !host_paths::lacking(&view, service).is_empty() {
            affected.extend(service.volume_id());
            found.extend(without_host_files(cx, &view, service));
        }
        for (store, why) in reports(&view, service).into_iter().filter(|(_, why)| !why.is_empty()) {
            affected.extend(service.volume_id());
            let ruled = attributes(cx, &view, store).zip(rules_of(&view, service));
            if cx.is_live(store) && ruled.is_none_or(|(host, rules)| host.meets(rules).is_ok()) {
                let (name, node) = (&service.name, cx.name_of(store));
                let id = Kind::SharedStorageMissing.of_service(name).on(&node);
                let text = format!("node {node} lacks the shared storage of service {name}");
                found.push(Finding::warning(id, text).reason(&why));
            }
        }
    }
    let mut adjusted = None;
    for ((volume, placement), shown) in sources.volumes.iter().zip(&mut status.volumes) {
        if !shown.can_fail_over || !affected.contains(&volume.id) {
            continue;
        }
        // For this volume, such a node is as unable as one with a fault.
        let adjusted: &mut Sources = adjusted.get_or_insert_with(|| sources.clone());
        let master = master_of(&view, volume.id);
        let lacking = host_paths::lacking_for_volume(&view, volume.id);
        for ((store, report), original) in adjusted.reports.iter_mut().zip(sources.reports.values())
        {
            report.condition.clone_from(&original.condition);
            let no_files = || lacking.get(store).map(|path| format!("it has no files in {path}"));
            let why = missing(&view, volume.id, *store).or_else(no_files);
            if let Some(why) = why.filter(|_| master != Some(*store)) {
                report.condition.get_or_insert_default().fault = Some(why);
            }
        }
        let (corrected, at_risk) = volume_status(adjusted, volume, placement.as_ref());
        *shown = corrected;
        found.extend(at_risk);
    }
}

/// The problem of a service whose files no live node has.
fn without_host_files(cx: &Context, view: &MapView, service: &ServiceSpec) -> Option<Finding> {
    let known = host_paths::reports(view, service);
    let paths: Option<BTreeSet<&str>> =
        candidates(cx).into_iter().map(|node| known.missing_on(node)).collect();
    let path = paths?.pop_first()?;
    let holders: Vec<String> =
        known.holders(path).map(|node| cx.name_of(node).to_string()).collect();
    let name = &service.name;
    let text = format!("service {name} cannot start on any live node, because it reads {path}");
    let advice = format!(
        ". Its files were on {}: bring them back, or copy them to another node",
        holders.join(", ")
    );
    Some(Finding::critical(Kind::HostFilesMissing.of_service(name), text).detail(&advice))
}
