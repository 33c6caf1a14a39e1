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
    /// Send traffic between the nodes in a range unencrypted, at the kernel's speed.
    #[command(long_about = help::NETWORK_TRUST, after_long_help = help::network_trust())]
    Trust {
        /// The range of the nodes' own addresses, such as 10.0.0.0/24.
        #[arg(value_name = "CIDR")]
        range: String,
        /// Accept a range that has public addresses.
        #[arg(long)]
        force: bool,
    },
    /// Encrypt the traffic in a trusted range again.
    #[command(after_long_help = help::network_untrust())]
    Untrust {
        /// A range that 'flocker network ls' lists.
        #[arg(value_name = "CIDR")]
        range: String,
    },
}
