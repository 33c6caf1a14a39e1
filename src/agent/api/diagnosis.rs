//! Assembles the status from the nodes' reports and from what the map says.

use std::collections::BTreeSet;
use std::sync::Arc;

use flocker_base::Name;

use super::status::causes::{self, Fault, Finding, Problem};
use super::{ensembles, lifecycle, notifications, placement, projects, reports, revisions, status};
use crate::agent::context::Context;
use crate::agent::maintenance::node_removal;
use crate::agent::state::backups;
use crate::agent::state::lifecycle::Phase;
use crate::api::{Liveness, ServiceState, Status, VolumeState};

/// What is wrong at one moment.
#[derive(Debug, Default)]
pub(super) struct Diagnosis {
    pub(super) problems: Vec<Problem>,
    /// The nodes, volumes and services without a report, whose problems may be missing.
    pub(super) unknown: BTreeSet<Name>,
}

pub(super) async fn diagnose(cx: &Arc<Context>) -> (Status, Diagnosis) {
    let sources = reports::gather(cx).await;
    let (mut status, examined) = status::examine(&sources);
    projects::add_published_ports(cx, &mut status);
    node_removal::annotate_status(cx, &mut status);
    let mut found: Vec<Finding> =
        status.attention.drain(..).map(Finding::from).chain(examined).collect();
    lifecycle::annotate_status(cx, &mut status);
    found.extend(status.attention.drain(..).map(|entry| with_dependency(cx, entry.into())));
    revisions::annotate_status(cx, &mut status);
    placement::annotate_status(cx, &mut status);
    status.attention.extend(backups::report::problems(&cx.map_view(), cx.clock.wall()));
    found.extend(status.attention.drain(..).map(Finding::from));
    ensembles::examine(cx, &mut status, &mut found);
    found.extend(notifications::failures(&cx.map_view()));
    found.extend(super::recovery::advice(&status, &found));
    found.extend(super::image_copies::findings(cx));
    let problems = causes::group(found);
    status.attention = causes::entries(&problems);

    let nodes = status.nodes.iter().filter(|node| {
        node.liveness != Liveness::Removed && !sources.reports.contains_key(&node.store)
    });
    let volumes = status.volumes.iter().filter(|volume| volume.state == VolumeState::Unknown);
    let services = status.services.iter().filter(|service| service.state == ServiceState::Unknown);
    let names = nodes.map(|node| &node.name).chain(volumes.map(|volume| &volume.name));
    let unknown = names.chain(services.map(|service| &service.name)).cloned().collect();
    (status, Diagnosis { problems, unknown })
}

/// Makes a service that waits an effect of its dependency's failure.
fn with_dependency(cx: &Context, found: Finding) -> Finding {
    let name = found
        .entry
        .text
        .strip_prefix("service ")
        .and_then(|rest| Name::new(rest.split(' ').next()?).ok());
    let view = cx.map_view();
    let Some(service) = name.and_then(|name| view.service_named(&name)) else { return found };
    let fault = Fault::Service(service.name.clone());
    match cx.phase(&service.spec) {
        Phase::Waiting(dependency) => {
            found.fault(fault).caused_by([Fault::Service(dependency.service)])
        }
        Phase::Exited(_) => found.fault(fault),
        Phase::Active => found,
    }
}
