//! Plans a restore against the present map, and refuses one that cannot give what was asked for.

use std::collections::BTreeSet;
use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::service::gate;
use flocker_api::{ApiError, ErrorCode};
use flocker_manifest::Deployment;
use flocker_manifest::route::rules::url;
use flocker_plan::deploy::project::unit;
use flocker_protocol::backup::{Action, Restore, RestoredItem};
use flocker_records::annotations::BACKUP_RESTORE;
use flocker_records::groups;
use flocker_releases::context::ReleaseContext;
use flocker_releases::deployment::{replacement, rules};
use flocker_routes_core::sites::StoredRule;

use super::{Task, release};
use crate::definitions;
use crate::plan::{Input, Plan, draft};

pub(super) fn make_plan(cx: &ReleaseContext, task: &Task) -> Result<Plan, ApiError> {
    let view = cx.map_view();
    let selected = &task.choice.selected;
    let saved = &selected.saved;
    let current = definitions::records(cx, None);
    let services = saved.service_specs().map(|service| draft(unit(service), service)).collect();
    let ruled = saved.services.iter().filter(|service| !service.rules.is_empty());
    let rules: rules::Rules =
        ruled.map(|service| (unit(&service.spec).clone(), service.rules.clone())).collect();
    let projects: Vec<_> = saved
        .projects
        .iter()
        .filter_map(|project| Some((&project.spec, project.history.as_ref()?)))
        .collect();
    let placer =
        rules::placer(cx, &Deployment { services, ..Deployment::default() }, &rules, &projects)?;
    let ids = current.volumes.iter().map(|volume| volume.id);
    let progress = |id| BACKUP_RESTORE.get(&view, &id).unwrap_or(Some(None));
    let unfinished = ids.filter_map(|id| Some((id, progress(id)?))).collect();
    let input = Input {
        selected,
        backups: &task.choice.backups,
        is_resumed: task.is_resumed,
        leaves_stopped: task.request.leaves_stopped,
        current: &current,
        unfinished,
        now: cx.clock.wall(),
    };
    let mut plan = input.plan(placer, || cx.random10()).map_err(|error| match error.code {
        ErrorCode::CannotPlace if !rules.is_empty() => {
            error.hint("label the nodes to match, or add --ignore-placement")
        }
        _ => error,
    })?;
    if task.request.member.is_none() && task.request.path.is_none() {
        plan.warnings.extend(plan.volumes.iter().flat_map(|it| &it.emptied).map(|member| {
            format!(
                "volume {member} is not in the backup, and is emptied; its data stays in the branch"
            )
        }));
    }
    plan.report.points.clone_from(&task.choice.points);
    plan.warnings.extend(task.choice.warnings.iter().cloned());
    for (service, why) in &task.unisolated {
        plan.report.unisolated.push(service.clone());
        plan.warnings.push(why.clone());
    }
    for receiver in &saved.receivers {
        if current.receivers.iter().all(|present| present.name != receiver.name) {
            plan.report.items.push(RestoredItem::new("receiver", &receiver.name, Action::Create));
            plan.records.receivers.push(receiver.clone());
        }
    }
    // A project that the cluster knows has its present restrictions, and none that were lifted since.
    let is_new = |stored: &StoredRule| {
        let known =
            || current.project_specs().any(|own| Some(&own.name) == stored.project.as_ref());
        !known() && current.service_specs().all(|own| own.name != stored.service)
    };
    let taken = BTreeSet::from_iter(current.routes.iter().map(|route| url(&route.key)));
    plan.records.route_rules = saved.route_rules.clone();
    plan.records.route_rules.retain(|url, stored| {
        is_new(stored) && !taken.contains(url) && !current.route_rules.contains_key(url)
    });
    let returning = plan.records.routes.iter().map(|route| url(&route.key));
    let returning = BTreeSet::from_iter(returning.filter(|url| !taken.contains(url)));
    plan.records.route_origins = saved.route_origins.clone();
    plan.records.route_origins.retain(|url, _| returning.contains(url));
    if let Some(range) =
        saved.network_range.as_ref().filter(|_| saved.network_range != current.network_range)
    {
        plan.report.items.push(RestoredItem::new("network", range, Action::Create));
        plan.records.network_range = Some(range.clone());
    }
    Ok(plan)
}

pub(super) fn require_feasible(cx: &Context, task: &Task, plan: &Plan) -> Result<(), ApiError> {
    check_layout(cx, &task.request, plan)?;
    plan.obstacle.clone().map_or(Ok(()), Err)?;
    let has_no_data = task.choice.backups.is_empty();
    if let Some(project) = &task.request.selection.project {
        // Its present data would be mixed with the earlier data of the others.
        let view = cx.map_view();
        if let Some(volume) =
            plan.report.missing.iter().find(|name| view.volume_named(name).is_some())
        {
            return Err(task.archive.no_backup(&format!("volume {volume} of project {project}")));
        }
    }
    let changes_nothing = plan.removed.is_empty()
        && plan.report.items.iter().all(|item| item.action == Action::Keep || item.kind == "image");
    if has_no_data && changes_nothing && (!plan.volumes.is_empty() || plan.report.items.is_empty())
    {
        return Err(task.archive.no_backup("there is nothing to restore: the data"));
    }
    for project in &plan.records.projects {
        replacement::check(cx, &release::of_project(cx, plan, project)?)?;
    }
    Ok(())
}

/// A refusal of one volume must come before the services of another have stopped.
pub(super) async fn require_permission(
    cx: &Arc<Context>,
    request: &Restore,
    plan: &Plan,
) -> Result<(), ApiError> {
    require_consent(request, plan)?;
    for (volume, item) in plan.volumes.iter().zip(&plan.report.items) {
        if item.action == Action::Replace {
            gate::ask_ahead(cx, volume.id, false).await?;
        }
    }
    Ok(())
}

/// Plans again, because a download can take hours.
pub(super) fn require_unchanged(
    cx: &ReleaseContext,
    task: &Task,
    plan: &Plan,
) -> Result<(), ApiError> {
    let fresh = make_plan(cx, task)?;
    for (index, (then, now)) in plan.volumes.iter().zip(&fresh.volumes).enumerate() {
        let item = &plan.report.items[index];
        let change = if then.id != now.id && (then.new.is_none() || item.backup.is_some()) {
            "was removed"
        } else if fresh.report.items[index].action == Action::Replace
            && item.action != Action::Replace
        {
            "came into use"
        } else {
            continue;
        };
        return Err(ApiError::new(
            ErrorCode::Busy,
            format!("volume {} {change} during the restore", item.name),
        ));
    }
    require_consent(&task.request, &fresh)
}

fn require_consent(request: &Restore, plan: &Plan) -> Result<(), ApiError> {
    let replaced = plan
        .report
        .items
        .iter()
        .find(|item| item.action == Action::Replace && !request.may_replace);
    replaced.map_or(Ok(()), |item| {
        Err(ApiError::new(ErrorCode::Busy, format!("{} {} already exists", item.kind, item.name))
            .hint("add --replace, which keeps replaced data as a branch, or restore under another name with --as"))
    })?;
    plan.removed.first().filter(|_| !request.may_replace).map_or(Ok(()), |service| {
        Err(ApiError::new(ErrorCode::Busy, format!("service {service} is not in the backup"))
            .hint("add --replace, which removes it"))
    })
}

/// A volume that is restored without its definitions must suit the present ones.
fn check_layout(cx: &Context, request: &Restore, plan: &Plan) -> Result<(), ApiError> {
    let view = cx.map_view();
    let volume = request.selection.volume.as_ref().and_then(|name| view.volume_named(name));
    let backup = plan.report.items.first().and_then(|item| item.backup.as_ref());
    let (Some(volume), Some(backup)) = (volume, backup) else { return Ok(()) };
    let (is_group, root) =
        (!groups::members(&view, volume.id).is_empty(), groups::root_member(&view, volume.id));
    let suits = match &request.member {
        Some(_) => backup.is_group || request.member == root,
        None => {
            request.rename.is_some()
                || view.service_with(&volume.id).is_none()
                || backup.is_group == is_group
                || root.is_some()
        }
    };
    let text = format!("group {} had other volumes when it was backed up", volume.name);
    suits
        .then_some(())
        .ok_or_else(|| ApiError::new(ErrorCode::Usage, text).hint("restore its project with -p"))
}
