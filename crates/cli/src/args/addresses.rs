//! The arguments of `flocker address`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Subcommand;
use flocker_base::Name;

use crate::help::addresses as help;

#[derive(Debug, Subcommand)]
pub(crate) enum Address {
    /// Add a floating address, or change some of its settings.
    #[command(long_about = help::ADD, after_long_help = help::add())]
    Add {
        /// An unused IPv4 or IPv6 address, without a prefix length.
        address: IpAddr,
        /// A node that may hold it; repeatable; initially all in this node's region.
        #[arg(long = "node", value_name = "NODE", value_delimiter = ',')]
        nodes: Vec<Name>,
        /// Let all nodes of its region hold it again.
        #[arg(long, conflicts_with = "nodes")]
        all_nodes: bool,
        /// The network interface; initially, or with '', the one in the address's subnet.
        #[arg(long, value_name = "NAME")]
        interface: Option<String>,
        /// A shell command that routes the address to the node on which it runs; '' removes it.
        #[arg(long)]
        command: Option<String>,
        /// A file of NAME=VALUE lines for the command's environment; stored encrypted.
        #[arg(long, value_name = "FILE")]
        credentials: Option<PathBuf>,
    },
    /// List the floating addresses and their nodes.
    #[command(visible_alias = "list", after_long_help = help::ls())]
    Ls,
    /// Remove a floating address.
    #[command(visible_alias = "remove", after_long_help = help::rm())]
    Rm {
        /// The address.
        address: IpAddr,
    },
}
