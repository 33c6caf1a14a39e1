//! The arguments of `flocker dns`.

use std::path::PathBuf;

use clap::Subcommand;

use crate::help::dns as help;

#[derive(Debug, Subcommand)]
pub(crate) enum Dns {
    /// Point a name to the nodes that can serve, now and whenever they change.
    #[command(long_about = help::ADD, after_long_help = help::add())]
    Add {
        /// The name, such as shop.example.com or '*.example.com'.
        name: String,
        /// A shell command that sets the records; initially, or with '', RFC 2136 through nsupdate.
        #[arg(long, value_name = "COMMAND")]
        command: Option<String>,
        /// A file of NAME=VALUE lines: the name server and its key, or the command's variables.
        #[arg(long, value_name = "FILE")]
        credentials: Option<PathBuf>,
        /// How long resolvers may cache the records; initially 30.
        #[arg(long, value_name = "SECONDS")]
        ttl: Option<u32>,
        /// Publish private addresses too.
        #[arg(long)]
        private: bool,
        /// Publish only public addresses again.
        #[arg(long, conflicts_with = "private")]
        no_private: bool,
    },
    /// List the names and their addresses.
    #[command(visible_alias = "list", after_long_help = help::ls())]
    Ls,
    /// Stop updating a name, and leave its records as they are.
    #[command(visible_alias = "remove", after_long_help = help::rm())]
    Rm {
        /// The name.
        name: String,
    },
}
