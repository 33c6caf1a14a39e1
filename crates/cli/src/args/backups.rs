//! The arguments of `flocker backup`. A location is parsed later: an error here would quote its password.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use flocker_base::Name;
use flocker_manifest::policy::size;
use flocker_restic::Keep;

use crate::help::backups as help;
use crate::names::{Spelled, normalize};

#[derive(Debug, Subcommand)]
pub(crate) enum Backup {
    /// Back the cluster up to a location on a schedule, or change those settings.
    #[command(long_about = help::ENABLE, after_long_help = help::enable())]
    Enable(Enable),
    /// Stop scheduled backups. Stored ones are kept.
    #[command(after_long_help = help::example("Stop making backups:", "flocker backup disable"))]
    Disable,
    /// Show the age of each volume's last backup, and what is not covered.
    #[command(after_long_help = help::example("With the repositories' names:", "flocker backup status -o wide"))]
    Status,
    /// Change one volume's schedule or retention, or opt it out.
    #[command(after_long_help = help::example("Hourly, for two days:", "flocker backup set data --every 1h --keep 48h"))]
    Set(Set),
    /// Make a backup now.
    #[command(after_long_help = help::example("Before an upgrade:", "flocker backup create -p shop"))]
    Create(Volumes),
    /// List the stored backups.
    #[command(visible_alias = "list", after_long_help = help::example("Those of one volume:", "flocker backup ls data"))]
    Ls(Stored),
    /// Restore the latest backups into temporary volumes, and compare them with their digests.
    #[command(after_long_help = help::example("Verify every volume:", "flocker backup verify"))]
    Verify(Stored),
    /// Restore a file, a volume, a project or everything.
    #[command(long_about = help::RESTORE, after_long_help = help::restore())]
    Restore(Restore),
    /// Check a part of the stored data and apply the retention now, instead of weekly.
    #[command(after_long_help = help::example("Free space:", "flocker backup prune"))]
    Prune(Volumes),
    /// Delete all backups of a volume that is removed or has opted out.
    #[command(visible_alias = "remove", after_long_help = help::example("Delete for good:", "flocker backup rm old-data"))]
    Rm(Rm),
}

#[derive(Debug, Args)]
pub(crate) struct Enable {
    /// `s3:HOST/BUCKET/PREFIX`, `sftp:USER@HOST:PATH`, `rest:URL`, or a shared directory.
    pub(crate) location: Option<String>,
    /// A file of NAME=VALUE lines, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    #[arg(long, value_name = "FILE")]
    pub(crate) credentials: Option<PathBuf>,
    /// Use the recovery key in this file instead of generating one.
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) schedule: Schedule,
    /// The upload rate of each node per second, such as 10MiB, or `none`.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub(crate) limit_upload: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct Schedule {
    /// The time between two backups; initially 1d.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) every: Option<Duration>,
    /// How many of the latest, hourly, daily, weekly, monthly and yearly backups to keep, or `all`;
    /// initially 3,7d,4w,6m.
    #[arg(long, value_name = "COUNTS")]
    pub(crate) keep: Option<Keep>,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true).args(["every", "keep", "off", "default"])))]
pub(crate) struct Set {
    /// The volume.
    #[arg(value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    #[command(flatten)]
    pub(crate) schedule: Schedule,
    /// Make no further backups of it.
    #[arg(long, conflicts_with_all = ["every", "keep", "default"])]
    pub(crate) off: bool,
    /// Return to the cluster's settings.
    #[arg(long)]
    pub(crate) default: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Volumes {
    /// The volume [default: those of the project of -p, or all].
    #[arg(value_parser = Spelled::volume)]
    pub(crate) volume: Option<Spelled>,
}

#[derive(Debug, Args)]
pub(crate) struct Stored {
    #[command(flatten)]
    pub(crate) volumes: Volumes,
    #[command(flatten)]
    pub(crate) source: Source,
}

#[derive(Debug, Args)]
pub(crate) struct Source {
    /// Ignore backups after this time (2027-03-01T10:15 in UTC, or with an offset) or age ('2d ago'), or use this restore point.
    #[arg(long, value_name = "TIME")]
    pub(crate) at: Option<String>,
    /// Read another cluster's location. Nothing is written there.
    #[arg(long, value_name = "LOCATION", requires = "key_file")]
    pub(crate) from: Option<String>,
    /// The file with that location's recovery key.
    #[arg(long, value_name = "FILE", requires = "from")]
    pub(crate) key_file: Option<PathBuf>,
    /// The file with that location's credentials.
    #[arg(long, value_name = "FILE", requires = "from")]
    pub(crate) credentials: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// The volume. Without one, give -p or --all.
    #[arg(value_parser = Spelled::volume)]
    pub(crate) volume: Option<Spelled>,
    /// Restore every project, service, volume, secret and route.
    #[arg(long, conflicts_with_all = ["volume", "rename"])]
    pub(crate) all: bool,
    /// Restore only this file or directory. What is there now is kept beside it.
    #[arg(long, requires = "volume", conflicts_with = "rename")]
    pub(crate) path: Option<String>,
    /// Restore the volume or project under this name.
    #[arg(long = "as", value_name = "NAME", value_parser = normalize)]
    pub(crate) rename: Option<Name>,
    #[command(flatten)]
    pub(crate) source: Source,
    /// Replace what exists. A volume's present data is kept as a branch.
    #[arg(long)]
    pub(crate) replace: bool,
    /// Drop the services' placement rules, for a cluster with other nodes or regions.
    #[arg(long)]
    pub(crate) ignore_placement: bool,
    /// Leave the restored services stopped.
    #[arg(long, conflicts_with = "path")]
    pub(crate) no_start: bool,
    /// Isolate everything that --all restores, as --as does a project, and leave out the alert receivers.
    #[arg(long, requires = "all", conflicts_with_all = ["volume", "rename"])]
    pub(crate) drill: bool,
    /// Let a drill, or a project's copy, reach other projects and the outside.
    #[arg(long)]
    pub(crate) allow_network: bool,
    /// Let a drill, or a project's copy, run its scheduled jobs.
    #[arg(long)]
    pub(crate) allow_schedules: bool,
    /// Only show what would be restored.
    #[arg(long, visible_alias = "dry-run")]
    pub(crate) plan: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// The volume.
    #[arg(value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    /// Do not prompt for confirmation.
    #[arg(long, short)]
    pub(crate) yes: bool,
}
