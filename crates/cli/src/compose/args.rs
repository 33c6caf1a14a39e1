//! Docker Compose's arguments, as clap reads them. A flag that is not here is refused by name.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args, Parser, Subcommand};
use flocker_manifest::MAX_INSTANCES;

use crate::args::projects::{Cp, Services};
use crate::args::services::{Exec, LogLines, since};

/// Run a Docker Compose command line on the cluster.
#[derive(Parser)]
#[command(name = "flocker compose", bin_name = "flocker compose", no_binary_name = true)]
#[command(args_override_self = true, max_term_width = 100)]
#[command(after_long_help = crate::help::compose())]
pub(super) struct Cli {
    /// A Compose file; `-` is the standard input. Several are merged in order.
    #[arg(short, long)]
    pub(super) file: Vec<PathBuf>,
    /// The project's name.
    #[arg(short, long, value_name = "PROJECT")]
    pub(super) project_name: Option<String>,
    /// The base of relative paths [default: the first file's directory].
    #[arg(long, value_name = "DIR")]
    pub(super) project_directory: Option<String>,
    /// Read variables from this file instead of `.env`. May be repeated.
    #[arg(long, value_name = "FILE")]
    pub(super) env_file: Vec<PathBuf>,
    /// Activate this profile. May be repeated.
    #[arg(long)]
    pub(super) profile: Vec<String>,
    /// How progress is reported.
    #[arg(long, global = true, env = "COMPOSE_PROGRESS", value_parser = progress_modes())]
    pub(super) progress: Option<String>,
    /// Name built images as Compose 1 did, with an underscore.
    #[arg(long)]
    pub(super) compatibility: bool,
    /// Has no effect: the output has no colours.
    #[arg(long, value_parser = ["never", "always", "auto"])]
    ansi: Option<String>,
    #[arg(long, hide = true)]
    no_ansi: bool,
    /// Has no effect: images are pulled and built one at a time.
    #[arg(long, allow_negative_numbers = true)]
    parallel: Option<i32>,
    #[command(subcommand)]
    pub(super) command: Command,
}

/// An empty variable counts as none.
fn progress_modes() -> clap::builder::PossibleValuesParser {
    let modes = ["auto", "tty", "plain", "json", "quiet"].map(clap::builder::PossibleValue::new);
    let empty = clap::builder::PossibleValue::new("").hide(true);
    clap::builder::PossibleValuesParser::new(modes.into_iter().chain([empty]))
}

#[derive(Subcommand)]
pub(super) enum Command {
    /// Deploy and start services.
    Up(Box<Up>),
    /// Deploy services without starting them.
    Create(Create),
    /// Deploy services with these numbers of replicas.
    Scale {
        /// A service and its number.
        #[arg(value_name = "SERVICE=COUNT", value_parser = scale, required = true)]
        counts: Vec<(String, u16)>,
        /// Do not start their dependencies.
        #[arg(long)]
        no_deps: bool,
    },
    /// Build the services' images.
    Build(Build),
    /// Pull the services' images.
    Pull(Pull),
    /// Run a command in a new container of a service.
    Run(Box<super::run::Run>),
    /// Run a command in a running service.
    Exec(Exec),
    /// Copy files between a service and this machine.
    Cp(Cp),
    #[command(flatten)]
    Lifecycle(Lifecycle),
    /// Print the containers' logs.
    Logs(Logs),
    /// List containers.
    Ps(Ps),
    /// List projects.
    Ls(Ls),
    /// List the containers' images.
    Images {
        #[command(flatten)]
        listing: Listing,
        /// The services [default: all].
        services: Vec<String>,
    },
    /// Print the address on which a port is published.
    Port(Port),
    /// List the containers' processes.
    Top(Services),
    /// Show the containers' resource usage.
    Stats {
        #[command(flatten)]
        services: Services,
        /// Print it once, also on a terminal.
        #[arg(long)]
        no_stream: bool,
    },
    /// Validate the files, and print them merged and resolved.
    #[command(alias = "convert")]
    Config(Config),
    /// Print the version of Docker Compose that this follows.
    #[command(long_flag_alias = "version", short_flag_alias = 'v')]
    Version {
        /// Print only the number.
        #[arg(long)]
        short: bool,
        /// The output format.
        #[arg(short, long, default_value = "pretty", value_parser = ["pretty", "json"])]
        format: String,
    },
}

#[derive(Subcommand)]
pub(super) enum Lifecycle {
    /// Start stopped services, with their dependencies.
    Start {
        #[command(flatten)]
        wait: Wait,
        /// The services [default: all].
        services: Vec<String>,
    },
    /// Stop services until they are started again.
    Stop(Stop),
    /// Restart services.
    Restart {
        #[command(flatten)]
        stop: Stop,
        /// Do not restart the services that depend on them with `restart: true`.
        #[arg(long)]
        no_deps: bool,
    },
    /// Stop services without a grace period, or send them a signal.
    Kill {
        /// The signal's name or number.
        #[arg(short, long, default_value = "SIGKILL")]
        signal: String,
        /// Include the services that are not in the files.
        #[arg(long)]
        remove_orphans: bool,
        /// The services [default: all].
        services: Vec<String>,
    },
    /// Remove stopped services.
    Rm(Rm),
    /// Stop and remove services.
    Down(Down),
    /// Wait until services have exited, and return the exit code.
    Wait {
        /// The services.
        #[arg(required = true)]
        services: Vec<String>,
    },
}

#[derive(Default, Args)]
pub(super) struct Create {
    /// Build images although they exist.
    #[arg(long, conflicts_with = "no_build")]
    pub(super) build: bool,
    /// Build no image.
    #[arg(long)]
    pub(super) no_build: bool,
    /// When to pull images.
    #[arg(long, value_parser = ["always", "missing", "never", "policy", "build"])]
    pub(super) pull: Option<String>,
    /// Replace containers although nothing has changed.
    #[arg(long, conflicts_with = "no_recreate")]
    pub(super) force_recreate: bool,
    /// Do not change the services that exist.
    #[arg(long)]
    pub(super) no_recreate: bool,
    /// Remove the services that are not in the files.
    #[arg(long)]
    pub(super) remove_orphans: bool,
    /// Set a service's number of replicas. May be repeated.
    #[arg(long, value_name = "SERVICE=COUNT", value_parser = scale)]
    pub(super) scale: Vec<(String, u16)>,
    /// Have no effect.
    #[arg(short = 'y', long = "yes", visible_aliases = ["quiet-pull", "quiet-build", "no-color"])]
    pub(super) _ignored: bool,
    /// The services [default: all].
    pub(super) services: Vec<String>,
}

#[derive(Default, Args)]
pub(super) struct Up {
    #[command(flatten)]
    pub(super) create: Create,
    /// Return once the containers have started.
    #[arg(short, long)]
    pub(super) detach: bool,
    #[command(flatten)]
    pub(super) wait: Wait,
    /// Do not start the services.
    #[arg(long, conflicts_with = "take_over")]
    pub(super) no_start: bool,
    /// Leave out the services' dependencies.
    #[arg(long)]
    pub(super) no_deps: bool,
    /// Replace the containers of their dependencies too.
    #[arg(long, conflicts_with = "no_recreate")]
    pub(super) always_recreate_deps: bool,
    /// The time for a container to stop before it is killed.
    #[arg(short, long, value_name = "SECONDS")]
    pub(super) timeout: Option<u32>,
    /// Stop the services when a container exits.
    #[arg(long, conflicts_with_all = ["detach", "wait", "abort_on_container_failure"])]
    pub(super) abort_on_container_exit: bool,
    /// Stop the services when a container fails.
    #[arg(long, conflicts_with_all = ["detach", "wait"])]
    pub(super) abort_on_container_failure: bool,
    /// Stop the services when a container exits, and return this service's exit code.
    #[arg(long, value_name = "SERVICE", conflicts_with_all = ["detach", "wait"])]
    pub(super) exit_code_from: Option<String>,
    /// Print the logs of only this service. May be repeated.
    #[arg(long, value_name = "SERVICE", conflicts_with_all = ["detach", "wait"])]
    pub(super) attach: Vec<String>,
    /// Do not print the logs of this service. May be repeated.
    #[arg(long, value_name = "SERVICE")]
    pub(super) no_attach: Vec<String>,
    /// Print the logs of dependencies too.
    #[arg(long, conflicts_with_all = ["detach", "wait", "attach"])]
    pub(super) attach_dependencies: bool,
    /// Do not print the container's name before each line.
    #[arg(long)]
    pub(super) no_log_prefix: bool,
    /// Print the time of each line.
    #[arg(long)]
    pub(super) timestamps: bool,
    #[arg(long = "menu", hide = true, require_equals = true, value_parser = ["false"])]
    pub(super) _menu: Option<String>,
    /// Keep existing data where that is in doubt, as `flocker deploy --adopt` does.
    #[arg(long, conflicts_with = "no_adopt")]
    pub(super) adopt: bool,
    /// Leave such data alone.
    #[arg(long)]
    pub(super) no_adopt: bool,
    /// Replace the application that Docker Compose runs, as `flocker deploy --take-over` does.
    #[arg(long, conflicts_with = "no_take_over")]
    pub(super) take_over: bool,
    /// Leave Docker Compose's data alone, and start with empty volumes.
    #[arg(long)]
    pub(super) no_take_over: bool,
}

#[derive(Default, Args)]
pub(super) struct Wait {
    /// Return once the services are running and healthy.
    #[arg(long)]
    pub(super) wait: bool,
    /// The longest time for that.
    #[arg(long, value_name = "SECONDS")]
    pub(super) wait_timeout: Option<u32>,
}

#[derive(Args)]
pub(super) struct Build {
    /// Set a build variable. May be repeated.
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub(super) build_arg: Vec<String>,
    /// Do not use the build cache.
    #[arg(long)]
    pub(super) no_cache: bool,
    /// Pull newer base images.
    #[arg(long)]
    pub(super) pull: bool,
    /// Do not print the builds' output.
    #[arg(short, long)]
    pub(super) quiet: bool,
    /// Passed to `docker build`.
    #[arg(long)]
    pub(super) builder: Option<String>,
    /// Passed to `docker build`.
    #[arg(short, long)]
    pub(super) memory: Option<String>,
    /// Passed to `docker build`.
    #[arg(long)]
    pub(super) ssh: Option<String>,
    /// Build the images of their dependencies too.
    #[arg(long)]
    pub(super) with_dependencies: bool,
    /// Have no effect, as in Compose.
    #[arg(long, visible_aliases = ["no-rm", "compress", "parallel"])]
    force_rm: bool,
    /// The services [default: all].
    pub(super) services: Vec<String>,
}

#[derive(Args)]
pub(super) struct Pull {
    /// Pull the images of their dependencies too.
    #[arg(long)]
    pub(super) include_deps: bool,
    /// Only warn of an image that cannot be pulled.
    #[arg(long)]
    pub(super) ignore_pull_failures: bool,
    /// Leave out the images that can be built.
    #[arg(long)]
    pub(super) ignore_buildable: bool,
    /// Which images to pull.
    #[arg(long, default_value = "always", value_parser = ["always", "missing"])]
    pub(super) policy: String,
    /// Do not report progress.
    #[arg(short, long)]
    pub(super) quiet: bool,
    #[arg(long, hide = true, alias = "no-parallel")]
    parallel: bool,
    /// The services [default: all].
    pub(super) services: Vec<String>,
}

#[derive(Args)]
pub(super) struct Stop {
    /// The time for a container to stop before it is killed [default: its `stop_grace_period`].
    #[arg(short, long, value_name = "SECONDS")]
    pub(super) timeout: Option<u32>,
    /// The services [default: all].
    pub(super) services: Vec<String>,
}

#[derive(Args)]
pub(super) struct Rm {
    /// Do not prompt for confirmation.
    #[arg(short, long)]
    pub(super) force: bool,
    /// Stop the services first.
    #[arg(short, long)]
    pub(super) stop: bool,
    /// Only warns: anonymous volumes are kept.
    #[arg(short, long)]
    pub(super) volumes: bool,
    /// The services [default: all].
    pub(super) services: Vec<String>,
}

#[derive(Args)]
pub(super) struct Down {
    #[command(flatten)]
    pub(super) stop: Stop,
    /// Also move their volumes to the trash, for a week.
    #[arg(short, long, alias = "volume")]
    pub(super) volumes: bool,
    /// Also remove the services that are not in the files.
    #[arg(long)]
    pub(super) remove_orphans: bool,
    /// Also untag their images on this node; `local` means those of services without `image`.
    #[arg(long, value_parser = ["local", "all"])]
    pub(super) rmi: Option<String>,
}

#[derive(Args)]
pub(super) struct Logs {
    #[command(flatten)]
    pub(super) lines: LogLines,
    /// Show only lines older than this.
    #[arg(long, value_name = "TIME", value_parser = since)]
    pub(super) until: Option<Duration>,
    /// Only the replica with this number.
    #[arg(long, requires = "services")]
    pub(super) index: Option<NonZeroUsize>,
    /// Do not print the container's name before each line.
    #[arg(long)]
    pub(super) no_log_prefix: bool,
    /// Has no effect: the names are never coloured.
    #[arg(long)]
    no_color: bool,
    /// The services [default: all].
    pub(super) services: Vec<String>,
}

#[derive(Args)]
pub(super) struct Listing {
    /// `table`, `json`, or a template such as `{{.Name}}`, which may follow `table`.
    #[arg(long, default_value = "table")]
    pub(super) format: String,
    /// Print only ids.
    #[arg(short, long)]
    pub(super) quiet: bool,
}

#[derive(Args)]
pub(super) struct Ps {
    #[command(flatten)]
    pub(super) listing: Listing,
    /// Include stopped and one-off containers.
    #[arg(short, long)]
    pub(super) all: bool,
    /// Only containers in this state. May be repeated.
    #[arg(long)]
    pub(super) status: Vec<String>,
    /// The same.
    #[arg(long, value_name = "status=STATUS")]
    pub(super) filter: Option<String>,
    /// Print only the services' names.
    #[arg(long)]
    pub(super) services: bool,
    /// Do not shorten ids and commands.
    #[arg(long)]
    pub(super) no_trunc: bool,
    /// Include the services that are not in the files.
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value_t = true, default_missing_value = "true")]
    pub(super) orphans: bool,
    /// The services [default: all].
    pub(super) names: Vec<String>,
}

#[derive(Args)]
pub(super) struct Ls {
    #[command(flatten)]
    pub(super) listing: Listing,
    /// Include stopped projects.
    #[arg(short, long)]
    pub(super) all: bool,
    /// Only projects whose names contain this.
    #[arg(long, value_name = "name=TEXT")]
    pub(super) filter: Option<String>,
}

#[derive(Args)]
pub(super) struct Port {
    /// The service.
    pub(super) service: String,
    /// The container's port.
    pub(super) port: u16,
    /// Its protocol.
    #[arg(long, default_value = "tcp")]
    pub(super) protocol: String,
    /// Has no effect: replicas share their published ports.
    #[arg(long)]
    index: Option<NonZeroUsize>,
}

#[derive(Args)]
pub(super) struct Config {
    /// The output format.
    #[arg(long, default_value = "yaml", value_parser = ["yaml", "json"])]
    pub(super) format: String,
    /// Write to this file.
    #[arg(short, long, value_name = "FILE")]
    pub(super) output: Option<PathBuf>,
    /// Only validate.
    #[arg(short, long)]
    pub(super) quiet: bool,
    /// List the services.
    #[arg(long)]
    pub(super) services: bool,
    /// List the volumes.
    #[arg(long)]
    pub(super) volumes: bool,
    /// List the networks.
    #[arg(long)]
    pub(super) networks: bool,
    /// List the profiles.
    #[arg(long)]
    pub(super) profiles: bool,
    /// List the images.
    #[arg(long)]
    pub(super) images: bool,
    /// List the variables that interpolation can use.
    #[arg(long)]
    pub(super) environment: bool,
    /// Do not read the services' `env_file`s, and do not validate.
    #[arg(long)]
    pub(super) no_env_resolution: bool,
    /// Do not validate.
    #[arg(long)]
    pub(super) no_consistency: bool,
    /// The services [default: all].
    pub(super) names: Vec<String>,
}

fn scale(text: &str) -> Result<(String, u16), String> {
    let (service, count) = text.split_once('=').ok_or("expected SERVICE=COUNT")?;
    let count = count.parse().ok().filter(|count| *count <= MAX_INSTANCES);
    Ok((service.to_owned(), count.ok_or(format!("expected a count from 0 to {MAX_INSTANCES}"))?))
}
