//! `flocker ps`, `flocker logs` and `flocker down`.

use flocker_base::Name;
use flocker_model::{ProjectSpec, PublishedPort};
use futures_util::{StreamExt as _, stream};

use super::deploy::{options, refusal, show_changes};
use super::services::print_log;
use super::{
    CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, READING, confirm, list_services,
    unless_interrupted,
};
use crate::api::{ApiError, DownRequest, ServiceList, ServiceState};
use crate::cli::args::projects::{Down, ProjectLogs, Ps};
use crate::cli::output::{self, Ended};
use crate::manifest::loader;

pub(in crate::cli) async fn ps(context: &Context, args: &Ps) -> Result<(), Ended> {
    let project = find(context, args.project.as_deref()).await?;
    let list = services_of(context, &project).await?;
    list_services(context, list)?;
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
    let project = find(context, args.project.as_deref()).await?.name;
    if args.volumes && !args.yes {
        confirm(context, &format!("Remove project {project}, and move its volumes to the trash?"))?;
    }
    let (client, request) =
        (context.client(CHANGING), DownRequest { project, volumes: args.volumes });
    let reply = unless_interrupted(client.down(&request), MAY_GO_ON).await?;
    show_changes(context, reply)
}

pub(in crate::cli) async fn logs(context: &Context, args: &ProjectLogs) -> Result<(), Ended> {
    let mut project = find(context, args.project.as_deref()).await?;
    let asked: Vec<String> =
        args.services.iter().map(|it| it.to_ascii_lowercase().replace(['_', '.'], "-")).collect();
    let keys: Vec<&str> = project.services.keys().map(Name::as_str).collect();
    if let Some(unknown) = asked.iter().find(|it| !keys.contains(&it.as_str())) {
        let text = format!("project {} has no service {}", project.name, unknown.escape_debug());
        return Err(ApiError::not_found(text)
            .hint(format!("its services are: {}", keys.join(", ")))
            .into());
    }
    project.services.retain(|key, _| asked.is_empty() || asked.iter().any(|it| it == key.as_str()));
    let services = services_of(context, &project).await?.services.into_iter();
    // One that waits for its first start has no log.
    let names: Vec<Name> =
        services.filter(|it| it.state != ServiceState::Waiting).map(|it| it.name).collect();
    let width = names.iter().map(|it| it.as_str().len()).max();
    let each = names.into_iter().map(|name| print_log(context, (name, None), &args.lines, width));
    let at_once = if args.lines.follow { usize::MAX } else { 1 };
    // A log that cannot be read does not hide the others.
    stream::iter(each).buffer_unordered(at_once).collect::<Vec<_>>().await.into_iter().collect()
}

async fn services_of(context: &Context, project: &ProjectSpec) -> Result<ServiceList, Ended> {
    let client = context.client(READING);
    let mut list = unless_interrupted(client.services(), NOTHING_CHANGED).await?;
    // A set's member is `SET-N`, with the volume `VOLUME-N`.
    let has = |name: &str| project.services.values().any(|it| it.as_str() == name);
    list.services.retain(|service| {
        let set = service.name.as_str().rsplit_once('-');
        let volume = service.volume.as_ref();
        let is_member = set.is_some_and(|(set, number)| has(set) && number.parse::<u16>().is_ok())
            && project.volumes.values().any(|it| Some(it) == volume);
        has(service.name.as_str()) || is_member
    });
    Ok(list)
}

/// The project of this name, or that of the Compose file in the current directory.
async fn find(context: &Context, given: Option<&str>) -> Result<ProjectSpec, Ended> {
    let name = loader::name(&options(given)?).map_err(|error| refusal(context, error))?;
    let list = unless_interrupted(context.client(READING).projects(), NOTHING_CHANGED).await?;
    let names: Vec<&str> = list.projects.iter().map(|it| it.name.as_str()).collect();
    let hint = match names.join(", ") {
        names if names.is_empty() => "create one with 'flocker deploy'".to_owned(),
        names => format!("specify one with -p: {names}"),
    };
    let project = list.projects.into_iter().find(|it| it.name == name);
    project
        .ok_or_else(|| ApiError::not_found(format!("project {name} not found")).hint(hint).into())
}
