//! The commands that run an agent, or a part of one, on this machine. They need Linux.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use flocker_api::ApiError;
use flocker_network::floating;
use flocker_protocol::config::ApiListener;

use crate::commands::{Context, up};
use crate::demo::DemoOptions;
use crate::output::Ended;
use crate::{LocalAgent, args, error, log, multi_threaded};

/// Fails if this machine cannot be a node.
pub(crate) const fn require_linux() -> Result<(), ApiError> {
    Ok(())
}

/// The subcommands that flocker starts itself with. They have to come before any thread, file or
/// parsing of what belongs to a service's own command, so they are told apart by their word alone.
pub(crate) fn own_use(arguments: &[OsString]) -> Option<anyhow::Result<ExitCode>> {
    let done = |()| ExitCode::SUCCESS;
    let (_program, rest) = arguments.split_first()?;
    let (word, rest) = rest.split_first()?;
    match word.to_str()? {
        flocker_engine::launch::SUBCOMMAND => {
            let command = rest.strip_prefix(&[OsString::from("--")]).unwrap_or(rest);
            Some(flocker_engine::launch::run(command).map(done))
        }
        flocker_engine::docker::ATTEND => Some(flocker_engine::docker::attend()),
        flocker_engine::guard::SUBCOMMAND => Some(
            flocker_engine::guard::GuardOptions::parse(rest)
                .and_then(flocker_engine::guard::run)
                .map(done),
        ),
        floating::guard::SUBCOMMAND => Some(address_guard(rest).map(done)),
        _ => None,
    }
}

fn address_guard(arguments: &[OsString]) -> anyhow::Result<()> {
    let [address, interface] = arguments else { anyhow::bail!("this command is for internal use") };
    let (address, interface) = (address.to_string_lossy().parse()?, interface.to_string_lossy());
    Ok(floating::guard::run(address, &interface, &flocker_base::SystemClock)?)
}

pub(super) fn up(
    context: &Context,
    args: args::Up,
    agent: &'static dyn LocalAgent,
) -> Result<(), Ended> {
    let log = log::to_stderr(&args.log, args.log_format, context.style().colour, Some(agent))?;
    let api = args.api_listen.zip(args.api_cert.clone());
    let api = api.map(|(address, certificate)| ApiListener { address, certificate });
    let marker = args.config.as_deref().map(up::Marker::beside);
    let options = up::options(context, args)?;
    up::allow_open_files();
    if let Err(error) = flocker_engine::oom::protect_agent() {
        tracing::debug!(%error, "cannot protect the agent from the OOM killer");
    }
    let on_ready = || {
        if let Some(marker) = marker {
            marker.record(&options.state_dir, options.join.as_deref());
        }
    };
    let outcome = agent.run(&options, api, Box::new(on_ready));
    if let Err(error) = &outcome
        && let Some((variable, value)) = agent.restart_variable(error)
    {
        tracing::warn!("restarting: {error}");
        drop(log);
        let error = restart(variable, &value);
        return Err(error::of_io(format!("cannot restart the agent: {error}"), &error).into());
    }
    outcome.map_err(|error| error::of_any(&error).into())
}

/// Replaces this process, which closes all its files in the pool. Returns only if that fails.
fn restart(variable: &str, value: &str) -> std::io::Error {
    // A package upgrade may have replaced the file.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut arguments = std::env::args_os();
    Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()))
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .env(variable, value)
        .exec()
}

pub(crate) fn demo(context: &Context, args: args::Demo) -> Result<ExitCode, Ended> {
    let _log = log::to_stderr("warn", args::LogFormat::Text, context.style().colour, None)?;
    let options = DemoOptions {
        once: args.once,
        dir: args.dir,
        seed: args.seed,
        json: context.json(),
        style: context.style(),
    };
    let outcome = multi_threaded()?.block_on(Box::pin(crate::demo::run(options)));
    outcome.map_err(|error| error::of_any(&error).into())
}
