//! Runs services again that have exited, and keeps others running while their updates wait.

use std::collections::BTreeSet;

use flocker_agent::context::Context;
use flocker_agent::context::error::of_map;
use flocker_agent::service::docker_stops;
use flocker_agent::volume::pending_edits;
use flocker_api::{ApiError, ChangeKind, ChangedRecord, DeployReply, ErrorCode};
use flocker_gossip::map::{Amendment, Edit, MapView};
use flocker_gossip::model::ServiceSpec;
use flocker_plan::model::Decode as _;
use flocker_records::docker_stops::is_marked;
use flocker_records::held_secrets;
use flocker_records::lifecycle::{Phase, before_update};

/// Records that a service runs as it is until its update has met its dependencies. `view` is the map
/// before any of those has been changed.
pub(crate) fn keep_running(cx: &Context, view: &MapView, new: &ServiceSpec) {
    let record = view.service(&new.id).and_then(|old| before_update(view, &old.spec, new));
    if let Some(Err(error)) =
        record.map(|record| cx.map.edit([Edit::PutProgress(Box::new(record))]))
    {
        tracing::warn!(
            service = %new.name,
            %error,
            "the service cannot be restarted while its update is pending"
        );
    }
}

/// Lets the restart of a service without a volume begin at once. If an update waits, the previous definition restarts.
pub(crate) fn allow_restart(cx: &Context, new: &ServiceSpec) -> Result<(), ApiError> {
    let view = cx.map_view();
    let record = view.service(&new.id).and_then(|old| before_update(&view, &old.spec, new));
    let Some(mut record) = record else { return Ok(()) };
    let mut secrets = Vec::new();
    if let Some((_, running)) = &mut record.fallback {
        let restarts = running.restarts.wrapping_add(1);
        let restarted = ServiceSpec { restarts, ..(**running).clone() };
        secrets = held_secrets::for_restart(&view, running, &restarted);
        **running = restarted;
    }
    let edits = [Edit::PutProgress(Box::new(record))];
    cx.map.edit_annotated(&edits, &secrets).map_err(|error| of_map(&error))
}

pub(crate) fn require_rerunnable(service: &ServiceSpec) -> Result<(), ApiError> {
    if service.options().is_one_off_only() {
        let text = format!("service {} runs only on a schedule or on demand", service.name);
        let hint = format!("run it now: flocker run {}", service.name);
        return Err(ApiError::new(ErrorCode::Usage, text).hint(hint));
    }
    Ok(())
}

/// Runs a service that has exited, or was stopped through Docker, once more.
pub async fn rerun(cx: &Context, service: &ServiceSpec) -> Result<ServiceSpec, ApiError> {
    require_rerunnable(service)?;
    if docker_stops::clear(cx, service).await? {
        return Ok(service.clone());
    }
    let (view, wanted) = (
        cx.map_view(),
        ServiceSpec { restarts: service.restarts.wrapping_add(1), ..service.clone() },
    );
    let listed = view
        .service(&service.id)
        .ok_or_else(|| ApiError::not_found(format!("{} no longer exists", service.name)))?;
    pending_edits::amend_service(cx, service, Amendment::to(listed, &wanted)).await?;
    cx.until_map(|map| {
        map.service(&service.id).is_none_or(|it| it.spec.restarts == wanted.restarts)
    })
    .await;
    Ok(wanted)
}

/// Returns the unchanged services that a deployment runs again, and reports them as changed: those that have failed,
/// or that have completed while other services change. A new policy does not count as a change.
pub(crate) fn mark_due(
    cx: &Context,
    reply: &mut DeployReply,
    policy_only: &BTreeSet<String>,
) -> Vec<ServiceSpec> {
    let services = reply.changes.iter_mut().filter(|line| line.record == ChangedRecord::Service);
    let (unchanged, changed): (Vec<_>, Vec<_>) = services
        .partition(|line| line.change == ChangeKind::Unchanged || policy_only.contains(&line.name));
    let is_changed = !changed.is_empty();
    let mut due = Vec::new();
    for change in unchanged {
        let spec = change
            .name
            .parse()
            .ok()
            .and_then(|name| Some(cx.map_view().service_named(&name)?.spec.clone()))
            .filter(|it| !it.options().is_one_off_only());
        if let Some(spec) = spec.filter(|it| {
            is_marked(&cx.map_view(), it)
                || matches!(cx.phase(it), Phase::Exited(code) if code != 0 || is_changed)
        }) {
            due.push(spec);
            change.change = ChangeKind::Changed;
        }
    }
    due
}
