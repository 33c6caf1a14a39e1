//! The commands that ask the agent. Each is one call of the client and one rendering.

use std::future::Future;
use std::io::{self, BufRead, IsTerminal};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_api::client::Client;
use flocker_api::{
    ApiError, ErrorCode, Progress, PromoteRequest, Schema, ServiceList, TrashList, Version,
};
use flocker_base::Name;
use flocker_base::sync::locked;
use flocker_protocol::style::Style;
use serde::{Deserialize, Serialize};

pub(crate) mod addresses;
pub(crate) mod api;
pub(crate) mod api_tokens;
pub(crate) mod audit;
pub(crate) mod backups;
pub(crate) mod config;
pub(crate) mod conflicts;
pub(crate) mod contexts;
pub(crate) mod deploy;
pub(crate) mod dial_stdio;
pub(crate) mod dns;
pub(crate) mod doctor;
pub(crate) mod events;
pub(crate) mod https;
pub(crate) mod identity;
mod isolation;
mod join;
pub(crate) mod maintenance;
pub(crate) mod manuals;
pub(crate) mod moves;
pub(crate) mod network;
mod node_add;
pub(crate) mod nodes;
pub(crate) mod notify;
pub(crate) mod placement;
pub(crate) mod projects;
pub(crate) mod recover;
mod replace;
mod restore_points;
pub(crate) mod rollback;
pub(crate) mod routes;
mod scope;
pub(crate) mod secrets;
pub(crate) mod services;
pub(crate) mod snapshots;
pub(crate) mod status;
pub(crate) mod transfers;
pub(crate) mod ui;
pub(crate) mod up;
pub(crate) mod upgrade;
mod volume_show;

use crate::args::{self, Format, Global};
use crate::defaults;
use crate::names::Kind;
use crate::output::{self, Ended};
use crate::progress::{Bar, Printed};
use crate::remote::Remote;
use crate::remote::contexts::Contexts;
use crate::remote::target::{self, Choice, Target};
use scope::Use;

/// Time for commands that only read.
pub(crate) const READING: Duration = Duration::from_secs(10);
/// Time for commands that change something.
pub(crate) const CHANGING: Duration = Duration::from_secs(60);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// What the global options say, made ready for the commands.
pub(crate) struct Context {
    global: Global,
    style: Style,
    /// Which agent the flags choose.
    flags: Choice,
    /// The agent on another machine, once it is connected.
    remote: Mutex<Option<Arc<Remote>>>,
    /// The project that the command changes, once that is known.
    project: Mutex<Option<Name>>,
    /// Whether instances are counted by their containers' numbers, as in Compose.
    numbers_replicas: bool,
    /// Whether the output may have private values.
    shows_values: bool,
}

impl Context {
    /// `socket_flag`: the socket was given as a flag, not in the environment.
    pub(super) fn new(global: Global, socket_flag: bool) -> Self {
        let wide = global.format() == Format::Wide;
        let style = Style::for_stdout(global.color, global.ascii, wide);
        let (host, context) = (global.host.clone(), global.context.clone());
        let flags = Choice { host, context, socket: socket_flag };
        Self {
            global,
            style,
            flags,
            remote: Mutex::default(),
            project: Mutex::default(),
            numbers_replicas: false,
            shows_values: false,
        }
    }

    pub(super) fn showing_values(self, shows_values: bool) -> Self {
        Self { shows_values, ..self }
    }

    /// The same connection, for this project and with plain text as its output.
    pub(super) fn for_compose(&self, project_name: Option<String>, quiet: bool) -> Self {
        let global = Global {
            project_name,
            quiet,
            json: false,
            output: Format::Table,
            ..self.global.clone()
        };
        Self {
            remote: Mutex::new(self.remote()),
            numbers_replicas: true,
            ..Self::new(global, self.flags.socket)
        }
    }

    /// The agent that the user means.
    pub(super) fn target(&self) -> Result<Target, ApiError> {
        target::choose(&self.flags, &Choice::of_environment(), Contexts::load)
    }

    /// Refuses a flag that names another machine, for a command that acts on this one.
    pub(super) fn require_local(&self) -> Result<(), ApiError> {
        if self.flags.is_remote() {
            let text = "this command acts only on the local machine";
            return Err(ApiError::new(ErrorCode::Usage, text)
                .hint("run it on the target machine, without --host or --context"));
        }
        Ok(())
    }

    /// Refuses `-p`, for a command that it would not restrict.
    pub(super) fn require_no_project(&self) -> Result<(), ApiError> {
        if self.global.project_name.is_some() {
            let text = "this command is not about one project";
            return Err(ApiError::new(ErrorCode::Usage, text).hint("omit -p"));
        }
        Ok(())
    }

    /// Connects to a node, if the user means another machine. Clients use that node from then on.
    pub(super) async fn connect(&self) -> Result<(), ApiError> {
        let nodes = match (self.remote(), self.target()?) {
            // A long-running command stays with its cluster when the current context changes.
            (Some(former), _) => former.nodes.clone(),
            (None, Target::Remote(nodes)) => nodes,
            (None, Target::Default) => return crate::local::require_linux(),
            (None, Target::Local) => return Ok(()),
        };
        let remote = Box::pin(nodes.connect()).await?;
        let used = remote.host();
        if let Some(first) = nodes.hosts.first().filter(|first| *first != used)
            && !self.json()
            && !self.quiet()
        {
            output::note(&format!("note: {first} is not available; using {used}"));
        }
        *locked(&self.remote) = Some(Arc::new(remote));
        Ok(())
    }

    pub(super) fn remote(&self) -> Option<Arc<Remote>> {
        locked(&self.remote).clone()
    }

    /// Whether the agent is reached with a token, and so without its machine's Docker.
    pub(super) fn uses_https(&self) -> bool {
        self.remote().is_some_and(|remote| remote.ssh().is_err())
    }

    /// After `error` from the node `used`: connects again if that node is lost and there are others. Otherwise it
    /// returns the error.
    pub(super) async fn fail_over(
        &self,
        used: Option<Arc<Remote>>,
        error: ApiError,
    ) -> Result<(), ApiError> {
        let Some(used) =
            used.filter(|used| used.nodes.hosts.len() > 1 && error.code == ErrorCode::NoAgent)
        else {
            return Err(error);
        };
        tokio::time::sleep(RECONNECT_DELAY).await;
        // Another part of this command may have done it meanwhile.
        if self.remote().is_some_and(|now| Arc::ptr_eq(&now, &used)) {
            self.connect().await?;
        }
        Ok(())
    }

    /// What a question begins with, so that it names its project, and the cluster of a remote command.
    pub(super) fn question_prefix(&self) -> String {
        match (self.remote().map(|remote| remote.describe()), &*locked(&self.project)) {
            (Some(cluster), Some(project)) => {
                format!("On cluster {cluster}, in project {project}: ")
            }
            (Some(cluster), None) => format!("On cluster {cluster}: "),
            (None, Some(project)) => format!("In project {project}: "),
            (None, None) => String::new(),
        }
    }

    pub(super) const fn style(&self) -> Style {
        self.style
    }

    pub(super) fn json(&self) -> bool {
        self.global.format() == Format::Json
    }

    pub(super) const fn quiet(&self) -> bool {
        self.global.quiet
    }

    /// It must be dropped before a result is printed.
    pub(super) fn bar(&self) -> Bar {
        Bar::new(!self.json() && !self.quiet())
    }

    /// Prints each step of an operation, and keeps the latest in a bar.
    pub(super) fn steps(&self) -> impl Fn(&Progress) {
        let (bar, printed) = (self.bar(), Printed::default());
        move |step| {
            if !self.json() && !self.quiet() {
                if printed.is_news(step) {
                    output::note(&crate::render::step(step, &self.style));
                }
                bar.show(&format!("{}: {}", step.step, step.text));
            }
        }
    }

    pub(super) fn socket(&self) -> std::path::PathBuf {
        self.global.socket.clone().unwrap_or_else(defaults::socket)
    }

    /// How long the user wants to wait, if that was said.
    pub(super) const fn timeout(&self) -> Option<Duration> {
        self.global.timeout
    }

    pub(super) fn client(&self, usual: Duration) -> Client {
        self.client_with(self.global.timeout.unwrap_or(usual))
    }

    /// A client with this deadline, whatever `--timeout` says.
    pub(super) fn client_with(&self, deadline: Duration) -> Client {
        let client = match self.remote() {
            Some(remote) => remote.client(deadline),
            None => Client::new(self.socket(), deadline).on_behalf_of(&defaults::caller()),
        };
        client.showing_values(self.shows_values)
    }
}

/// Gives way to Ctrl-C. `after` says what the agent does all the same.
pub(crate) async fn unless_interrupted<T>(
    work: impl Future<Output = Result<T, ApiError>>,
    after: &str,
) -> Result<T, ApiError> {
    tokio::select! {
        // Ctrl-C ends `ssh` too, which must not be reported as a lost connection.
        biased;
        _ = tokio::signal::ctrl_c() => {
            Err(ApiError::new(ErrorCode::Interrupted, "interrupted").hint(after))
        }
        ended = work => ended,
    }
}

pub(crate) const NOTHING_CHANGED: &str = "nothing was changed";
pub(crate) const MAY_GO_ON: &str = "the operation may still be running: see 'flocker status'";

pub(crate) async fn service(context: &Context, args: &args::Service) -> Result<(), Ended> {
    match args {
        args::Service::Ls => {
            let client = context.client(READING);
            let mut list = unless_interrupted(client.services(), NOTHING_CHANGED).await?;
            context.retain_own(&mut list.services, Kind::Service, |own| own.name.as_str()).await?;
            list_services(context, list)
        }
        args::Service::Show(show) => services::show(context, &show.one).await,
        args::Service::Logs(args) => services::logs(context, args).await,
        args::Service::Exec(args) => services::exec(context, args).await,
        args::Service::Stats(args) => services::stats(context, args).await,
        args::Service::Restart { one, dry_run } => services::restart(context, one, *dry_run).await,
        args::Service::Replace(args) => replace::run(context, args).await,
        args::Service::Stop(one) => services::stop(context, one).await,
        args::Service::Start(one) => services::start(context, one).await,
        args::Service::Scale(args) => services::scale(context, args).await,
        args::Service::Rm(args) => remove_service(context, args).await,
    }
}

fn list_services(context: &Context, list: ServiceList) -> Result<(), Ended> {
    if context.json() {
        output::document(list)
    } else if context.quiet() {
        output::result(&names(list.services.iter().map(|service| &service.name)))
    } else {
        output::result(&crate::render::services(&list.services, &context.style))
    }
}

async fn remove_service(context: &Context, args: &args::services::ServiceRm) -> Result<(), Ended> {
    require_terminal(!args.yes)?;
    let service: Name = context.name_of(&args.service, Use::Destroy).await?;
    if !args.yes {
        confirm(context, &format!("Stop and remove service {service}? Its volume is kept."))?;
    }
    let client = context.client(CHANGING);
    let removed = unless_interrupted(client.remove_service(&service), MAY_GO_ON).await?;
    if context.json() {
        output::document(removed)
    } else if context.quiet() {
        Ok(())
    } else {
        output::result(&crate::render::removed(&removed))
    }
}

/// Refuses a command that has to be confirmed if nobody can be asked.
pub(super) fn require_terminal(must_ask: bool) -> Result<(), ApiError> {
    if must_ask && !io::stdin().is_terminal() {
        let text = "confirmation is required, but there is no terminal";
        return Err(ApiError::new(ErrorCode::Usage, text).hint("add --yes"));
    }
    Ok(())
}

/// Asks a person; without one, refuses.
pub(super) fn confirm(context: &Context, question: &str) -> Result<(), ApiError> {
    require_terminal(true)?;
    output::note(&format!("{}{question} [y/N]", context.question_prefix()));
    let mut answer = String::new();
    let read = io::stdin().lock().read_line(&mut answer);
    if read.is_ok() && matches!(answer.trim(), "y" | "Y" | "yes") {
        Ok(())
    } else {
        Err(ApiError::new(ErrorCode::Interrupted, "not confirmed").hint(NOTHING_CHANGED))
    }
}

pub(crate) async fn volume(context: &Context, args: args::Volume) -> Result<(), Ended> {
    match args {
        args::Volume::Import(args) => return transfers::import(context, &args).await,
        args::Volume::Export(args) => return transfers::export(context, &args).await,
        args::Volume::Promote(args) => return promote(context, &args).await,
        args::Volume::One(command) => return snapshots::volume(context, command).await,
        args::Volume::Ls(args::VolumeLs { trash: true }) => return trash(context).await,
        args::Volume::Ls(_) => {}
    }
    let client = context.client(READING);
    if !context.json() && !context.quiet() {
        let mut report = unless_interrupted(client.status_report(), NOTHING_CHANGED).await?;
        let mut volumes = std::mem::take(&mut report.status.volumes);
        context.retain_own(&mut volumes, Kind::Volume, |own| own.name.as_str()).await?;
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        let table =
            crate::render::volumes_with(&volumes, |own| report.is_redundant(own), &context.style);
        return output::result(&table);
    }
    let mut list = unless_interrupted(client.volumes(), NOTHING_CHANGED).await?;
    context.retain_own(&mut list.volumes, Kind::Volume, |own| own.name.as_str()).await?;
    if context.json() {
        output::document(list)
    } else {
        output::result(&names(list.volumes.iter().map(|volume| &volume.name)))
    }
}

async fn trash(context: &Context) -> Result<(), Ended> {
    let client = context.client(READING);
    let mut trash = unless_interrupted(client.status(), NOTHING_CHANGED).await?.trash;
    context.retain_own(&mut trash, Kind::Volume, |own| own.name.as_str()).await?;
    if context.json() {
        output::document(TrashList { trash })
    } else if context.quiet() {
        output::result(&names(trash.iter().map(|volume| &volume.name)))
    } else {
        output::result(&crate::render::trash(&trash, &context.style))
    }
}

async fn promote(context: &Context, args: &args::VolumePromote) -> Result<(), Ended> {
    let args::VolumePromote { volume, node, gone, .. } = args.clone();
    require_terminal(gone.is_some() && !args.yes)?;
    let volume: Name = context.name_of(&volume, Use::Change).await?;
    let copies = flocker_protocol::pairs::CopiesOf::Volume(volume.clone());
    replace::show_copies(context, copies, gone.is_some() && !args.yes).await?;
    if let Some(gone) = gone.as_ref().filter(|_| !args.yes) {
        confirm(
            context,
            &format!(
                "This declares {gone} permanently down. Its unreplicated writes to {volume} may \
                 remain there as a branch. Until it learns of the promotion, there may be two \
                 masters. Continue?"
            ),
        )?;
    }
    let request = PromoteRequest { volume, node, gone };
    let client = context.client(CHANGING);
    let promoting = async {
        if args.allow_empty {
            client.promote_allowing_empty(&request).await
        } else {
            client.promote(&request).await
        }
    };
    let promoted = unless_interrupted(promoting, MAY_GO_ON).await?;
    if context.json() {
        output::document(promoted)
    } else if context.quiet() {
        Ok(())
    } else {
        output::result(&crate::render::promoted(&promoted))
    }
}

/// The versions on this machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Versions {
    /// This program's.
    program: String,
    /// The agent's, if one answers.
    agent: Option<Version>,
}

impl Schema for Versions {
    const SCHEMA: &'static str = "flocker.versions/1";
}

pub(crate) async fn version(context: &Context) -> Result<(), Ended> {
    let program = env!("CARGO_PKG_VERSION").to_owned();
    let agent = match context.connect().await {
        Ok(()) if context.remote().is_some() => context.client(READING).version().await,
        Ok(()) => context.client(Duration::from_secs(2)).version().await,
        Err(error) => Err(error),
    };
    if context.json() {
        return output::document(Versions { program, agent: agent.ok() });
    }
    let agent = match agent {
        Ok(agent) => format!("flocker {} (agent of {})", agent.version, agent.node),
        Err(error) => error.message,
    };
    output::result(&format!("flocker {program}\n{agent}\n"))
}

fn names<'a>(names: impl Iterator<Item = &'a Name>) -> String {
    names.map(|name| format!("{name}\n")).collect()
}
