//! `flocker compose`: Docker Compose's command line over the operations of the other commands.
//!
//! It has its own parser, because `-p`, `-q`, `-o` and `--timeout` mean other things here. As in Compose, progress
//! goes to the standard error, and every failure exits with 1.

use std::ffi::OsString;
use std::io::{self, Read as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{Args as _, FromArgMatches as _, Parser as _};
use flocker_api::{ApiError, ErrorCode};
use flocker_manifest as manifest;
use flocker_manifest::loader;
use tempfile::NamedTempFile;

mod args;
mod config;
mod files;
mod format;
mod lifecycle;
mod lists;
mod logs;
mod project;
mod run;
mod start;
#[cfg(test)]
mod tests;
mod up;

use crate::args::Global;
use crate::args::projects::Compose as Plain;
use crate::commands::{Context, deploy, projects};
use crate::error;
use crate::output::{self, Ended};
use crate::render::values::clean;
use args::{Cli, Command};

/// The release of Docker Compose whose command line this follows. Installation scripts compare it.
const COMPOSE_VERSION: &str = "2.40.0";

/// What every subcommand gets.
struct Compose {
    /// Quiet, so that the standard output has only results.
    context: Context,
    /// For work that reports only to the standard error.
    verbose: Context,
    options: loader::Options,
}

impl Compose {
    /// Reports progress.
    fn note(&self, text: &str) {
        if !self.verbose.quiet() {
            output::note(&clean(text));
        }
    }
}

fn warn(text: &str) {
    output::note(&format!("warning: {}", clean(text)));
}

fn usage(text: impl Into<String>) -> ApiError {
    ApiError::new(ErrorCode::Usage, text.into())
}

/// Runs the command line if its command is `compose`.
pub(crate) fn main(arguments: &[OsString]) -> Option<ExitCode> {
    arguments.iter().find(|word| *word == "compose")?;
    let outer = Global::augment_args(clap::Command::new("flocker"));
    let matches = outer.allow_external_subcommands(true).try_get_matches_from(arguments).ok()?;
    let words = matches.subcommand().filter(|(name, _)| *name == "compose")?.1;
    let words = words.get_many::<OsString>("").into_iter().flatten().cloned();
    let global = Global::from_arg_matches(&matches).ok()?;
    let socket_flag = matches.value_source("socket") == Some(ValueSource::CommandLine);
    let outcome = parse(words.collect()).and_then(|cli| {
        crate::single_threaded()?.block_on(Box::pin(begin(global, socket_flag, cli)))
    });
    Some(match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(Ended::ReaderGone) => crate::READER_GONE.into(),
        Err(Ended::Code(code)) => code.into(),
        Err(Ended::Failed(error)) => {
            let code = crate::failed(&error, false);
            if error.code == ErrorCode::Interrupted { code } else { ExitCode::FAILURE }
        }
    })
}

fn parse(words: Vec<OsString>) -> Result<Cli, Ended> {
    let mut words = if words.is_empty() { vec!["--help".into()] } else { words };
    let mut parsed = Cli::try_parse_from(&words);
    while parsed.as_ref().is_err_and(|error| spell_out_flag(&mut words, error)) {
        parsed = Cli::try_parse_from(&words);
    }
    parsed.map_err(|error| {
        let word = error.get(ContextKind::InvalidArg).or(error.get(ContextKind::InvalidSubcommand));
        match (error.kind(), word) {
            (ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand, Some(word)) => {
                let hint = match word.to_string().as_str() {
                    "pause" | "unpause" => "use 'stop', or 'flocker snapshot create --all'",
                    "events" => "use 'flocker events', or 'docker events' on a node",
                    _ => "'flocker compose [COMMAND] --help' lists what is",
                };
                usage(format!("'{word}' is not supported")).hint(hint).into()
            }
            _ => {
                let _reader_gone = error.print();
                Ended::Code(error.use_stderr().into())
            }
        }
    })
}

/// Compose takes `--flag=true` and `--flag=false`. Rewrites the word that the parser has refused, if it is one of those.
fn spell_out_flag(words: &mut Vec<OsString>, error: &clap::Error) -> bool {
    let named = error.get(ContextKind::InvalidArg).zip(error.get(ContextKind::InvalidValue));
    let Some((flag, value)) = named.filter(|_| error.kind() == ErrorKind::TooManyValues) else {
        return false;
    };
    let written = format!("{flag}={value}");
    let Some(index) = words.iter().position(|word| *word == *written) else { return false };
    match value.to_string().to_lowercase().as_str() {
        "1" | "t" | "true" => words[index] = flag.to_string().into(),
        "0" | "f" | "false" => drop(words.remove(index)),
        _ => return false,
    }
    true
}

/// The parser, for snapshots of its help.
#[cfg(test)]
pub(crate) fn command() -> clap::Command {
    <Cli as clap::CommandFactory>::command()
}

/// Why these words cannot be parsed, for snapshots of the errors.
#[cfg(test)]
pub(crate) fn refusal(words: Vec<OsString>) -> Option<Ended> {
    parse(words).err()
}

async fn begin(global: Global, socket_flag: bool, cli: Cli) -> Result<(), Ended> {
    let mut options =
        deploy::options(cli.project_name.as_deref().or(global.project_name.as_deref()))?;
    let _input = select_files(&cli, &mut options)?;
    if cli.compatibility {
        options.environment.insert("COMPOSE_COMPATIBILITY".to_owned(), "true".to_owned());
    }
    if cli.progress.as_deref() == Some("json") {
        output::write_notes_as_json();
    }
    let is_quiet = global.quiet || cli.progress.as_deref() == Some("quiet");
    let context = Context::new(global, socket_flag);
    let mut project = None;
    if !matches!(cli.command, Command::Version { .. } | Command::Ls(_)) {
        let variable = options.environment.get("COMPOSE_PROJECT_NAME");
        if loader::directory(&options).is_err() {
            options.project_name = options.project_name.or(variable.cloned());
        }
        project = Some(loader::name(&options).map_err(files::refusal)?.to_string());
    }
    if !matches!(cli.command, Command::Version { .. } | Command::Config(_)) {
        context.connect().await?;
    }
    let verbose = context.for_compose(project.clone(), is_quiet);
    let compose = Compose { context: context.for_compose(project, true), verbose, options };
    Box::pin(dispatch(&compose, cli.command)).await
}

/// The files are read several times, so the standard input is copied to the file that this returns.
fn select_files(
    cli: &Cli,
    options: &mut loader::Options,
) -> Result<Option<NamedTempFile>, ApiError> {
    options.files.clone_from(&cli.file);
    options.profiles.clone_from(&cli.profile);
    options.env_files = match options.environment.get("COMPOSE_ENV_FILES") {
        _ if !cli.env_file.is_empty() => cli.env_file.clone(),
        Some(listed) if !listed.is_empty() => listed.split(',').map(PathBuf::from).collect(),
        _ if files::is_on(&options.environment, "COMPOSE_DISABLE_ENV_FILE") => {
            vec!["/dev/null".into()]
        }
        _ => Vec::new(),
    };
    let input = options.files.iter().position(|file| file.as_os_str() == "-");
    if let Some(path) = cli.project_directory.as_deref().or((input == Some(0)).then_some(".")) {
        options.set_project_directory(path);
    }
    let Some(index) = input else { return Ok(None) };
    let copy = NamedTempFile::with_prefix("stdin-").and_then(|mut copy| {
        io::copy(&mut io::stdin().take(manifest::MAX_BYTES as u64 + 1), &mut copy).map(|_| copy)
    });
    let copy = copy.map_err(|why| error::of_io(format!("cannot copy the input: {why}"), &why))?;
    options.files[index] = copy.path().into();
    Ok(Some(copy))
}

async fn dispatch(compose: &Compose, command: Command) -> Result<(), Ended> {
    let plain = |command| Box::pin(projects::run(&compose.context, command));
    match command {
        Command::Up(args) => Box::pin(up::up(compose, &args)).await,
        Command::Create(create) => {
            Box::pin(up::up(compose, &args::Up { create, no_start: true, ..Default::default() }))
                .await
        }
        Command::Scale { counts, no_deps } => {
            let services = counts.iter().map(|(service, _)| service.clone()).collect();
            let create = args::Create { services, scale: counts, ..Default::default() };
            let args = args::Up { create, no_deps, detach: true, ..Default::default() };
            Box::pin(up::up(compose, &args)).await
        }
        Command::Build(args) => up::build(compose, &args).await,
        Command::Pull(args) => up::pull(compose, &args).await,
        Command::Run(args) => Box::pin(run::run(compose, &args)).await,
        Command::Exec(args) => plain(Plain::Exec(args)).await,
        Command::Cp(args) => plain(Plain::Cp(args)).await,
        Command::Top(args) => plain(Plain::Top(args)).await,
        Command::Stats { services, no_stream } => plain(Plain::Stats { services, no_stream }).await,
        Command::Lifecycle(command) => Box::pin(lifecycle::run(compose, command)).await,
        Command::Logs(args) => logs::run(compose, &args).await,
        Command::Config(args) => config::run(compose, &args),
        Command::Ps(args) => lists::ps(compose, &args).await,
        Command::Ls(args) => lists::ls(compose, &args).await,
        Command::Images { listing, services } => lists::images(compose, &listing, &services).await,
        Command::Port(args) => lists::port(compose, &args).await,
        Command::Version { short, format } => {
            let own = env!("CARGO_PKG_VERSION");
            output::result(&match format.as_str() {
                _ if short => format!("{COMPOSE_VERSION}\n"),
                "json" => format!("{{\"version\":\"v{COMPOSE_VERSION}\"}}\n"),
                _ => format!(
                    "Docker Compose version v{COMPOSE_VERSION} (emulated by flocker {own})\n"
                ),
            })
        }
    }
}
