//! Builds the status from the reports of the nodes, with what is wrong apart from the features.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_api::{Liveness, ProblemId, RouteStatus, ServiceState, Status, Subject, VolumeState};
use flocker_base::Name;
use flocker_documents::finding::{Finding, Kind};
use flocker_records::view::networks_of;

use super::status::causes::Group;
use super::status::{self, causes};
use super::{
    ensembles, host_paths, image_copies, lifecycle, lost_copies, mirrors, operation_records,
    planned, recovery, removal, reports, shared_storage,
};
use crate::context::Context;
use crate::service::updates::{all_failures, choices};

fn examine_updates(cx: &Context, found: &mut Vec<Finding>) {
    let view = cx.map_view();
    for (service, mut text) in all_failures(&view) {
        let name = &service.name;
        text.extend(choices(&view, service).map(|choices| format!("; {choices}")));
        let summary = format!("the update of service {name} has failed");
        let failed = Finding::warning(Kind::UpdateFailed.of_service(name), summary);
        found.push(Finding { text, ..failed.command(format!("flocker service logs {name}")) });
    }
}

/// Lists the published ports among the routes.
fn add_published_ports(cx: &Context, status: &mut Status) {
    let view = cx.map_view();
    for (_, service, port) in networks_of(&view).published() {
        let node =
            status.services.iter().find(|it| it.id == service.id).and_then(|it| it.node.clone());
        let route = RouteStatus { route: port.to_string(), service: service.name.clone(), node };
        if !status.routes.contains(&route) {
            status.routes.push(route);
        }
    }
}

/// The status without its problems, and what has been found so far. The features add their findings.
pub struct Examination {
    pub status: Status,
    pub found: Vec<Finding>,
    /// The nodes without a report.
    silent: BTreeSet<Name>,
}

impl Examination {
    /// Gathers the reports of the nodes, and examines the nodes, volumes and services.
    pub async fn run(cx: &Arc<Context>, per_peer: Duration) -> Self {
        let (sources, reported) = reports::gather(cx, per_peer).await;
        let (mut status, mut found) = status::examine(&sources, reported);
        shared_storage::examine(cx, &sources, &mut status, &mut found);
        add_published_ports(cx, &mut status);
        found.extend(cx.certificate.attention());
        removal::examine(cx, &mut status, &mut found);
        lifecycle::examine(cx, &mut status, &mut found);
        examine_updates(cx, &mut found);
        operation_records::examine(cx, &mut status, &mut found);
        ensembles::examine(cx, &mut status, &mut found);
        lost_copies::examine(cx, &sources, &mut status, &mut found);
        Box::pin(host_paths::examine(cx, &mut status, &mut found, per_peer)).await;
        found.extend(mirrors::findings(&cx.map_view()));
        found.extend(recovery::advice(&status, &found));
        found.extend(image_copies::findings(cx));

        let silent = status.nodes.iter().filter(|node| !sources.reports.contains_key(&node.store));
        let silent = silent.map(|node| node.name.clone()).collect();
        Self { status, found, silent }
    }

    /// Groups the findings into problems.
    pub fn conclude(self, cx: &Context) -> (Status, Diagnosis) {
        let planned = planned::problems(cx, &self.found);
        let diagnosis =
            Diagnosis::new(&self.status, causes::group(self.found), self.silent, planned);
        (self.status, diagnosis)
    }
}

/// The state of the nodes, volumes, services and routes, without any problems.
pub async fn current_status(cx: &Arc<Context>) -> Status {
    Box::pin(Examination::run(cx, reports::REPORT_DEADLINE)).await.status
}

/// What is wrong at one moment.
#[derive(Debug, Default)]
pub struct Diagnosis {
    pub problems: Vec<Group>,
    /// The nodes, volumes and services without a report, whose problems may be missing.
    pub unknown: BTreeSet<Name>,
    /// The live nodes among them.
    pub late: Vec<Name>,
    /// The problems that planned work explains.
    pub planned: BTreeSet<ProblemId>,
    /// This node's name, if it reaches no majority. It cannot tell then whether the others are down.
    pub in_minority: Option<Name>,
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
    pub fn is_unknown(&self, subject: &Subject) -> bool {
        let names = [&subject.node, &subject.peer, &subject.volume, &subject.service];
        names.into_iter().flatten().any(|name| self.unknown.contains(name))
    }
}
