//! `flocker ps`, `flocker logs` and `flocker down`.

use flocker_base::Name;
use flocker_model::PublishedPort;
use futures_util::{StreamExt as _, stream};

use super::deploy::show_changes;
use super::services::print_log;
use super::{
    CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, READING, confirm, list_services,
    unless_interrupted,
};
use crate::api::{ApiError, ClusterNames, DownRequest, ServiceList, ServiceState};
use crate::cli::args::projects::{Down, ProjectLogs};
use crate::cli::names::{self, Kind, Scope};
use crate::cli::output::{self, Ended};

pub(in crate::cli) async fn ps(context: &Context) -> Result<(), Ended> {
    let (name, all) = context.project().await?;
    list_services(context, services_of(context, &name, &all).await?)?;
    let list = unless_interrupted(context.client(READING).projects(), NOTHING_CHANGED).await?;
    let Some(project) = list.projects.into_iter().find(|project| project.name == name) else {
        return Ok(());
    };
    let mut lines = String::new();
    for (key, endpoints) in &project.endpoints {
        let Some(name) = project.services.get(key) else { continue };
        let line =
            |port: &PublishedPort| format!("{port} is routed to {name}:{}\n", port.target_text());
        lines.extend(endpoints.ports.iter().map(line));
    }
    if context.json() || context.quiet() || lines.is_empty() {
        return Ok(());
    }
    output::result(&format!("\n{lines}"))
}

pub(in crate::cli) async fn down(context: &Context, args: &Down) -> Result<(), Ended> {
    let (project, _) = context.project().await?;
    context.announce(&project)?;
    if args.volumes && !args.yes {
        confirm(context, "Remove all services, and move their volumes to the trash?")?;
    }
    let (client, request) =
        (context.client(CHANGING), DownRequest { project, volumes: args.volumes });
    let reply = unless_interrupted(client.down(&request), MAY_GO_ON).await?;
    show_changes(context, reply)
}

pub(in crate::cli) async fn logs(context: &Context, args: &ProjectLogs) -> Result<(), Ended> {
    let (project, all) = context.project().await?;
    let mut services = services_of(context, &project, &all).await?.services;
    let mut asked: Vec<Name> = Vec::new();
    for spelled in &args.services {
        let found = names::resolve(&all, &Scope::Named(project.clone()), spelled)?;
        if found.project.as_ref() != Some(&project) {
            let error = ApiError::not_found(format!("project {project} has no service {spelled}"));
            return Err(error.hint("list its services: flocker ps").into());
        }
        asked.push(found.name()?);
    }
    // The name of a set stands for its members.
    let is_asked = |service: &Name| {
        let set = service.as_str().rsplit_once('-').map(|(set, _)| set);
        asked.iter().any(|name| {
            name == service || (Some(name.as_str()) == set && !all.services.contains(name))
        })
    };
    services.retain(|service| asked.is_empty() || is_asked(&service.name));
    let services = services.into_iter();
    // One that waits for its first start has no log.
    let names: Vec<Name> =
        services.filter(|it| it.state != ServiceState::Waiting).map(|it| it.name).collect();
    let width = names.iter().map(|it| it.as_str().len()).max();
    let each = names.into_iter().map(|name| print_log(context, (name, None), &args.lines, width));
    let at_once = if args.lines.follow { usize::MAX } else { 1 };
    // A log that cannot be read does not hide the others.
    stream::iter(each).buffer_unordered(at_once).collect::<Vec<_>>().await.into_iter().collect()
}

async fn services_of(
    context: &Context,
    project: &Name,
    all: &ClusterNames,
) -> Result<ServiceList, Ended> {
    let client = context.client(READING);
    let mut list = unless_interrupted(client.services(), NOTHING_CHANGED).await?;
    list.services
        .retain(|service| names::belongs_to(all, project, Kind::Service, service.name.as_str()));
    Ok(list)
}
