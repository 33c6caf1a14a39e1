//! Compose's commands.

use std::io::IsTerminal as _;
use std::time::Duration;

use flocker_api::{ApiError, ClusterNames, DownRequest, ErrorCode, ServiceState, ServiceStatus};
use flocker_base::Name;
use futures_util::{StreamExt as _, stream};

mod copy;
pub(crate) mod lifecycle;
pub(crate) mod lists;
pub(crate) mod one_off;
pub(crate) mod session;
pub(crate) mod sync;

use super::deploy::{self, show_changes};
use super::services::{self, print_log};
use super::{CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, READING, confirm, unless_interrupted};
use crate::args::projects::{Compose, Down, ProjectLogs};
use crate::names::{self, Kind, Scope, Spelled};
use crate::output::Ended;
use lifecycle::Verb;

const STATS_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(context: &Context, command: Compose) -> Result<(), Ended> {
    if !matches!(command, Compose::CompleteNames { .. }) && context.remote().is_none() {
        context.connect().await?;
    }
    match command {
        Compose::Ls { .. } => lists::ls(context).await,
        Compose::Ps(args) => lists::ps(context, &args).await,
        Compose::Logs(args) => logs(context, &args).await,
        Compose::Exec(args) => services::exec(context, &args).await,
        Compose::Run(args) => Box::pin(one_off::run(context, &args)).await,
        Compose::Cp(args) => copy::run(context, &args).await,
        Compose::Sync(args) => Box::pin(sync::run(context, &args)).await,
        Compose::Start(args) => lifecycle::run(context, Verb::Start, &args.names, false).await,
        Compose::Stop(args) => lifecycle::run(context, Verb::Stop, &args.names, false).await,
        Compose::Restart { services, dry_run } => {
            lifecycle::run(context, Verb::Restart, &services.names, dry_run).await
        }
        Compose::Pull(args) => deploy::pull::run(context, &args).await,
        Compose::Top(args) => lists::top(context, &args.names).await,
        Compose::Stats { services, no_stream } => stats(context, &services.names, no_stream).await,
        Compose::Jobs(args) => lists::jobs(context, &args.names).await,
        Compose::Isolation(args) => super::isolation::run(context, &args).await,
        Compose::Down(args) => down(context, &args).await,
        Compose::CompleteNames { words } => super::manuals::names::print(&words).await,
    }
}

async fn down(context: &Context, args: &Down) -> Result<(), Ended> {
    let project = if args.purge {
        // The directory of a preview's checkout is also that of production.
        let Scope::Named(project) = context.scope()? else {
            let error = ApiError::new(ErrorCode::Usage, "--purge needs the project's name");
            return Err(error.hint("specify it with -p").into());
        };
        project
    } else {
        context.project().await?.0
    };
    context.announce(&project)?;
    if args.purge && !args.yes {
        confirm(context, "Remove the project with all its data, secrets and releases?")?;
    } else if args.volumes && !args.yes {
        confirm(context, "Remove all services, and move their volumes to the trash?")?;
    }
    let client = context.client(CHANGING);
    let request = DownRequest { project, volumes: args.volumes, purge: args.purge };
    let reply = unless_interrupted(client.down(&request), MAY_GO_ON).await?;
    show_changes(context, reply)
}

async fn logs(context: &Context, args: &ProjectLogs) -> Result<(), Ended> {
    let services = selected(context, &args.services).await?.into_iter();
    let several = services.as_slice().iter().filter(|own| own.instances.len() > 1);
    for ServiceStatus { name, .. } in several.filter(|_| !context.json() && !context.quiet()) {
        crate::output::note(&format!(
            "note: this is one instance of {name}; 'flocker compose logs' shows all"
        ));
    }
    // One that waits for its first start has no log.
    let names: Vec<Name> =
        services.filter(|it| it.state != ServiceState::Waiting).map(|it| it.name).collect();
    let width = names.iter().map(|it| it.as_str().len()).max().filter(|_| !args.no_log_prefix);
    let each = names.into_iter().map(|name| print_log(context, (name, None), &args.lines, width));
    let at_once = if args.lines.follow { usize::MAX } else { 1 };
    // A log that cannot be read does not hide the others.
    stream::iter(each).buffer_unordered(at_once).collect::<Vec<_>>().await.into_iter().collect()
}

async fn stats(context: &Context, asked: &[Spelled], no_stream: bool) -> Result<(), Ended> {
    let is_live = !no_stream && !context.json() && std::io::stdout().is_terminal();
    let services = names_of(&selected(context, asked).await?);
    if services.is_empty() {
        return Err(ApiError::not_found("the project has no services").into());
    }
    loop {
        services::print_stats(
            context,
            services.clone(),
            if is_live { "\x1b[H\x1b[2J" } else { "" },
        )
        .await?;
        if !is_live || tokio::time::timeout(STATS_INTERVAL, tokio::signal::ctrl_c()).await.is_ok() {
            return Ok(());
        }
    }
}

/// The project's services of these names, or all if there is no name.
async fn selected(context: &Context, asked: &[Spelled]) -> Result<Vec<ServiceStatus>, Ended> {
    let (project, all) = context.project().await?;
    let mut wanted = Vec::new();
    for spelled in asked {
        let found = names::resolve(&all, &Scope::Named(project.clone()), spelled)?;
        let members = members(&all, &found.name()?);
        if found.project.as_ref() != Some(&project) || members.is_empty() {
            let error = ApiError::not_found(format!("project {project} has no service {spelled}"));
            return Err(error.hint("list its services: flocker ps").into());
        }
        wanted.extend(members);
    }
    let mut list = unless_interrupted(context.client(READING).services(), NOTHING_CHANGED).await?;
    list.services.retain(|service| {
        (asked.is_empty() || wanted.contains(&service.name))
            && names::belongs_to(&all, &project, Kind::Service, service.name.as_str())
    });
    Ok(list.services)
}

/// The service of this name, or the members of that set in their order.
pub(crate) fn members(all: &ClusterNames, name: &Name) -> Vec<Name> {
    if all.services.contains(name) {
        return vec![name.clone()];
    }
    let is_set =
        all.projects.iter().any(|project| project.services.values().any(|own| own == name));
    let number =
        |member: &Name| member.as_str().strip_prefix(&format!("{name}-"))?.parse::<u16>().ok();
    let mut members: Vec<_> =
        all.services.iter().filter(|one| is_set && number(one).is_some()).cloned().collect();
    members.sort_by_key(number);
    members
}

fn names_of(services: &[ServiceStatus]) -> Vec<Name> {
    services.iter().map(|service| service.name.clone()).collect()
}
