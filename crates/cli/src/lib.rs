//! The command line: arguments in, text or JSON out, one exit code.
//!
//! ```text
//!   argv ─▶ args ─▶ commands ─▶ api::client ─▶ agent        results ─▶ render ─▶ stdout
//!                └▶ up, repair ─▶ LocalAgent                errors ─▶ error ─▶ stderr
//! ```
//!
//! Results go to the standard output, all else to the standard error. Only `upgrade`, `recover`
//! and `compose` order several changes themselves.

#![allow(missing_docs, reason = "this crate is internal")]
#![cfg_attr(
    not(target_os = "linux"),
    allow(unused, unreachable_pub, reason = "only the client is built")
)]

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory as _, FromArgMatches as _};
use flocker_api::{ApiError, ErrorCode};

mod agent;
mod args;
mod commands;
mod compose;
mod config_file;
mod defaults;
#[cfg(target_os = "linux")]
pub mod demo;
mod error;
mod help;
#[cfg_attr(not(target_os = "linux"), path = "local/macos.rs")]
mod local;
mod log;
pub mod names;
mod options;
mod output;
mod progress;
mod remote;
pub mod render;
mod spellings;
mod storage;
pub mod tally;

pub use agent::LocalAgent;
use args::{Cli, Command};
use commands::{
    Context, conflicts, deploy, events, identity, nodes, projects, routes, secrets, snapshots,
};
use output::Ended;

/// Exit code of a command whose reader went away: that of a death by SIGPIPE.
const READER_GONE: u8 = 141;

/// Runs a command line, which begins with the program's name. Without an `agent`, this machine cannot be a node.
pub fn main(mut arguments: Vec<OsString>, agent: Option<&'static dyn LocalAgent>) -> ExitCode {
    if let Some(outcome) = local::own_use(&arguments) {
        return outcome.unwrap_or_else(|error| failed(&error::of_any(&error), false));
    }
    if let Some(code) = compose::main(&arguments) {
        return code;
    }
    match configured(&arguments) {
        Ok(more) => arguments.extend(more),
        Err(error) => return failed(&error, wants_json(&arguments)),
    }
    let parsed = help::groups::apply(Cli::command())
        .try_get_matches_from(&arguments)
        .and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches.value_source("socket"))));
    let (cli, socket) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return not_run(&error, &arguments),
    };
    let context = Context::new(cli.global, socket == Some(ValueSource::CommandLine))
        .showing_values(cli.command.shows_values());
    match run(&context, cli.command, agent) {
        Ok(code) => code,
        Err(Ended::ReaderGone) => ExitCode::from(READER_GONE),
        Err(Ended::Code(code)) => ExitCode::from(code),
        Err(Ended::Failed(error)) => failed(&error, context.json()),
    }
}

/// The arguments that the configuration file adds, if the command is `up`.
fn configured(arguments: &[OsString]) -> Result<Vec<OsString>, ApiError> {
    if !arguments.iter().any(|argument| argument == "up") {
        return Ok(Vec::new());
    }
    // A flag may require another that only the file has.
    let lenient = Cli::command().ignore_errors(true).try_get_matches_from(arguments).ok();
    let given = lenient.as_ref().and_then(|matches| matches.subcommand_matches("up"));
    given.map_or_else(|| Ok(Vec::new()), config_file::arguments_for_up)
}

fn failed(error: &ApiError, json: bool) -> ExitCode {
    output::note(&error::line(error, json));
    ExitCode::from(error.code.exit_code())
}

/// Help and version, or wrong usage.
fn not_run(error: &clap::Error, arguments: &[OsString]) -> ExitCode {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            let _reader_gone = error.print();
            ExitCode::SUCCESS
        }
        // A variable of the environment counts as an argument to clap, hence the second kind.
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand | ErrorKind::MissingSubcommand => {
            output::note(error::help_of(arguments).trim_end());
            ExitCode::from(ErrorCode::Usage.exit_code())
        }
        _ => failed(&error::of_usage(error, arguments), wants_json(arguments)),
    }
}

/// Whether arguments that make no sense asked for JSON all the same.
fn wants_json(arguments: &[OsString]) -> bool {
    let words: Vec<&str> = arguments.iter().filter_map(|argument| argument.to_str()).collect();
    words.iter().any(|word| ["--json", "-ojson", "-o=json", "--output=json"].contains(word))
        || words.windows(2).any(|pair| matches!(pair, ["-o" | "--output", "json"]))
}

fn run(
    context: &Context,
    command: Command,
    agent: Option<&'static dyn LocalAgent>,
) -> Result<ExitCode, Ended> {
    let long = |outcome: anyhow::Result<()>| {
        outcome.map(|()| ExitCode::SUCCESS).map_err(|error| error::of_any(&error).into())
    };
    if matches!(
        command,
        Command::Up(_) | Command::Demo(_) | Command::Identity(_) | Command::Repair(_)
    ) {
        context.require_local()?;
    }
    if !command.takes_project() {
        context.require_no_project()?;
    }
    let done = |()| ExitCode::SUCCESS;
    match command {
        Command::Completion { shell } => commands::manuals::completion(shell).map(done),
        Command::Man { directory } => commands::manuals::man(&directory).map(done),
        Command::DialStdio(args) => Ok(commands::dial_stdio::run(context, &args).map(done)?),
        Command::UpgradeEffects { map } => {
            commands::upgrade::effects::answer(&map, agent.ok_or_else(no_agent)?).map(done)
        }
        Command::DockerCompose => {
            Err(ApiError::new(ErrorCode::Usage, "'compose' needs a command").into())
        }
        Command::Up(args) => local::up(context, *args, agent.ok_or_else(no_agent)?).map(done),
        Command::Demo(args) => local::demo(context, args),
        Command::Identity(args::Identity::Csr(args)) => {
            identity::csr(context, &args)?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Repair(command) => {
            conflicts::repair(context, command, agent.ok_or_else(no_agent)?).map(done)
        }
        Command::Tally => {
            let _log = log::to_stderr("info", args::LogFormat::Text, false, None)?;
            long(
                tally::TallyOptions::from_environment()
                    .and_then(|options| single_threaded()?.block_on(Box::pin(tally::run(options)))),
            )
        }
        command => {
            single_threaded()?.block_on(Box::pin(ask(context, command)))?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// The commands that ask the agent.
async fn ask(context: &Context, command: Command) -> Result<(), Ended> {
    match &command {
        // These need no agent, or connect by themselves.
        Command::Context(_) | Command::Config(_) | Command::Doctor(_) | Command::Version => {}
        Command::Node(args::Node::Add(_)) | Command::Deploy(args::Deploy { check: true, .. }) => {}
        Command::Upgrade(_) => {}
        Command::Compose(_) => {}
        _ => context.connect().await?,
    }
    match command {
        Command::Context(command) => commands::contexts::run(context, command).await,
        Command::Config(command) => commands::config::run(context, command).await,
        Command::Ui(args) => commands::ui::run(context, &args).await,
        Command::Upgrade(args) => commands::upgrade::run(context, &args).await,
        Command::Doctor(args) => commands::doctor::run(context, &args).await,
        Command::Status(args) => commands::status::run(context, &args).await,
        Command::Deploy(args) => deploy::deploy(context, &args).await,
        Command::History => commands::rollback::history(context).await,
        Command::Rollback(args) => commands::rollback::run(context, &args).await,
        Command::Compose(command) => Box::pin(projects::run(context, command)).await,
        Command::Service(args) => commands::service(context, &args).await,
        Command::Volume(args) => commands::volume(context, args).await,
        Command::Snapshot(command) => snapshots::snapshot(context, command).await,
        Command::Backup(command) => commands::backups::run(context, command).await,
        Command::Events(args) => events::events(context, &args).await,
        Command::Move(args) => commands::moves::relocate(context, args).await,
        Command::Rebalance(args) => commands::placement::rebalance(context, &args).await,
        Command::Recover(args) => commands::recover::run(context, &args).await,
        Command::Route(command) => routes::route(context, command).await,
        Command::Network(command) => commands::network::run(context, command).await,
        Command::Address(command) => commands::addresses::run(context, command).await,
        Command::Notify(command) => commands::notify::run(context, command).await,
        Command::Https(command) => commands::https::run(context, command).await,
        Command::Maintenance(command) => commands::maintenance::run(context, command).await,
        Command::Dns(command) => commands::dns::run(context, command).await,
        Command::Secret(command) => secrets::secret(context, command).await,
        Command::Api(command) => commands::api::run(context, &command).await,
        Command::Audit(args) => commands::audit::run(context, &args).await,
        Command::ApiToken(command) => commands::api_tokens::run(context, command).await,
        Command::Token(args) => nodes::token(context, &args).await,
        Command::Node(args) => nodes::node(context, &args).await,
        Command::Conflict(command) => conflicts::conflict(context, command).await,
        Command::Quarantine(command) => conflicts::quarantine(context, command).await,
        Command::Pending(command) => conflicts::pending(context, command).await,
        _ => commands::version(context).await,
    }
}

fn single_threaded() -> Result<tokio::runtime::Runtime, ApiError> {
    built(tokio::runtime::Builder::new_current_thread().enable_all().build())
}

/// The runtime of an agent, and of the demo.
pub fn multi_threaded() -> Result<tokio::runtime::Runtime, ApiError> {
    built(tokio::runtime::Builder::new_multi_thread().enable_all().build())
}

fn built(
    runtime: std::io::Result<tokio::runtime::Runtime>,
) -> Result<tokio::runtime::Runtime, ApiError> {
    runtime.map_err(|error| {
        ApiError::internal(format!("cannot start: {error}"))
            .hint("check the limits on threads and open files")
    })
}

fn no_agent() -> ApiError {
    ApiError::new(ErrorCode::NoAgent, "this machine cannot be a node: the agent runs only on Linux")
        .hint("set up a server with 'flocker node add', or choose a cluster with 'flocker context'")
}

#[cfg(test)]
mod tests;
