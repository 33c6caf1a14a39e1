//! The arguments of Compose's commands.

use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use super::services::{Exec, LogLines, ProcessOptions};
use crate::help;
use crate::names::Spelled;

#[derive(Debug, Subcommand)]
pub(crate) enum Compose {
    /// List the Compose projects.
    #[command(after_long_help = help::project_ls())]
    Ls {
        /// Has no effect: stopped projects are listed too.
        #[arg(short, long)]
        all: bool,
    },
    /// List the services of a Compose project.
    #[command(long_about = help::PS, after_long_help = help::ps())]
    Ps(Ps),
    /// Print the logs of a Compose project's services.
    #[command(long_about = help::PROJECT_LOGS, after_long_help = help::project_logs())]
    Logs(ProjectLogs),
    /// Run a command in a running service.
    #[command(long_about = help::SERVICE_EXEC, after_long_help = help::exec())]
    Exec(Exec),
    /// Run a command in a new container of a service.
    #[command(long_about = help::RUN, after_long_help = help::run())]
    Run(Run),
    /// Copy files between a service and this machine.
    #[command(long_about = help::CP, after_long_help = help::cp())]
    Cp(Cp),
    /// Exchange files between writable relative paths and their volumes.
    #[command(long_about = help::SYNC, after_long_help = help::sync())]
    Sync(SyncFiles),
    /// Start a project's stopped services, with their dependencies.
    #[command(after_long_help = help::of_services("start"))]
    Start(Services),
    /// Stop a project's services until they are started again.
    #[command(after_long_help = help::of_services("stop"))]
    Stop(Services),
    /// Restart a project's services, one at a time.
    #[command(after_long_help = help::of_services("restart"))]
    Restart {
        #[command(flatten)]
        services: Services,
        /// List the containers that would stop or start, and change nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// Pull a project's images, for its next deployment.
    #[command(after_long_help = help::of_services("pull"))]
    Pull(Pull),
    /// List the processes of a project's services.
    #[command(after_long_help = help::of_services("top"))]
    Top(Services),
    /// Show the resource usage of a project's services.
    #[command(after_long_help = help::of_services("stats"))]
    Stats {
        #[command(flatten)]
        services: Services,
        /// Print it once, also on a terminal.
        #[arg(long)]
        no_stream: bool,
    },
    /// Show a project's scheduled jobs and their last results.
    #[command(after_long_help = help::of_services("jobs"))]
    Jobs(Services),
    /// Show or lift the restrictions of a project's isolated copy.
    #[command(long_about = help::ISOLATION, after_long_help = help::isolation())]
    Isolation(Isolation),
    /// Remove the services of a Compose project, and keep its volumes.
    #[command(long_about = help::DOWN, after_long_help = help::down())]
    Down(Down),
    /// Print the names that may follow these words. The completion scripts run this.
    #[command(hide = true)]
    CompleteNames {
        #[arg(last = true)]
        words: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Services {
    /// Services, by their names in the Compose file [default: all].
    #[arg(value_name = "SERVICE", value_parser = Spelled::service)]
    pub(crate) names: Vec<Spelled>,
}

#[derive(Debug, Args)]
pub(crate) struct Ps {
    #[command(flatten)]
    pub(crate) selected: Services,
    /// Has no effect: stopped services are listed too.
    #[arg(short, long)]
    all: bool,
    /// Print only the names, as -q does.
    #[arg(long)]
    pub(crate) services: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Files {
    /// A Compose file. Several are merged in order.
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    pub(crate) files: Vec<PathBuf>,
    /// Read the Compose file's variables from this file instead of `.env`. May be repeated.
    #[arg(long = "env-file", value_name = "FILE")]
    pub(crate) env_files: Vec<PathBuf>,
    /// Activate this profile. May be repeated.
    #[arg(long = "profile", value_name = "PROFILE")]
    pub(crate) profiles: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Run {
    /// Has no effect: the container is always removed.
    #[arg(long)]
    rm: bool,
    #[command(flatten)]
    pub(crate) process: ProcessOptions,
    /// Replace the entrypoint; an empty one removes it.
    #[arg(long, value_name = "COMMAND")]
    pub(crate) entrypoint: Option<String>,
    /// Do not start its dependencies.
    #[arg(long)]
    pub(crate) no_deps: bool,
    #[command(flatten)]
    pub(crate) source: Files,
    /// The service, and then a command in place of its own. Options after the service belong to the command.
    #[arg(value_names = ["SERVICE", "COMMAND"], num_args = 1.., required = true, trailing_var_arg = true)]
    pub(crate) words: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Cp {
    /// The source; `-` reads a tar archive from the standard input.
    #[arg(value_name = "SERVICE:PATH|PATH")]
    pub(crate) source: String,
    /// The destination; `-` writes a tar archive to the standard output.
    #[arg(value_name = "PATH|SERVICE:PATH")]
    pub(crate) destination: String,
    /// Keep the files' owners.
    #[arg(short, long)]
    pub(crate) archive: bool,
    /// Follow the source if it is a symbolic link.
    #[arg(short = 'L', long)]
    pub(crate) follow_link: bool,
    /// Which instance, counted from 1 in the order of `flocker ps` [default: from the first, to all].
    #[arg(long, value_name = "NUMBER")]
    pub(crate) index: Option<NonZeroUsize>,
}

#[derive(Debug, Args)]
pub(crate) struct SyncFiles {
    /// Writable relative paths of the Compose file, or paths within them [default: all].
    #[arg(value_name = "PATH")]
    pub(crate) paths: Vec<PathBuf>,
    /// Show what would be done, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Delete the unchanged local files that have left the volume since they were exchanged.
    #[arg(long)]
    pub(crate) delete: bool,
    #[command(flatten)]
    pub(crate) source: Files,
}

#[derive(Debug, Args)]
pub(crate) struct Pull {
    #[command(flatten)]
    pub(crate) services: Services,
    /// Also pull the images of their dependencies.
    #[arg(long)]
    pub(crate) include_deps: bool,
    /// Only warn of an image that cannot be pulled.
    #[arg(long)]
    pub(crate) ignore_pull_failures: bool,
    /// Has no effect: images that are built are never pulled.
    #[arg(long)]
    ignore_buildable: bool,
    #[command(flatten)]
    pub(crate) source: Files,
}

#[derive(Debug, Args)]
pub(crate) struct Down {
    /// Also move the project's volumes to the trash, for a week. Bind mounts keep their data.
    #[arg(short, long)]
    pub(crate) volumes: bool,
    /// Remove everything of the project that -p names, if it exists: also bind mounts' data, secrets,
    /// releases and restore points. Its volumes go to the trash, for a week.
    #[arg(long)]
    pub(crate) purge: bool,
    /// Do not prompt for confirmation before removing volumes.
    #[arg(short, long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ProjectLogs {
    /// Services, by their names in the Compose file [default: all].
    #[arg(value_name = "SERVICE", value_parser = Spelled::service)]
    pub(crate) services: Vec<Spelled>,
    #[command(flatten)]
    pub(crate) lines: LogLines,
    /// Do not print the service's name before each line.
    #[arg(long)]
    pub(crate) no_log_prefix: bool,
    /// Has no effect: the names are never coloured.
    #[arg(long)]
    no_color: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Isolation {
    /// Lift this restriction: network or schedules. May be repeated.
    #[arg(
        long,
        value_enum,
        value_name = "RESTRICTION",
        value_delimiter = ',',
        hide_possible_values = true
    )]
    pub(crate) lift: Vec<Restriction>,
    /// Every isolated copy in the cluster, instead of one project.
    #[arg(long)]
    pub(crate) all: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Restriction {
    Network,
    Schedules,
}
