//! The arguments of `flocker logs` and `flocker down`.

use clap::Args;

use super::services::LogLines;
use crate::cli::names::Spelled;

#[derive(Debug, Args)]
pub(in crate::cli) struct Down {
    /// Also move the project's volumes to the trash, for a week. Bind mounts keep their data.
    #[arg(short, long)]
    pub(in crate::cli) volumes: bool,
    /// Do not prompt for confirmation before removing volumes.
    #[arg(short, long)]
    pub(in crate::cli) yes: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct ProjectLogs {
    /// Services, by their names in the Compose file [default: all].
    #[arg(value_name = "SERVICE", value_parser = Spelled::service)]
    pub(in crate::cli) services: Vec<Spelled>,
    #[command(flatten)]
    pub(in crate::cli) lines: LogLines,
}
