//! The arguments of `flocker notify`.

use clap::Subcommand;
use flocker_api::ReceiverKind;
use flocker_base::Name;

use crate::help::notify as help;

#[derive(Debug, Subcommand)]
pub(crate) enum Notify {
    /// Add a receiver, or replace the one with this name.
    #[command(long_about = help::ADD, after_long_help = help::add())]
    Add {
        /// A name for the receiver, such as ops.
        name: Name,
        /// Its address. With '-' or without one, it is read from the standard input.
        url: Option<String>,
        /// What it is sent: webhook, slack, ntfy or heartbeat [default: as before, or by the address].
        #[arg(long = "type", value_name = "TYPE", value_parser = kind)]
        kind: Option<ReceiverKind>,
    },
    /// List the receivers, and why one is failing.
    #[command(visible_alias = "list", after_long_help = help::ls())]
    Ls,
    /// Send a test message.
    #[command(after_long_help = help::test())]
    Test {
        /// The receiver [default: all].
        name: Option<Name>,
    },
    /// Remove a receiver.
    #[command(visible_alias = "remove", after_long_help = help::rm())]
    Rm {
        /// The receiver.
        name: Name,
    },
}

fn kind(text: &str) -> Result<ReceiverKind, &'static str> {
    ReceiverKind::ALL
        .iter()
        .copied()
        .find(|kind| kind.as_str() == text)
        .ok_or("use webhook, slack, ntfy or heartbeat")
}
