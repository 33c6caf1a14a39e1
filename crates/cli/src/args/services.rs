//! The arguments of `flocker deploy` and `flocker service`.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args, Subcommand};
use flocker_base::{Clock as _, Name, SystemClock, WallTime};
use flocker_protocol::moment::Moment;

use crate::help;
use crate::names::{Spelled, normalize};

fn clone_source(text: &str) -> Result<flocker_api::CloneSource, String> {
    let (project, at) = text.split_once('@').map_or((text, None), |(it, at)| (it, Some(at)));
    Ok(flocker_api::CloneSource::new(normalize(project)?, at.map(str::to_owned)))
}

#[derive(Debug, Default, Args)]
pub(crate) struct Deploy {
    /// A service to deploy with its dependencies, or the Compose file; `-` is the standard input [default: all
    /// services of compose.yaml and its override file].
    #[arg(value_name = "SERVICE|FILE")]
    pub(crate) file: Option<PathBuf>,
    /// More services. Or a Flocker 1 `deployment.yml`: deploys the applications that it assigns to a node, and
    /// moves those with a volume to that node.
    #[arg(value_name = "SERVICE|PLACES")]
    pub(crate) more: Vec<PathBuf>,
    /// Deploy the named services without their dependencies.
    #[arg(long, requires = "file")]
    pub(crate) no_deps: bool,
    /// Build every service that has `build`, also if its image is present or could be pulled.
    #[arg(long)]
    pub(crate) build: bool,
    /// A Compose file. Several are merged in order.
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    pub(crate) files: Vec<PathBuf>,
    /// The project's name [default: `name` in the file, or the directory's name].
    #[arg(short, long, value_name = "PROJECT")]
    pub(crate) project_name: Option<String>,
    /// Read variables from this file instead of `.env`. May be repeated.
    #[arg(long = "env-file", value_name = "FILE")]
    pub(crate) env_files: Vec<PathBuf>,
    /// Also deploy the services of this profile. May be repeated.
    #[arg(long = "profile", value_name = "PROFILE")]
    pub(crate) profiles: Vec<String>,
    /// Remove the project's services that are no longer in the files. Their volumes are kept.
    #[arg(long)]
    pub(crate) remove_orphans: bool,
    /// Keep existing data where that is in doubt: adopt services and volumes that belong to no project,
    /// update a project that seems to be another application, or follow a renamed directory.
    #[arg(long, conflicts_with = "no_adopt")]
    pub(crate) adopt: bool,
    /// Leave such data alone: create new services and volumes, and use exactly the local files.
    #[arg(long)]
    pub(crate) no_adopt: bool,
    /// Start on clones of another project's volumes: as they are now, or at TIME, such as `1h ago` or the name of
    /// a restore point. The clone is isolated: its schedules are off, and its services reach only one another.
    #[arg(long, value_name = "PROJECT[@TIME]", value_parser = clone_source, conflicts_with = "adopt")]
    pub(crate) clone_from: Option<flocker_api::CloneSource>,
    /// Let a new clone reach other projects and the outside, and take the file's free routes and ports.
    #[arg(long, requires = "clone_from")]
    pub(crate) allow_network: bool,
    /// Let a new clone run its scheduled jobs.
    #[arg(long, requires = "clone_from")]
    pub(crate) allow_schedules: bool,
    /// Also isolate a clone that exists and is down. A new clone is isolated anyway.
    #[arg(long, requires = "clone_from", conflicts_with_all = ["allow_network", "allow_schedules"])]
    pub(crate) isolate: bool,
    #[command(flatten)]
    pub(crate) takeover: super::transfers::Takeover,
    /// Store your Docker logins for these images as secrets of the cluster, so that any node can pull later.
    #[arg(long, conflicts_with_all = ["plan", "check"])]
    pub(crate) keep_login: bool,
    /// Only load the files and show what they resolve to. Needs no agent.
    #[arg(long, conflicts_with_all = ["plan", "wait"])]
    pub(crate) check: bool,
    /// Only show what would be created, changed or left unchanged. Exits with 15 if there are
    /// changes.
    #[arg(long, visible_alias = "dry-run", conflicts_with = "wait")]
    pub(crate) plan: bool,
    /// With --plan or --check, show private values, such as commands and variables.
    #[arg(long)]
    pub(crate) show_values: bool,
    /// Wait until every service is up to date and has stayed healthy, for 5 minutes or `--timeout`.
    /// Fails if an update is rolled back, or a service of the project keeps crashing.
    #[arg(long)]
    pub(crate) wait: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Rollback {
    /// The service.
    #[arg(value_name = "SERVICE", value_parser = Spelled::service, required_unless_present = "all")]
    pub(crate) service: Option<Spelled>,
    /// Roll the whole project back to an earlier release.
    #[arg(long, conflicts_with_all = ["service", "list"])]
    pub(crate) all: bool,
    /// The number of the revision, or with --all of the release [default: the previous one].
    #[arg(long, value_name = "REVISION")]
    pub(crate) to: Option<u32>,
    /// With --all, the restore point to return to. Without --data, only its release returns.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["service", "to"])]
    pub(crate) point: Option<String>,
    /// Also restore the data of that time.
    #[arg(long)]
    pub(crate) data: bool,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Only check it, and show what becomes of each service and volume.
    #[arg(long, conflicts_with = "list")]
    pub(crate) dry_run: bool,
    /// Only list the revisions.
    #[arg(long, conflicts_with_all = ["to", "data"])]
    pub(crate) list: bool,
    /// With --list, show private values, such as commands and variables.
    #[arg(long, requires = "list")]
    pub(crate) show_values: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Service {
    /// List the services.
    #[command(visible_alias = "list", long_about = help::SERVICE_LS, after_long_help = help::service_ls())]
    Ls,
    /// Show a service's location, definition and recent failures.
    #[command(long_about = help::SERVICE_SHOW, after_long_help = help::service_show())]
    Show(Show),
    /// Print a service's logs.
    #[command(long_about = help::SERVICE_LOGS, after_long_help = help::service_logs())]
    Logs(Logs),
    /// Run a command in a service.
    #[command(long_about = help::SERVICE_EXEC, after_long_help = help::service_exec())]
    Exec(Exec),
    /// Show the resource usage of services.
    #[command(long_about = help::SERVICE_STATS, after_long_help = help::service_stats())]
    Stats(Stats),
    /// Restart a service.
    #[command(long_about = help::SERVICE_RESTART, after_long_help = help::service_restart())]
    Restart {
        #[command(flatten)]
        one: One,
        /// List the containers that would stop or start, and change nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// Replace a member of a database cluster whose node is gone for good.
    #[command(after_long_help = help::service_replace())]
    Replace(Replace),
    /// Stop a service until it is started again.
    #[command(long_about = help::SERVICE_STOP, after_long_help = help::service_stop())]
    Stop(One),
    /// Start a stopped service.
    #[command(long_about = help::SERVICE_START, after_long_help = help::service_start())]
    Start(One),
    /// Set the number of instances of a service without a volume.
    #[command(long_about = help::SERVICE_SCALE, after_long_help = help::service_scale())]
    Scale(Scale),
    /// Stop and remove a service and its routes. Its volume is kept.
    #[command(visible_alias = "remove", long_about = help::SERVICE_RM, after_long_help = help::service_rm())]
    Rm(ServiceRm),
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("data").required(true))]
pub(crate) struct Replace {
    /// The member.
    #[arg(value_name = "SERVICE", value_parser = Spelled::service)]
    pub(crate) service: Spelled,
    /// Start without data, for a database that then copies it from the other members.
    #[arg(long, group = "data")]
    pub(crate) empty: bool,
    /// Start on the newest snapshot, without the writes that the member acknowledged since.
    #[arg(long, group = "data")]
    from_snapshot: bool,
    /// Start a fixed primary on a copy of its read replica's data, also if that was promoted.
    #[arg(long, group = "data")]
    pub(crate) from_replica: bool,
    /// The read replica for --from-replica [default: the one with the newest data].
    #[arg(long, value_name = "SERVICE", value_parser = Spelled::service)]
    #[arg(conflicts_with_all = ["empty", "from_snapshot"])]
    pub(crate) replica: Option<Spelled>,
    /// Its new node; --from-snapshot needs a replica of its volume there [default: the one with the fewest members].
    #[arg(long)]
    pub(crate) node: Option<Name>,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Show {
    #[command(flatten)]
    pub(crate) one: One,
    /// Show private values, such as commands and variables.
    #[arg(long)]
    pub(crate) show_values: bool,
}

#[derive(Debug, Args)]
pub(crate) struct One {
    /// The service.
    #[arg(value_name = "SERVICE", value_parser = Spelled::service)]
    pub(crate) service: Spelled,
}

#[derive(Debug, Args)]
pub(crate) struct Stats {
    /// The services [default: all].
    #[arg(value_name = "SERVICE", value_parser = Spelled::service)]
    pub(crate) services: Vec<Spelled>,
}

#[derive(Debug, Args)]
pub(crate) struct Scale {
    /// The service.
    #[arg(value_name = "SERVICE", value_parser = Spelled::service)]
    pub(crate) service: Spelled,
    /// The number of instances.
    #[arg(value_name = "COUNT")]
    pub(crate) count: u32,
}

#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// The service.
    #[arg(value_name = "SERVICE", value_parser = Spelled::service)]
    pub(crate) service: Spelled,
    #[command(flatten)]
    pub(crate) lines: LogLines,
    /// Read the log on this node [default: the service's current node].
    #[arg(long, value_name = "NODE")]
    pub(crate) node: Option<Name>,
}

/// Which lines of a log.
#[derive(Debug, Args)]
pub(crate) struct LogLines {
    /// Keep printing new lines, until Ctrl-C.
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Number of lines to show from the end of the log, or `all` [default: 1000; with `compose`, all].
    #[arg(short = 'n', long, value_name = "LINES", value_parser = tail)]
    pub(crate) tail: Option<Tail>,
    /// Show only lines newer than this, such as `10m`, `2026-03-01` or `2026-03-01T08:00:00Z`.
    #[arg(long, value_name = "TIME", value_parser = since)]
    pub(crate) since: Option<Duration>,
    /// Show the time of each line.
    #[arg(short, long)]
    pub(crate) timestamps: bool,
}

/// The age of a duration, a date, a time or Unix seconds.
pub(crate) fn since(text: &str) -> Result<Duration, &'static str> {
    let now = SystemClock.wall();
    let age = || Some(now.saturating_since(start_of(text, now)?));
    humantime::parse_duration(text)
        .ok()
        .or_else(age)
        .ok_or("expected a duration such as 10m, or an RFC 3339 time")
}

fn start_of(text: &str, now: WallTime) -> Option<WallTime> {
    match text.parse::<u32>() {
        Ok(seconds) => Some(WallTime::from_millis(u64::from(seconds) * 1000)),
        Err(_) => Moment::parse(text, now).map(|moment| moment.start),
    }
}

/// How many lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tail {
    All,
    Lines(u64),
}

fn tail(text: &str) -> Result<Tail, String> {
    if text == "all" {
        return Ok(Tail::All);
    }
    text.parse().map(Tail::Lines).map_err(|_other| "expected a number of lines or 'all'".to_owned())
}

#[derive(Debug, Args)]
pub(crate) struct Exec {
    /// The service.
    #[arg(value_name = "SERVICE", value_parser = Spelled::service)]
    pub(crate) service: Spelled,
    #[command(flatten)]
    pub(crate) process: ProcessOptions,
    /// Run the command in the background.
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Give the command all capabilities.
    #[arg(long)]
    pub(crate) privileged: bool,
    /// Which instance, counted from 1 in the order of `flocker ps`.
    #[arg(long, value_name = "NUMBER")]
    pub(crate) index: Option<NonZeroUsize>,
    /// The program and its arguments.
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    pub(crate) command: Vec<String>,
}

/// What `exec` and `run` have in common.
#[derive(Debug, Args)]
pub(crate) struct ProcessOptions {
    /// Pass the standard input on.
    #[arg(short, long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value_t = true, default_missing_value = "true")]
    pub(crate) interactive: bool,
    /// Allocate a terminal [default: if input and output are one].
    #[arg(short, long, conflicts_with = "no_tty")]
    pub(crate) tty: bool,
    /// Do not allocate a terminal; use pipes.
    #[arg(short = 'T', long, alias = "no-TTY")]
    pub(crate) no_tty: bool,
    /// Run as this user, by name or id.
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub(crate) user: Option<String>,
    /// Set a variable, by default to its value in this shell. May be repeated.
    #[arg(short, long, value_name = "NAME[=VALUE]", value_parser = variable)]
    pub(crate) env: Vec<(String, Option<String>)>,
    /// The working directory.
    #[arg(short, long, value_name = "DIR")]
    pub(crate) workdir: Option<String>,
}

fn variable(text: &str) -> Result<(String, Option<String>), &'static str> {
    match text.split_once('=') {
        _ if text.is_empty() || text.starts_with('=') => Err("the variable has no name"),
        Some((name, value)) => Ok((name.to_owned(), Some(value.to_owned()))),
        None => Ok((text.to_owned(), std::env::var(text).ok())),
    }
}

#[derive(Debug, Args)]
pub(crate) struct ServiceRm {
    /// The service.
    #[arg(value_name = "SERVICE", value_parser = Spelled::service)]
    pub(crate) service: Spelled,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    pub(crate) yes: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_may_be_a_date_or_have_an_offset() {
        for text in [
            "86400",
            "1970-01-02",
            "1970-01-02T00:00:00Z",
            "1970-01-02T05:30+05:30",
            "1970-01-01T23:00:00-01:00",
        ] {
            let start = start_of(text, WallTime::default());
            assert_eq!(start, Some(WallTime::from_millis(86_400_000)), "{text}");
        }
        for text in ["", "-1", "yesterday", "1970-02-30", "1970-01-02T00:00+é"] {
            assert!(since(text).is_err(), "{text}");
        }
    }
}
