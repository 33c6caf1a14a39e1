//! A deployed project in Compose's terms: services by their written names, each with numbered containers.

use std::time::Duration;

use flocker_api::ApiError;
use flocker_base::Name;
use flocker_manifest::loader;
use flocker_model::PublishedPort;
use flocker_protocol::control::{Change, Extras, NodeTask};
use flocker_protocol::reply::Reply;
use flocker_protocol::session::{Container, Definition, Inventory, Request, answer};

use super::files::{self, Files, text};
use super::{Compose, warn};
use crate::commands::projects::{members, session};
use crate::commands::{MAY_GO_ON, READING, transfers, unless_interrupted};
use crate::names::{self, Scope, normalize};
use crate::output::Ended;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Project<'a> {
    pub(super) compose: &'a Compose,
    pub(super) name: Name,
    /// Whether the cluster has a record of it, as it does after `down`.
    pub(super) is_known: bool,
    /// `None` if only the project's name was given.
    pub(super) files: Option<Files>,
    pub(super) services: Vec<Service>,
    /// The keys of its volumes that exist.
    pub(super) volumes: Vec<Name>,
}

/// A service, or a member of a set.
pub(super) struct Service {
    pub(super) written: String,
    /// Its name in the cluster.
    pub(super) name: Name,
    /// How many members precede it.
    pub(super) offset: usize,
    pub(super) ports: Vec<PublishedPort>,
}

/// What Compose would list as a container.
pub(super) struct Replica<'a> {
    pub(super) service: &'a Service,
    pub(super) definition: &'a Definition,
    pub(super) container: Option<&'a Container>,
    pub(super) number: usize,
}

impl<'a> Project<'a> {
    /// As in Compose, `-p` without `-f` reads no file.
    pub(super) async fn open(compose: &'a Compose) -> Result<Self, Ended> {
        let options = &compose.options;
        let reads = options.project_name.is_none() || !options.files.is_empty();
        Self::with_files(compose, reads.then(|| Files::load(options, false)).transpose()?).await
    }

    pub(super) async fn with_files(
        compose: &'a Compose,
        files: Option<Files>,
    ) -> Result<Self, Ended> {
        let Compose { context, options, .. } = compose;
        let (name, all) = (loader::name(options).map_err(files::refusal)?, context.names().await?);
        let is_named = options.project_name.is_some()
            || options.environment.contains_key("COMPOSE_PROJECT_NAME");
        if !is_named && let Ok(path) = loader::directory(options) {
            // This refuses a directory that only shares its name with another project's.
            let path = path.to_string_lossy().into_owned();
            names::project_of(&all, &Scope::Directory { project: name.clone(), path })?;
        }
        let records = context.client(READING).projects().await?.projects;
        let record = records.iter().find(|record| record.name == name);
        let (in_files, mut services) =
            (files.as_ref().map(Files::all).unwrap_or_default(), Vec::new());
        for (key, unit) in record.iter().flat_map(|record| &record.services) {
            let endpoints = record.and_then(|record| record.endpoints.get(key));
            let written = in_files.iter().find(|written| normalize(written).as_ref() == Ok(key));
            let written = written.or(endpoints.map(|own| &own.name));
            services.extend(members(&all, unit).into_iter().enumerate().map(|(offset, name)| {
                Service {
                    written: written.cloned().unwrap_or_else(|| key.to_string()),
                    name,
                    offset,
                    ports: endpoints.map(|own| own.ports.clone()).unwrap_or_default(),
                }
            }));
        }
        let volumes = record.iter().flat_map(|record| &record.volumes);
        let volumes = volumes
            .filter(|(_, own)| all.volumes.contains(own))
            .map(|(key, _)| key.clone())
            .collect();
        Ok(Self { compose, name, volumes, is_known: record.is_some(), files, services })
    }

    pub(super) fn written_name(&self) -> &str {
        let in_files = self.files.as_ref().map(|files| text(&files.0.document["name"]));
        in_files.or(self.compose.options.project_name.as_deref()).unwrap_or(self.name.as_str())
    }

    pub(super) fn names(&self, is_meant: impl Fn(&Service) -> bool) -> Vec<Name> {
        self.services.iter().filter(|own| is_meant(own)).map(|own| own.name.clone()).collect()
    }

    /// The deployed services among the named ones, or else among those of the active profiles.
    pub(super) fn select(&self, named: &[String]) -> Result<Vec<Name>, ApiError> {
        if let Some(files) = &self.files {
            let chosen = files.select(named)?;
            return Ok(self.names(|own| chosen.contains(&own.written)));
        }
        match named.iter().find(|name| self.services.iter().all(|own| own.written != **name)) {
            Some(unknown) => Err(files::no_such_service(unknown)),
            None => Ok(self.names(|own| named.is_empty() || named.contains(&own.written))),
        }
    }

    /// The deployed services that the files lack, if the flag or the variable asks for them.
    pub(super) fn orphans(&self, flag: bool) -> Vec<Name> {
        let is_asked =
            |own: &&Files| flag || files::is_on(&own.0.variables, "COMPOSE_REMOVE_ORPHANS");
        let files = self.files.as_ref().filter(is_asked);
        self.names(|own| files.is_some_and(|files| files.service(&own.written).is_null()))
    }

    /// With `docker`, the containers have their ids and names.
    pub(super) async fn survey(&self, docker: bool) -> Result<Inventory, ApiError> {
        unless_interrupted(self.survey_uninterrupted(docker), MAY_GO_ON).await
    }

    /// The same, and fails unless every live node answers.
    pub(super) async fn complete_survey(&self, docker: bool) -> Result<Inventory, ApiError> {
        let found = self.survey(docker).await?;
        match found.silent.first() {
            Some(node) => Err(ApiError::internal(format!("{node} did not report its containers"))),
            None => Ok(found),
        }
    }

    pub(super) async fn survey_uninterrupted(&self, docker: bool) -> Result<Inventory, ApiError> {
        let (context, extras) = (&self.compose.context, Extras { docker, exited: true });
        let found = session::inspect_with(context, self.names(|_| true), false, extras).await?;
        let is_old = found.definitions.values().any(|own| own.revision.is_none());
        if is_old { Err(transfers::too_old()) } else { Ok(found) }
    }

    pub(super) fn replicas<'b>(&'b self, found: &'b Inventory, names: &[Name]) -> Vec<Replica<'b>> {
        let chosen = self.services.iter().filter(|service| names.contains(&service.name));
        chosen.flat_map(|service| service.replicas(found)).collect()
    }

    pub(super) fn container_name(&self, replica: &Replica<'_>) -> String {
        let Replica { service: Service { written, .. }, number, container, .. } = replica;
        let given = || self.files.as_ref()?.service(written)["container_name"].as_str();
        let actual = container.and_then(|own| own.docker["name"].as_str());
        actual
            .or_else(given)
            .map_or_else(|| format!("{}-{written}-{number}", self.written_name()), str::to_owned)
    }

    pub(super) fn report(&self, names: &[Name], what: &str) {
        for service in self.services.iter().filter(|service| names.contains(&service.name)) {
            self.compose.note(&format!(" Service {} {what}", service.written));
        }
    }

    pub(super) async fn change(&self, services: &[Name], change: Change) -> Result<(), ApiError> {
        if services.is_empty() { Ok(()) } else { self.control(services.to_vec(), change).await }
    }

    /// Fails unless the agent is recent enough, and knows the cluster's current state.
    pub(super) async fn require_agent(&self) -> Result<(), ApiError> {
        self.control(Vec::new(), Change::Resume).await
    }

    async fn control(&self, services: Vec<Name>, change: Change) -> Result<(), ApiError> {
        let reply = Reply::default();
        let request = Request::Control { project: self.name.clone(), services, change, reply };
        let stream = session::open(&self.compose.context, &request).await?;
        let warnings = unless_interrupted(answer(stream, reply), MAY_GO_ON).await?;
        warnings.iter().for_each(|warning| warn(warning));
        Ok(())
    }

    pub(super) async fn on_node(
        &self,
        node: &Name,
        task: impl FnOnce(Reply<()>) -> NodeTask,
    ) -> Result<(), ApiError> {
        let reply = Reply::default();
        let request = Request::OnNode { node: node.clone(), task: task(reply) };
        let stream = session::open(&self.compose.context, &request).await?;
        unless_interrupted(answer(stream, reply), MAY_GO_ON).await
    }
}

impl Service {
    /// Its running containers, and as many of the most recently exited ones as it lacks.
    pub(super) fn replicas<'a>(&'a self, found: &'a Inventory) -> Vec<Replica<'a>> {
        let Some(definition) = found.definitions.get(&self.name) else { return Vec::new() };
        let own = found.containers.iter().filter(|own| own.service == self.name);
        let (one_offs, own): (Vec<_>, Vec<_>) = own.partition(|own| own.one_off);
        let (running, mut exited): (Vec<_>, Vec<_>) = own.into_iter().partition(|own| own.pid != 0);
        exited.sort_by_key(|own| own.last_exit.map(|exit| exit.age_ms));
        let is_dormant = definition.on_demand || definition.job.is_some();
        let count = if is_dormant { 0 } else { running.len().max(definition.instances.into()) };
        let all = running.into_iter().chain(exited).map(Some).chain(std::iter::repeat(None));
        let mut replicas = Vec::<Replica<'_>>::new();
        for container in all.take(count).chain(one_offs.into_iter().map(Some)) {
            let is_free = |number: &usize| replicas.iter().all(|other| other.number != *number);
            let number =
                container.and_then(Container::number).or_else(|| (self.offset + 1..).find(is_free));
            replicas.push(Replica {
                service: self,
                definition,
                container,
                number: number.unwrap_or(1),
            });
        }
        replicas
    }
}

impl Replica<'_> {
    pub(super) fn running(&self) -> Option<&Container> {
        self.container.filter(|own| own.pid != 0)
    }

    pub(super) fn is_one_off(&self) -> bool {
        self.container.is_some_and(|own| own.one_off)
    }

    /// Whether it stays down until a command starts it.
    pub(super) fn has_ended(&self) -> bool {
        self.running().is_none() && (self.definition.stopped || self.definition.exit_code.is_some())
    }

    pub(super) fn exit_code(&self) -> Option<i32> {
        let last = self.container.and_then(|own| own.last_exit).map(|exit| exit.code);
        self.definition.exit_code.or(last).filter(|_| self.running().is_none())
    }

    pub(super) fn state(&self) -> &'static str {
        match self.exit_code() {
            _ if self.running().is_some() => "running",
            None => "created",
            Some(_) if self.has_ended() => "exited",
            Some(_) => "restarting",
        }
    }
}

/// Waits for the next poll, unless the user interrupts.
pub(super) async fn tick() -> Result<(), ApiError> {
    let sleeping = async {
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    };
    unless_interrupted(sleeping, MAY_GO_ON).await
}

/// Ends the command with a container's exit code.
pub(super) fn exit_with(code: i32) -> Result<(), Ended> {
    if code == 0 { Ok(()) } else { Err(Ended::Code(u8::try_from(code).unwrap_or(u8::MAX))) }
}
