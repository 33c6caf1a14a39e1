//! The arguments of `flocker network`.

use clap::Subcommand;

use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum Network {
    /// List the containers with their addresses and networks.
    #[command(after_long_help = help::network_ls())]
    Ls,
    /// Change the range from which containers get their addresses.
    #[command(after_long_help = help::network_range())]
    Range {
        /// A private /14 that no node has a route to.
        range: String,
        /// Restart all containers with new addresses.
        #[arg(long)]
        restart: bool,
    },
}
