//! The arguments of `flocker snapshot`, and of `flocker volume` beside listing and promoting.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use flocker_base::Name;
use flocker_gossip::model::Failover;
use flocker_manifest::PolicyDraft;
use flocker_manifest::policy::{MAX_REPLICAS, size};

use crate::help::snapshots;
use crate::names::{Spelled, normalize};

/// What `flocker volume` does with one volume.
#[derive(Debug, Subcommand)]
pub(crate) enum Volume {
    /// Create a volume without a service.
    #[command(long_about = snapshots::VOLUME_CREATE, after_long_help = snapshots::volume_create())]
    Create(VolumeCreate),
    /// Show a volume's details.
    #[command(long_about = snapshots::VOLUME_SHOW, after_long_help = snapshots::volume_show())]
    Show(Show),
    /// Change a volume's policy while it is in use.
    #[command(long_about = snapshots::VOLUME_SET, after_long_help = snapshots::volume_set())]
    Set(VolumeSet),
    /// Verify a volume's replicas and repair damaged data.
    #[command(long_about = snapshots::VOLUME_SCRUB, after_long_help = snapshots::volume_scrub())]
    Scrub(One),
    /// Set or remove a volume's size limit.
    #[command(long_about = snapshots::VOLUME_RESIZE, after_long_help = snapshots::volume_resize())]
    Resize(VolumeResize),
    /// Move a volume to the trash.
    #[command(visible_alias = "remove", long_about = snapshots::VOLUME_RM, after_long_help = snapshots::volume_rm())]
    Rm(VolumeRm),
    /// Restore a volume from the trash.
    #[command(long_about = snapshots::VOLUME_UNDELETE, after_long_help = snapshots::volume_undelete())]
    Undelete(VolumeUndelete),
    /// Create volumes from a snapshot or branch.
    #[command(long_about = snapshots::VOLUME_CLONE, after_long_help = snapshots::volume_clone())]
    Clone(VolumeClone),
    /// Show the differences between a branch and the volume.
    #[command(long_about = snapshots::VOLUME_DIFF, after_long_help = snapshots::volume_diff())]
    Diff(VolumeDiff),
    /// List, show and drop branches: states saved after a failover or before a rollback.
    #[command(subcommand, arg_required_else_help = true)]
    Branch(Branch),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Branch {
    /// List the branches of one volume, or of all.
    #[command(visible_alias = "list", long_about = snapshots::BRANCH_LS, after_long_help = snapshots::branch_ls())]
    Ls(BranchLs),
    /// Show a branch's details and related commands.
    #[command(long_about = snapshots::BRANCH_SHOW, after_long_help = snapshots::branch_show())]
    Show(BranchOne),
    /// Permanently delete a branch.
    #[command(long_about = snapshots::BRANCH_DROP, after_long_help = snapshots::branch_drop())]
    Drop(BranchDrop),
}

/// Arguments of the snapshot commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Snapshot {
    /// List a volume's snapshots.
    #[command(visible_alias = "list", long_about = snapshots::SNAPSHOT_LS, after_long_help = snapshots::snapshot_ls())]
    Ls(SnapshotLs),
    /// Take a snapshot now.
    #[command(long_about = snapshots::SNAPSHOT_CREATE, after_long_help = snapshots::snapshot_create())]
    Create(SnapshotCreate),
    /// Give a snapshot a name, and keep it until it is removed.
    #[command(long_about = snapshots::SNAPSHOT_NAME, after_long_help = snapshots::snapshot_name())]
    Name(SnapshotName),
    /// Remove a snapshot from every node.
    #[command(visible_alias = "remove", long_about = snapshots::SNAPSHOT_RM, after_long_help = snapshots::snapshot_rm())]
    Rm(SnapshotRm),
    /// Show which files differ between two snapshots.
    #[command(long_about = snapshots::SNAPSHOT_DIFF, after_long_help = snapshots::snapshot_diff())]
    Diff(SnapshotDiff),
    /// List a directory or print a file in a snapshot.
    #[command(visible_alias = "cat", long_about = snapshots::SNAPSHOT_BROWSE, after_long_help = snapshots::snapshot_browse())]
    Browse(SnapshotBrowse),
    /// Restore a file or directory.
    #[command(long_about = snapshots::SNAPSHOT_RESTORE, after_long_help = snapshots::snapshot_restore())]
    Restore(SnapshotRestore),
    /// Mount a snapshot or branch read-only.
    #[command(long_about = snapshots::SNAPSHOT_MOUNT, after_long_help = snapshots::snapshot_mount())]
    Mount(SnapshotMount),
    /// Unmount a snapshot or branch.
    #[command(visible_alias = "umount", long_about = snapshots::SNAPSHOT_UNMOUNT, after_long_help = snapshots::snapshot_unmount())]
    Unmount(SnapshotUnmount),
    /// Roll a whole volume back to a snapshot.
    #[command(long_about = snapshots::SNAPSHOT_ROLLBACK, after_long_help = snapshots::snapshot_rollback())]
    Rollback(SnapshotChange),
}

/// How a volume is to be kept.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Volume policy")]
pub(crate) struct Policy {
    /// Number of replicas in the master's region, excluding the master.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u8).range(0..=i64::from(MAX_REPLICAS)))]
    replicas: Option<u8>,
    /// Number of replicas in other regions.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u8).range(0..=i64::from(MAX_REPLICAS)))]
    remote_replicas: Option<u8>,
    /// Interval between snapshots, if data has changed.
    #[arg(long, value_name = "TIME", value_parser = interval)]
    snapshot_every: Option<u64>,
    /// Maximum lag at which a replica can take over automatically.
    #[arg(long, value_name = "TIME", value_parser = interval)]
    lag_limit: Option<u64>,
    /// Failover policy: auto, in-region or manual.
    #[arg(long, value_name = "POLICY", value_parser = failover)]
    failover: Option<Failover>,
    /// How long all snapshots are kept.
    #[arg(long, value_name = "TIME", value_parser = span)]
    keep_all: Option<u64>,
    /// How long hourly snapshots are kept.
    #[arg(long, value_name = "TIME", value_parser = span)]
    keep_hourly: Option<u64>,
    /// How long daily snapshots are kept.
    #[arg(long, value_name = "TIME", value_parser = span)]
    keep_daily: Option<u64>,
}

impl Policy {
    pub(crate) fn draft(&self, size: Option<u64>) -> PolicyDraft {
        PolicyDraft {
            replicas: self.replicas,
            remote_replicas: self.remote_replicas,
            snapshot_every_ms: self.snapshot_every,
            lag_limit_ms: self.lag_limit,
            failover: self.failover,
            keep_all_ms: self.keep_all,
            keep_hourly_ms: self.keep_hourly,
            keep_daily_ms: self.keep_daily,
            size,
            ..PolicyDraft::default()
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Show {
    #[command(flatten)]
    pub(crate) one: One,
    /// Show the commands of its snapshot hooks.
    #[arg(long)]
    pub(crate) show_values: bool,
}

#[derive(Debug, Args)]
pub(crate) struct One {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
}

#[derive(Debug, Args)]
pub(crate) struct VolumeCreate {
    /// The volume's name.
    #[arg(value_name = "NAME", value_parser = normalize)]
    pub(crate) name: Name,
    /// The size limit, such as `20GiB`, if the storage backend supports one.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub(crate) size: Option<u64>,
    #[command(flatten)]
    pub(crate) policy: Policy,
}

#[derive(Debug, Args)]
pub(crate) struct VolumeSet {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    #[command(flatten)]
    pub(crate) policy: Policy,
    /// Show what would change without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct VolumeResize {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    /// The new limit, such as `20GiB`, or `none`.
    #[arg(value_name = "SIZE", value_parser = size)]
    pub(crate) size: u64,
}

#[derive(Debug, Args)]
pub(crate) struct VolumeRm {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    /// How long the volume stays in the trash, from `1s` to `3650d`.
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = span)]
    pub(crate) keep: u64,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Show what would be done without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct VolumeUndelete {
    /// The volume's name, id or partial id.
    #[arg(value_name = "VOLUME")]
    pub(crate) volume: String,
    /// A new name, if the original is taken.
    #[arg(long = "as", value_name = "NAME")]
    pub(crate) name: Option<Name>,
}

#[derive(Debug, Args)]
pub(crate) struct VolumeClone {
    /// The source volume, optionally with a snapshot or branch [default: the newest snapshot].
    #[arg(value_name = "VOLUME[@SNAPSHOT]")]
    pub(crate) from: String,
    /// The names of the new volumes.
    #[arg(value_name = "NEWNAME", required = true, value_parser = normalize)]
    pub(crate) names: Vec<Name>,
    #[command(flatten)]
    pub(crate) policy: Policy,
}

#[derive(Debug, Args)]
pub(crate) struct VolumeDiff {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    /// The branch.
    #[arg(value_name = "BRANCH")]
    pub(crate) branch: String,
    /// Maximum number of differences to list.
    #[arg(long, value_name = "NUMBER", default_value_t = 1000)]
    pub(crate) limit: u32,
}

#[derive(Debug, Args)]
pub(crate) struct BranchLs {
    /// The volume [default: all].
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Option<Spelled>,
}

#[derive(Debug, Args)]
pub(crate) struct BranchOne {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    /// The branch.
    #[arg(value_name = "BRANCH")]
    pub(crate) branch: String,
}

#[derive(Debug, Args)]
pub(crate) struct BranchDrop {
    #[command(flatten)]
    pub(crate) one: BranchOne,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Show what would be dropped without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotLs {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    /// Maximum number of snapshots to list, newest first.
    #[arg(long, value_name = "NUMBER", default_value_t = 50)]
    pub(crate) limit: u32,
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotRm {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume, required_unless_present = "all")]
    pub(crate) volume: Option<Spelled>,
    /// The snapshot.
    #[arg(value_name = "SNAPSHOT", required_unless_present = "all")]
    pub(crate) snapshot: Option<String>,
    /// Remove this restore point of the project instead.
    #[arg(long, value_name = "POINT", conflicts_with = "volume")]
    pub(crate) all: Option<String>,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Show what would be done without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotCreate {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume, required_unless_present = "all")]
    pub(crate) volume: Option<Spelled>,
    /// Take a restore point: all volumes of the project at one instant.
    #[arg(long, conflicts_with = "volume")]
    pub(crate) all: bool,
    /// Give the snapshot this name, and keep it until it is removed.
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotName {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    /// The snapshot.
    #[arg(value_name = "SNAPSHOT")]
    pub(crate) snapshot: String,
    /// Its name: 1 to 64 letters, digits, '.', '_' and '-'.
    #[arg(value_name = "NAME")]
    pub(crate) name: String,
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotChange {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    /// The snapshot.
    #[arg(value_name = "SNAPSHOT")]
    pub(crate) snapshot: String,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Show what would be done without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotDiff {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    /// The first snapshot, or a branch.
    #[arg(value_name = "FROM")]
    pub(crate) from: String,
    /// The second snapshot [default: the newest].
    #[arg(value_name = "TO")]
    pub(crate) to: Option<String>,
    /// Maximum number of differences to list.
    #[arg(long, value_name = "NUMBER", default_value_t = 1000)]
    pub(crate) limit: u32,
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotBrowse {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    /// The snapshot, or a branch.
    #[arg(value_name = "SNAPSHOT")]
    pub(crate) snapshot: String,
    /// The path in the volume [default: the root].
    #[arg(value_name = "PATH")]
    pub(crate) path: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotRestore {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    /// The snapshot, or a branch.
    #[arg(value_name = "SNAPSHOT")]
    pub(crate) snapshot: String,
    /// The path in the volume.
    #[arg(value_name = "PATH")]
    pub(crate) path: PathBuf,
    /// Write to this new path on this machine instead of into the volume.
    #[arg(long, value_name = "PATH")]
    pub(crate) to: Option<PathBuf>,
    /// Show what would be done without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotMount {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    /// The snapshot, or a branch.
    #[arg(value_name = "SNAPSHOT")]
    pub(crate) snapshot: String,
    /// An empty directory on the agent's machine.
    #[arg(value_name = "DIR")]
    pub(crate) at: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotUnmount {
    /// The mount point.
    #[arg(value_name = "DIR")]
    pub(crate) at: PathBuf,
}

fn span(text: &str) -> Result<u64, String> {
    let span = humantime::parse_duration(text)
        .map_err(|error| format!("{error}; specify a duration such as 7d"))?;
    u64::try_from(span.as_millis()).map_err(|_long| "the duration is too long".to_owned())
}

fn interval(text: &str) -> Result<u64, String> {
    match span(text)? {
        millis if millis < 100 => Err("must be at least 100ms".to_owned()),
        millis => Ok(millis),
    }
}

fn failover(text: &str) -> Result<Failover, String> {
    match text {
        "auto" => Ok(Failover::Auto),
        "in-region" => Ok(Failover::InRegion),
        "manual" => Ok(Failover::Manual),
        _ => Err("expected auto, in-region or manual".to_owned()),
    }
}
