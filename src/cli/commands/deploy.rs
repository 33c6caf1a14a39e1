//! `flocker deploy`: loads the files, builds their images, and sends the result to the agent.

mod build;
mod check;
mod files;
mod local_images;
mod logins;
mod takeover;

pub(super) use local_images::local_docker_socket;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use flocker_base::Name;
use flocker_model::{EngineKind, ImagePin};

use super::services::change;
use super::{CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, READING, relocate, unless_interrupted};
use crate::api::{
    ApiError, DeployReply, ErrorCode, NodeStatus, PlanReply, ProjectOutcome, ProjectReply,
    ProjectRequest, ServiceRequest, ServiceStatus,
};
use crate::cli::args::Move;
use crate::cli::args::services::Deploy;
use crate::cli::error;
use crate::cli::names::Spelled;
use crate::cli::output::{self, Ended};
use crate::manifest::loader::{self, Build, Diagnostic, LoadError, Loaded, Options, Severity};
use crate::manifest::project::{Project, Storage};
use crate::manifest::{self, Deployment};
use crate::render::values::clean;

/// How long services are waited for after a deployment.
const WAITING: Duration = Duration::from_secs(300);
/// The agent ends its waits itself; its answer gets this much longer.
const ANSWER: Duration = Duration::from_secs(15);

pub(in crate::cli) async fn deploy(context: &Context, args: &Deploy) -> Result<(), Ended> {
    if let (Some(file), Some(places)) = (&args.file, &args.places) {
        let loaded = manifest::load_placed(file, places);
        let (deployment, places) = loaded.map_err(|error| error::of_manifest(&error))?;
        return deploy_version1(context, args, deployment, places).await;
    }
    let options = Options {
        files: args.file.iter().chain(&args.files).cloned().collect(),
        env_files: args.env_files.clone(),
        profiles: args.profiles.clone(),
        ..options(args.project_name.as_deref())?
    };
    let (loaded, diagnostics, self_named) =
        loader::load_with_self_named(&options).map_err(|error| refusal(context, error))?;
    report(context, &diagnostics);
    match loaded {
        Loaded::Project(project, builds) => {
            let directory =
                loader::directory(&options).map_err(|error| error::of_manifest(&error))?;
            deploy_project(context, args, *project, builds, self_named, &directory).await
        }
        Loaded::Version1(deployment) => {
            deploy_version1(context, args, deployment, BTreeMap::new()).await
        }
    }
}

/// The loader's options for this process's directory and environment.
pub(super) fn options(project_name: Option<&str>) -> Result<Options, ApiError> {
    let directory = std::env::current_dir()
        .map_err(|it| error::of_io(format!("cannot find the working directory: {it}"), &it))?;
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
        .collect();
    let project_name = project_name.map(str::to_owned);
    Ok(Options { directory, project_name, environment, ..Options::default() })
}

fn report(context: &Context, diagnostics: &[Diagnostic]) {
    for diagnostic in diagnostics {
        if diagnostic.severity != Severity::Note || !context.quiet() {
            output::note(&clean(&diagnostic.to_string()));
        }
    }
}

/// Prints why the files are refused. With `--json` that is one error, with a line for each problem.
pub(super) fn refusal(context: &Context, error: LoadError) -> Ended {
    match error {
        LoadError::File(error) => error::of_manifest(&error).into(),
        LoadError::Invalid(diagnostics) if context.json() => {
            let errors = diagnostics.iter().filter(|it| it.severity == Severity::Error);
            let (lines, hints): (Vec<_>, Vec<_>) =
                errors.map(|it| (it.fault.to_string(), it.fault.hint.as_str())).unzip();
            ApiError::new(ErrorCode::BadManifest, lines.join("\n")).hint(hints.join("\n")).into()
        }
        LoadError::Invalid(diagnostics) => {
            report(context, &diagnostics);
            Ended::Code(ErrorCode::BadManifest.exit_code())
        }
    }
}

async fn deploy_project(
    context: &Context,
    args: &Deploy,
    mut project: Project,
    builds: Vec<Build>,
    self_named: BTreeSet<Name>,
    directory: &Path,
) -> Result<(), Ended> {
    if args.check {
        return check::show(
            context,
            Some(project.name),
            (project.deployment, project.storage),
            project.endpoints,
            builds,
        );
    }
    context.announce(&project.name)?;
    let client = context.client(CHANGING);
    let options = takeover::options(args, self_named);
    let found = Box::pin(takeover::inspect(context, args, &project, options.clone())).await?;
    let sent = files::send(context, &mut project.storage, (!args.plan).then_some(&client), &found);
    let local = unless_interrupted(sent, NOTHING_CHANGED).await?;
    let sent = local_images::send(context, &project.deployment, &builds, args.plan);
    unless_interrupted(Box::pin(sent), NOTHING_CHANGED).await?;
    for image in &builds {
        let id =
            unless_interrupted(build::image_id(context, image, args.plan), NOTHING_CHANGED).await?;
        for service in &mut project.deployment.services {
            if let (EngineKind::Container(container), Some(id)) = (&mut service.engine, &id)
                && container.image == image.tag
            {
                container.pin = Some(ImagePin { id: id.clone(), ..ImagePin::default() });
            }
        }
        if args.plan && !context.quiet() {
            output::note(&format!("note: the image {} would be built", clean(&image.tag)));
        }
    }
    let request = request(args, project).await?;
    let is_takeover = found.is_found || !local.is_empty();
    let directory = directory.to_string_lossy().into_owned();
    let reply = if is_takeover {
        Box::pin(takeover::deploy(context, options, request, directory, local)).await?
    } else {
        send(context, &request, directory).await?
    };
    for note in reply.notes.iter().filter(|_| !context.quiet()) {
        output::note(&format!("note: {}", clean(note)));
    }
    match reply.outcome {
        ProjectOutcome::Planned(plan) => return show_plan(context, plan),
        ProjectOutcome::Deployed(changes) => show_changes(context, changes)?,
        ProjectOutcome::Fetching(_) => {
            return Err(ApiError::internal("nothing was deployed").into());
        }
    }
    let waiting = wait(context, reply.services.into_values().collect());
    match (args.wait, is_takeover) {
        (false, _) => Ok(()),
        (true, false) => waiting.await,
        (true, true) => takeover::unless_terminated(waiting).await,
    }
}

/// Repeats the request while the agent is fetching images.
async fn send(
    context: &Context,
    request: &ProjectRequest,
    directory: String,
) -> Result<ProjectReply, ApiError> {
    let (limit, interrupted) =
        if request.plan { (READING, NOTHING_CHANGED) } else { (CHANGING, MAY_GO_ON) };
    let (client, bar) = (context.client(limit).deploying_from(directory), context.bar());
    loop {
        let reply = unless_interrupted(client.deploy_project(request), interrupted).await?;
        let ProjectOutcome::Fetching(images) = &reply.outcome else { return Ok(reply) };
        if !context.quiet() {
            output::note(&format!("pulling {}", clean(&images.join(", "))));
            bar.show(&format!("waiting for {} image(s)", images.len()));
        }
    }
}

async fn request(args: &Deploy, project: Project) -> Result<ProjectRequest, ApiError> {
    let logins = if args.plan { BTreeMap::new() } else { logins::read(&project.deployment).await };
    if args.keep_login && logins.is_empty() {
        let text = "there is no Docker login for the registries of these images";
        return Err(ApiError::new(ErrorCode::Usage, text).hint("run 'docker login' first"));
    }
    Ok(ProjectRequest {
        project,
        plan: args.plan,
        remove_orphans: args.remove_orphans,
        adopt: (args.adopt || args.no_adopt).then_some(args.adopt),
        clone_from: args.clone_from.clone(),
        logins,
        keep_logins: args.keep_login,
    })
}

async fn deploy_version1(
    context: &Context,
    args: &Deploy,
    deployment: Deployment,
    places: BTreeMap<Name, String>,
) -> Result<(), Ended> {
    let flags =
        [args.remove_orphans, args.adopt, args.no_adopt, args.keep_login, args.takeover.take_over];
    let has_source = args.clone_from.is_some() || args.takeover.take_over_from.is_some();
    if args.project_name.is_some() || has_source || flags.contains(&true) {
        let what = "Flocker 1 files do not belong to a project";
        let hint = "omit -p, --remove-orphans, --adopt, --no-adopt, --clone-from, --take-over and --keep-login";
        return Err(ApiError::new(ErrorCode::Usage, what).hint(hint).into());
    }
    if args.check {
        return check::show(
            context,
            None,
            (deployment, Storage::default()),
            BTreeMap::new(),
            Vec::new(),
        );
    }
    let places = nodes_of(context, &deployment, places).await?;
    if args.plan {
        let client = context.client(READING);
        let plan = unless_interrupted(client.plan(deployment), NOTHING_CHANGED).await?;
        return show_plan(context, plan);
    }
    let services: Vec<Name> = deployment.services.iter().map(|it| it.name.clone()).collect();
    let client = context.client(CHANGING);
    let reply = unless_interrupted(client.deploy(deployment), MAY_GO_ON).await?;
    show_changes(context, reply)?;
    if services.is_empty() || (!args.wait && places.is_empty()) {
        return Ok(());
    }
    wait(context, services).await?;
    bring(context, places).await
}

async fn wait(context: &Context, services: Vec<Name>) -> Result<(), Ended> {
    let within = context.timeout().unwrap_or(WAITING);
    let within_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
    let client = context.client_with(within.saturating_add(ANSWER));
    change(context, &client, ServiceRequest::Await { services, within_ms }).await
}

/// The nodes on which services with volumes are to be, each given by its name or address.
async fn nodes_of(
    context: &Context,
    deployment: &Deployment,
    places: BTreeMap<Name, String>,
) -> Result<Vec<(Name, Name)>, Ended> {
    if places.is_empty() {
        return Ok(Vec::new());
    }
    let status = unless_interrupted(context.client(READING).status(), NOTHING_CHANGED).await?;
    let mut found = Vec::new();
    for (service, at) in places {
        let address = at.parse::<IpAddr>().ok();
        let is_meant = |node: &&NodeStatus| {
            let mut own = [node.control, node.data, node.http].into_iter().flatten();
            node.name.as_str() == at || own.any(|own| Some(own.ip()) == address)
        };
        let Some(node) = status.nodes.iter().find(is_meant) else {
            return Err(ApiError::not_found(format!("no node has the name or address {at}"))
                .hint("see 'flocker node ls'")
                .into());
        };
        // One without a volume runs anywhere.
        if deployment.services.iter().any(|it| it.name == service && it.volume.is_some()) {
            found.push((service, node.name.clone()));
        }
    }
    Ok(found)
}

/// Moves services to where they are to be.
async fn bring(context: &Context, places: Vec<(Name, Name)>) -> Result<(), Ended> {
    if places.is_empty() {
        return Ok(());
    }
    let status = unless_interrupted(context.client(READING).status(), MAY_GO_ON).await?;
    for (service, node) in places {
        let is_there = |it: &ServiceStatus| it.name == service && it.node.as_ref() == Some(&node);
        if !status.services.iter().any(is_there) {
            relocate(
                context,
                Move {
                    service: Spelled::cluster_service(&service),
                    to: Some(node),
                    region: None,
                    dry_run: false,
                    force: false,
                },
            )
            .await?;
        }
    }
    Ok(())
}

fn warn(warnings: &[String]) {
    for warning in warnings {
        output::note(&format!("warning: {}", clean(warning)));
    }
}

pub(super) fn show_changes(context: &Context, reply: DeployReply) -> Result<(), Ended> {
    if context.json() {
        return output::document(reply);
    }
    warn(&reply.warnings);
    if context.quiet() { Ok(()) } else { output::result(&crate::render::changes(&reply)) }
}

fn show_plan(context: &Context, plan: PlanReply) -> Result<(), Ended> {
    let changes = plan.changed() > 0;
    if context.json() {
        output::document(plan)?;
    } else {
        warn(&plan.warnings);
        if !context.quiet() {
            output::result(&crate::render::plan(&plan, &context.style()))?;
        }
    }
    if changes { Err(Ended::Code(ErrorCode::Changes.exit_code())) } else { Ok(()) }
}
