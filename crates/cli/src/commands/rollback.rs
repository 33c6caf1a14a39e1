//! `flocker rollback` and `flocker history`.

use std::time::Duration;

use flocker_api::{ApiError, ContainerChange, ErrorCode, RollbackRequest};
use flocker_base::Name;
use flocker_protocol::messages::Request;
use flocker_protocol::releases::{self, RolledBack, ServicePlan};

use super::scope::Use;
use super::services::show_changed;
use super::{
    Context, MAY_GO_ON, NOTHING_CHANGED, READING, confirm, require_terminal, transfers,
    unless_interrupted,
};
use crate::args::services::Rollback;
use crate::output::{self, Ended};
use crate::render::values::{clean, time};

/// The agent gives up sooner.
const TIMEOUT: Duration = Duration::from_secs(3600);

pub(crate) async fn run(context: &Context, args: &Rollback) -> Result<(), Ended> {
    require_terminal(args.data && !args.yes && !args.list && !args.dry_run)?;
    let Some(service) = &args.service else { return Box::pin(project(context, args)).await };
    let usage = if args.list || args.dry_run { Use::Read } else { Use::Change };
    let service: Name = context.name_of(service, usage).await?;
    if args.list {
        let client = context.client(READING);
        let list = unless_interrupted(client.revisions(&service), NOTHING_CHANGED).await?;
        return if context.json() {
            output::document(list)
        } else {
            output::result(&crate::render::revisions(&list))
        };
    }
    let mut request = RollbackRequest { service: service.clone(), to: args.to, data: args.data };
    if args.dry_run {
        let plan = plan_service(context, request).await?;
        return if context.json() { output::document(plan) } else { show_plan(lines_of(plan)) };
    }
    if args.data && !args.yes {
        // An older agent gives no plan. If the rollback is refused, the request itself says why.
        match plan_service(context, request.clone()).await {
            Ok(plan) => {
                request.to = Some(plan.revision);
                lines_of(plan).for_each(|line| output::note(&clean(&line)));
            }
            Err(error) if error.code == ErrorCode::Interrupted => return Err(error.into()),
            Err(_) => {}
        }
        confirm(
            context,
            &format!(
                "Restore the volumes of {service} to their state before the update? This also \
                 affects services that share them. Later writes are kept as a branch."
            ),
        )?;
    }
    let client = context.client(TIMEOUT);
    let asking = client.rollback(&request, context.steps());
    show_changed(context, unless_interrupted(asking, MAY_GO_ON).await?)
}

async fn plan_service(
    context: &Context,
    request: RollbackRequest,
) -> Result<ServicePlan, ApiError> {
    transfers::ask(context, |reply| Request::PlanServiceRollback(request, reply)).await
}

fn lines_of(plan: ServicePlan) -> impl Iterator<Item = String> {
    let first = format!("service {} would return to revision {}", plan.service, plan.revision);
    let volumes = plan.volumes.into_iter().map(|fate| fate.to_string());
    [first].into_iter().chain(plan.changes).chain(volumes).chain(container_lines(&plan.containers))
}

fn project_lines(report: &RolledBack) -> Vec<String> {
    [report.lines(), container_lines(&report.containers)].concat()
}

fn container_lines(changes: &[ContainerChange]) -> Vec<String> {
    crate::render::containers(changes).lines().map(str::to_owned).collect()
}

async fn project(context: &Context, args: &Rollback) -> Result<(), Ended> {
    let (project, _) = context.project().await?;
    context.announce(&project)?;
    let mut request = releases::Rollback {
        project,
        to: args.to,
        point: args.point.clone(),
        data: args.data,
        is_plan: args.dry_run || (args.data && !args.yes),
    };
    if request.is_plan {
        let plan = send(context, request).await?;
        if args.dry_run && context.json() {
            return output::document(plan);
        }
        warn(&plan);
        if args.dry_run {
            let mut first =
                format!("project {} would return to release {}", plan.project, plan.release);
            first.extend(plan.point.as_ref().map(|name| format!(" with the data of {name}")));
            return show_plan([first].into_iter().chain(project_lines(&plan)));
        }
        project_lines(&plan).iter().for_each(|line| output::note(&clean(line)));
        let question = format!(
            "Stop the project, and return it to release {} with its data of {}? Later writes are \
             kept as a restore point.",
            plan.release,
            plan.taken.map(time).unwrap_or_default()
        );
        confirm(context, &question)?;
        request = plan.request();
    }
    let done = send(context, request).await?;
    if context.json() {
        return output::document(done);
    }
    warn(&done);
    let lines: String =
        project_lines(&done).iter().chain([&done.text()]).map(|line| clean(line) + "\n").collect();
    if context.quiet() { Ok(()) } else { output::result(&lines) }
}

fn show_plan(lines: impl Iterator<Item = String>) -> Result<(), Ended> {
    let lines = String::from_iter(lines.map(|line| clean(&line) + "\n"));
    output::result(&(lines + "nothing was changed\n"))
}

async fn send(context: &Context, request: releases::Rollback) -> Result<RolledBack, ApiError> {
    transfers::ask(context, |reply| Request::Rollback(request, reply)).await
}

fn warn(report: &RolledBack) {
    for warning in &report.warnings {
        output::note(&format!("warning: {}", clean(warning)));
    }
}

pub(crate) async fn history(context: &Context) -> Result<(), Ended> {
    let (project, _) = context.project().await?;
    let client = context.client(READING);
    let history = unless_interrupted(client.history(&project), NOTHING_CHANGED).await?;
    if context.json() {
        output::document(history)
    } else {
        output::result(&crate::render::history::history(&history, &context.style()))
    }
}
