//! The commands that run an agent, or a part of one, on this machine. They need Linux.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use flocker_network::floating;
use flocker_replicate::btrfs::PoolError;

pub(super) use super::commands::conflicts::repair;
use super::commands::{Context, up};
use super::output::Ended;
use super::{args, built, error, log};
use crate::agent::PoolFailed;
use crate::agent::config::ApiListener;
use crate::api::ApiError;
use crate::demo::DemoOptions;

/// Fails if this machine cannot be a node.
pub(super) const fn require_linux() -> Result<(), ApiError> {
    Ok(())
}

/// The subcommands that flocker starts itself with. They have to come before any thread, file or
/// parsing of what belongs to a service's own command, so they are told apart by their word alone.
pub(super) fn own_use(arguments: &[OsString]) -> Option<anyhow::Result<ExitCode>> {
    let done = |()| ExitCode::SUCCESS;
    let (_program, rest) = arguments.split_first()?;
    let (word, rest) = rest.split_first()?;
    match word.to_str()? {
        crate::engine::launch::SUBCOMMAND => {
            let command = rest.strip_prefix(&[OsString::from("--")]).unwrap_or(rest);
            Some(crate::engine::launch::run(command).map(done))
        }
        crate::engine::docker::ATTEND => Some(crate::engine::docker::attend()),
        crate::guard::SUBCOMMAND => {
            Some(crate::guard::GuardOptions::parse(rest).and_then(crate::guard::run).map(done))
        }
        floating::guard::SUBCOMMAND => Some(address_guard(rest).map(done)),
        _ => None,
    }
}

fn address_guard(arguments: &[OsString]) -> anyhow::Result<()> {
    let [address, interface] = arguments else { anyhow::bail!("this command is for internal use") };
    let (address, interface) = (address.to_string_lossy().parse()?, interface.to_string_lossy());
    Ok(floating::guard::run(address, &interface, &flocker_base::SystemClock)?)
}

pub(super) fn up(context: &Context, args: args::Up) -> Result<(), Ended> {
    let log = log::to_stderr(&args.log, args.log_format, context.style().colour)?;
    let api = args.api_listen.zip(args.api_cert.clone());
    let api = api.map(|(address, certificate)| ApiListener { address, certificate });
    let marker = args.config.as_deref().map(up::Marker::beside);
    let options = up::options(context, args)?;
    up::allow_open_files();
    if let Err(error) = crate::engine::oom::protect_agent() {
        tracing::debug!(%error, "cannot protect the agent from the OOM killer");
    }
    let on_ready = || {
        if let Some(marker) = marker {
            marker.record(&options.state_dir, options.join.as_deref());
        }
    };
    #[cfg(target_env = "gnu")]
    crate::agent::configure_heap();
    let runtime = runtime()?;
    let running =
        crate::agent::run_node(&options, api, crate::agent::Platform::default(), on_ready);
    let outcome = runtime.block_on(Box::pin(running));
    if let Some(error) = outcome.as_ref().err().filter(|error| needs_restart(error)) {
        tracing::warn!("restarting: {error}");
        drop(log);
        let failed = error.downcast_ref::<PoolFailed>();
        let error = restart(failed.map_or_else(PoolFailed::restarts, |failed| failed.restarts));
        return Err(error::of_io(format!("cannot restart the agent: {error}"), &error).into());
    }
    outcome.map_err(|error| error::of_any(&error).into())
}

/// Whether the pool has failed, or cannot be mounted yet after that.
fn needs_restart(error: &anyhow::Error) -> bool {
    let cannot_mount =
        matches!(error.downcast_ref(), Some(PoolError::Refused { action: "mount", .. }));
    error.is::<PoolFailed>() || (cannot_mount && PoolFailed::restarts() > 0)
}

/// Replaces this process, which closes all its files in the pool. Returns only if that fails.
fn restart(count: u32) -> std::io::Error {
    // A package upgrade may have replaced the file.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut arguments = std::env::args_os();
    Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()))
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .env(PoolFailed::RESTARTS, count.to_string())
        .exec()
}

pub(super) fn demo(context: &Context, args: args::Demo) -> Result<ExitCode, Ended> {
    let _log = log::to_stderr("warn", args::LogFormat::Text, context.style().colour)?;
    let options = DemoOptions {
        once: args.once,
        dir: args.dir,
        seed: args.seed,
        json: context.json(),
        style: context.style(),
    };
    let outcome = runtime()?.block_on(Box::pin(crate::demo::run(options)));
    outcome.map_err(|error| error::of_any(&error).into())
}

fn runtime() -> Result<tokio::runtime::Runtime, ApiError> {
    built(tokio::runtime::Builder::new_multi_thread().enable_all().build())
}
