//! The arguments of `flocker token` and `flocker node`.

use std::time::Duration;

use clap::{Args, Subcommand};
use flocker_base::Name;
use flocker_gossip::lease::LeaseConfig;
use flocker_gossip::lease::config::LONGEST_LEASE;
use flocker_gossip::map::quarantine::QuarantineConfig;

use super::placement::{Drain, Nodes};
use crate::help;

/// The guard looks at the leases ten times a second: a shorter one leaves it no room.
const SHORTEST_LEASE: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub(crate) enum Token {
    /// Create a join token and print the command to run on a new node.
    #[command(long_about = help::TOKEN_CREATE, after_long_help = help::token_create())]
    Create(TokenCreate),
    /// List the join tokens.
    #[command(visible_alias = "list", long_about = help::TOKEN_LS, after_long_help = help::token_ls())]
    Ls(TokenLs),
    /// Revoke join tokens.
    #[command(long_about = help::TOKEN_REVOKE, after_long_help = help::token_revoke())]
    Revoke(TokenRevoke),
}

#[derive(Debug, Args)]
pub(crate) struct TokenCreate {
    /// The token's lifetime, from `1m` to `30d`.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = token_life)]
    pub(crate) expires: Duration,
    /// Maximum number of joins [default: unlimited]. Only this node accepts a limited token.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) uses: Option<u32>,
    /// The region assigned to joining nodes.
    #[arg(long, value_name = "NAME")]
    pub(crate) region: Option<Name>,
    /// The name assigned to the joining node; implies `--uses 1`.
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<Name>,
    /// A description, shown in `flocker token ls`.
    #[arg(long, value_name = "TEXT")]
    pub(crate) note: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct TokenLs {
    /// Include tokens that are no longer valid.
    #[arg(short, long)]
    pub(crate) all: bool,
}

#[derive(Debug, Args)]
pub(crate) struct TokenRevoke {
    /// Token ids, unique parts of ids, or whole tokens.
    #[arg(value_name = "ID", required = true)]
    pub(crate) tokens: Vec<String>,
}

fn token_life(text: &str) -> Result<Duration, String> {
    let range = Duration::from_secs(60)..=Duration::from_secs(30 * 86_400);
    match humantime::parse_duration(text) {
        Ok(span) if range.contains(&span) => Ok(span),
        Ok(_) => Err("a token's lifetime must be between 1m and 30d".to_owned()),
        Err(error) => Err(format!("{error}; specify a duration such as 1h")),
    }
}

/// After how long an absence records are put in quarantine.
pub(super) fn absence(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(after) => match (QuarantineConfig { after }).validate() {
            Ok(()) => Ok(after),
            Err(why) => Err(why.to_owned()),
        },
        Err(error) => Err(format!("{error}; specify a duration such as 7d")),
    }
}

/// The length of leases.
pub(super) fn lease(text: &str) -> Result<Duration, String> {
    let lease = span(text, "3s", SHORTEST_LEASE, LONGEST_LEASE)?;
    LeaseConfig::of(lease).validate().map_err(|why| why.to_string())?;
    Ok(lease)
}

/// How long a node may be away before it is replaced.
pub(super) fn replacement(text: &str) -> Result<Duration, String> {
    span(text, "10m", Duration::from_secs(10), Duration::from_secs(30 * 86_400))
}

/// How long a service may take to begin its answer.
pub(super) fn response(text: &str) -> Result<Duration, String> {
    span(text, "2m", Duration::from_secs(1), Duration::from_secs(86_400))
}

fn span(text: &str, such_as: &str, least: Duration, most: Duration) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(span) if (least..=most).contains(&span) => Ok(span),
        Ok(_) => Err(format!(
            "must be between {} and {}",
            humantime::format_duration(least),
            humantime::format_duration(most)
        )),
        Err(error) => Err(format!("{error}; specify a duration such as {such_as}")),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Node {
    /// Set up a machine over SSH, and add it to the cluster or create one.
    #[command(long_about = help::NODE_ADD, after_long_help = help::node_add())]
    Add(super::remote::NodeAdd),
    /// List the nodes.
    #[command(visible_alias = "list", long_about = help::NODE_LS, after_long_help = help::node_ls())]
    Ls(NodeLs),
    /// Show a node's details, its volumes and the consequences of removing it.
    #[command(long_about = help::NODE_SHOW, after_long_help = help::node_show())]
    Show(NodeShow),
    /// Permanently remove a node from the cluster.
    #[command(visible_alias = "remove", long_about = help::NODE_RM, after_long_help = help::node_rm())]
    Rm(NodeRm),
    /// Set or remove node labels.
    #[command(long_about = help::NODE_LABEL, after_long_help = help::node_label())]
    Label(NodeLabel),
    /// Move all services off nodes, and keep new ones away.
    #[command(long_about = help::NODE_DRAIN, after_long_help = help::node_drain())]
    Drain(Drain),
    /// End a drain or a cordon, and bring services back.
    #[command(visible_alias = "uncordon", long_about = help::NODE_UNDRAIN, after_long_help = help::node_undrain())]
    Undrain(Nodes),
    /// Keep new services off nodes.
    #[command(long_about = help::NODE_CORDON, after_long_help = help::node_cordon())]
    Cordon(Nodes),
}

#[derive(Debug, Args)]
pub(crate) struct NodeLs {
    /// Include removed nodes.
    #[arg(short, long)]
    pub(crate) all: bool,
}

#[derive(Debug, Args)]
pub(crate) struct NodeShow {
    /// The node's name, id or partial id.
    #[arg(value_name = "NODE", value_parser = node)]
    pub(crate) node: String,
}

#[derive(Debug, Args)]
pub(crate) struct NodeRm {
    /// The node's name, id or partial id.
    #[arg(value_name = "NODE", value_parser = node)]
    pub(crate) node: String,
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Remove the node even if it is live, is a master or is needed for a quorum.
    #[arg(long)]
    pub(crate) force: bool,
    /// Show the consequences without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct NodeLabel {
    /// The node's name, id or partial id.
    #[arg(value_name = "NODE", value_parser = node)]
    pub(crate) node: String,
    /// A label to set, or a name followed by '-' to remove that label.
    #[arg(value_name = "NAME=VALUE|NAME-", required = true, value_parser = label)]
    pub(crate) labels: Vec<(String, Option<String>)>,
}

#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// The lost nodes. The command is refused unless exactly these are down.
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    pub(crate) gone: Vec<Name>,
    /// Also restart the lost members of database clusters, on their newest snapshots.
    #[arg(long)]
    pub(crate) with_members: bool,
    /// Show the plan without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not prompt for confirmation. Nodes that are down must be named with --gone.
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// How long to retry promotions, and then to wait for the services.
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = response)]
    pub(crate) timeout: Duration,
}

/// A name or an id: both have these letters alone, so that it can stand in a path.
pub(super) fn node(text: &str) -> Result<String, String> {
    match Name::new(text) {
        Ok(name) => Ok(name.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

fn label(text: &str) -> Result<(String, Option<String>), String> {
    match (text.split_once('='), text.strip_suffix('-')) {
        (Some((key, value)), _) if !key.is_empty() => Ok((key.to_owned(), Some(value.to_owned()))),
        (None, Some(key)) if !key.is_empty() => Ok((key.to_owned(), None)),
        _ => Err("use NAME=VALUE to set a label or NAME- to remove one".to_owned()),
    }
}
