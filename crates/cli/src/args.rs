//! The arguments, as clap reads them. What they mean is in [`crate::commands`] and [`crate::commands::up`].

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Parser, Subcommand, ValueEnum};
use flocker_base::Name;
use flocker_protocol::style::ColourChoice;

pub(crate) mod access;
pub(crate) mod addresses;
pub(crate) mod backups;
pub(crate) mod dns;
pub(crate) mod https;
mod identity;
pub(crate) mod maintenance;
pub(crate) mod network;
mod nodes;
pub(crate) mod notify;
pub(crate) mod placement;
pub(crate) mod projects;
pub(crate) mod remote;
pub(crate) mod routes;
pub(crate) mod secrets;
pub(crate) mod services;
pub(crate) mod snapshots;
pub(crate) mod transfers;
mod up;

use crate::help;
use crate::names::Spelled;
pub(crate) use identity::{Identity, IdentityCsr};
pub(crate) use nodes::{Node, NodeLabel, NodeRm, Recover, Token, TokenCreate, TokenRevoke};
pub(crate) use services::{Deploy, Service};
pub(crate) use up::{Http, LogFormat, Up};

/// Runs Docker Compose applications, with their volumes, on a cluster of identical servers.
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
pub(crate) struct Cli {
    #[command(flatten)]
    pub(super) global: Global,
    #[command(subcommand)]
    pub(super) command: Command,
}

/// What every command takes.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// Path of the agent's Unix socket.
    #[arg(
        long,
        global = true,
        env = "FLOCKER_SOCKET",
        hide_env_values = true,
        value_name = "PATH"
    )]
    pub(super) socket: Option<PathBuf>,
    /// Use the agent on another machine, as `ssh://[USER@]HOST[:PORT]` or `https://HOST[:PORT]`.
    #[arg(short = 'H', long, global = true, value_name = "HOST")]
    pub(super) host: Option<String>,
    /// Use this context's cluster instead of the current one.
    #[arg(long, global = true, value_name = "NAME")]
    pub(super) context: Option<String>,
    /// The Compose project [default: that of the file in this directory].
    #[arg(short, long, global = true, value_name = "PROJECT")]
    pub(super) project_name: Option<String>,
    /// Output format: table, wide (adds ids and addresses) or json.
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
    /// Same as `--output json`.
    #[arg(long, global = true)]
    pub(super) json: bool,
    /// Print only names, without progress output.
    #[arg(short, long, global = true)]
    pub(super) quiet: bool,
    /// How long to wait for the agent, such as `30s`. Changes continue after the timeout.
    #[arg(long, global = true, value_parser = humantime::parse_duration, value_name = "TIME")]
    pub(super) timeout: Option<Duration>,
    /// When to use colour: auto, always or never.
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
pub(crate) enum Format {
    /// Human-readable tables.
    #[default]
    Table,
    /// Tables with ids and addresses.
    Wide,
    /// One JSON document that includes its schema name.
    Json,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run this machine's agent: create, join or rejoin a cluster.
    #[command(long_about = help::UP, after_long_help = help::up())]
    Up(Box<Up>),
    /// Show problems, and the state and URL of each service.
    #[command(long_about = help::STATUS, after_long_help = help::status())]
    Status(Status),
    /// Serve a live web page of the cluster on this machine.
    #[command(after_long_help = help::ui())]
    Ui(remote::Ui),
    /// Create or update services, volumes and routes from a Compose file.
    #[command(long_about = help::DEPLOY, after_long_help = help::deploy())]
    Deploy(Deploy),
    /// Take Docker Compose's command line, for existing scripts.
    #[command(name = "compose", after_long_help = help::compose())]
    DockerCompose,
    /// Roll a service or a whole project back to an earlier definition.
    #[command(long_about = help::ROLLBACK, after_long_help = help::rollback())]
    Rollback(services::Rollback),
    /// List a project's releases and restore points.
    #[command(after_long_help = help::history())]
    History,
    #[command(flatten)]
    Compose(projects::Compose),
    /// Inspect, scale, replace or remove a single service.
    #[command(subcommand, arg_required_else_help = true)]
    Service(Service),
    /// Create, list, change, clone and remove volumes.
    #[command(subcommand, arg_required_else_help = true)]
    Volume(Volume),
    /// Browse snapshots and restore files, directories or whole volumes.
    #[command(subcommand, arg_required_else_help = true)]
    Snapshot(snapshots::Snapshot),
    /// Make, check and restore encrypted off-site backups.
    #[command(subcommand, arg_required_else_help = true)]
    Backup(backups::Backup),
    /// Add, list and remove routes to services.
    #[command(subcommand, arg_required_else_help = true)]
    Route(routes::Route),
    /// Show a maintenance page on a project's routes.
    #[command(subcommand, arg_required_else_help = true)]
    Maintenance(maintenance::Maintenance),
    /// Manage automatic HTTPS certificates for routes.
    #[command(subcommand, arg_required_else_help = true)]
    Https(https::Https),
    /// Keep a name's DNS records at the nodes that can serve.
    #[command(subcommand, arg_required_else_help = true)]
    Dns(dns::Dns),
    /// Manage floating addresses, which survive a node.
    #[command(subcommand, arg_required_else_help = true)]
    Address(addresses::Address),
    /// Send problems to Slack, ntfy or a webhook.
    #[command(subcommand, arg_required_else_help = true)]
    Notify(notify::Notify),
    /// Show and configure the network between containers.
    #[command(subcommand, arg_required_else_help = true)]
    Network(network::Network),
    /// Set, list and remove secrets, such as passwords and keys.
    #[command(subcommand, arg_required_else_help = true)]
    Secret(secrets::Secret),
    /// Move a service and its volume to another node without failing requests.
    #[command(long_about = help::MOVE, after_long_help = help::relocate())]
    Move(Move),
    /// Spread services evenly across nodes, or set how nodes react to pressure.
    #[command(long_about = help::REBALANCE, after_long_help = help::rebalance())]
    Rebalance(placement::Rebalance),
    /// Recover all volumes and services after the permanent loss of most nodes.
    #[command(long_about = help::RECOVER, after_long_help = help::recover())]
    Recover(Recover),
    /// Show the events that this node has seen.
    #[command(long_about = help::EVENTS, after_long_help = help::events())]
    Events(Events),
    /// Request this node's certificate from an external certificate authority.
    #[command(subcommand, arg_required_else_help = true)]
    Identity(Identity),
    /// Create, list and revoke join tokens.
    #[command(subcommand, arg_required_else_help = true)]
    Token(Token),
    /// Let pipelines and colleagues reach the cluster over HTTPS.
    #[command(subcommand, arg_required_else_help = true)]
    Api(access::Api),
    /// Create, list and revoke tokens for the HTTPS API.
    #[command(subcommand, arg_required_else_help = true)]
    ApiToken(access::ApiToken),
    /// Show who has changed what in the cluster.
    #[command(long_about = help::access::AUDIT, after_long_help = help::access::audit())]
    Audit(access::Audit),
    /// Add, list, label, drain and remove nodes.
    #[command(subcommand, arg_required_else_help = true)]
    Node(Node),
    /// List and resolve conflicts in the placement map.
    #[command(subcommand, arg_required_else_help = true)]
    Conflict(crate::commands::conflicts::Conflict),
    /// Admit or drop records from a node that was offline for a long time.
    #[command(subcommand, arg_required_else_help = true)]
    Quarantine(crate::commands::conflicts::Quarantine),
    /// List and drop edits queued for a volume's master.
    #[command(subcommand, arg_required_else_help = true)]
    Pending(crate::commands::conflicts::Pending),
    /// Repair a node's damaged state, or replace its lost pool.
    #[command(subcommand, arg_required_else_help = true)]
    Repair(crate::commands::conflicts::Repair),
    /// Manage contexts, which select the cluster that commands use.
    #[command(subcommand, arg_required_else_help = true)]
    Context(remote::ContextCommand),
    /// Check the machines and the cluster, and suggest fixes.
    #[command(long_about = help::DOCTOR, after_long_help = help::doctor())]
    Doctor(remote::Doctor),
    /// Upgrade the cluster to this release, one node at a time.
    #[command(long_about = help::UPGRADE, after_long_help = help::upgrade())]
    Upgrade(remote::Upgrade),
    /// Show the agent's configuration.
    #[command(subcommand, arg_required_else_help = true)]
    Config(remote::Config),
    /// Print a shell completion script.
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
    /// Say what this release does differently with a copy of a map. Upgrades run this.
    #[command(hide = true)]
    UpgradeEffects { map: PathBuf },
    /// Run a demo on this machine: three agents, a move and a failover under load.
    #[command(long_about = help::DEMO, after_long_help = help::demo())]
    Demo(Demo),
    /// Show the version of this program and of the agent.
    #[command(after_long_help = help::version())]
    Version,
    /// The demo's service: counts the lines posted to it. Runs inside the cluster.
    #[command(hide = true)]
    Tally,
}

impl Command {
    /// Whether it was given `--show-values`.
    pub(super) const fn shows_values(&self) -> bool {
        match self {
            Self::Deploy(deploy) => deploy.show_values,
            Self::Rollback(rollback) => rollback.show_values,
            Self::Service(Service::Show(show)) => show.show_values,
            Self::Volume(Volume::One(snapshots::Volume::Show(show))) => show.show_values,
            Self::Ui(ui) => ui.show_values,
            _ => false,
        }
    }

    /// Whether `-p` has a meaning for it.
    pub(super) const fn takes_project(&self) -> bool {
        match self {
            Self::Deploy(_) | Self::Rollback(_) | Self::History | Self::Compose(_) => true,
            Self::Service(_) | Self::Secret(_) | Self::Move(_) | Self::Snapshot(_) => true,
            Self::Volume(volume) => !matches!(volume, Volume::One(snapshots::Volume::Create(_))),
            Self::Audit(_) | Self::Route(_) | Self::Https(https::Https::Enable(_)) => true,
            Self::Maintenance(command) => !matches!(command, maintenance::Maintenance::Ls),
            Self::Backup(backup) => !matches!(
                backup,
                backups::Backup::Enable(_)
                    | backups::Backup::Disable
                    | backups::Backup::Restore(backups::Restore { all: true, .. })
            ),
            _ => false,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Exit with 3 if a problem needs attention.
    #[arg(long)]
    pub(super) check: bool,
    /// Also show nodes, volumes, replicas and routes.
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
pub(crate) struct Events {
    /// Print new events as they happen, until Ctrl-C.
    #[arg(short, long)]
    pub(super) follow: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Volume {
    /// List volumes and their replicas.
    #[command(visible_alias = "list", long_about = help::VOLUME_LS, after_long_help = help::volume_ls())]
    Ls(VolumeLs),
    #[command(flatten)]
    One(snapshots::Volume),
    /// Replace a volume's files with a directory, a tar archive or a Docker volume.
    #[command(long_about = help::VOLUME_IMPORT, after_long_help = help::volume_import())]
    Import(transfers::VolumeImport),
    /// Export a volume to a new directory, a tar archive or a Docker volume.
    #[command(long_about = help::VOLUME_EXPORT, after_long_help = help::volume_export())]
    Export(transfers::VolumeExport),
    /// Promote a replica to master when automatic failover is not possible.
    #[command(long_about = help::VOLUME_PROMOTE, after_long_help = help::volume_promote())]
    Promote(VolumePromote),
}

#[derive(Debug, Args)]
pub(crate) struct VolumeLs {
    /// List the volumes in the trash and when they will be deleted.
    #[arg(long)]
    pub(super) trash: bool,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct VolumePromote {
    /// The volume.
    #[arg(value_name = "VOLUME", value_parser = Spelled::volume)]
    pub(super) volume: Spelled,
    /// The node whose replica becomes master [default: the node that receives this command].
    #[arg(long, value_name = "NODE")]
    pub(super) node: Option<Name>,
    /// Promote without a quorum. There may be two masters until the former one learns of it.
    #[arg(long, requires = "gone")]
    pub(super) force: bool,
    /// The former master. Confirms that it is down and will not restart automatically.
    #[arg(long, value_name = "NODE", requires = "force")]
    pub(super) gone: Option<Name>,
    /// Start the services even if the node has no files in a host path that they write to.
    #[arg(long)]
    pub(super) allow_empty: bool,
    /// Do not prompt for confirmation.
    #[arg(long, short)]
    pub(super) yes: bool,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("destination").required(true).args(["to", "region"])))]
pub(crate) struct Move {
    /// The service.
    #[arg(value_name = "SERVICE", value_parser = Spelled::service)]
    pub(super) service: Spelled,
    /// The destination node.
    #[arg(long, value_name = "NODE")]
    pub(super) to: Option<Name>,
    /// The destination region; its best node is chosen.
    #[arg(long, value_name = "REGION")]
    pub(super) region: Option<Name>,
    /// Only estimate the pause, and show what would happen to containers and open connections.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Abort requests and transactions that do not finish in time, and let two members of a database share a node.
    #[arg(long)]
    pub(super) force: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Exit after the demo instead of waiting for Ctrl-C; the exit code is non-zero if a check
    /// failed.
    #[arg(long)]
    pub(super) once: bool,
    /// An empty working directory [default: a temporary one, removed at the end].
    #[arg(long, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,
    /// The random seed.
    #[arg(long, value_name = "NUMBER")]
    pub(super) seed: Option<u64>,
}
