//! The arguments of `flocker volume import` and `export`, and those of `deploy` that concern Docker Compose.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use flocker_base::Name;

use crate::names::Spelled;

#[derive(Debug, Default, Args)]
pub(crate) struct Takeover {
    /// If Docker Compose runs the project: copy its data, stop it, copy the rest, and start the project
    /// here. After a failure, Docker Compose is started again.
    #[arg(long, conflicts_with_all = ["no_take_over", "clone_from", "check"])]
    pub(crate) take_over: bool,
    /// The machine to take Docker Compose's data from, if several have the project: a node, or `.` for this one.
    #[arg(long, value_name = "MACHINE", conflicts_with_all = ["no_take_over", "clone_from", "check"])]
    pub(crate) take_over_from: Option<String>,
    /// Leave Docker Compose's containers and volumes alone, and start with empty volumes.
    #[arg(long)]
    pub(crate) no_take_over: bool,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("source").required(true).args(["from", "from_docker"])))]
pub(crate) struct VolumeImport {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    /// A directory or a tar archive on this machine; `-` is the standard input.
    #[arg(long, value_name = "PATH")]
    pub(crate) from: Option<PathBuf>,
    /// A Docker volume.
    #[arg(long, value_name = "NAME")]
    pub(crate) from_docker: Option<String>,
    /// The node that has the Docker volume [default: this machine].
    #[arg(long, value_name = "NODE", conflicts_with = "from")]
    pub(crate) node: Option<Name>,
    /// Stop the volume's services during the import, and start them again.
    #[arg(long)]
    pub(crate) restart: bool,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("destination").required(true).args(["to", "tar", "to_docker"])))]
pub(crate) struct VolumeExport {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(crate) volume: Spelled,
    /// The branch to export.
    #[arg(long, value_name = "BRANCH")]
    pub(crate) branch: Option<String>,
    /// The snapshot to export, as for `flocker snapshot browse`.
    #[arg(long, value_name = "SNAPSHOT", conflicts_with = "branch")]
    pub(crate) snapshot: Option<String>,
    /// The directory to create.
    #[arg(long, value_name = "DIR")]
    pub(crate) to: Option<PathBuf>,
    /// The tar archive to create; `-` is the standard output.
    #[arg(long, value_name = "FILE")]
    pub(crate) tar: Option<PathBuf>,
    /// The Docker volume to create or replace. Its previous files are kept in another Docker volume.
    #[arg(long, value_name = "NAME")]
    pub(crate) to_docker: Option<String>,
    /// The node that has the Docker volume [default: this machine].
    #[arg(long, value_name = "NODE", conflicts_with_all = ["to", "tar"])]
    pub(crate) node: Option<Name>,
}
