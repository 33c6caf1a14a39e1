//! Publishes what this node has in the host paths that services read, and refuses to start a service without its
//! files. The reports guide placement; safety rests on [`require`], which looks again before every start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{StoreId, VolumeId};
use flocker_gossip::map::{Annotation, MapView};
use flocker_gossip::model::ServiceSpec;
use flocker_placement::host_paths::Survey;
use flocker_placement::host_paths::read_only::{Report, Reports};
use flocker_plan::model::Decode as _;
use flocker_records::annotations::HOST_FILES;
use flocker_records::host_paths::{lacking_for_volume, reports};
use tokio_util::sync::CancellationToken;

use super::{ASK_TIMEOUT, candidates, survey};
use crate::context::capabilities::{Capability, lacks};
use crate::context::{Context, edits};

/// The time between two checks while a service reads a host path.
const INTERVAL: Duration = Duration::from_secs(4);

/// A node does not have the files that a service reads.
#[derive(Debug, thiserror::Error)]
#[error("node {node} has no files in {path}, which the service reads")]
pub struct NoHostFiles {
    node: flocker_base::Name,
    path: String,
}

/// Fails if the service would get an empty directory on this node in place of files.
pub async fn require(cx: &Context, service: &ServiceSpec) -> Result<(), NoHostFiles> {
    let paths = service.options().read_only_paths();
    if paths.is_empty() {
        return Ok(());
    }
    let mut found = survey(cx, &paths, &[cx.me], ASK_TIMEOUT).await;
    if !found.without_files(&paths, cx.me).is_empty() {
        // The service may be so new that the nodes with its files have not reported them.
        let known = reports(&cx.map_view(), service);
        let mut nodes = candidates(cx);
        nodes.retain(|node| *node == cx.me || !has_reported(&known, *node));
        found = survey(cx, &paths, &nodes, ASK_TIMEOUT).await;
    }
    let (known, changes) = merge(cx, &cx.map_view(), service, &found);
    publish(cx, changes).await;
    match known.missing_on(cx.me) {
        Some(path) => Err(NoHostFiles { node: cx.name.clone(), path: path.to_owned() }),
        None => Ok(()),
    }
}

/// The same for the services that are to run with a volume.
pub(crate) async fn require_for_volume(cx: &Context, volume: VolumeId) -> Result<(), NoHostFiles> {
    for service in cx.services_of(volume).iter().filter(|service| !service.stopped) {
        require(cx, service).await?;
    }
    Ok(())
}

/// Whether a node is known to lack the files of one of a volume's services.
pub(crate) fn lacks_files(cx: &Context, volume: VolumeId, node: StoreId) -> bool {
    lacking_for_volume(&cx.map_view(), volume).contains_key(&node)
}

/// Whether no live node could run a volume's services. A failover would then only cost their last writes.
pub(crate) fn all_lack_files(cx: &Context, volume: VolumeId) -> bool {
    let lacking = lacking_for_volume(&cx.map_view(), volume);
    lacking.contains_key(&cx.me) && candidates(cx).iter().all(|node| lacking.contains_key(node))
}

fn has_reported(known: &Reports, node: StoreId) -> bool {
    known.paths.values().all(|nodes| nodes.contains_key(&node))
}

/// The service's reports with what was found, and the changes that record that. A node is reported for only until it
/// has a report.
fn merge(
    cx: &Context,
    view: &MapView,
    service: &ServiceSpec,
    found: &Survey,
) -> (Reports, Vec<Annotation>) {
    let mut known = reports(view, service);
    let is_running = runs_here(cx, service);
    let mut changed = BTreeSet::new();
    for (path, nodes) in &mut known.paths {
        for (node, content) in found.0.get(path).into_iter().flatten() {
            if *node == cx.me || !nodes.contains_key(node) {
                let report = Report::after(nodes.get(node), *content, is_running);
                if nodes.insert(*node, report) != Some(report) {
                    changed.insert(*node);
                }
            }
        }
    }
    // A one-off container may have other mounts than its service.
    let defined = view.service(&service.id).map(|listed| listed.options().read_only_paths());
    let record = |node: StoreId| {
        let key = (service.id, node);
        let mut own: BTreeMap<_, _> = HOST_FILES.readable(view, &key).unwrap_or_default();
        own.extend(
            known.paths.iter().filter_map(|(path, all)| Some((path.clone(), *all.get(&node)?))),
        );
        own.retain(|path, _| defined.iter().flatten().any(|read| read == path));
        HOST_FILES.update(view, &key, &own).filter(|_| !own.is_empty())
    };
    let changes = changed.into_iter().filter_map(record).collect();
    (known, changes)
}

fn runs_here(cx: &Context, service: &ServiceSpec) -> bool {
    if service.volume.is_some() {
        return locked(&cx.services.instances).iter().any(|own| own.service == service.id);
    }
    let state = locked(&cx.services.stateless.state);
    state.own.values().any(|own| own.service == service.id && own.is_ready())
}

async fn publish(cx: &Context, changes: Vec<Annotation>) {
    if let Err(error) = edits::store(cx, changes).await {
        tracing::warn!(%error, "cannot record which host paths have files");
    }
}

fn readers(view: &MapView) -> impl Iterator<Item = &ServiceSpec> {
    let all = view.services().map(|listed| &listed.spec);
    all.filter(|service| !service.options().read_only_paths().is_empty())
}

/// Keeps this node's reports up to date until told to stop.
pub async fn watch(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let has_work =
        |view: &MapView| readers(view).next().is_some() || HOST_FILES.keys(view).next().is_some();
    let rounds = async {
        loop {
            cx.next_round(INTERVAL, has_work).await;
            report(&cx).await;
        }
    };
    stop.run_until_cancelled(rounds).await;
    Ok(())
}

async fn report(cx: &Context) {
    let view = cx.map_view();
    if view.node(&cx.me).is_none_or(|own| own.spec.witness || own.spec.removed) {
        return;
    }
    for service in readers(&view) {
        let known = reports(&cx.map_view(), service);
        // Nodes of release 0.5 answer, but do not report.
        let is_mute = |node| lacks(cx, node, Capability::Keeping) && !has_reported(&known, node);
        let mut nodes = candidates(cx);
        nodes.retain(|node| *node == cx.me || is_mute(*node));
        let found = survey(cx, &service.options().read_only_paths(), &nodes, ASK_TIMEOUT).await;
        publish(cx, merge(cx, &cx.map_view(), service, &found).1).await;
        // Its start, or a campaign for its volume, may be waiting for a report.
        if let Some(volume) = service.volume_id() {
            cx.wake.for_volume(volume);
        }
    }
    let view = cx.map_view();
    let reading: BTreeSet<_> = readers(&view).map(|service| service.id).collect();
    let is_own = |node| node == cx.me || flocker_records::nodes::is_removed(&view, node);
    let unused = HOST_FILES
        .keys(&view)
        .filter(|(service, node)| !reading.contains(service) && is_own(*node));
    publish(cx, unused.map(|key| HOST_FILES.remove(&key)).collect()).await;
}
