//! `flocker deploy`: loads the files, builds their images, and sends the result to the agent.

mod build;
mod check;
pub(crate) mod compose;
mod files;
mod local_images;
mod logins;
pub(super) mod pull;
pub(crate) mod run;
mod selection;
mod takeover;
mod upload;
mod version1;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use flocker_api::{
    ApiError, DeployReply, ErrorCode, PlanReply, ProjectOutcome, ProjectRequest, ReleaseReply,
    ServiceReply, ServiceRequest,
};
use flocker_base::Name;
use flocker_base::clock::millis;
use flocker_manifest as manifest;
use flocker_manifest::Deployment;
use flocker_manifest::loader::{self, Build, Diagnostic, LoadError, Loaded, Options, Severity};
use flocker_manifest::project::Project;
use flocker_model::{EngineKind, ImagePin};
use flocker_protocol::messages::TakeoverOptions;

use super::services::show_changed;
use super::{CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, READING, unless_interrupted};
use crate::args::projects::Files;
use crate::args::services::Deploy;
use crate::error;
use crate::output::{self, Ended};
use crate::render::values::clean;
pub(super) use local_images::local_docker_socket;

/// How long services are waited for after a deployment.
const WAITING: Duration = Duration::from_secs(300);
/// The agent ends its waits itself; its answer gets this much longer.
const ANSWER: Duration = Duration::from_secs(15);

pub(crate) async fn deploy(context: &Context, args: &Deploy) -> Result<(), Ended> {
    let (files, services) = selection::split(args)?;
    if let [file, places] = &files[..] {
        let loaded = manifest::load_placed(file, places);
        let (deployment, places) = loaded.map_err(|error| error::of_manifest(&error))?;
        return version1::deploy(context, args, deployment, places).await;
    }
    let options = Options {
        files: [files, args.files.clone()].concat(),
        env_files: args.env_files.clone(),
        profiles: args.profiles.clone(),
        ..options(args.project_name.as_deref())?
    };
    let source =
        load(context, options, &services, |_| !args.no_deps).map_err(|ended| match ended {
            // The argument may as well be a misspelt file.
            Ended::Failed(error) if error.code == ErrorCode::NotFound => {
                ApiError { code: ErrorCode::FileMissing, ..error }.into()
            }
            ended => ended,
        });
    match source? {
        Source::Project(prepared) => deploy_project(context, args, *prepared).await,
        Source::Version1(deployment) => {
            version1::deploy(context, args, deployment, BTreeMap::new()).await
        }
    }
}

enum Source {
    Project(Box<Prepared>),
    Version1(Deployment),
}

#[derive(Clone)]
struct Prepared {
    project: Project,
    builds: Vec<Build>,
    details: loader::Details,
    directory: PathBuf,
    /// The name of the first Compose file.
    file: Option<String>,
    is_partial: bool,
}

/// The name of the first Compose file that the options select. The default files all count as `compose.yaml`.
fn first_file(options: &Options) -> Option<String> {
    let listed = options.environment.get("COMPOSE_FILE").and_then(|list| list.split(':').next());
    let listed = listed.filter(|path| !path.is_empty()).unwrap_or("compose.yaml");
    let path = options.files.first().map_or_else(|| Path::new(listed), PathBuf::as_path);
    Some(path.file_name()?.to_string_lossy().into_owned())
}

/// Loads the files. With `services`, it keeps only those and the dependencies that it `follows`.
fn load(
    context: &Context,
    mut options: Options,
    services: &[Name],
    follows: impl Fn(&Name) -> bool,
) -> Result<Source, Ended> {
    let mut loaded = loader::load_with_details(&options);
    let has_all = matches!(&loaded, Ok((Loaded::Project(project, _), ..))
        if !services.iter().any(|name| project.disabled_services.contains(name)));
    // Naming a service activates it. The standard input cannot be read again.
    if !services.is_empty() && !has_all && !options.files.contains(&"-".into()) {
        options.profiles = vec!["*".to_owned()];
        loaded = loader::load_with_details(&options);
    }
    let (loaded, diagnostics, details) = loaded.map_err(|error| refusal(context, error))?;
    report(context, &diagnostics);
    let (mut project, mut builds) = match loaded {
        Loaded::Project(project, builds) => (*project, builds),
        Loaded::Version1(deployment) if services.is_empty() => {
            return Ok(Source::Version1(deployment));
        }
        Loaded::Version1(_) => return Err(no_project().into()),
    };
    let is_partial = !services.is_empty();
    if is_partial {
        selection::keep(&mut project, &mut builds, services, follows)?;
    }
    let directory = loader::directory(&options).map_err(|error| error::of_manifest(&error))?;
    let file = first_file(&options);
    let prepared = Prepared { project, builds, details, directory, file, is_partial };
    Ok(Source::Project(Box::new(prepared)))
}

fn no_project() -> ApiError {
    ApiError::new(ErrorCode::Usage, "Flocker 1 files do not belong to a project")
}

pub(super) fn options_with(context: &Context, source: &Files) -> Result<Options, ApiError> {
    Ok(Options {
        files: source.files.clone(),
        env_files: source.env_files.clone(),
        profiles: source.profiles.clone(),
        ..options(context.global.project_name.as_deref())?
    })
}

/// The loader's options for this process's directory and environment.
pub(crate) fn options(project_name: Option<&str>) -> Result<Options, ApiError> {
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

async fn deploy_project(context: &Context, args: &Deploy, prepared: Prepared) -> Result<(), Ended> {
    if args.check {
        let Prepared { project, builds, .. } = prepared;
        return check::show(
            context,
            Some(project.name),
            (project.deployment, project.storage),
            project.endpoints,
            builds,
        );
    }
    context.announce(&prepared.project.name)?;
    let project = prepared.project.name.clone();
    let (ReleaseReply { reply, release, .. }, is_takeover) =
        Box::pin(submit(context, args, prepared)).await?;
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
    compose::warn_of_stopped(context, reply.services.values().cloned().collect()).await;
    let waiting = async {
        let services: Vec<Name> = reply.services.into_values().collect();
        let ready = until_ready(context, services.clone()).await?;
        // Another release may have come before the wait began.
        let names = context.names().await?.projects;
        if release.is_some()
            && names.iter().any(|own| own.name == project && own.release != release)
        {
            return Err(flocker_protocol::releases::replaced(&project).into());
        }
        show_changed(context, ready)?;
        show_urls(context, &services).await
    };
    match (args.wait, is_takeover) {
        (false, _) => Ok(()),
        (true, false) => waiting.await,
        (true, true) => takeover::unless_terminated(waiting).await,
    }
}

/// Sends the project with its files and images. Also returns whether that was a takeover.
async fn submit(
    context: &Context,
    args: &Deploy,
    prepared: Prepared,
) -> Result<(ReleaseReply, bool), Ended> {
    let positions = prepared.details.positions.clone();
    let file = prepared.file.clone();
    let Assembled { request, directory, takeover } =
        Box::pin(assemble(context, args, prepared)).await?;
    let Some((options, local)) = takeover else {
        let sent = send(context, &request, directory, file).await;
        return Ok((sent.map_err(|error| located(context, &positions, error))?, false));
    };
    Ok((Box::pin(takeover::deploy(context, options, request, directory, local)).await?, true))
}

/// The refusal of a token has a line for each key. This adds where the key is written.
fn located(context: &Context, positions: &loader::Positions, error: ApiError) -> ApiError {
    if error.code != ErrorCode::NotPermitted {
        return error;
    }
    let locate = |line: &str| {
        let key = line.split_once(": ").map(|(key, _)| key).filter(|key| !key.contains(' '));
        key.and_then(|key| positions.find(key))
            .map_or_else(|| line.to_owned(), |at| format!("{at}: {line}"))
    };
    let mut lines: Vec<String> = error.message.lines().map(locate).collect();
    if !context.json() {
        let earlier = lines.drain(..lines.len().saturating_sub(1));
        earlier.for_each(|line| output::note(&format!("error: {}", clean(&line))));
    }
    ApiError { message: lines.join("\n"), ..error }
}

/// A request whose files and images the agent has.
struct Assembled {
    request: ProjectRequest,
    directory: String,
    /// If volumes are to be filled first: how, and the keys of the relative paths to send.
    takeover: Option<(TakeoverOptions, BTreeSet<Name>)>,
}

async fn assemble(
    context: &Context,
    args: &Deploy,
    prepared: Prepared,
) -> Result<Assembled, Ended> {
    let Prepared { mut project, mut builds, details, directory, is_partial, .. } = prepared;
    let client = context.client(CHANGING);
    super::routes::check_agent(context, &project.deployment).await?;
    let mut options = takeover::options(args, details.self_named);
    let found = Box::pin(takeover::inspect(context, args, &project, options.clone())).await;
    let found = found.map_err(|error| located(context, &details.positions, error))?;
    if found.is_found {
        let sources = takeover::sources::find(&project, &builds, &details.inputs, &directory);
        options.source_paths = Some(sources.await);
    }
    flocker_protocol::compose::allow_creation(&mut project, &found.blank);
    if is_partial {
        check_partial(context, args, (&project, &directory), found.is_found).await?;
    }
    let is_open = args.allow_network || args.allow_schedules;
    let is_closed_clone = args.clone_from.is_some() && !is_open;
    // An agent of release 0.5 isolates a new clone only if it is asked to.
    if args.isolate || (is_closed_clone && super::isolation::is_new(context, &project.name).await?)
    {
        super::isolation::request(context, &mut project).await?;
    }
    let sent = files::send(context, &mut project.storage, (!args.plan).then_some(&client), &found);
    let local = unless_interrupted(sent, NOTHING_CHANGED).await?;
    if !args.build {
        let pulled = pull::before_build(context, &project, &details.prebuilt, args.plan);
        let available = unless_interrupted(Box::pin(pulled), NOTHING_CHANGED).await?;
        builds.retain(|build| !available.contains(&build.tag));
    }
    let sent = local_images::send(context, &mut project, &builds, args.plan);
    unless_interrupted(Box::pin(sent), NOTHING_CHANGED).await?;
    let purpose = if args.plan { build::Purpose::Plan } else { build::Purpose::Deploy };
    for image in &builds {
        let built = Box::pin(build::image_id(context, &project.name, image, purpose));
        let id = unless_interrupted(built, NOTHING_CHANGED).await?;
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
    let request = request(context, args, project).await?;
    let takeover = (found.is_found || !local.is_empty()).then_some((options, local));
    Ok(Assembled { request, directory: directory.to_string_lossy().into_owned(), takeover })
}

/// Refuses a deployment of some services where the agent has to see all of them.
async fn check_partial(
    context: &Context,
    args: &Deploy,
    (project, directory): (&Project, &Path),
    is_takeover: bool,
) -> Result<(), ApiError> {
    let deployed = context.names().await?.projects.into_iter().find(|own| own.name == project.name);
    let elsewhere =
        deployed.and_then(|own| own.directory).filter(|own| Path::new(own) != directory);
    let text = if is_takeover || args.clone_from.is_some() {
        "a project is cloned, or taken over from Docker Compose, only as a whole".to_owned()
    } else if let Some(other) = elsewhere.filter(|_| !project.explicit_name && !args.adopt) {
        format!(
            "project {} was deployed from {other}, and without -p or 'name:' it may be another application",
            project.name
        )
    } else {
        return Ok(());
    };
    Err(ApiError::new(ErrorCode::Usage, text).hint("deploy all of its services first"))
}

/// Repeats the request while the agent is fetching images, or other deployments are ahead.
async fn send(
    context: &Context,
    request: &ProjectRequest,
    directory: String,
    file: Option<String>,
) -> Result<ReleaseReply, ApiError> {
    let (limit, interrupted) =
        if request.plan { (READING, NOTHING_CHANGED) } else { (CHANGING, MAY_GO_ON) };
    let (client, bar) = (context.client(limit).deploying_from(directory, file), context.bar());
    loop {
        let reply = unless_interrupted(client.release_project(request), interrupted).await?;
        let ProjectOutcome::Fetching(images) = &reply.reply.outcome else { return Ok(reply) };
        if context.quiet() {
            continue;
        }
        if images.is_empty() {
            output::note("waiting for the deployments of other projects");
        } else {
            output::note(&format!("pulling {}", clean(&images.join(", "))));
            bar.show(&format!("waiting for {} image(s)", images.len()));
        }
    }
}

async fn request(
    context: &Context,
    args: &Deploy,
    project: Project,
) -> Result<ProjectRequest, ApiError> {
    // They also decide which images a token may use.
    let needs_logins = !args.plan || context.uses_https();
    let logins =
        if needs_logins { logins::read(&project.deployment).await } else { BTreeMap::new() };
    if args.keep_login && logins.is_empty() {
        let text = "there is no Docker login for the registries of these images";
        return Err(ApiError::new(ErrorCode::Usage, text).hint("run 'docker login' first"));
    }
    Ok(ProjectRequest {
        project,
        plan: args.plan,
        remove_orphans: args.remove_orphans,
        adopt: (args.adopt || args.no_adopt).then_some(args.adopt),
        clone_from: args.clone_from.clone().map(|source| flocker_api::CloneSource {
            allow_network: args.allow_network,
            allow_schedules: args.allow_schedules,
            ..source
        }),
        logins,
        keep_logins: args.keep_login,
    })
}

/// Only a terminal gets them, so the output of scripts stays as it is.
async fn show_urls(context: &Context, services: &[Name]) -> Result<(), Ended> {
    if context.json() || context.quiet() || !std::io::IsTerminal::is_terminal(&std::io::stdout()) {
        return Ok(());
    }
    // The deployment has succeeded, whatever becomes of this call.
    let Ok(mut report) = context.client(READING).status_report().await else { return Ok(()) };
    super::https::secure_urls(context, &mut report.status.routes).await;
    let urls = crate::render::urls(&report, services).into_iter();
    output::result(&String::from_iter(
        urls.map(|(service, url)| format!("{service} is at {url}\n")),
    ))
}

pub(crate) async fn until_ready(
    context: &Context,
    services: Vec<Name>,
) -> Result<ServiceReply, ApiError> {
    let within = context.timeout().unwrap_or(WAITING);
    let began = tokio::time::Instant::now();
    let waiting = async {
        let mut left = within;
        loop {
            let (used, client) =
                (context.remote(), context.client_with(left.saturating_add(ANSWER)));
            let request =
                ServiceRequest::Await { services: services.clone(), within_ms: millis(left) };
            match client.service(&request, context.steps()).await {
                Err(error) if !left.is_zero() => context.fail_over(used, error).await?,
                outcome => return outcome,
            }
            left = within.saturating_sub(began.elapsed());
        }
    };
    unless_interrupted(Box::pin(waiting), MAY_GO_ON).await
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
