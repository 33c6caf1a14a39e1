//! The arguments of `flocker deploy` and `flocker service`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use flocker_base::Name;

use crate::cli::help;

fn clone_source(text: &str) -> Result<crate::api::CloneSource, String> {
    let (project, at) = text.split_once('@').map_or((text, None), |(it, at)| (it, Some(at)));
    let project = Name::new(project.to_ascii_lowercase().replace('_', "-"));
    let project = project.map_err(|error| error.to_string())?;
    Ok(crate::api::CloneSource { project, at: at.map(str::to_owned) })
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Deploy {
    /// The Compose file; `-` is the standard input [default: compose.yaml and its override file].
    #[arg(value_name = "FILE", conflicts_with = "files")]
    pub(in crate::cli) file: Option<PathBuf>,
    /// A `deployment.yml` of Flocker's first version: deploys what it has on some node, and brings there what has a volume.
    #[arg(value_name = "PLACES")]
    pub(in crate::cli) places: Option<PathBuf>,
    /// A Compose file. Several are merged in order.
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    pub(in crate::cli) files: Vec<PathBuf>,
    /// The project's name [default: `name` in the file, or the directory's name].
    #[arg(short, long, value_name = "PROJECT")]
    pub(in crate::cli) project_name: Option<String>,
    /// Read variables from this file instead of `.env`. May be repeated.
    #[arg(long = "env-file", value_name = "FILE")]
    pub(in crate::cli) env_files: Vec<PathBuf>,
    /// Also deploy the services of this profile. May be repeated.
    #[arg(long = "profile", value_name = "PROFILE")]
    pub(in crate::cli) profiles: Vec<String>,
    /// Remove the project's services that the files no longer have. Their volumes stay.
    #[arg(long)]
    pub(in crate::cli) remove_orphans: bool,
    /// Take over services and volumes of the same name that belong to no project.
    #[arg(long, conflicts_with = "no_adopt")]
    pub(in crate::cli) adopt: bool,
    /// Leave them alone, and create the project's own.
    #[arg(long)]
    pub(in crate::cli) no_adopt: bool,
    /// Start on clones of another project's volumes, as they are now or were at TIME, such as `1h`. That
    /// project keeps its routes and ports.
    #[arg(long, value_name = "PROJECT[@TIME]", value_parser = clone_source, conflicts_with = "adopt")]
    pub(in crate::cli) clone_from: Option<crate::api::CloneSource>,
    /// Store your Docker logins for these images as secrets of the cluster, so that any node can pull later.
    #[arg(long, conflicts_with_all = ["plan", "check"])]
    pub(in crate::cli) keep_login: bool,
    /// Only load the files and show what they resolve to. Needs no agent.
    #[arg(long, conflicts_with_all = ["plan", "wait"])]
    pub(in crate::cli) check: bool,
    /// Only show what would be made, changed and left alone. Exits with 15 if it is anything but the last.
    #[arg(long, conflicts_with = "wait")]
    pub(in crate::cli) plan: bool,
    /// Wait until each service answers as the file wants it: for 5 minutes, or as `--timeout` says.
    /// Fails if an update is rolled back.
    #[arg(long)]
    pub(in crate::cli) wait: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Rollback {
    /// The service.
    #[arg(value_name = "SERVICE")]
    pub(in crate::cli) service: Name,
    /// The revision's number [default: the previous revision].
    #[arg(long, value_name = "REVISION")]
    pub(in crate::cli) to: Option<u32>,
    /// Also return its volume to the snapshot of that revision.
    #[arg(long)]
    pub(in crate::cli) data: bool,
    /// Do not ask.
    #[arg(short, long)]
    pub(in crate::cli) yes: bool,
    /// Only list the revisions.
    #[arg(long, conflicts_with_all = ["to", "data"])]
    pub(in crate::cli) list: bool,
}

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum Service {
    /// List the services.
    #[command(visible_alias = "list", long_about = help::SERVICE_LS, after_long_help = help::service_ls())]
    Ls,
    /// Show one service: where it is, how it was deployed, why it failed.
    #[command(long_about = help::SERVICE_SHOW, after_long_help = help::service_show())]
    Show(One),
    /// Print what a service says.
    #[command(long_about = help::SERVICE_LOGS, after_long_help = help::service_logs())]
    Logs(Logs),
    /// Run a command where a service runs.
    #[command(long_about = help::SERVICE_EXEC, after_long_help = help::service_exec())]
    Exec(Exec),
    /// Show what services take of their machines.
    #[command(long_about = help::SERVICE_STATS, after_long_help = help::service_stats())]
    Stats(Stats),
    /// Stop a service and start it again, where it is.
    #[command(long_about = help::SERVICE_RESTART, after_long_help = help::service_restart())]
    Restart(One),
    /// Stop a service until somebody starts it.
    #[command(long_about = help::SERVICE_STOP, after_long_help = help::service_stop())]
    Stop(One),
    /// Start a service that was stopped.
    #[command(long_about = help::SERVICE_START, after_long_help = help::service_start())]
    Start(One),
    /// Run more or fewer instances of a service without a volume.
    #[command(long_about = help::SERVICE_SCALE, after_long_help = help::service_scale())]
    Scale(Scale),
    /// Stop a service and forget it with its routes. Its volume stays.
    #[command(visible_alias = "remove", long_about = help::SERVICE_RM, after_long_help = help::service_rm())]
    Rm(ServiceRm),
}

#[derive(Debug, Args)]
pub(in crate::cli) struct One {
    /// The service.
    #[arg(value_name = "SERVICE")]
    pub(in crate::cli) service: Name,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Stats {
    /// The services [default: all].
    #[arg(value_name = "SERVICE")]
    pub(in crate::cli) services: Vec<Name>,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Scale {
    /// The service.
    #[arg(value_name = "SERVICE")]
    pub(in crate::cli) service: Name,
    /// How many instances are to run.
    #[arg(value_name = "COUNT")]
    pub(in crate::cli) count: u32,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Logs {
    /// The service.
    #[arg(value_name = "SERVICE")]
    pub(in crate::cli) service: Name,
    #[command(flatten)]
    pub(in crate::cli) lines: LogLines,
    /// What it said on this node [default: where it is].
    #[arg(long, value_name = "NODE")]
    pub(in crate::cli) node: Option<Name>,
}

/// Which lines of a log.
#[derive(Debug, Args)]
pub(in crate::cli) struct LogLines {
    /// Keep printing new lines, until Ctrl-C.
    #[arg(short, long)]
    pub(in crate::cli) follow: bool,
    /// How many of the newest lines, or `all` that are kept.
    #[arg(short = 'n', long, value_name = "LINES", default_value = "1000", value_parser = tail)]
    pub(in crate::cli) tail: Tail,
    /// Only the lines of this time, such as `10m`.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(in crate::cli) since: Option<Duration>,
}

/// How many lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli) enum Tail {
    All,
    Lines(u64),
}

fn tail(text: &str) -> Result<Tail, String> {
    if text == "all" {
        return Ok(Tail::All);
    }
    text.parse().map(Tail::Lines).map_err(|_other| "give a number of lines, or 'all'".to_owned())
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Exec {
    /// The service.
    #[arg(value_name = "SERVICE")]
    pub(in crate::cli) service: Name,
    /// Give the command pipes even if a terminal is here.
    #[arg(short = 'T', long)]
    pub(in crate::cli) no_tty: bool,
    /// The program and its arguments, after `--`.
    #[arg(value_name = "COMMAND", required = true, last = true)]
    pub(in crate::cli) command: Vec<String>,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct ServiceRm {
    /// The service.
    #[arg(value_name = "SERVICE")]
    pub(in crate::cli) service: Name,
    /// Do not ask.
    #[arg(short, long)]
    pub(in crate::cli) yes: bool,
}
