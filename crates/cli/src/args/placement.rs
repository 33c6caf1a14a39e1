//! The arguments of `flocker node drain`, `undrain` and `cordon`, and of `flocker rebalance`.

use clap::{Args, ValueEnum};

use super::nodes::node;

#[derive(Debug, Args)]
pub(crate) struct Nodes {
    /// The nodes' names or ids.
    #[arg(value_name = "NODE", required = true, value_parser = node)]
    pub(crate) nodes: Vec<String>,
    /// List the moves, the containers that would stop or start, and the obstacles. Change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Drain {
    #[command(flatten)]
    pub(crate) nodes: Nodes,
    /// Move replicas and votes too, so that the nodes can be removed.
    #[arg(long)]
    pub(crate) for_removal: bool,
    /// Drain even if some services cannot move; those keep running where they are.
    #[arg(long)]
    pub(crate) partial: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Rebalance {
    /// List the moves and the containers that would stop or start, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Only set how nodes react to pressure: off, advise or auto.
    #[arg(long, value_enum, hide_possible_values = true, conflicts_with = "dry_run")]
    pub(crate) mode: Option<Mode>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Mode {
    Off,
    Advise,
    Auto,
}
