//! The arguments, as clap reads them. What they mean is in [`super::commands`] and [`super::commands::up`].

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Parser, Subcommand, ValueEnum};
use flocker_base::Name;

pub(super) mod https;
mod identity;
mod nodes;
pub(super) mod placement;
pub(super) mod projects;
pub(super) mod remote;
pub(super) mod routes;
pub(super) mod secrets;
pub(super) mod services;
pub(crate) mod snapshots;
mod up;

use super::help;
use crate::style::ColourChoice;

pub(super) use identity::{Identity, IdentityCsr};
pub(super) use nodes::{Node, NodeLabel, NodeRm, Token, TokenCreate, TokenRevoke};
pub(super) use services::{Deploy, Service};
pub(super) use up::{Http, LogFormat, Up};

/// A masterless mesh of identical servers. Services run with their volumes, and the volumes
/// follow them.
#[derive(Debug, Parser)]
#[command(
    name = "flocker",
    version,
    max_term_width = 100,
    propagate_version = false,
    arg_required_else_help = true,
    subcommand_required = true,
    long_about = help::ABOUT,
    after_long_help = help::top()
)]
pub(super) struct Cli {
    #[command(flatten)]
    pub(super) global: Global,
    #[command(subcommand)]
    pub(super) command: Command,
}

/// What every command takes.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(super) struct Global {
    /// The agent's unix socket.
    #[arg(
        long,
        global = true,
        env = "FLOCKER_SOCKET",
        hide_env_values = true,
        value_name = "PATH"
    )]
    pub(super) socket: Option<PathBuf>,
    /// Use the agent on another machine, through SSH: `ssh://[USER@]HOST[:PORT]`.
    #[arg(short = 'H', long, global = true, value_name = "HOST")]
    pub(super) host: Option<String>,
    /// Use this context's cluster instead of the current one.
    #[arg(long, global = true, value_name = "NAME")]
    pub(super) context: Option<String>,
    /// How to print data: table, wide (with ids and addresses) or json.
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT",
        hide_possible_values = true
    )]
    pub(super) output: Format,
    /// The same as `--output json`.
    #[arg(long, global = true)]
    pub(super) json: bool,
    /// Print names only, and no progress.
    #[arg(short, long, global = true)]
    pub(super) quiet: bool,
    /// How long to wait for the agent, such as `30s`. What changes something goes on beyond it.
    #[arg(long, global = true, value_parser = humantime::parse_duration, value_name = "TIME")]
    pub(super) timeout: Option<Duration>,
    /// When to colour: auto, always or never.
    #[arg(
        long,
        global = true,
        value_enum,
        default_value_t,
        value_name = "WHEN",
        hide_possible_values = true
    )]
    pub(super) color: ColourChoice,
    /// Use ASCII symbols only.
    #[arg(long, global = true, env = "FLOCKER_ASCII", hide_env_values = true, value_parser = clap::builder::FalseyValueParser::new())]
    pub(super) ascii: bool,
}

impl Global {
    /// The format, whichever flag asked for it.
    pub(super) const fn format(&self) -> Format {
        if self.json { Format::Json } else { self.output }
    }
}

/// How data is printed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    /// For people.
    #[default]
    Table,
    /// For people, with ids and addresses.
    Wide,
    /// For programs: one document with its schema's name.
    Json,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Run this machine's agent: make a cluster, join one, or come back to it.
    #[command(long_about = help::UP, after_long_help = help::up())]
    Up(Box<Up>),
    /// Show the mesh as this node sees it.
    #[command(long_about = help::STATUS, after_long_help = help::status())]
    Status(Status),
    /// Serve a live, read-only web page of the mesh on this machine.
    #[command(after_long_help = help::ui())]
    Ui(remote::Ui),
    /// Make services, volumes and routes what a file says.
    #[command(long_about = help::DEPLOY, after_long_help = help::deploy())]
    Deploy(Deploy),
    /// Return a service to an earlier definition.
    #[command(long_about = help::ROLLBACK, after_long_help = help::rollback())]
    Rollback(services::Rollback),
    /// List the services of a Compose project.
    #[command(long_about = help::PS, after_long_help = help::ps())]
    Ps(projects::Ps),
    /// Print the logs of a Compose project's services.
    #[command(long_about = help::PROJECT_LOGS, after_long_help = help::project_logs())]
    Logs(projects::ProjectLogs),
    /// Remove the services of a Compose project, and keep its volumes.
    #[command(long_about = help::DOWN, after_long_help = help::down())]
    Down(projects::Down),
    /// List services, read their logs, run commands there, stop and start them.
    #[command(subcommand, arg_required_else_help = true)]
    Service(Service),
    /// Make, list, change, clone and remove volumes.
    #[command(subcommand, arg_required_else_help = true)]
    Volume(Volume),
    /// Look into a volume's past, and bring it back: files, folders or all of it.
    #[command(subcommand, arg_required_else_help = true)]
    Snapshot(snapshots::Snapshot),
    /// Make services reachable under names and ports: add, list and remove routes.
    #[command(subcommand, arg_required_else_help = true)]
    Route(routes::Route),
    /// Obtain certificates for routes automatically: enable, disable and show.
    #[command(subcommand, arg_required_else_help = true)]
    Https(https::Https),
    /// Keep passwords and keys that services read: set, list and remove them.
    #[command(subcommand, arg_required_else_help = true)]
    Secret(secrets::Secret),
    /// Move a service with its volume to another node; its requests wait meanwhile.
    #[command(long_about = help::MOVE, after_long_help = help::relocate())]
    Move(Move),
    /// Spread services evenly over the nodes, or set what nodes do under pressure.
    #[command(long_about = help::REBALANCE, after_long_help = help::rebalance())]
    Rebalance(placement::Rebalance),
    /// Show what happened in the mesh, as this node saw it.
    #[command(long_about = help::EVENTS, after_long_help = help::events())]
    Events(Events),
    /// Ask an authority outside the cluster for this node's certificate.
    #[command(subcommand, arg_required_else_help = true)]
    Identity(Identity),
    /// Let new nodes join: make, list and revoke join tokens.
    #[command(subcommand, arg_required_else_help = true)]
    Token(Token),
    /// List, label, drain and remove nodes.
    #[command(subcommand, arg_required_else_help = true)]
    Node(Node),
    /// List and settle what two sides wrote into the placement map.
    #[command(subcommand, arg_required_else_help = true)]
    Conflict(super::commands::conflicts::Conflict),
    /// Decide on what a node brought after a long absence.
    #[command(subcommand, arg_required_else_help = true)]
    Quarantine(super::commands::conflicts::Quarantine),
    /// List and drop edits that wait for a volume's master.
    #[command(subcommand, arg_required_else_help = true)]
    Pending(super::commands::conflicts::Pending),
    /// Repair what a stopped node's disk damaged.
    #[command(subcommand, arg_required_else_help = true)]
    Repair(super::commands::conflicts::Repair),
    /// Choose the cluster that commands use: add, list, use and remove contexts.
    #[command(subcommand, arg_required_else_help = true)]
    Context(remote::ContextCommand),
    /// Check the machines and the cluster, and say how to fix what is wrong.
    #[command(long_about = help::DOCTOR, after_long_help = help::doctor())]
    Doctor(remote::Doctor),
    /// Show the agent's configuration.
    #[command(subcommand, arg_required_else_help = true)]
    Config(remote::Config),
    /// Print a script that completes commands in a shell.
    #[command(after_long_help = help::completion())]
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the manual pages into a directory.
    #[command(hide = true)]
    Man { directory: PathBuf },
    /// Connect the standard input and output to the agent. Remote commands run this.
    #[command(hide = true)]
    DialStdio(remote::DialStdio),
    /// See it work: three agents on this machine, a move and a failover under load.
    #[command(long_about = help::DEMO, after_long_help = help::demo())]
    Demo(Demo),
    /// Show the version of this program and of the agent.
    #[command(after_long_help = help::version())]
    Version,
    /// The demo's service: counts the lines posted to it. Runs inside the mesh.
    #[command(hide = true)]
    Tally,
}

#[derive(Debug, Args)]
pub(super) struct Status {
    /// Exit with 3 if something needs a person.
    #[arg(long)]
    pub(super) check: bool,
    /// Show everything, even if it does not fit the terminal.
    #[arg(short, long)]
    pub(super) all: bool,
    /// Show only problems, regions and counts.
    #[arg(long, conflicts_with = "all")]
    pub(super) summary: bool,
    /// Show only what is on this node.
    #[arg(long, value_name = "NODE")]
    pub(super) node: Option<Name>,
    /// Show only what is in this region.
    #[arg(long, value_name = "REGION")]
    pub(super) region: Option<Name>,
    /// Refresh every two seconds, until Ctrl-C.
    #[arg(short, long, conflicts_with = "check")]
    pub(super) watch: bool,
}

#[derive(Debug, Args)]
pub(super) struct Events {
    /// Go on and print each event as it happens, until Ctrl-C.
    #[arg(short, long)]
    pub(super) follow: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum Volume {
    /// List the volumes with their copies.
    #[command(visible_alias = "list", long_about = help::VOLUME_LS, after_long_help = help::volume_ls())]
    Ls(VolumeLs),
    #[command(flatten)]
    One(snapshots::Volume),
    /// Write a volume's newest snapshot, or a branch, into a new folder.
    #[command(long_about = help::VOLUME_EXPORT, after_long_help = help::volume_export())]
    Export(VolumeExport),
    /// Make a copy of a volume its master, when no election can.
    #[command(long_about = help::VOLUME_PROMOTE, after_long_help = help::volume_promote())]
    Promote(VolumePromote),
}

#[derive(Debug, Args)]
pub(super) struct VolumeLs {
    /// Those in the trash, and until when.
    #[arg(long)]
    pub(super) trash: bool,
}

#[derive(Clone, Debug, Args)]
pub(super) struct VolumePromote {
    /// The volume.
    #[arg(value_name = "VOLUME")]
    pub(super) volume: Name,
    /// The node whose copy is to lead [default: the node that this command asks].
    #[arg(long, value_name = "NODE")]
    pub(super) node: Option<Name>,
    /// Though too few voters answer. Until the former master hears of it there may be two.
    #[arg(long, requires = "gone")]
    pub(super) force: bool,
    /// The former master, by which you say that it is off for good or will not come back by itself.
    #[arg(long, value_name = "NODE", requires = "force")]
    pub(super) gone: Option<Name>,
    /// Do not ask.
    #[arg(long, short)]
    pub(super) yes: bool,
}

#[derive(Debug, Args)]
pub(super) struct VolumeExport {
    /// The volume.
    #[arg(value_name = "VOLUME")]
    pub(super) volume: Name,
    /// The branch; without it, the newest snapshot.
    #[arg(long, value_name = "BRANCH")]
    pub(super) branch: Option<String>,
    /// The folder to make.
    #[arg(long, value_name = "FOLDER")]
    pub(super) to: PathBuf,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("destination").required(true).args(["to", "region"])))]
pub(super) struct Move {
    /// The service.
    #[arg(value_name = "SERVICE")]
    pub(super) service: Name,
    /// The node that it is to go to.
    #[arg(long, value_name = "NODE")]
    pub(super) to: Option<Name>,
    /// The region that it is to go to: the best node there is taken.
    #[arg(long, value_name = "REGION")]
    pub(super) region: Option<Name>,
    /// Only say how long its requests would wait.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Cut requests and transactions that do not finish in time.
    #[arg(long)]
    pub(super) force: bool,
}

#[derive(Debug, Args)]
pub(super) struct Demo {
    /// Exit after the show instead of going on until Ctrl-C; not 0 if something did not hold.
    #[arg(long)]
    pub(super) once: bool,
    /// The folder for everything; has to be empty [default: a temporary one, removed at the end].
    #[arg(long, value_name = "FOLDER")]
    pub(super) dir: Option<PathBuf>,
    /// Seed of all that is random in the demo.
    #[arg(long, value_name = "NUMBER")]
    pub(super) seed: Option<u64>,
}
