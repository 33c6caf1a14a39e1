//! Assembles the status from the nodes' reports and from what the map says.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::Name;
use flocker_gossip::model::ServiceSpec;
use futures_util::future::BoxFuture;

pub(crate) mod conflicts;
pub(crate) mod ensembles;
pub(crate) mod floating;
pub(crate) mod image_copies;
pub(crate) mod legacy;
pub(crate) mod lifecycle;
pub(crate) mod log_directories;
mod mirrors;
pub(crate) mod misplaced;
pub(crate) mod notifications;
mod operation_records;
mod pairs;
mod planned;
pub(crate) mod primaries;
pub(crate) mod recovery;
mod releases;
pub(crate) mod reports;
mod shared_storage;
pub mod status;
mod undeclared;

use self::status::causes::{self, Group};
use crate::agent::context::Context;
use crate::agent::context::capabilities::{Capability, lacks};
use crate::agent::finding::{Finding, Kind};
use crate::agent::maintenance::node_removal;
use crate::agent::routing::networks::Networks;
use crate::agent::routing::sites::Sites;
use crate::agent::service::updates::all_failures;
use crate::agent::state::backups;
use crate::agent::state::ingress::closed_route;
use crate::api::{
    Liveness, ProblemId, RouteStatus, ServiceState, Status, StatusReport, Subject, VolumeState,
};
use crate::manifest::route::rules::is_extended;

/// What is wrong at one moment.
#[derive(Debug, Default)]
pub(super) struct Diagnosis {
    pub(super) problems: Vec<Group>,
    /// The nodes, volumes and services without a report, whose problems may be missing.
    pub(super) unknown: BTreeSet<Name>,
    /// The live nodes among them.
    pub(super) late: Vec<Name>,
    /// The problems that planned work explains.
    pub(super) planned: BTreeSet<ProblemId>,
    /// This node's name, if it reaches no majority. It cannot tell then whether the others are down.
    pub(super) in_minority: Option<Name>,
}

impl Diagnosis {
    fn new(
        status: &Status,
        problems: Vec<Group>,
        mut unknown: BTreeSet<Name>,
        planned: BTreeSet<ProblemId>,
    ) -> Self {
        let live = status.nodes.iter().filter(|node| node.liveness == Liveness::Live);
        let late = live.clone().filter_map(|node| unknown.get(&node.name)).cloned().collect();
        let is_minority = live.count() * 2 <= status.nodes.len();
        // What a minority does not run may be running on the other side.
        let volumes = status.volumes.iter().filter(|volume| {
            volume.state == VolumeState::Unknown
                || (is_minority && volume.state != VolumeState::Active)
        });
        unknown.extend(volumes.map(|volume| volume.name.clone()));
        for service in &status.services {
            let is_elsewhere = match &service.volume {
                Some(volume) => unknown.contains(volume),
                None => service.instances.is_empty(),
            };
            if service.state == ServiceState::Unknown || (is_minority && is_elsewhere) {
                unknown.insert(service.name.clone());
            }
        }
        let in_minority = is_minority.then(|| status.viewed_from.clone());
        Self { problems, unknown, late, planned, in_minority }
    }

    /// Whether a report about the subject is missing.
    pub(super) fn is_unknown(&self, subject: &Subject) -> bool {
        let names = [&subject.node, &subject.peer, &subject.volume, &subject.service];
        names.into_iter().flatten().any(|name| self.unknown.contains(name))
    }
}

/// The status of the cluster, as this node sees it.
pub(crate) fn mesh_status(cx: Arc<Context>) -> BoxFuture<'static, StatusReport> {
    Box::pin(async move {
        let (status, diagnosis) = examine(&cx, reports::REPORT_DEADLINE).await;
        let mut report = StatusReport::new(status, causes::entries(&diagnosis.problems));
        report.operation_records.extend(operation_records::entries(&cx).map(|(_, entry)| entry));
        report.route_rules = Sites::of(&cx.map_view()).rules();
        report.addresses = floating::list(&cx);
        report.primaries = primaries::routed(&cx);
        report.log_directories = log_directories::gather(&cx, &report.problems).await;
        report.member_volumes = Some(ensembles::member_volumes(&cx.map_view()));
        report
    })
}

/// What is wrong, for alerts. Nobody waits for it, so a busy node has more time to report than for a status.
pub(super) async fn diagnose(cx: &Arc<Context>) -> Diagnosis {
    let (_, mut diagnosis) = examine(cx, reports::GATHER_DEADLINE).await;
    // Otherwise a live node that never reports would hide its problems for good.
    for node in &diagnosis.late {
        let id = Kind::LinkDown.of_node(&cx.name).peer(node).item("status");
        let text = format!("node {node} is up, but does not report its status");
        diagnosis.planned.insert(id.clone());
        diagnosis.problems.extend(causes::group(vec![Finding::warning(id, text)]));
    }
    diagnosis
}

/// The status without its problems, and those.
async fn examine(cx: &Arc<Context>, per_peer: Duration) -> (Status, Diagnosis) {
    let (sources, reported) = reports::gather(cx, per_peer).await;
    let (mut status, mut found) = status::examine(&sources, reported);
    shared_storage::examine(cx, &sources, &mut status, &mut found);
    let view = cx.map_view();
    add_published_ports(cx, &mut status);
    found.extend(conflicts::findings(cx, &view));
    found.extend(cx.certificate.attention());
    node_removal::examine(cx, &mut status, &mut found);
    lifecycle::examine(cx, &mut status, &mut found);
    examine_updates(cx, &mut found);
    examine_route_rules(cx, &mut found);
    operation_records::examine(cx, &mut status, &mut found);
    found.extend(releases::findings(cx, &view));
    misplaced::examine(cx, &mut found);
    found.extend(backups::report::findings(&view, cx.clock.wall()));
    ensembles::examine(cx, &mut status, &mut found);
    found.extend(mirrors::findings(&view));
    found.extend(crate::agent::maintenance::dns::findings(cx));
    found.extend(notifications::failures(&view));
    found.extend(recovery::advice(&status, &found));
    found.extend(floating::findings(cx));
    found.extend(image_copies::findings(cx));

    let silent = status.nodes.iter().filter(|node| !sources.reports.contains_key(&node.store));
    let silent = silent.map(|node| node.name.clone()).collect();
    let planned = planned::problems(cx, &found);
    let diagnosis = Diagnosis::new(&status, causes::group(found), silent, planned);
    (status, diagnosis)
}

fn examine_updates(cx: &Context, found: &mut Vec<Finding>) {
    for (ServiceSpec { name, .. }, text) in all_failures(&cx.map_view()) {
        let summary = format!("the update of service {name} has failed");
        let failed = Finding::warning(Kind::UpdateFailed.of_service(name), summary);
        found.push(Finding { text, ..failed.command(format!("flocker service logs {name}")) });
    }
}

/// Reports the nodes that have joined or returned with a release that has no route rules.
fn examine_route_rules(cx: &Context, found: &mut Vec<Finding>) {
    let view = cx.map_view();
    if view.routes().any(|route| is_extended(&route.key)) {
        let text = "routes with a path, a wildcard or a rule: its release is too old; upgrade it";
        let nodes = view.nodes().filter(|node| !node.removed);
        let old = nodes.filter(|node| lacks(cx, node.store, Capability::RouteRules));
        found.extend(old.map(|node| closed_route(&node.name, "rules", text)));
    }
}

/// Lists the published ports among the routes.
fn add_published_ports(cx: &Context, status: &mut Status) {
    let view = cx.map_view();
    for (_, service, port) in Networks::of(&view).published() {
        let node =
            status.services.iter().find(|it| it.id == service.id).and_then(|it| it.node.clone());
        let route = RouteStatus { route: port.to_string(), service: service.name.clone(), node };
        if !status.routes.contains(&route) {
            status.routes.push(route);
        }
    }
}
