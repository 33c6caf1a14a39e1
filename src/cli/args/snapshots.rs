//! The arguments of `flocker snapshot`, and of `flocker volume` beside listing and promoting.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use flocker_base::Name;
use flocker_gossip::model::Failover;

use crate::cli::help::snapshots;
use crate::manifest::PolicyDraft;
use crate::manifest::policy::{MAX_REPLICAS, size};

/// What `flocker volume` does with one volume.
#[derive(Debug, Subcommand)]
pub(in crate::cli) enum Volume {
    /// Make a volume without a service.
    #[command(long_about = snapshots::VOLUME_CREATE, after_long_help = snapshots::volume_create())]
    Create(VolumeCreate),
    /// Show all that is known of a volume.
    #[command(long_about = snapshots::VOLUME_SHOW, after_long_help = snapshots::volume_show())]
    Show(One),
    /// Change how a volume is kept, while it is in use.
    #[command(long_about = snapshots::VOLUME_SET, after_long_help = snapshots::volume_set())]
    Set(VolumeSet),
    /// Compare a volume's copies, and mend what is damaged.
    #[command(long_about = snapshots::VOLUME_SCRUB, after_long_help = snapshots::volume_scrub())]
    Scrub(One),
    /// Set or take away a volume's size limit.
    #[command(long_about = snapshots::VOLUME_RESIZE, after_long_help = snapshots::volume_resize())]
    Resize(VolumeResize),
    /// Put a volume into the trash.
    #[command(visible_alias = "remove", long_about = snapshots::VOLUME_RM, after_long_help = snapshots::volume_rm())]
    Rm(VolumeRm),
    /// Take a volume out of the trash.
    #[command(long_about = snapshots::VOLUME_UNDELETE, after_long_help = snapshots::volume_undelete())]
    Undelete(VolumeUndelete),
    /// Make new volumes of a snapshot or a branch.
    #[command(long_about = snapshots::VOLUME_CLONE, after_long_help = snapshots::volume_clone())]
    Clone(VolumeClone),
    /// Show what a branch has that the volume has not, and the other way round.
    #[command(long_about = snapshots::VOLUME_DIFF, after_long_help = snapshots::volume_diff())]
    Diff(VolumeDiff),
    /// List, show and drop branches: states that were set aside.
    #[command(subcommand, arg_required_else_help = true)]
    Branch(Branch),
}

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum Branch {
    /// List the branches of one volume, or of all.
    #[command(visible_alias = "list", long_about = snapshots::BRANCH_LS, after_long_help = snapshots::branch_ls())]
    Ls(BranchLs),
    /// Show what a branch is and what can be done with it.
    #[command(long_about = snapshots::BRANCH_SHOW, after_long_help = snapshots::branch_show())]
    Show(BranchOne),
    /// Drop a branch for good.
    #[command(long_about = snapshots::BRANCH_DROP, after_long_help = snapshots::branch_drop())]
    Drop(BranchDrop),
}

/// The time machine.
#[derive(Debug, Subcommand)]
pub(in crate::cli) enum Snapshot {
    /// List a volume's snapshots.
    #[command(visible_alias = "list", long_about = snapshots::SNAPSHOT_LS, after_long_help = snapshots::snapshot_ls())]
    Ls(SnapshotLs),
    /// Take a snapshot now.
    #[command(long_about = snapshots::SNAPSHOT_CREATE, after_long_help = snapshots::snapshot_create())]
    Create(One),
    /// Remove a snapshot from every node.
    #[command(visible_alias = "remove", long_about = snapshots::SNAPSHOT_RM, after_long_help = snapshots::snapshot_rm())]
    Rm(SnapshotChange),
    /// Show which files differ between two snapshots.
    #[command(long_about = snapshots::SNAPSHOT_DIFF, after_long_help = snapshots::snapshot_diff())]
    Diff(SnapshotDiff),
    /// List a folder of a snapshot, or print a file of it.
    #[command(visible_alias = "cat", long_about = snapshots::SNAPSHOT_BROWSE, after_long_help = snapshots::snapshot_browse())]
    Browse(SnapshotBrowse),
    /// Bring a file or a folder back.
    #[command(long_about = snapshots::SNAPSHOT_RESTORE, after_long_help = snapshots::snapshot_restore())]
    Restore(SnapshotRestore),
    /// Show a snapshot or a branch as a folder.
    #[command(long_about = snapshots::SNAPSHOT_MOUNT, after_long_help = snapshots::snapshot_mount())]
    Mount(SnapshotMount),
    /// Take such a folder's content away again.
    #[command(visible_alias = "umount", long_about = snapshots::SNAPSHOT_UNMOUNT, after_long_help = snapshots::snapshot_unmount())]
    Unmount(SnapshotUnmount),
    /// Take a whole volume back to a snapshot.
    #[command(long_about = snapshots::SNAPSHOT_ROLLBACK, after_long_help = snapshots::snapshot_rollback())]
    Rollback(SnapshotChange),
}

/// How a volume is to be kept.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "How it is kept")]
pub(in crate::cli) struct Policy {
    /// Copies beside the master, in its region.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u8).range(0..=i64::from(MAX_REPLICAS)))]
    replicas: Option<u8>,
    /// Copies in other regions.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u8).range(0..=i64::from(MAX_REPLICAS)))]
    remote_replicas: Option<u8>,
    /// Time from one snapshot to the next, if something changed.
    #[arg(long, value_name = "TIME", value_parser = interval)]
    snapshot_every: Option<u64>,
    /// How far behind a copy may be and still take over by itself.
    #[arg(long, value_name = "TIME", value_parser = interval)]
    lag_limit: Option<u64>,
    /// What happens when the master is lost: auto, in-region or manual.
    #[arg(long, value_name = "WAY", value_parser = failover)]
    failover: Option<Failover>,
    /// How long all snapshots are kept.
    #[arg(long, value_name = "TIME", value_parser = span)]
    keep_all: Option<u64>,
    /// How long one snapshot an hour is kept.
    #[arg(long, value_name = "TIME", value_parser = span)]
    keep_hourly: Option<u64>,
    /// How long one snapshot a day is kept.
    #[arg(long, value_name = "TIME", value_parser = span)]
    keep_daily: Option<u64>,
}

impl Policy {
    pub(in crate::cli) fn draft(&self, size: Option<u64>) -> PolicyDraft {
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
pub(in crate::cli) struct One {
    /// The volume.
    #[arg(value_name = "VOLUME")]
    pub(in crate::cli) volume: Name,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct VolumeCreate {
    /// Its name.
    #[arg(value_name = "NAME")]
    pub(in crate::cli) name: Name,
    /// Its size limit, such as `20GiB`, where the storage can hold one.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub(in crate::cli) size: Option<u64>,
    #[command(flatten)]
    pub(in crate::cli) policy: Policy,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct VolumeSet {
    /// The volume.
    #[arg(value_name = "VOLUME")]
    pub(in crate::cli) volume: Name,
    #[command(flatten)]
    pub(in crate::cli) policy: Policy,
    /// Say what would change, and change nothing.
    #[arg(long)]
    pub(in crate::cli) dry_run: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct VolumeResize {
    /// The volume.
    #[arg(value_name = "VOLUME")]
    pub(in crate::cli) volume: Name,
    /// Its new limit, such as `20GiB`, or `none`.
    #[arg(value_name = "SIZE", value_parser = size)]
    pub(in crate::cli) size: u64,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct VolumeRm {
    /// The volume.
    #[arg(value_name = "VOLUME")]
    pub(in crate::cli) volume: Name,
    /// How long it stays in the trash, from `1s` to `3650d`.
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = span)]
    pub(in crate::cli) keep: u64,
    /// Do not ask.
    #[arg(short, long)]
    pub(in crate::cli) yes: bool,
    /// Say what would be done, and do nothing.
    #[arg(long)]
    pub(in crate::cli) dry_run: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct VolumeUndelete {
    /// Its name, or its id or a part of it.
    #[arg(value_name = "VOLUME")]
    pub(in crate::cli) volume: String,
    /// A new name, if its own is taken.
    #[arg(long = "as", value_name = "NAME")]
    pub(in crate::cli) name: Option<Name>,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct VolumeClone {
    /// The volume, with a snapshot or a branch if not the newest snapshot is meant.
    #[arg(value_name = "VOLUME[@SNAPSHOT]")]
    pub(in crate::cli) from: String,
    /// The names of the new volumes.
    #[arg(value_name = "NEWNAME", required = true)]
    pub(in crate::cli) names: Vec<Name>,
    #[command(flatten)]
    pub(in crate::cli) policy: Policy,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct VolumeDiff {
    /// The volume.
    #[arg(value_name = "VOLUME")]
    pub(in crate::cli) volume: Name,
    /// The branch.
    #[arg(value_name = "BRANCH")]
    pub(in crate::cli) branch: String,
    /// Most differences to list.
    #[arg(long, value_name = "NUMBER", default_value_t = 1000)]
    pub(in crate::cli) limit: u32,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct BranchLs {
    /// The volume [default: all].
    #[arg(value_name = "VOLUME")]
    pub(in crate::cli) volume: Option<Name>,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct BranchOne {
    /// The volume.
    #[arg(value_name = "VOLUME")]
    pub(in crate::cli) volume: Name,
    /// The branch.
    #[arg(value_name = "BRANCH")]
    pub(in crate::cli) branch: String,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct BranchDrop {
    #[command(flatten)]
    pub(in crate::cli) one: BranchOne,
    /// Do not ask.
    #[arg(short, long)]
    pub(in crate::cli) yes: bool,
    /// Say what would be dropped, and drop nothing.
    #[arg(long)]
    pub(in crate::cli) dry_run: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct SnapshotLs {
    /// The volume.
    #[arg(value_name = "VOLUME")]
    pub(in crate::cli) volume: Name,
    /// Most snapshots to list, the newest first.
    #[arg(long, value_name = "NUMBER", default_value_t = 50)]
    pub(in crate::cli) limit: u32,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct SnapshotChange {
    /// The volume.
    #[arg(value_name = "VOLUME")]
    pub(in crate::cli) volume: Name,
    /// The snapshot.
    #[arg(value_name = "SNAPSHOT")]
    pub(in crate::cli) snapshot: String,
    /// Do not ask.
    #[arg(short, long)]
    pub(in crate::cli) yes: bool,
    /// Say what would be done, and do nothing.
    #[arg(long)]
    pub(in crate::cli) dry_run: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct SnapshotDiff {
    /// The volume.
    #[arg(value_name = "VOLUME")]
    pub(in crate::cli) volume: Name,
    /// The first snapshot, or a branch.
    #[arg(value_name = "FROM")]
    pub(in crate::cli) from: String,
    /// The second [default: the newest snapshot].
    #[arg(value_name = "TO")]
    pub(in crate::cli) to: Option<String>,
    /// Most differences to list.
    #[arg(long, value_name = "NUMBER", default_value_t = 1000)]
    pub(in crate::cli) limit: u32,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct SnapshotBrowse {
    /// The volume.
    #[arg(value_name = "VOLUME")]
    pub(in crate::cli) volume: Name,
    /// The snapshot, or a branch.
    #[arg(value_name = "SNAPSHOT")]
    pub(in crate::cli) snapshot: String,
    /// The path in the volume [default: its top].
    #[arg(value_name = "PATH")]
    pub(in crate::cli) path: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct SnapshotRestore {
    /// The volume.
    #[arg(value_name = "VOLUME")]
    pub(in crate::cli) volume: Name,
    /// The snapshot, or a branch.
    #[arg(value_name = "SNAPSHOT")]
    pub(in crate::cli) snapshot: String,
    /// The path in the volume.
    #[arg(value_name = "PATH")]
    pub(in crate::cli) path: PathBuf,
    /// Write it to this new path on this machine, and leave the volume alone.
    #[arg(long, value_name = "PATH")]
    pub(in crate::cli) to: Option<PathBuf>,
    /// Say what would be done, and do nothing.
    #[arg(long)]
    pub(in crate::cli) dry_run: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct SnapshotMount {
    /// The volume.
    #[arg(value_name = "VOLUME")]
    pub(in crate::cli) volume: Name,
    /// The snapshot, or a branch.
    #[arg(value_name = "SNAPSHOT")]
    pub(in crate::cli) snapshot: String,
    /// An empty folder of the agent's machine.
    #[arg(value_name = "FOLDER")]
    pub(in crate::cli) at: PathBuf,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct SnapshotUnmount {
    /// The folder.
    #[arg(value_name = "FOLDER")]
    pub(in crate::cli) at: PathBuf,
}

fn span(text: &str) -> Result<u64, String> {
    let span = humantime::parse_duration(text)
        .map_err(|error| format!("{error}; give a time such as 7d"))?;
    u64::try_from(span.as_millis()).map_err(|_long| "that is too long".to_owned())
}

fn interval(text: &str) -> Result<u64, String> {
    match span(text)? {
        millis if millis < 100 => Err("it must be 100ms at least".to_owned()),
        millis => Ok(millis),
    }
}

fn failover(text: &str) -> Result<Failover, String> {
    match text {
        "auto" => Ok(Failover::Auto),
        "in-region" => Ok(Failover::InRegion),
        "manual" => Ok(Failover::Manual),
        _ => Err("choose auto, in-region or manual".to_owned()),
    }
}
