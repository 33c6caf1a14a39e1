//! The arguments of `flocker maintenance`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use crate::help::maintenance as help;

#[derive(Debug, Subcommand)]
pub(crate) enum Maintenance {
    /// Answer the requests for the project's routes with a page.
    #[command(long_about = help::ON, after_long_help = help::on())]
    On {
        /// The text on the page; '' returns to the default.
        #[arg(long, value_name = "TEXT")]
        message: Option<String>,
        /// An address or network whose clients still reach the services. May be repeated; '' allows none.
        #[arg(long, value_name = "CIDR", value_delimiter = ',')]
        allow: Vec<String>,
        /// When clients are told to try again; initially 5m.
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        retry_after: Option<Duration>,
        #[command(flatten)]
        page: Page,
    },
    /// Serve the project's routes again.
    #[command(after_long_help = help::off())]
    Off {
        #[command(flatten)]
        page: Page,
    },
    /// List the projects that are in maintenance or have their own page.
    #[command(visible_alias = "list", after_long_help = help::ls())]
    Ls,
}

#[derive(Debug, Args)]
pub(crate) struct Page {
    /// The project's own HTML page. It is kept, and is also shown while a service is down.
    #[arg(long, value_name = "FILE")]
    pub(crate) page: Option<PathBuf>,
    /// Remove the project's own page.
    #[arg(long, conflicts_with = "page")]
    pub(crate) no_page: bool,
}
