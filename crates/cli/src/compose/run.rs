//! `flocker compose run`: a container as the file defines it now. The running service is left alone.

use clap::Args;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::Name;
use flocker_model::{PullPolicy, ServiceSpec};
use flocker_protocol::control::Change;
use flocker_protocol::reply::Reply;
use flocker_protocol::run::{Define, Defined, Process, Start, append};
use flocker_protocol::session::{Request, answer};

mod mounts;

use super::project::Project;
use super::start::Began;
use super::{Compose, usage, warn};
use crate::args::services::ProcessOptions;
use crate::commands::deploy::compose::Images;
use crate::commands::deploy::run::ComposeFile;
use crate::commands::projects::{members, one_off, session, sync};
use crate::commands::{NOTHING_CHANGED, services, unless_interrupted};
use crate::names::normalize;
use crate::output::Ended;
use mounts::{Mounts, Source, Volume};

const MAX_NAME_BYTES: usize = 200;

#[derive(Debug, Args)]
pub(super) struct Run {
    #[command(flatten)]
    process: ProcessOptions,
    /// Run it in the background, and print its name.
    #[arg(short, long)]
    detach: bool,
    /// Replace the entrypoint; an empty one removes it.
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// The container's name.
    #[arg(long, value_parser = container_name)]
    name: Option<String>,
    /// Mount a path of this machine, or a volume of the project. May be repeated.
    #[arg(short, long, value_name = "[SOURCE:]TARGET[:ro]", value_parser = mounts::parse)]
    volume: Vec<Volume>,
    /// Set a label. May be repeated.
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// Add a Linux capability. May be repeated.
    #[arg(long, value_name = "CAPABILITY")]
    cap_add: Vec<String>,
    /// Drop a Linux capability. May be repeated.
    #[arg(long, value_name = "CAPABILITY")]
    cap_drop: Vec<String>,
    /// Do not start its dependencies.
    #[arg(long)]
    no_deps: bool,
    /// Build its image first.
    #[arg(long)]
    build: bool,
    /// When to pull images.
    #[arg(long, value_parser = ["always", "missing", "never", "policy"])]
    pull: Option<String>,
    /// Remove the services that the file no longer has.
    #[arg(long)]
    remove_orphans: bool,
    /// Has no effect: the container is always removed.
    #[arg(long = "rm")]
    _rm: bool,
    /// Have no effect: the standard output has only the command's.
    #[arg(short = 'q', long = "quiet", visible_aliases = ["quiet-pull", "quiet-build"])]
    _quiet: bool,
    /// The service, and then a command in place of its own. Options after the service belong to the command.
    #[arg(value_names = ["SERVICE", "COMMAND"], num_args = 1.., required = true, trailing_var_arg = true)]
    words: Vec<String>,
}

fn container_name(text: &str) -> Result<String, String> {
    let is_valid = (2..=MAX_NAME_BYTES).contains(&text.len())
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    is_valid.then(|| text.to_owned()).ok_or_else(|| {
        format!("use 2 to {MAX_NAME_BYTES} letters, digits, '_', '.' and '-', and begin with a letter or digit")
    })
}

fn label(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE")?;
    if name.is_empty()
        || name.starts_with("org.flocker.")
        || name.starts_with("com.docker.compose.")
    {
        return Err("the name is empty or reserved");
    }
    Ok((name.to_owned(), value.to_owned()))
}

pub(super) async fn run(compose: &Compose, args: &Run) -> Result<(), Ended> {
    let context = &compose.context;
    let (written, command) = args.words.split_first().ok_or_else(|| usage("no service"))?;
    let (service, entrypoint) =
        (normalize(written).map_err(usage)?, one_off::entrypoint(args.entrypoint.as_deref())?);
    let file = load(compose, args, &service)?;
    let mut defined = Box::pin(prepare(compose, args, &file, &service)).await?;
    customize(&mut defined.spec, args);

    let all = context.names().await?;
    let directories =
        file.project_in(&all)?.map(|own| sync::directories(&file, own)).unwrap_or_default();
    let mut mounts = Mounts::default();
    for volume in &args.volume {
        let added =
            mounts.add(&compose.verbose, (&mut defined, args.detach), volume, &directories).await;
        if let Err(error) = added {
            drop(mounts.finish(context).await);
            return Err(error.into());
        }
    }
    let command = command.strip_prefix(&["--".to_owned()]).unwrap_or(command);
    let (mut order, mut overrides) = services::order(&args.process, command);
    overrides.detach = args.detach;
    order.terminal.take_if(|_| args.detach);
    let modes = (order.terminal.is_some(), args.process.interactive && !args.detach);
    let process = Process {
        order,
        overrides,
        entrypoint,
        name: args.name.clone(),
        secrets: file.secrets(&service),
    };
    let start =
        Start { spec: defined.spec, node: defined.node, process, temporary: mounts.temporary() };
    let stream = session::open(context, &Request::Run(Box::new(start)))
        .await
        .inspect_err(|_| mounts.abandon())?;
    let outcome = services::interact(stream, modes).await;
    match &outcome {
        Ok(()) if args.detach => {}
        Ok(()) => mounts.finish(&compose.verbose).await?,
        Err(Ended::Code(code)) if *code != ErrorCode::Interrupted.exit_code() || modes.0 => {
            if let Err(error) = mounts.finish(&compose.verbose).await {
                warn(&format!("{}; {}", error.message, error.hint));
            }
        }
        Err(_) => mounts.abandon(),
    }
    outcome
}

fn load(compose: &Compose, args: &Run, service: &Name) -> Result<ComposeFile, Ended> {
    let mut file = match ComposeFile::with_service(&compose.context, &compose.options, service) {
        Err(Ended::Code(_)) => return Err(Ended::Code(1)),
        file => file?,
    };
    let pull = match args.pull.as_deref() {
        Some("always") => Some(PullPolicy::Always),
        Some("missing") => Some(PullPolicy::Missing),
        Some("never") => Some(PullPolicy::Never),
        _ => None,
    };
    file.choose_images(&Images { pull, build: args.build, no_build: false });
    Ok(file)
}

/// Deploys what is missing, has the agent define the container, and starts its dependencies.
async fn prepare(
    compose: &Compose,
    args: &Run,
    file: &ComposeFile,
    service: &Name,
) -> Result<Defined, Ended> {
    let (context, began) = (&compose.context, Began::now());
    Project::with_files(compose, None).await?.require_agent().await?;
    let project = Project::open(compose).await?;
    let definitions = project.survey(false).await?.definitions;
    let regular = project
        .services
        .iter()
        .filter(|own| definitions.get(&own.name).is_some_and(|own| !own.on_demand));
    let present: Vec<_> = regular.filter_map(|own| normalize(&own.written).ok()).collect();
    let dependencies = if args.no_deps { Vec::new() } else { file.dependencies(service) };
    let all = context.names().await?;
    Box::pin(file.deploy_missing(
        context,
        (service, &dependencies),
        &present,
        file.project_in(&all)?,
    ))
    .await?;
    project
        .change(&project.orphans(args.remove_orphans), Change::Remove { volumes: false })
        .await?;

    let named = args.volume.iter().filter_map(|volume| match &volume.source {
        Source::Named(name) => Some((name.clone(), volume.target.clone())),
        Source::Anonymous | Source::Path(_) => None,
    });
    let define = Define {
        project: file.name().clone(),
        service: service.clone(),
        file: if present.contains(service) {
            Some(file.request(context, service).await?)
        } else {
            None
        },
        volumes: named.collect(),
    };
    let reply = Reply::default();
    let request = Request::Define(Box::new(define), reply);
    let defined = loop {
        let asking = answer(session::open(context, &request).await?, reply);
        let asked = unless_interrupted(asking, NOTHING_CHANGED).await;
        match asked.map_err(|error| file.locate(context, error))? {
            Some(defined) => break defined,
            None => compose.note(&format!(" Service {service} Pulling")),
        }
    };
    defined.warnings.iter().for_each(|warning| warn(warning));
    if !dependencies.is_empty() {
        let project = Project::with_files(compose, None).await?;
        Box::pin(start(&project, (&dependencies, &present), &defined.spec, began)).await?;
    }
    Ok(defined)
}

/// Starts the dependencies, and waits for the conditions that the file names.
async fn start(
    project: &Project<'_>,
    (dependencies, present): (&[Name], &[Name]),
    spec: &ServiceSpec,
    began: Began,
) -> Result<(), ApiError> {
    let names = |keys: &[Name]| {
        project.names(|own| normalize(&own.written).is_ok_and(|key| keys.contains(&key)))
    };
    // A job that has just been deployed must not run twice.
    let old = names(present);
    let change = |name: &Name| if old.contains(name) { Change::Start } else { Change::Resume };
    project.start(&names(dependencies), &change, began).await?;
    let (all, optional) =
        (project.compose.context.names().await?, spec.options().behaviour().optional);
    for on in &spec.options().depends_on {
        let conditions = members(&all, &on.service).into_iter().map(|name| (name, on.condition));
        match project.until(conditions.collect(), began).await {
            Err(error)
                if optional.contains(&on.service) && error.code != ErrorCode::Interrupted =>
            {
                warn(&error.message);
            }
            reached => reached?,
        }
    }
    Ok(())
}

fn customize(spec: &mut ServiceSpec, args: &Run) {
    let Some(options) = spec.engine.options_mut() else { return };
    for (name, value) in &args.label {
        options.set_label(name, Some(value.clone()));
    }
    // To Docker, an added capability stays although it is also dropped.
    if let Some(added) = options.host_config.get_mut("CapAdd").and_then(|list| list.as_array_mut())
    {
        added.retain(|own| args.cap_drop.iter().all(|dropped| own != dropped));
    }
    args.cap_add.iter().for_each(|capability| append(spec, "CapAdd", capability));
    args.cap_drop.iter().for_each(|capability| append(spec, "CapDrop", capability));
}
