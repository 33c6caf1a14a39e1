//! The arguments of the commands that reach and set up other machines.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use flocker_base::Name;

use crate::help;
use crate::remote::Host;
use crate::remote::contexts::new_name;

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Create a context for an existing cluster, or add nodes to one.
    #[command(long_about = help::CONTEXT_ADD, after_long_help = help::context_add())]
    Add(ContextAdd),
    /// List the contexts; '*' marks the current one.
    #[command(visible_alias = "list", after_long_help = help::context_ls())]
    Ls,
    /// Choose the context that commands use.
    #[command(after_long_help = help::context_use())]
    Use {
        /// The context; `local` is the agent on this machine.
        name: String,
    },
    /// Remove a context, or nodes from it. The cluster is not changed.
    #[command(visible_alias = "remove", after_long_help = help::context_rm())]
    Rm(ContextRm),
}

#[derive(Debug, Args)]
pub(crate) struct ContextAdd {
    /// The context's name.
    #[arg(value_parser = new_name)]
    pub(crate) name: String,
    /// Nodes of one cluster, each as `[ssh://][USER@]HOST[:PORT]` or `https://HOST[:PORT]`.
    #[arg(value_name = "HOST", required = true)]
    pub(crate) hosts: Vec<Host>,
}

#[derive(Debug, Args)]
pub(crate) struct ContextRm {
    /// The context.
    pub(crate) name: String,
    /// Remove only these nodes from it.
    #[arg(value_name = "HOST")]
    pub(crate) hosts: Vec<Host>,
}

#[derive(Debug, Args)]
pub(crate) struct DialStdio {
    /// Connect to the agent's Docker instead of the agent.
    #[arg(long)]
    pub(crate) docker: bool,
}

#[derive(Debug, Args)]
pub(crate) struct NodeAdd {
    /// The machine, as `[ssh://][USER@]HOST[:PORT]`.
    #[arg(value_name = "HOST")]
    pub(crate) machine: Host,
    /// Create a new cluster on it, with a context of this name.
    #[arg(long, value_name = "CONTEXT", value_parser = new_name)]
    pub(crate) create: Option<String>,
    /// The node's name [default: its host name].
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<Name>,
    /// The node's region [default: 'default'].
    #[arg(long, value_name = "NAME")]
    pub(crate) region: Option<Name>,
    /// The flocker binary to install, or a directory of release files [default: this release].
    #[arg(long, value_name = "PATH")]
    pub(crate) binary: Option<PathBuf>,
    /// Install Docker and other missing packages without asking.
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Install no packages, and do not ask.
    #[arg(long, conflicts_with = "yes")]
    pub(crate) no_packages: bool,
    /// Additional `flocker up` options for the node's configuration file.
    #[arg(last = true, value_name = "OPTION")]
    pub(crate) options: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Upgrade {
    /// Nodes that the context does not list, each as `[ssh://][USER@]HOST[:PORT]`.
    #[arg(value_name = "HOST")]
    pub(crate) hosts: Vec<Host>,
    /// The flocker binary to install, or a directory of release files [default: this release].
    #[arg(long, value_name = "PATH")]
    pub(crate) binary: Option<PathBuf>,
    /// Upgrade only this node. May be repeated.
    #[arg(long, value_name = "NODE")]
    pub(crate) node: Vec<Name>,
    /// Only check the cluster, and list the nodes to upgrade and the changes that need action.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Compare the cluster with the Compose file in this directory, to name the routes that its next
    /// deployment removes. May be repeated [default: the working directory].
    #[arg(long, value_name = "[PROJECT=]DIR")]
    pub(crate) project_directory: Vec<String>,
    /// Stop services that cannot move, as on a single node, while their agent restarts.
    #[arg(long)]
    pub(crate) allow_downtime: bool,
    /// Drain nodes of a release before 0.6.0 although their containers lose their files outside volumes.
    #[arg(long)]
    pub(crate) discard_files: bool,
    /// Continue although 'flocker status' lists problems. Every node must still be live.
    #[arg(long)]
    pub(crate) ignore_problems: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Check only this machine, regardless of the context.
    #[arg(long)]
    pub(crate) local: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Config {
    /// Show the options that the agent would start with, and where each comes from.
    #[command(long_about = help::CONFIG_SHOW, after_long_help = help::config_show())]
    Show {
        /// The configuration file [default: /etc/flocker/flocker.conf].
        #[arg(long, env = "FLOCKER_CONFIG", hide_env_values = true, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Show this machine's options, regardless of the context.
        #[arg(long)]
        local: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Ui {
    /// The port on 127.0.0.1; 0 picks a free port.
    #[arg(long, value_name = "PORT", default_value_t = 0)]
    pub(crate) port: u16,
    /// Let the page restart, move, drain, roll back and restore, after a confirmation.
    #[arg(long)]
    pub(crate) admin: bool,
    /// Show logs on the read-only page, and with --admin the private values of revisions.
    #[arg(long)]
    pub(crate) show_values: bool,
}
