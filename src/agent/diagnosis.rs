//! Assembles the status from the nodes' reports and from what the map says.

use std::sync::Arc;
use std::time::Duration;

use flocker_access::rights::Rights;
use flocker_access::visible::Visible;
use flocker_agent::context::Context;
use flocker_agent::diagnosis::examination::{Diagnosis, Examination};
use flocker_agent::diagnosis::status::causes;
use flocker_agent::diagnosis::{ensembles, log_directories, operation_records, primaries, reports};
use flocker_documents::finding::{Finding, Kind};
use flocker_gossip::map::MapView;
use flocker_plan::model::{self, Unreadable};
use flocker_records::view::sites_of;
use flocker_routes::annotations::MAINTENANCE;
use futures_util::future::BoxFuture;

pub(crate) mod conflicts;

use crate::api::{Status, StatusReport};

/// The status of the cluster, as this node sees it. With a token's rights, it has only what that token may see.
pub(crate) fn mesh_status(
    cx: Arc<Context>,
    rights: Option<Rights>,
) -> BoxFuture<'static, StatusReport> {
    Box::pin(async move {
        let (status, diagnosis) = examine(&cx, reports::REPORT_DEADLINE, rights.as_ref()).await;
        let mut report = StatusReport::new(status, causes::entries(&diagnosis.problems));
        report.operation_records.extend(operation_records::entries(&cx).map(|(_, entry)| entry));
        describe_routes(&cx.map_view(), &mut report);
        report.addresses = flocker_floating::diagnosis::list(&cx);
        report.paths = flocker_agent::network::trust::paths(&cx);
        report.primaries = primaries::routed(&cx);
        report.log_directories = log_directories::gather(&cx, &report.problems).await;
        report.member_volumes = Some(ensembles::member_volumes(&cx.map_view()));
        match &rights {
            Some(rights) => Visible::new(rights, &cx.map_view()).report(report),
            None => report,
        }
    })
}

fn describe_routes(view: &MapView, report: &mut StatusReport) {
    let sites = sites_of(view);
    report.route_rules = sites.rules();
    report.closed_paths =
        sites.closed().map(|(url, own)| (url.clone(), own.project.clone())).collect();
    report.maintenance = MAINTENANCE.keys(view).collect();
}

/// What is wrong, for alerts. Nobody waits for it, so a busy node has more time to report than for a status.
pub(super) async fn diagnose(cx: Arc<Context>) -> Diagnosis {
    let (_, mut diagnosis) = examine(&cx, reports::GATHER_DEADLINE, None).await;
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
async fn examine(
    cx: &Arc<Context>,
    per_peer: Duration,
    rights: Option<&Rights>,
) -> (Status, Diagnosis) {
    let mut examination = Examination::run(cx, per_peer).await;
    let view = cx.map_view();
    let found = &mut examination.found;
    found.extend(conflicts::findings(cx, &view));
    flocker_routes::diagnosis::examine_route_rules(cx, found);
    found.extend(flocker_releases::diagnosis::findings(cx, &view));
    Box::pin(flocker_releases::diagnosis::advice::review(cx, found)).await;
    flocker_moves::diagnosis::examine(cx, found);
    found.extend(flocker_backup::diagnosis::findings(&view, cx.clock.wall()));
    found.extend(flocker_routes::dns::findings(cx));
    found.extend(flocker_notifications::failures(&view));
    found.extend(flocker_floating::diagnosis::findings(cx));
    found.extend(super::state::tokens::findings(cx, &view));
    let visible = rights.map(|rights| Visible::new(rights, &view));
    if let Some(visible) = &visible {
        *found = visible.findings(std::mem::take(found));
    }
    let is_visible = |volume| visible.as_ref().is_none_or(|own| own.has_volume_id(volume));
    flocker_agent::volume::rewinds::explain_outages(cx, &view, is_visible, found);
    examination.conclude(cx)
}

/// The labels and annotations that cannot be decoded.
pub(crate) fn unreadable(view: &MapView) -> Vec<Unreadable> {
    let labels = view.services().filter_map(|service| model::unreadable(service));
    let annotations = [
        flocker_records::annotations::unreadable,
        flocker_releases_core::annotations::unreadable,
        flocker_agent::state::operation_records::annotations::unreadable,
        flocker_notifications::annotations::unreadable,
        flocker_floating::annotations::unreadable,
        flocker_routes::annotations::unreadable,
        flocker_backup::annotations::unreadable,
        flocker_access::annotations::unreadable,
    ];
    labels.chain(annotations.iter().flat_map(|unreadable| unreadable(view))).collect()
}
