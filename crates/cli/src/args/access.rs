//! The arguments of the commands about the HTTPS API, its tokens and the audit log.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use flocker_base::Name;

use crate::help::access as help;

#[derive(Debug, Subcommand)]
pub(crate) enum Api {
    /// Open the HTTPS listener on all nodes.
    #[command(long_about = help::ENABLE, after_long_help = help::enable())]
    Enable {
        /// The TCP port [default: the present one, or 4525].
        #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
        port: Option<u16>,
    },
    /// Close it on all nodes. The tokens stay.
    #[command(after_long_help = help::disable())]
    Disable,
    /// Show where the nodes listen.
    #[command(after_long_help = help::status())]
    Status,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ApiToken {
    /// Create a token and print it. It cannot be shown again.
    #[command(long_about = help::CREATE, after_long_help = help::create())]
    Create(TokenCreate),
    /// List the tokens, with their limits and their last use.
    #[command(visible_alias = "list", after_long_help = help::ls())]
    Ls,
    /// Allow a deploy token something that is refused by default.
    #[command(long_about = help::GRANT, after_long_help = help::grant())]
    Grant(Grants),
    /// Take grants back. What was deployed with them stays.
    #[command(after_long_help = help::ungrant())]
    Ungrant(Grants),
    /// Revoke a token, and end its connections.
    #[command(after_long_help = help::revoke())]
    Revoke {
        /// Its name.
        name: Name,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Role {
    Read,
    Deploy,
    Admin,
}

#[derive(Debug, Args)]
pub(crate) struct TokenCreate {
    /// Its name.
    pub(crate) name: Name,
    /// What it may do [default: read].
    #[arg(long, value_enum, value_name = "ROLE")]
    pub(crate) role: Option<Role>,
    /// Same as `--role admin`, which is equivalent to root on every node.
    #[arg(long, conflicts_with = "role")]
    pub(crate) admin: bool,
    /// Limit it to these projects, separated by commas. A `*` stands for any text.
    #[arg(long, value_name = "PROJECTS", value_delimiter = ',')]
    pub(crate) projects: Vec<String>,
    /// How long it is valid, such as `90d` [default: until it is revoked].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) expires: Option<Duration>,
    /// An exception, as for `api-token grant`. May be repeated.
    #[arg(long, value_name = "KIND=VALUE")]
    pub(crate) grant: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Grants {
    /// The token.
    pub(crate) name: Name,
    /// The exceptions.
    #[arg(value_name = "KIND=VALUE", required = true)]
    pub(crate) grants: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Audit {
    /// Show only the calls of this token or login.
    #[arg(long, value_name = "NAME")]
    pub(crate) by: Option<String>,
    /// Show only the calls within this time, such as `24h`.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) since: Option<Duration>,
    /// Show only the refused calls.
    #[arg(long)]
    pub(crate) refused: bool,
    /// Show only the newest so many calls.
    #[arg(short = 'n', long, value_name = "NUMBER")]
    pub(crate) tail: Option<usize>,
}
