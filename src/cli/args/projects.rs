//! The arguments of `flocker ps`, `flocker logs` and `flocker down`.

use clap::Args;

use super::services::LogLines;

#[derive(Debug, Args)]
pub(in crate::cli) struct Ps {
    /// The project [default: that of the Compose file in this directory].
    #[arg(short, long = "project-name", value_name = "PROJECT")]
    pub(in crate::cli) project: Option<String>,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Down {
    /// The project [default: that of the Compose file in this directory].
    #[arg(short, long = "project-name", value_name = "PROJECT")]
    pub(in crate::cli) project: Option<String>,
    /// Also move the project's volumes to the trash, for a week.
    #[arg(short, long)]
    pub(in crate::cli) volumes: bool,
    /// Do not prompt for confirmation before removing volumes.
    #[arg(short, long)]
    pub(in crate::cli) yes: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct ProjectLogs {
    /// Services, by their names in the Compose file [default: all].
    #[arg(value_name = "SERVICE")]
    pub(in crate::cli) services: Vec<String>,
    /// The project [default: that of the Compose file in this directory].
    #[arg(short, long = "project-name", value_name = "PROJECT")]
    pub(in crate::cli) project: Option<String>,
    #[command(flatten)]
    pub(in crate::cli) lines: LogLines,
}
