//! Deploys and removes services. A project changes through a `release`, which [`converge`] applies; this
//! file deploys the services that belong to no project. Both change volumes and services through `writer`.

use std::sync::Arc;

use flocker_agent::context::operation::Operation;
use flocker_agent::context::{Context, edits};
use flocker_agent::secrets;
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_agent::volume::pending_edits::{self, Outcome};
use flocker_api::{ApiError, DeployReply, ErrorCode, Removed};
use flocker_base::{Name, ServiceId};
use flocker_gossip::map::{Amendment, Edit};
use flocker_gossip::model::ServiceSpec;
use flocker_manifest::Deployment;
use flocker_plan::deploy::{self, Existing};
use flocker_records::annotations::{HELD_SECRET, TASK_RUN};
use flocker_records::route_changes::{Authority, RouteChange};
use flocker_records::saved_secrets;
use flocker_routes::route_rules;

pub mod bundles;
pub mod converge;
pub(crate) mod fetches;
pub mod history;
pub mod host_paths;
pub mod image_pins;
pub mod late_members;
pub mod node_checks;
mod project_changes;
pub(crate) mod project_clones;
pub(crate) mod project_files;
pub mod project_images;
pub mod project_release;
pub mod project_removal;
pub mod project_rollback;
pub mod projects;
pub mod registry_logins;
pub(crate) mod release;
pub mod replacement;
pub mod rules;
pub mod run_definition;
pub mod secret_updates;
pub mod waiting;
mod writer;

use crate::context::ReleaseContext;
use crate::{revisions, service_rollback, services};
use rules::{RuleChange, Rules};
use writer::{Mode, Writer};

/// Continues a deployment, removal or rollback whose agent has died.
pub async fn resume(cx: &Arc<ReleaseContext>, op: &Operation) -> Result<(), ApiError> {
    if op.kind() == Kind::Rollback && service_rollback::is_own(op) {
        return Box::pin(service_rollback::resume(cx, op)).await;
    }
    let Subject::Project(project) = op.subject() else { return Ok(()) };
    converge::run(cx, &project, false).await?;
    match op.kind() {
        Kind::Rollback => Box::pin(project_rollback::resume(cx, op)).await,
        Kind::Down => Box::pin(project_removal::resume(cx, op)).await,
        _ => Ok(()),
    }
}

/// Plans a deployment without a project, and writes it.
async fn apply(
    cx: &Arc<ReleaseContext>,
    deployment: &Deployment,
) -> Result<(DeployReply, Vec<RuleChange>), ApiError> {
    let rules = &Rules::new();
    let (plan, existing) = services::plan_records(cx, deployment, rules, None)?;
    let (secrets, mut changes) = secrets::deployed(cx, deployment)?;
    revisions::prepare(cx, deployment)?;
    // Secrets come before those who read them.
    secret_updates::of_deployment(cx, secrets, deployment, &plan.services).await.write(cx)?;
    let reviewed = route_rules::review_standalone(&cx.map_view(), &plan, &existing);
    edits::store(cx, reviewed.annotations).await?;
    let replaced = route_rules::replaced(&plan, &existing);
    let removals = Vec::from_iter(replaced.map(|route| Edit::DeleteRoute(route.key.clone())));
    changes.extend(plan.changes);
    let ruled = rules::rule_changes(cx, (deployment, rules), &plan.services);
    rules::store(cx, &ruled)?;
    for shortfall in &plan.shortfalls {
        tracing::warn!("{shortfall}");
    }
    let view = cx.map_view();
    let mut writer = Writer::new(cx, Mode::Standalone);
    for volume in plan.volumes {
        match view.volume(&volume.id) {
            Some(seen) => {
                writer.amend_volume(&volume.name, Amendment::to(seen, &volume), &volume).await?;
            }
            None => writer.local.push(Edit::PutVolume(volume)),
        }
    }
    writer.write_services(&view, &plan.services).await?;
    writer.local.extend(removals);
    writer.local.extend(plan.routes.into_iter().map(Edit::PutRoute));
    writer.commit()?;
    let mut warnings = [plan.shortfalls, writer.warnings].concat();
    for member in plan.surplus {
        warnings.push(shrink(cx, &member).await?);
    }
    cx.wake.for_all();
    Ok((DeployReply { changes, warnings }, ruled))
}

/// Removes a service that no other links to.
pub async fn remove(cx: &Context, spec: &ServiceSpec) -> Result<Removed, ApiError> {
    let view = cx.map_view();
    if let Some(user) = view.services().map(|s| &s.spec).find(|user| links_to(user, spec)) {
        return Err(deploy::project::link_error(user.id, &spec.name));
    }
    forget(cx, spec).await
}

/// Forgets a service with its routes. Its volume stays.
pub async fn forget(cx: &Context, spec: &ServiceSpec) -> Result<Removed, ApiError> {
    let (view, service) = (cx.map_view(), spec.name.clone());
    let own = view.routes().map(|route| &route.spec).filter(|route| route.service == spec.id);
    let change = RouteChange { removed: own.collect(), ..RouteChange::new(Authority::Removal) };
    let routes = change.removed.iter().map(|route| route.key.to_string()).collect();
    edits::store(cx, change.review(&view).annotations).await?;
    let seen = view.service(&spec.id).map_or_else(|| spec.clone(), |s| s.written());
    let outcome = pending_edits::amend_service(cx, spec, Amendment::deletion(&seen)).await?;
    if let Outcome::Waits { number, why } = outcome {
        let text = format!(
            "service {service} will be removed once its volume's master applies the change: {why}"
        );
        return Err(ApiError::new(ErrorCode::TimedOut, text).hint(format!(
            "the removal is pending as edit {number}: flocker pending ls, flocker pending drop \
             {number}"
        )));
    }
    forget_traces(cx, spec.id).await?;
    let volume = spec.volume_id().and_then(|id| view.volume(&id).map(|v| v.spec.name.clone()));
    Ok(Removed { service, routes, volume_kept: volume })
}

/// Removes the routes, progress, runs and saved secrets of a service that has been deleted.
async fn forget_traces(cx: &Context, service: ServiceId) -> Result<(), ApiError> {
    // Whoever deploys it again here must not find it unchanged.
    cx.until_map(|map| map.service(&service).is_none()).await;
    let view = cx.map_view();
    let routes = view.dangling_routes().filter(|route| route.service == service);
    let mut edits: Vec<_> = routes.map(|route| Edit::DeleteRoute(route.key.clone())).collect();
    edits.extend(view.progress(&service).map(|_| Edit::DeleteProgress(service)));
    let mut saved = HELD_SECRET.remove_under(&view, &service);
    saved.extend(TASK_RUN.remove_under(&view, &service));
    saved.extend(saved_secrets::of(&view, service).map(|saved| saved.removal()));
    if !edits.is_empty() || !saved.is_empty() {
        cx.map.edit_annotated(&edits, &saved).map_err(|e| ApiError::internal(e.to_string()))?;
    }
    cx.wake.for_all();
    Ok(())
}

/// Whether a service would miss this one. Members of one set come and go together.
fn links_to(user: &ServiceSpec, service: &ServiceSpec) -> bool {
    let set = |it: &ServiceSpec| it.member.as_ref().map(|member| member.set.clone());
    let together = user.id == service.id || (set(user).is_some() && set(user) == set(service));
    let links = user.engine.container().into_iter().flat_map(|container| container.links.values());
    !together && links.into_iter().any(|link| link.service == service.id)
}

/// Removes a member that its set no longer has, and says what became of its volume.
pub(crate) async fn shrink(cx: &Context, member: &ServiceSpec) -> Result<String, ApiError> {
    match remove(cx, member).await {
        Ok(removed) => Ok(shrunk(&removed.service, removed.volume_kept.as_ref())),
        Err(error) if error.code == ErrorCode::TimedOut => {
            Ok(format!("{}; {}", error.message, error.hint))
        }
        Err(error) => Err(error),
    }
}

fn shrunk(member: &Name, volume: Option<&Name>) -> String {
    match volume {
        Some(volume) => format!(
            "{member} leaves its set; its volume {volume} is kept and is reused if the set grows. \
             To delete it: flocker volume rm {volume}"
        ),
        None => format!("{member} was removed"),
    }
}

pub fn existing(cx: &Context) -> Existing {
    let view = cx.map_view();
    Existing {
        volumes: view
            .volumes()
            .filter(|v| v.spec.policy.trash.is_none())
            .map(|v| (v.spec.name.clone(), v.spec.clone()))
            .collect(),
        services: view.services().map(|s| (s.spec.name.clone(), s.spec.clone())).collect(),
        routes: view.routes().map(|r| (r.spec.key.clone(), r.spec.clone())).collect(),
    }
}

/// Deploys services and volumes that belong to no project.
pub async fn deploy(
    cx: &Arc<ReleaseContext>,
    mut deployment: Deployment,
) -> Result<DeployReply, ApiError> {
    let mut warnings = deploy::check_volumes_stay(&deployment, &existing(cx))?;
    Box::pin(cx.fetches.check(cx, &deployment)).await?;
    warnings.extend(image_pins::pin(cx, &mut deployment, false).await);
    let (mut reply, ruled) = apply(cx, &deployment).await?;
    rules::report(&ruled, &mut reply);
    reply.warnings.extend(warnings);
    Ok(reply)
}
