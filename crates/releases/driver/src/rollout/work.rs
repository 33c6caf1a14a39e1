//! What a wait says about an update that is unready and working.

use flocker_agent::context::Context;
use flocker_agent::rpc::ServiceReport;
use flocker_agent::service::stateless;
use flocker_agent::service::work::give_up_command;
use flocker_agent::state::stateless::definition;
use flocker_api::ApiError;
use flocker_base::Name;
use flocker_gossip::model::ServiceSpec;
use flocker_records::updates;

/// The reason for waiting, if this node's report shows that the new instance is working.
pub(super) fn reason(
    cx: &Context,
    service: &ServiceSpec,
    node: &Name,
    report: &ServiceReport,
) -> Option<String> {
    let is_outdated = service.volume.is_some() && report.runs.is_none_or(|runs| !runs.current);
    let work = report.work.as_ref().filter(|_| !service.stopped && !is_outdated)?;
    Some(format!("its instance on {node} {work}{}", way_out(cx, service).unwrap_or_default()))
}

/// The same for a service without a volume, whose first new instance may be on any node.
pub(super) async fn reason_of_many(cx: &Context, service: &ServiceSpec) -> Option<String> {
    updates::pending(&cx.map_view(), service)?;
    let node = stateless::starting_node(cx, service.id, definition(&cx.map_view(), service))?;
    let report = super::with(cx, node, &[service.id]).await.ok()?.pop()?;
    reason(cx, service, &cx.name_of(node), &report)
}

/// Adds to the error of a wait that has timed out that an update goes on without it.
pub(super) fn goes_on<'a>(
    cx: &Context,
    mut services: impl Iterator<Item = &'a ServiceSpec>,
    error: ApiError,
) -> ApiError {
    let Some((name, way_out)) = services.find_map(|it| Some((&it.name, way_out(cx, it)?))) else {
        return error;
    };
    let hint = format!("{}; the update of {name} goes on{way_out}", error.hint);
    error.hint(hint)
}

fn way_out(cx: &Context, service: &ServiceSpec) -> Option<String> {
    let command = give_up_command(&cx.map_view(), service).filter(|_| !service.stopped)?;
    Some(format!("; to give up: {command}"))
}
